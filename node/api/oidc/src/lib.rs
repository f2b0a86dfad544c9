//! A client of an OpenID provider: the authorization code flow with PKCE.
//!
//! **In:** the provider's settings, and the secret of one attempt to sign in. **Out:** the address of the provider's
//! page, and later the user who has signed in there. It keeps no state, so any node can finish an attempt. It blocks.

mod https_client;
mod id_token;
mod provider;

pub use id_token::Claims;
pub use provider::{Attempt, Provider, ProviderSettings};

/// The reason why the provider cannot be used, or has not signed the user in.
#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    /// An address does not use TLS.
    #[error("{0:.200} is not an https:// address")]
    NotHttps(String),
    /// The CA file is unusable.
    #[error("the provider's CA file has no PEM certificate")]
    InvalidCaFile,
    /// No response.
    #[error("cannot reach the provider at {url:.200}: {source}")]
    Unreachable { url: String, source: Box<ureq::Error> },
    /// An unexpected response.
    #[error("{url:.200} does not respond like an OpenID provider: {why:.200}")]
    BadResponse { url: String, why: String },
    /// The provider has another name than the settings give it.
    #[error("the provider calls itself {0:.200}")]
    OtherIssuer(String),
    /// The provider has returned an OAuth error.
    #[error("the provider has refused: {0:.200}")]
    Refused(String),
    /// The response does not belong to the browser's attempt.
    #[error("the provider's response belongs to another attempt to sign in")]
    OtherAttempt,
    /// The ID token is not valid at this host's time.
    #[error(
        "the provider's ID token {0} by this host's clock, so one of the two clocks is wrong by more than a minute"
    )]
    ClockSkew(&'static str),
    /// The ID token is invalid.
    #[error("the provider's ID token is not valid: {0:.200}")]
    InvalidToken(String),
}
