//! Delivers a message to a mail server.

use std::io;

use lettre::{
    AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor,
    message::header::ContentType,
    transport::smtp::{
        authentication::Credentials,
        client::{Tls, TlsParameters},
        extension::ClientId,
    },
};
use pollux_api::NotificationMessage;
use pollux_state::notifications::Secret;

use crate::{
    address::{MailSecurity, MailServer, bare_host, mailbox},
    delivery_error::DeliveryError,
};

pub(crate) async fn send(
    server: &str,
    login: Option<&(String, Secret)>,
    from: &str,
    to: &[String],
    message: &NotificationMessage,
) -> Result<(), DeliveryError> {
    let (MailServer { security, host, port, .. }, from) = (MailServer::parse(server, login.is_some())?, mailbox(from)?);
    // Many servers refuse a greeting without a domain.
    let hello = ClientId::Domain(format!("{}.{}", message.node, from.email.domain()));
    let mut mail =
        Message::builder().from(from).subject(&message.subject).message_id(None).header(ContentType::TEXT_PLAIN);
    for recipient in to {
        mail = mail.to(mailbox(recipient)?);
    }
    let mail = mail.body(message.text.clone())?;

    let host = bare_host(&host);
    let tls = match security {
        MailSecurity::None => Tls::None,
        MailSecurity::StartTls => Tls::Required(tls_parameters(host.clone()).await?),
        MailSecurity::Tls => Tls::Wrapper(tls_parameters(host.clone()).await?),
    };
    let mut transport =
        AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host).port(port).tls(tls).hello_name(hello);
    if let Some((user, password)) = login {
        transport = transport.credentials(Credentials::new(user.clone(), password.0.clone()));
    }
    transport.build::<Tokio1Executor>().send(mail).await?;
    Ok(())
}

/// Reads the host's trusted certificates, which must not block the runtime.
async fn tls_parameters(host: String) -> Result<TlsParameters, DeliveryError> {
    Ok(tokio::task::spawn_blocking(|| TlsParameters::new(host)).await.map_err(io::Error::other)??)
}
