//! The failure of a delivery.

use std::{fmt, io, time::Duration};

use hyper::StatusCode;

use crate::address::AddressError;

/// The reason why a message was not delivered. It never contains a password or the path of a webhook.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("the server did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("the server responded with status {0}")]
    Status(StatusCode),
    #[error("the server asks to try again in {} s", .0.as_secs())]
    RetryAfter(Duration),
    #[error("the server rejected {0}")]
    Recipients(RejectedRecipients),
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Smtp(#[from] lettre::transport::smtp::Error),
    #[error("the server offers STARTTLS, which fails: {0}. To do without, put smtp:// before its address")]
    OfferedTls(lettre::transport::smtp::Error),
    #[error("cannot compose the mail: {0}")]
    Mail(#[from] lettre::error::Error),
    #[error("the HTTP exchange failed: {0}")]
    Http(#[from] hyper::Error),
    #[error("cannot compose the request: {0}")]
    Request(#[from] hyper::http::Error),
}

impl DeliveryError {
    /// True if the server was reached, and has declined.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Status(_) | Self::RetryAfter(_) | Self::Recipients(_))
            || matches!(self, Self::Smtp(error) if error.status().is_some())
    }

    /// True if a shorter message might be accepted. Some servers close the connection rather than read a long request.
    #[must_use]
    pub fn may_be_too_long(&self) -> bool {
        const MAIL_TOO_LARGE: u16 = 552;
        match self {
            Self::Status(status) => {
                [StatusCode::PAYLOAD_TOO_LARGE, StatusCode::BAD_REQUEST, StatusCode::UNPROCESSABLE_ENTITY]
                    .contains(status)
            }
            Self::Smtp(error) => error.status().is_some_and(|code| u16::from(code) == MAIL_TOO_LARGE),
            Self::Http(_) => true,
            Self::Timeout(_)
            | Self::RetryAfter(_)
            | Self::Recipients(_)
            | Self::Connect(_)
            | Self::Address(_)
            | Self::OfferedTls(_)
            | Self::Mail(_)
            | Self::Request(_) => false,
        }
    }
}

/// The recipients that a mail server has not accepted, each with its reason.
#[derive(Debug, Default)]
pub struct RejectedRecipients {
    pub(crate) rejections: Vec<(lettre::Address, lettre::transport::smtp::Error)>,
}

impl RejectedRecipients {
    /// Those that the server may accept later, as with greylisting.
    #[must_use]
    pub fn deferred(&self) -> Vec<String> {
        self.rejections
            .iter()
            .filter(|(_, reason)| reason.is_transient())
            .map(|(address, _)| address.to_string())
            .collect()
    }

    /// True if all were accepted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rejections.is_empty()
    }
}

impl fmt::Display for RejectedRecipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<_> = self.rejections.iter().map(|(address, _)| address.to_string()).collect();
        f.write_str(&addresses.join(", "))?;
        if let Some((_, reason)) = self.rejections.first() {
            write!(f, ": {reason}")?;
        }
        Ok(())
    }
}
