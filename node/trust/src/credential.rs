//! The key and the certificate of one node's port.

use std::{fmt, time::Duration};

use pollux_wire::fault::BoxError;
use rcgen::{KeyPair, PublicKeyData};
use serde::{Deserialize, Serialize};

use crate::authority::{Request, TrustError, VALID_FOR};

/// See the module's text. A node keeps it on its disk: the authority may be down when it is needed most.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub(crate) key: Vec<u8>,
    pub(crate) certificate: Vec<u8>,
    pub(crate) authority: Vec<u8>,
    names: Vec<String>,
    /// The time at which it was signed, in seconds since 1970.
    since: u64,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("names", &self.names).finish_non_exhaustive()
    }
}

impl Credential {
    /// Makes a key, and has the authority with this certificate `sign` it.
    ///
    /// # Errors
    /// Those of `sign`, or no key can be made.
    pub async fn new<F: Future<Output = Result<Vec<u8>, BoxError>>>(
        names: Vec<String>,
        authority: Vec<u8>,
        now: Duration,
        sign: impl FnOnce(Request) -> F,
    ) -> Result<Self, BoxError> {
        let key = KeyPair::generate().map_err(TrustError::from)?;
        let certificate = sign(Request { names: names.clone(), key: key.subject_public_key_info() }).await?;
        Ok(Self { key: key.serialize_der(), certificate, authority, names, since: now.as_secs() })
    }

    /// True if it should be replaced: half of its time is over, or it is for other names or from another authority.
    #[must_use]
    pub fn is_due(&self, names: &[String], authority: &[u8], now: Duration) -> bool {
        // One from the future was made by a wrong clock.
        let since = Duration::from_secs(self.since);
        let is_fresh = (since.saturating_sub(Duration::from_secs(3_600))..since + VALID_FOR / 2).contains(&now);
        !is_fresh || self.names != names || self.authority != authority
    }
}
