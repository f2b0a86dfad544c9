//! RPC error codes shared by all services, which may define their own from [`SERVICE_FIRST`] on. Also formats error
//! chains.

use alloc::{
    boxed::Box,
    string::{String, ToString as _},
};
use core::error::Error;

use serde::{Deserialize, Serialize};

/// The service failed in a way without a code of its own; the text has the details.
pub const INTERNAL: u16 = 1;
/// The body could not be decoded.
pub const MALFORMED: u16 = 2;
/// The peer's role does not allow this call.
pub const ROLE: u16 = 3;
/// The receiver does not know the method or the kind of session.
pub const METHOD: u16 = 4;
/// The body exceeds the method's limit.
pub const TOO_LARGE: u16 = 5;
/// The connection has reached its limit of calls or sessions.
pub const BUSY: u16 = 6;
/// The peer is no longer part of the cluster.
pub const NOT_ADMITTED: u16 = 7;
/// The receiver is shutting down.
pub const CLOSING: u16 = 8;
/// The response would exceed the method's limit. The call *was* executed.
pub const ANSWER_TOO_LARGE: u16 = 9;

/// Join: the token was never issued, or was withdrawn.
pub const TOKEN_UNKNOWN: u16 = 32;
/// Join: the token has expired.
pub const TOKEN_EXPIRED: u16 = 33;
/// Join: the token has been used.
pub const TOKEN_USED: u16 = 34;
/// Join: the token was issued for a node of another name.
pub const TOKEN_NAME: u16 = 35;
/// Join: this node cannot admit others now (no quorum, no CA key here); try another one.
pub const TRY_ANOTHER_NODE: u16 = 36;
/// Join: the node may have been admitted. Repeating the request with the same token and the same key settles that.
pub const JOIN_UNDECIDED: u16 = 37;

/// The first code for a service's own use.
pub const SERVICE_FIRST: u16 = 256;

/// True if a join was refused because of its token.
#[must_use]
pub const fn is_bad_token(code: u16) -> bool {
    matches!(code, TOKEN_UNKNOWN | TOKEN_EXPIRED | TOKEN_USED | TOKEN_NAME)
}

/// An error that another node reported. Released protocols carry it as plain text, so it can only be displayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub struct RemoteError(pub String);

impl RemoteError {
    /// Prepares an error and its causes for a peer.
    #[must_use]
    pub fn new(error: impl Error) -> Self {
        Self(error_chain(&error))
    }
}

/// The error of a trait that a higher package implements, where the caller only reports it.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// An error with its causes in one line, for peers and people. Omits a cause that the text contains already, since some
/// errors repeat their cause.
#[must_use]
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct ChainedError {
        text: &'static str,
        #[source]
        by: Option<Box<ChainedError>>,
    }

    #[test]
    fn each_cause_is_printed_once() {
        let chain = |texts: [&'static str; 3]| {
            let by = texts.into_iter().rev().fold(None, |by, text| Some(Box::new(ChainedError { text, by })));
            error_chain(&by.expect("three of them"))
        };
        assert_eq!(chain(["no disk", "no file", "no rights"]), "no disk: no file: no rights");
        assert_eq!(chain(["no disk: no file", "no file", "no rights"]), "no disk: no file: no rights");
    }
}
