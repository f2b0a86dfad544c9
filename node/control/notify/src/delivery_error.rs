//! The failure of a delivery.

use std::{io, time::Duration};

use crate::address::AddressError;

/// The reason why a message was not delivered. It never contains a password or the path of a webhook.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum DeliveryError {
    #[error("the server did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("the server responded with status {0}")]
    Status(hyper::StatusCode),
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Smtp(#[from] lettre::transport::smtp::Error),
    #[error("cannot compose the mail: {0}")]
    Mail(#[from] lettre::error::Error),
    #[error("the HTTP exchange failed: {0}")]
    Http(#[from] hyper::Error),
    #[error("cannot compose the request: {0}")]
    Request(#[from] hyper::http::Error),
}
