//! The cluster's certificate authority (CA). It is created at bootstrap, and every node that holds its key can admit
//! others. It signs only node certificates.
//!
//! Certificates do not expire: a cluster must not stop because a date has passed, or because a host booted with a wrong
//! clock. Nodes are removed through the cluster state, which every node checks on every call
//! ([`crate::PeerRequestHandler::admits`]).

use std::{
    io,
    path::{Path, PathBuf},
};

use pollux_wire::id::{ClusterId, NodeId, is_node_name};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, pem::PemObject};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    certificate::{CertificateClaims, CertificateFingerprint, common_name, server_name},
    identity::{NodeIdentityError, NodeTlsIdentity},
    node_key_pair::{NodeKeyPair, NodeKeyPairError},
    peer_role::PeerMembershipRole,
    secret_file::{self, SecretReadError},
};

/// The file's name in a node's state directory.
pub const CA_KEY_FILE: &str = "authority.pem";

/// The CA cannot be created, read or written, or refuses to sign.
#[derive(Debug, thiserror::Error)]
pub enum ClusterCaError {
    /// This node does not hold it.
    #[error("this node does not hold the cluster's CA key ({} does not exist)", .0.display())]
    Missing(PathBuf),
    /// The file cannot be read or written.
    #[error("cannot access the CA key in {}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// Users other than the owner can read the private key.
    #[error(
        "{} is accessible to other users (mode bits {bits:03o}): set mode 0600; if it was read, create a new cluster",
        .path.display()
    )]
    Exposed { path: PathBuf, bits: u32 },
    /// There already is a different one.
    #[error("{} holds a different CA key", .0.display())]
    Exists(PathBuf),
    /// The file is damaged.
    #[error("the CA key file is damaged: {0}")]
    Damaged(&'static str),
    /// The name is not valid for a node.
    #[error(
        "{0:?} is not a valid node name: use 1 to 63 letters, digits and hyphens, with no leading or trailing hyphen"
    )]
    Name(String),
    /// The node id is 0, which is never used.
    #[error("0 is not a valid node ID")]
    NoNode,
    /// The signing request is invalid, or not signed with the key that it carries.
    #[error("the signing request of {name} is unusable: {why}")]
    Request { name: String, why: String },
    /// The key cannot be used.
    #[error(transparent)]
    Key(#[from] NodeKeyPairError),
    /// The issued certificate is not a valid identity.
    #[error("the issued certificate is unusable")]
    Identity(#[from] NodeIdentityError),
}

/// A certificate authority with its private key.
#[derive(Debug)]
pub struct ClusterCa {
    cluster: ClusterId,
    key: NodeKeyPair,
    certificate: CertificateDer<'static>,
}

impl ClusterCa {
    /// Creates the CA of a new cluster.
    ///
    /// # Errors
    /// If the system has no randomness.
    pub fn create(cluster: ClusterId) -> Result<Self, ClusterCaError> {
        let key = NodeKeyPair::generate()?;
        let certificate = ca_params(cluster).self_signed(&*key.pair).map_err(NodeKeyPairError::from)?;
        Ok(Self { cluster, key, certificate: certificate.der().clone() })
    }

    /// Reads the authority from a state directory.
    ///
    /// # Errors
    /// The directory has none, it is damaged, or others can read the key.
    pub fn load(directory: &Path) -> Result<Self, ClusterCaError> {
        let path = directory.join(CA_KEY_FILE);
        let text = secret_file::read_private(&path).map_err(|error| match error {
            SecretReadError::Io(source) => ClusterCaError::Io { path: path.clone(), source },
            SecretReadError::Exposed(bits) => ClusterCaError::Exposed { path: path.clone(), bits },
        })?;
        let Some(text) = text else { return Err(ClusterCaError::Missing(path)) };
        Self::from_pem(&text)
    }

    /// Parses the output of [`Self::to_pem`].
    ///
    /// # Errors
    /// If it is damaged.
    pub fn from_pem(text: &[u8]) -> Result<Self, ClusterCaError> {
        let key = PrivateKeyDer::from_pem_slice(text).map_err(|_| ClusterCaError::Damaged("no private key"))?;
        let certificate =
            CertificateDer::from_pem_slice(text).map_err(|_| ClusterCaError::Damaged("no certificate"))?;
        let key = NodeKeyPair::from_der(&key)?;

        let (_, parsed) =
            X509Certificate::from_der(&certificate).map_err(|_| ClusterCaError::Damaged("not a certificate"))?;
        if parsed.public_key().subject_public_key.data.as_ref() != key.public() {
            return Err(ClusterCaError::Damaged("the certificate is for another key"));
        }

        let cluster = common_name(&parsed)
            .and_then(|name| name.strip_prefix(CA_NAME)?.parse().ok())
            .ok_or(ClusterCaError::Damaged("the certificate names no cluster"))?;
        Ok(Self { cluster, key, certificate })
    }

    /// Writes the authority into a state directory, with mode 0600. Repeating this with the same authority is allowed.
    ///
    /// # Errors
    /// If it cannot be written, or if there is another one.
    pub fn save(&self, directory: &Path) -> Result<(), ClusterCaError> {
        let path = directory.join(CA_KEY_FILE);
        match Self::load(directory) {
            Ok(existing) if existing.certificate == self.certificate => return Ok(()),
            Err(ClusterCaError::Missing(_)) => {}
            // A file that cannot be loaded may still hold a key, so it is not overwritten either.
            Ok(_) | Err(_) => return Err(ClusterCaError::Exists(path)),
        }
        secret_file::write(&path, &self.to_pem()).map_err(|source| ClusterCaError::Io { path, source })
    }

    /// The certificate and the private key, for another node that is to hold the authority.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.key.to_pem(&[&self.certificate])
    }

    /// Issues a certificate for the key in a signing request (PKCS #10 in DER). Only the key is taken from the request;
    /// the caller determines the rest of the certificate.
    ///
    /// # Errors
    /// If the request is not signed with the key that it carries, or the name is not valid for a node.
    pub fn issue(
        &self,
        node: NodeId,
        name: &str,
        role: PeerMembershipRole,
        signing_request: &[u8],
    ) -> Result<Vec<u8>, ClusterCaError> {
        let unusable = |why: String| ClusterCaError::Request { name: name.to_owned(), why };
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(signing_request))
            .map_err(|error| unusable(error.to_string()))?;
        let params = self.node_params(node, name, role)?;
        let issuer = Issuer::from_ca_cert_der(&self.certificate, &*self.key.pair).map_err(NodeKeyPairError::from)?;
        let certificate =
            params.signed_by(&request.public_key, &issuer).map_err(|error| unusable(error.to_string()))?;
        Ok(certificate.der().to_vec())
    }

    /// Issues a complete identity with a new key, for the first node and for tests.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn identity(
        &self,
        node: NodeId,
        name: &str,
        role: PeerMembershipRole,
    ) -> Result<NodeTlsIdentity, ClusterCaError> {
        let key = NodeKeyPair::generate()?;
        let certificate = self.issue(node, name, role, &key.signing_request(name)?)?;
        Ok(NodeTlsIdentity::new(certificate, self.certificate.to_vec(), key)?)
    }

    /// The cluster to which the authority belongs.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Its certificate, X.509 in DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The fingerprint of its certificate, which join tokens contain.
    #[must_use]
    pub fn fingerprint(&self) -> CertificateFingerprint {
        CertificateFingerprint::compute(&self.certificate)
    }

    /// Derives a secret for `purpose` that only holders of the CA key can compute.
    ///
    /// # Errors
    /// If signing fails.
    pub fn derive_secret(&self, purpose: &str) -> Result<[u8; 32], ClusterCaError> {
        // Ed25519 signatures are deterministic, and no certificate starts with this text.
        let message = format!("pollux secret for {purpose}");
        let signature = rcgen::SigningKey::sign(&*self.key.pair, message.as_bytes()).map_err(NodeKeyPairError::from)?;
        Ok(blake3::derive_key("pollux secret of an authority", &signature))
    }

    fn node_params(
        &self,
        node: NodeId,
        name: &str,
        role: PeerMembershipRole,
    ) -> Result<CertificateParams, ClusterCaError> {
        if !is_node_name(name) {
            return Err(ClusterCaError::Name(name.to_owned()));
        }
        if node.0 == 0 {
            return Err(ClusterCaError::NoNode);
        }

        let claims = CertificateClaims { cluster: self.cluster, role, node, name: name.to_owned() };
        let ia5_string = |text: String| text.as_str().try_into().map_err(NodeKeyPairError::from);
        let mut params = unexpiring_params(name);
        let uri = ia5_string(claims.uri())?;
        let dns_name = ia5_string(server_name(self.cluster, node))?;
        params.subject_alt_names = vec![SanType::URI(uri), SanType::DnsName(dns_name)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Every node both dials and accepts connections.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }
}

/// Prefix of the authorities' names. Each has its own name, so that "another cluster" and "a forged signature" are
/// different errors.
const CA_NAME: &str = "pollux cluster ";

fn ca_params(cluster: ClusterId) -> CertificateParams {
    let mut params = unexpiring_params(&format!("{CA_NAME}{cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn unexpiring_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    // RFC 5280, 4.1.2.5: the last moment of 9999 stands for "no well-defined expiration date".
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    let mut serial: [u8; 16] = rand::random();
    serial[0] &= 0x7f; // Positive, as RFC 5280, 4.1.2.2 asks.
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    fn authority() -> ClusterCa {
        ClusterCa::create(ClusterId([3; 16])).unwrap()
    }

    #[test]
    fn identity_is_saved_and_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let identity = authority().identity(NodeId(7), "helios", PeerMembershipRole::Witness).unwrap();

        identity.save(directory.path()).unwrap();
        let mode = fs::metadata(directory.path().join("identity.pem")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        let loaded = NodeTlsIdentity::load(directory.path()).unwrap();
        assert_eq!((loaded.cluster(), loaded.node()), (ClusterId([3; 16]), NodeId(7)));
        assert_eq!((loaded.name(), loaded.role()), ("helios", PeerMembershipRole::Witness));
        assert_eq!(loaded.certificate(), identity.certificate());
        identity.save(directory.path()).unwrap();
    }

    #[test]
    fn an_identity_is_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let authority = authority();
        authority.identity(NodeId(1), "a", PeerMembershipRole::Member).unwrap().save(directory.path()).unwrap();
        let other = authority.identity(NodeId(2), "b", PeerMembershipRole::Member).unwrap();
        assert!(matches!(other.save(directory.path()), Err(NodeIdentityError::Exists(_))));
        assert_eq!(NodeTlsIdentity::load(directory.path()).unwrap().node(), NodeId(1));
    }

    #[test]
    fn generated_key_is_persisted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("joining.pem");
        let generated = NodeKeyPair::load_or_generate(&path).unwrap();
        assert_eq!(NodeKeyPair::load_or_generate(&path).unwrap().public(), generated.public());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o604)).unwrap();
        assert!(matches!(NodeKeyPair::load_or_generate(&path), Err(NodeIdentityError::Exposed { bits: 0o004, .. })));
    }

    #[test]
    fn an_exposed_key_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        authority().identity(NodeId(1), "a", PeerMembershipRole::Member).unwrap().save(directory.path()).unwrap();
        let path = directory.path().join("identity.pem");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(matches!(NodeTlsIdentity::load(directory.path()), Err(NodeIdentityError::Exposed { bits: 0o040, .. })));
    }

    #[test]
    fn mismatched_key_or_ca_is_refused() {
        let ours = authority();
        let theirs = authority();
        let key = NodeKeyPair::generate().unwrap();
        let certificate =
            ours.issue(NodeId(1), "a", PeerMembershipRole::Member, &key.signing_request("a").unwrap()).unwrap();
        let other_key = NodeKeyPair::generate().unwrap();
        assert!(NodeTlsIdentity::new(certificate.clone(), ours.certificate().to_vec(), key.clone()).is_ok());
        assert!(NodeTlsIdentity::new(certificate.clone(), theirs.certificate().to_vec(), key).is_err());
        assert!(NodeTlsIdentity::new(certificate, ours.certificate().to_vec(), other_key).is_err());
    }

    #[test]
    fn reloaded_ca_still_signs() {
        let directory = tempfile::tempdir().unwrap();
        let authority = authority();
        authority.save(directory.path()).unwrap();
        let loaded = ClusterCa::load(directory.path()).unwrap();
        assert_eq!((loaded.cluster(), loaded.fingerprint()), (authority.cluster(), authority.fingerprint()));
        assert_eq!(loaded.identity(NodeId(2), "b", PeerMembershipRole::Member).unwrap().ca(), authority.certificate());
    }

    #[test]
    fn a_request_without_its_private_key_is_refused() {
        let authority = authority();
        let mut request = NodeKeyPair::generate().unwrap().signing_request("a").unwrap();
        let last = request.len() - 1;
        request[last] ^= 1;
        let refused = authority.issue(NodeId(1), "a", PeerMembershipRole::Member, &request);
        assert!(matches!(refused, Err(ClusterCaError::Request { .. })), "{refused:?}");
    }

    #[test]
    fn names_are_dns_labels() {
        let request = NodeKeyPair::generate().unwrap().signing_request("x").unwrap();
        for bad in ["", "-a", "a-", "a.b", "a b", "ä", &"x".repeat(64)] {
            let refused = authority().issue(NodeId(1), bad, PeerMembershipRole::Member, &request);
            assert!(matches!(refused, Err(ClusterCaError::Name(_))), "{bad}");
        }
    }
}
