//! The identity of this node: its key, its certificate and the CA that it trusts, in one file so that they are replaced
//! atomically. Issued once (at bootstrap or join), then read at every start.

use std::{io, path::Path, path::PathBuf};

use pollux_wire::id::{ClusterId, NodeId};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    certificate::{CertificateClaims, CertificateError, CertificateFingerprint},
    node_key_pair::{NodeKeyPair, NodeKeyPairError},
    peer_role::PeerMembershipRole,
    secret_file::{self, SecretReadError},
};

/// The file's name in a node's state directory.
pub const IDENTITY_FILE: &str = "identity.pem";

/// The identity cannot be used, read or written.
#[derive(Debug, thiserror::Error)]
pub enum NodeIdentityError {
    /// This node has none.
    #[error("this node has no identity yet ({} does not exist): create a cluster or join one", .0.display())]
    Missing(PathBuf),
    /// The file cannot be read or written.
    #[error("cannot access the identity in {}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// Users other than the owner can read the private key.
    #[error("{} is accessible to other users (mode bits {bits:03o}): the key may be compromised; set mode 0600 and \
        consider a new identity", .path.display())]
    Exposed { path: PathBuf, bits: u32 },
    /// There already is a different one; an identity is never replaced.
    #[error(
        "{} holds another identity; a wiped node joins as a new node, so remove the whole state directory first",
        .0.display()
    )]
    Exists(PathBuf),
    /// The file is damaged.
    #[error("the identity is damaged: {0}")]
    Damaged(&'static str),
    /// The certificate is not that of a node.
    #[error("the identity's certificate is unusable")]
    Certificate(#[from] CertificateError),
    /// The key cannot be used.
    #[error(transparent)]
    Key(#[from] NodeKeyPairError),
}

impl NodeKeyPair {
    /// Loads the key from `path` (mode 0600), or generates and saves one. A joining node saves its key before its first
    /// request: if the response is lost, the cluster recognises the node by the key.
    ///
    /// # Errors
    /// If the file cannot be read or written, contains no key, or is accessible to others.
    pub fn load_or_generate(path: &Path) -> Result<Self, NodeIdentityError> {
        if let Some(text) = read_secret(path)? {
            let key = PrivateKeyDer::from_pem_slice(&text).map_err(|_| NodeIdentityError::Damaged("no private key"))?;
            return Ok(Self::from_der(&key)?);
        }
        let key = Self::generate()?;
        secret_file::write(path, &key.to_pem(&[]))
            .map_err(|source| NodeIdentityError::Io { path: path.to_owned(), source })?;
        Ok(key)
    }
}

fn read_secret(path: &Path) -> Result<Option<Vec<u8>>, NodeIdentityError> {
    secret_file::read_private(path).map_err(|error| match error {
        SecretReadError::Io(source) => NodeIdentityError::Io { path: path.to_owned(), source },
        SecretReadError::Exposed(bits) => NodeIdentityError::Exposed { path: path.to_owned(), bits },
    })
}

/// A node's identity. Its parts have been checked against each other.
#[derive(Debug, Clone)]
pub struct NodeTlsIdentity {
    claims: CertificateClaims,
    certificate: CertificateDer<'static>,
    ca: CertificateDer<'static>,
    key: NodeKeyPair,
}

impl NodeTlsIdentity {
    /// Combines the parts of an identity.
    ///
    /// # Errors
    /// If the certificate is not that of a node, or was issued by another authority or for another key.
    pub fn new(certificate: Vec<u8>, ca: Vec<u8>, key: NodeKeyPair) -> Result<Self, NodeIdentityError> {
        let claims = CertificateClaims::read(&certificate)?;
        let (_, own) = X509Certificate::from_der(&certificate).map_err(|_| CertificateError::Unreadable)?;
        let (_, authority) = X509Certificate::from_der(&ca).map_err(|_| CertificateError::Unreadable)?;
        if own.public_key().subject_public_key.data.as_ref() != key.public() {
            return Err(NodeIdentityError::Damaged("the certificate is for another key"));
        }
        if own.verify_signature(Some(authority.public_key())).is_err() {
            return Err(NodeIdentityError::Damaged("the certificate was issued by another CA"));
        }
        Ok(Self { claims, certificate: certificate.into(), ca: ca.into(), key })
    }

    /// Reads the identity from a state directory.
    ///
    /// # Errors
    /// The directory has none, it is damaged, or others can read the key.
    pub fn load(directory: &Path) -> Result<Self, NodeIdentityError> {
        let path = directory.join(IDENTITY_FILE);
        let Some(text) = read_secret(&path)? else { return Err(NodeIdentityError::Missing(path)) };
        Self::from_pem(&text)
    }

    /// Reads what [`Self::to_pem`] wrote.
    ///
    /// # Errors
    /// The text is damaged.
    pub fn from_pem(text: &[u8]) -> Result<Self, NodeIdentityError> {
        let key = PrivateKeyDer::from_pem_slice(text).map_err(|_| NodeIdentityError::Damaged("no private key"))?;
        let mut certificates = CertificateDer::pem_slice_iter(text);
        let (Some(Ok(own)), Some(Ok(ca)), None) = (certificates.next(), certificates.next(), certificates.next())
        else {
            return Err(NodeIdentityError::Damaged("not exactly two certificates"));
        };
        Self::new(own.to_vec(), ca.to_vec(), NodeKeyPair::from_der(&key)?)
    }

    /// Writes the identity into a state directory, with mode 0600. Repeating this with the same identity is allowed.
    ///
    /// # Errors
    /// If it cannot be written, or if there is another one.
    pub fn save(&self, directory: &Path) -> Result<(), NodeIdentityError> {
        let path = directory.join(IDENTITY_FILE);
        match Self::load(directory) {
            Ok(existing) if existing.certificate == self.certificate => return Ok(()),
            Err(NodeIdentityError::Missing(_)) => {}
            // An identity is never replaced, not even one that cannot be loaded.
            Ok(_) | Err(_) => return Err(NodeIdentityError::Exists(path)),
        }
        secret_file::write(&path, &self.to_pem()).map_err(|source| NodeIdentityError::Io { path, source })
    }

    /// The identity as PEM, including the private key.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.key.to_pem(&[&self.certificate, &self.ca])
    }

    /// The cluster that this node's certificate names.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.claims.cluster
    }

    /// The id of the node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.claims.node
    }

    /// The name of the node.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.claims.name
    }

    /// The role of the node.
    #[must_use]
    pub fn role(&self) -> PeerMembershipRole {
        self.claims.role
    }

    /// The node's certificate, X.509 in DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The node's raw public key.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.key.public()
    }

    /// The cluster CA's certificate, X.509 in DER.
    #[must_use]
    pub fn ca(&self) -> &[u8] {
        &self.ca
    }

    /// The CA's fingerprint, which join tokens contain.
    #[must_use]
    pub fn ca_fingerprint(&self) -> CertificateFingerprint {
        CertificateFingerprint::compute(&self.ca)
    }

    /// The node's own certificate first, then the authority's: a joiner needs both to check its token.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.certificate.clone(), self.ca.clone()]
    }

    pub(crate) fn key(&self) -> &NodeKeyPair {
        &self.key
    }
}
