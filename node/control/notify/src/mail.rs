//! Delivers a message to a mail server.

use std::{io, time::Duration};

use lettre::{
    Message,
    message::{Mailbox, header::ContentType},
    transport::smtp::{
        authentication::{Credentials, DEFAULT_MECHANISMS},
        client::{AsyncSmtpConnection, TlsParameters},
        commands::{Data, Mail, Rcpt},
        extension::{ClientId, MailParameter},
    },
};
use pollux_api::NotificationMessage;
use pollux_state::notifications::Secret;

use crate::{
    address::{MailSecurity, MailServer, bare_host, mailbox},
    delivery_error::{DeliveryError, RejectedRecipients},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn send(
    server: &str,
    login: Option<&(String, Secret)>,
    from: &str,
    to: &[String],
    message: &NotificationMessage,
) -> Result<RejectedRecipients, DeliveryError> {
    let MailServer { security, host, port, .. } = MailServer::parse(server, login.is_some())?;
    let from = mailbox(from)?;
    // Many servers refuse a greeting without a domain.
    let hello = ClientId::Domain(format!("{}.{}", message.node, from.email.domain()));
    let mail = compose(from, to, message)?;

    let host = bare_host(&host);
    let tls = if security == MailSecurity::Tls { Some(tls_parameters(host.clone(), security).await?) } else { None };
    let mut connection =
        AsyncSmtpConnection::connect_tokio1((host.as_str(), port), Some(CONNECT_TIMEOUT), &hello, tls, None).await?;
    if security == MailSecurity::StartTls {
        connection.starttls(tls_parameters(host, security).await?, &hello).await?;
    } else if security == MailSecurity::Opportunistic && connection.can_starttls() {
        connection.starttls(tls_parameters(host, security).await?, &hello).await.map_err(DeliveryError::OfferedTls)?;
    }
    if let Some((user, password)) = login {
        connection.auth(DEFAULT_MECHANISMS, &Credentials::new(user.clone(), password.0.clone())).await?;
    }

    let result = transfer(&mut connection, &mail).await;
    // The result stands however the server says goodbye.
    let _ = tokio::time::timeout(QUIT_TIMEOUT, connection.quit()).await;
    result
}

fn compose(from: Mailbox, to: &[String], message: &NotificationMessage) -> Result<Message, DeliveryError> {
    let mut builder =
        Message::builder().from(from).subject(&message.subject).message_id(None).header(ContentType::TEXT_PLAIN);
    for recipient in to {
        builder = builder.to(mailbox(recipient)?);
    }
    Ok(builder.body(message.text.clone())?)
}

/// Sends the mail to the recipients that the server accepts. The library's own transport does not name the others.
async fn transfer(connection: &mut AsyncSmtpConnection, mail: &Message) -> Result<RejectedRecipients, DeliveryError> {
    let envelope = mail.envelope();
    let is_international = envelope.to().iter().chain(envelope.from()).any(|address| !address.to_string().is_ascii());
    let options = if is_international { vec![MailParameter::SmtpUtfEight] } else { Vec::new() };
    connection.command(Mail::new(envelope.from().cloned(), options)).await?;

    let mut rejected = RejectedRecipients::default();
    for recipient in envelope.to() {
        match connection.command(Rcpt::new(recipient.clone(), Vec::new())).await {
            Ok(_) => {}
            Err(error) if error.is_permanent() || error.is_transient() => {
                rejected.rejections.push((recipient.clone(), error))
            }
            Err(error) => return Err(error.into()),
        }
    }
    if rejected.rejections.len() == envelope.to().len() {
        return Err(DeliveryError::Recipients(rejected));
    }

    connection.command(Data).await?;
    connection.message(&mail.formatted()).await?;
    Ok(rejected)
}

/// Reads the host's trusted certificates, which must not block the runtime.
async fn tls_parameters(host: String, security: MailSecurity) -> Result<TlsParameters, DeliveryError> {
    let trusts_any = security == MailSecurity::Opportunistic;
    let parameters = TlsParameters::builder(host)
        .dangerous_accept_invalid_certs(trusts_any)
        .dangerous_accept_invalid_hostnames(trusts_any);
    Ok(pollux_panics::spawn_blocking(|| parameters.build()).await.map_err(io::Error::other)??)
}
