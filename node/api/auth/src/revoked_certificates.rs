//! The revoked certificates of removed nodes.
//!
//! A removal revokes every certificate that was issued for that name until then, so a new node can have the same name.

use std::collections::BTreeMap;

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::{ApiKeyWithCaPin, HttpsServerKeyAndCert, https_ca::BACKDATED};

/// Names of removed nodes, each with the time of its last removal in seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedNodeCertificates(BTreeMap<String, u64>);

impl RevokedNodeCertificates {
    /// Records a removal.
    pub fn add(&mut self, node: String, at: u64) {
        let last = self.0.entry(node).or_default();
        *last = at.max(*last);
    }

    /// Merges another list. Revocations are never undone.
    pub fn merge(&mut self, other: Self) {
        let Self(removals) = other;
        for (node, at) in removals {
            self.add(node, at);
        }
    }

    /// True if a server with this verified chain is a removed node of the key's cluster.
    #[must_use]
    pub fn rejects(&self, key: &ApiKeyWithCaPin, chain: &[CertificateDer<'_>]) -> bool {
        let is_of_cluster = chain.iter().any(|certificate| key.pins(certificate));
        is_of_cluster && chain.first().is_some_and(|leaf| self.covers(leaf))
    }

    /// True if clients would refuse this credential.
    #[must_use]
    pub fn contains(&self, credential: &HttpsServerKeyAndCert) -> bool {
        self.covers(&credential.certificate)
    }

    /// True if the certificate was issued before its node's removal, or cannot be parsed.
    fn covers(&self, certificate: &[u8]) -> bool {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return true };
        let not_before = u64::try_from(parsed.validity().not_before.timestamp()).unwrap_or(0);
        let issued_at = not_before + BACKDATED.as_secs();

        let Self(removals) = self;
        let mut nodes = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        nodes.any(|node| removals.get(node).is_some_and(|removed_at| issued_at <= *removed_at))
    }
}
