//! Parses and checks the address of a channel, as users type it.

use lettre::message::Mailbox;
use pollux_api::AddNotifyChannel;
use pollux_state::notifications::{NotifyTarget, Secret, WebhookFormat};
use url::{Host, Url};

/// An invalid address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("give either recipients and a mail server, or a webhook")]
    Kind,
    #[error("{0:?} is not a mail address such as ops@example.org")]
    Mailbox(String),
    #[error(
        "the mail server is not valid; give HOST, HOST:PORT, or a URL that starts with smtp://, starttls:// \
         or smtps:// and has no user name or path"
    )]
    Server,
    #[error("the login for the mail server needs both a user name and a password")]
    PartialLogin,
    #[error("smtp:// would send the password unencrypted; use starttls:// or smtps://")]
    PlainLogin,
    #[error("the webhook is not a URL that starts with https:// or http://")]
    Webhook,
}

/// The encryption of the connection to a mail server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MailSecurity {
    None,
    /// STARTTLS if the server offers it, with any certificate (RFC 7435). Many relays have a self-signed one.
    Opportunistic,
    StartTls,
    Tls,
}

/// A kind of encryption, with its prefix in an address and its default port.
#[derive(Clone, Copy)]
struct MailScheme {
    security: MailSecurity,
    prefix: &'static str,
    port: u16,
}

const BARE: MailScheme = MailScheme { security: MailSecurity::Opportunistic, prefix: "", port: 25 };
const SMTP: MailScheme = MailScheme { security: MailSecurity::None, prefix: "smtp://", port: 25 };
const STARTTLS: MailScheme = MailScheme { security: MailSecurity::StartTls, prefix: "starttls://", port: 587 };
const SMTPS: MailScheme = MailScheme { security: MailSecurity::Tls, prefix: "smtps://", port: 465 };

impl MailScheme {
    fn named(name: &str) -> Result<Self, AddressError> {
        [SMTP, STARTTLS, SMTPS]
            .into_iter()
            .find(|scheme| scheme.prefix.trim_end_matches("://").eq_ignore_ascii_case(name))
            .ok_or(AddressError::Server)
    }

    /// The scheme of an address that names none. A login is encrypted on any port.
    fn implied(port: Option<u16>, has_login: bool) -> Self {
        if port == Some(SMTPS.port) {
            SMTPS
        } else if port == Some(STARTTLS.port) || has_login {
            STARTTLS
        } else {
            BARE
        }
    }
}

pub(crate) struct MailServer {
    pub(crate) security: MailSecurity,
    pub(crate) host: Host,
    pub(crate) port: u16,
    prefix: &'static str,
}

impl MailServer {
    /// Without a scheme, the port selects the encryption. A login never travels unencrypted.
    pub(crate) fn parse(text: &str, has_login: bool) -> Result<Self, AddressError> {
        let text = text.trim();
        let (scheme_name, rest) = match text.split_once("://") {
            Some((name, rest)) => (Some(name), rest),
            None => (None, text),
        };

        let url = Url::parse(&format!("smtp://{rest}")).map_err(|_| AddressError::Server)?;
        let is_bare =
            !url.authority().contains('@') && url.path().len() <= 1 && url.query().is_none() && url.port() != Some(0);
        if !is_bare {
            return Err(AddressError::Server);
        }
        let host = url.host_str().and_then(|host| Host::parse(host).ok()).ok_or(AddressError::Server)?;

        let scheme = match scheme_name {
            Some(name) => MailScheme::named(name)?,
            None => MailScheme::implied(url.port(), has_login),
        };
        if has_login && scheme.security == MailSecurity::None {
            return Err(AddressError::PlainLogin);
        }
        Ok(Self { security: scheme.security, host, port: url.port().unwrap_or(scheme.port), prefix: scheme.prefix })
    }
}

/// The address in a request.
///
/// # Errors
/// It is incomplete or invalid.
pub fn parse(request: &AddNotifyChannel) -> Result<NotifyTarget, AddressError> {
    let AddNotifyChannel { name: _, mail, smtp, from, smtp_user, smtp_password, webhook, format } = request;
    let has_mail_options = !mail.is_empty() || from.is_some() || smtp_user.is_some() || smtp_password.is_some();
    let server = match (smtp, webhook) {
        (Some(server), None) if format.is_none() => server,
        (None, Some(url)) if !has_mail_options => return webhook_target(url, format.as_ref()),
        _ => return Err(AddressError::Kind),
    };

    let login = match (smtp_user, smtp_password) {
        (Some(user), Some(password)) => Some((user.clone(), Secret(password.clone()))),
        (None, None) => None,
        _ => return Err(AddressError::PartialLogin),
    };

    // The addresses are parsed to check them, and stored as they were typed.
    let to: Vec<Mailbox> = mail.iter().map(|text| mailbox(text)).collect::<Result<_, _>>()?;
    let domain = to.first().ok_or(AddressError::Kind)?.email.domain();
    let from = from.clone().unwrap_or_else(|| format!("pollux@{domain}"));
    mailbox(&from)?;

    let MailServer { prefix, host, port, .. } = MailServer::parse(server, login.is_some())?;
    let to = mail.iter().map(|text| text.trim().to_owned()).collect();
    Ok(NotifyTarget::Mail { to, from, server: format!("{prefix}{host}:{port}"), login })
}

fn webhook_target(url: &str, format: Option<&pollux_api::WebhookFormat>) -> Result<NotifyTarget, AddressError> {
    let url = webhook_url(url)?;
    let format = match format {
        Some(pollux_api::WebhookFormat::Json) => WebhookFormat::Json,
        Some(pollux_api::WebhookFormat::Teams) => WebhookFormat::Teams,
        Some(pollux_api::WebhookFormat::Discord) => WebhookFormat::Discord,
        None => usual_format(&url),
    };
    Ok(NotifyTarget::Webhook { url: Secret(url.into()), format })
}

/// The workflows of Teams share their hosts with others, which may expect our JSON, so those are not recognized.
fn usual_format(url: &Url) -> WebhookFormat {
    let is_below =
        |domain: &str| url.domain().is_some_and(|host| host == domain || host.ends_with(&format!(".{domain}")));
    if (is_below("discord.com") || is_below("discordapp.com")) && !url.path().ends_with("/slack") {
        WebhookFormat::Discord
    } else if is_below("webhook.office.com") {
        WebhookFormat::Teams
    } else {
        WebhookFormat::Json
    }
}

/// Takes the password or the URL out of an address. A webhook keeps its server.
pub fn take_secret(target: &mut NotifyTarget) -> Option<Secret> {
    let rest = if matches!(target, NotifyTarget::Webhook { .. }) { server(target) } else { String::new() };
    target.secret_mut().map(|secret| std::mem::replace(secret, Secret(rest)))
}

/// The server of a channel, without the parts of its address that may be secret.
#[must_use]
pub fn server(target: &NotifyTarget) -> String {
    match target {
        NotifyTarget::Mail { server, .. } => server.clone(),
        NotifyTarget::Webhook { url, .. } => {
            webhook_url(&url.0).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
        }
    }
}

pub(crate) fn mailbox(text: &str) -> Result<Mailbox, AddressError> {
    let invalid = || AddressError::Mailbox(text.chars().take(80).collect());
    let trimmed = text.trim();
    // A line break could add a header to the mail.
    if trimmed.contains(char::is_control) {
        return Err(invalid());
    }
    trimmed.parse().map_err(|_| invalid())
}

pub(crate) fn webhook_url(text: &str) -> Result<Url, AddressError> {
    Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme())).ok_or(AddressError::Webhook)
}

/// A host as resolvers and TLS expect it: an IPv6 address has no brackets.
pub(crate) fn bare_host(host: &Host<impl AsRef<str>>) -> String {
    host.to_string().trim_matches(['[', ']']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mail(smtp: &str, has_login: bool) -> AddNotifyChannel {
        let login = has_login.then(|| "ops".to_owned());
        let mail = vec![" Ops <ops@example.org>".into()];
        let smtp = Some(smtp.into());
        AddNotifyChannel { mail, smtp, smtp_user: login.clone(), smtp_password: login, ..AddNotifyChannel::default() }
    }

    #[test]
    fn port_and_login_select_the_encryption() {
        for (typed, has_login, stored) in [
            ("mail.example.org", false, "mail.example.org:25"),
            ("Mail.example.org ", true, "starttls://mail.example.org:587"),
            ("mail:25", true, "starttls://mail:25"),
            ("mail:587", false, "starttls://mail:587"),
            ("[::1]:465", true, "smtps://[::1]:465"),
            ("SMTPS://mail/", false, "smtps://mail:465"),
            ("smtp://mail:587", false, "smtp://mail:587"),
        ] {
            assert_eq!(server(&parse(&mail(typed, has_login)).unwrap()), stored);
            assert_eq!(server(&parse(&mail(stored, has_login)).unwrap()), stored);
        }
        assert_eq!(parse(&mail("smtp://mail", true)), Err(AddressError::PlainLogin));
    }

    #[test]
    fn invalid_addresses_are_refused() {
        for smtp in ["", "mail:0", "mail:99999", "http://mail", "ops:secret@mail", "mail/x", "two words"] {
            assert_eq!(parse(&mail(smtp, false)), Err(AddressError::Server), "{smtp}");
        }
        for to in ["ops", "ops@example.org\r\nBcc: x@example.org"] {
            let request = AddNotifyChannel { mail: vec![to.into()], ..mail("mail", false) };
            assert!(matches!(parse(&request), Err(AddressError::Mailbox(_))), "{to}");
        }
        let both = AddNotifyChannel { webhook: Some("https://example.org".into()), ..mail("mail", false) };
        assert_eq!(parse(&both), Err(AddressError::Kind));
        assert_eq!(webhook_url("example.org/hook"), Err(AddressError::Webhook));
    }

    #[test]
    fn webhook_is_shown_without_its_secrets() {
        let webhook = Some("https://ops:secret@example.org:8443/hooks/token?key=1".into());
        let target = parse(&AddNotifyChannel { webhook, ..AddNotifyChannel::default() }).unwrap();
        assert_eq!(server(&target), "https://example.org:8443");
    }
}
