//! The means by which users from afar and the nodes know each other (docs/adr/0040).
//!
//! ```text
//!   the cluster's CA key --derives--> Authority (P-256) --signs for a year--> a node's Credential --TLS--> a browser that has imported the authority
//!                                         '--its fingerprint is part of--> a user's Key ----------------> the command line, with nothing to import
//! ```
//! **In:** secrets, and the time. **Out:** keys, certificates, and settings for TLS.
//!
//! It must never depend on who the users are, nor on HTTP.

mod authority;
mod credential;
mod key;
mod revocations;
mod tls;

pub use authority::{Authority, Request, TrustError, fingerprint, pem};
pub use credential::Credential;
pub use key::{BadKey, Key, Secret};
pub use revocations::Revocations;
pub use tls::{client_config, server_config, server_config_of_pem};
