//! A node's HTTPS key and certificate.

use std::{fmt, time::Duration};

use pollux_wire::rpc_error_codes::BoxError;
use rcgen::{KeyPair, PublicKeyData};
use serde::{Deserialize, Serialize};

use crate::https_ca::{HttpsCertificateError, HttpsSigningRequest, VALID_FOR};

/// A node's HTTPS key and certificate. It is stored on disk, since the CA may be down when it is needed most.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpsServerKeyAndCert {
    pub(crate) key: Vec<u8>,
    pub(crate) certificate: Vec<u8>,
    pub(crate) authority: Vec<u8>,
    names: Vec<String>,
    /// The time at which it was signed, in seconds since 1970.
    since: u64,
}

impl fmt::Debug for HttpsServerKeyAndCert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpsCredential").field("names", &self.names).finish_non_exhaustive()
    }
}

impl HttpsServerKeyAndCert {
    /// Generates a key, and has `sign` certify it under `authority`.
    ///
    /// # Errors
    /// Key generation or `sign` failed.
    pub async fn new<F: Future<Output = Result<Vec<u8>, BoxError>>>(
        names: Vec<String>,
        authority: Vec<u8>,
        now: Duration,
        sign: impl FnOnce(HttpsSigningRequest) -> F,
    ) -> Result<Self, BoxError> {
        let key = KeyPair::generate().map_err(HttpsCertificateError::from)?;
        let request = HttpsSigningRequest { names: names.clone(), key: key.subject_public_key_info() };
        let certificate = sign(request).await?;
        Ok(Self { key: key.serialize_der(), certificate, authority, names, since: now.as_secs() })
    }

    /// True if half of its lifetime has passed, or its names or CA have changed.
    #[must_use]
    pub fn needs_renewal(&self, names: &[String], authority: &[u8], now: Duration) -> bool {
        let signed_at = Duration::from_secs(self.since);
        // One from the future was made by a wrong clock.
        let fresh_from = signed_at.saturating_sub(Duration::from_secs(3_600));
        let fresh_until = signed_at + VALID_FOR / 2;
        let is_fresh = (fresh_from..fresh_until).contains(&now);
        !is_fresh || self.names != names || self.authority != authority
    }
}
