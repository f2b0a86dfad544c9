//! Mutual authentication of remote users and nodes (docs/adr/0040).
//!
//! ```text
//!   cluster CA key --derives--> HTTPS CA (P-256)
//!                                 |--signs for a year--> node certificate --TLS--> a browser that has imported the CA
//!                                 '--its fingerprint is part of--> a user's key --> the CLI, with nothing to import
//! ```
//! **In:** secrets and the time. **Out:** keys, certificates and TLS configurations.
//!
//! It must never depend on the user list or on HTTP.

mod api_key;
mod https_ca;
mod https_credential;
mod https_tls_config;
mod name_constraints;
mod revoked_certificates;

pub use api_key::{ApiKeySecret, ApiKeyWithCaPin, InvalidApiKey};
pub use https_ca::{HttpsCa, HttpsCertificateError, HttpsSigningRequest, fingerprint, pem};
pub use https_credential::HttpsServerKeyAndCert;
pub use https_tls_config::{client_config, server_config, server_config_from_pem};
pub use revoked_certificates::RevokedNodeCertificates;
