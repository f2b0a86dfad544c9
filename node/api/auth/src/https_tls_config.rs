//! TLS 1.3 configurations for the HTTPS API and the CLI.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};

use crate::{ApiKeyWithCaPin, HttpsCertificateError, HttpsServerKeyAndCert};

fn provider() -> Arc<CryptoProvider> {
    Arc::new(crypto::aws_lc_rs::default_provider())
}

fn build_server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, HttpsCertificateError> {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// A server configuration with a cluster-issued certificate.
///
/// # Errors
/// The key does not match the certificate.
pub fn server_config(credential: &HttpsServerKeyAndCert) -> Result<Arc<ServerConfig>, HttpsCertificateError> {
    let chain = vec![credential.certificate.clone().into(), credential.authority.clone().into()];
    let key = PrivatePkcs8KeyDer::from(credential.key.clone());
    build_server_config(chain, key.into())
}

/// A server configuration with a custom PEM chain and key.
///
/// # Errors
/// They are malformed, or do not match.
pub fn server_config_from_pem(chain: &[u8], key: &[u8]) -> Result<Arc<ServerConfig>, HttpsCertificateError> {
    let chain = match CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if !chain.is_empty() => chain,
        Ok(_) | Err(_) => return Err(HttpsCertificateError::Pem("the certificate file")),
    };
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| HttpsCertificateError::Pem("the key file"))?;
    build_server_config(chain, key)
}

/// A client configuration that trusts the CA that this key pins, and otherwise the system's roots.
///
/// # Errors
/// This program's TLS is broken.
pub fn client_config(key: ApiKeyWithCaPin) -> Result<Arc<ClientConfig>, HttpsCertificateError> {
    let verifier = HttpsPinnedCaVerifier { key, algorithms: provider().signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(Arc::new(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()))
}

/// Trusts the CA that the key pins, for any address, since it signs only its cluster's nodes. Otherwise uses the system
/// roots.
#[derive(Debug)]
struct HttpsPinnedCaVerifier {
    key: ApiKeyWithCaPin,
    algorithms: WebPkiSupportedAlgorithms,
}

impl HttpsPinnedCaVerifier {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        trusted: Vec<CertificateDer<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted);
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, chain, now, self.algorithms.all)
    }

    /// Verifies a certificate that the cluster did not issue.
    fn verify_foreign(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        trusted: Vec<CertificateDer<'_>>,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match x509_parser::parse_x509_certificate(leaf) {
            // `openssl req -x509` marks a self-signed certificate as a CA, and webpki refuses a CA as a server. Like
            // curl, accept it if exactly this certificate is trusted.
            Ok((_, parsed)) if parsed.is_ca() => {
                if !trusted.contains(leaf) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                let validity = parsed.validity();
                let now = now.as_secs().cast_signed();
                if now < validity.not_before.timestamp() {
                    return Err(CertificateError::NotValidYet.into());
                }
                if now > validity.not_after.timestamp() {
                    return Err(CertificateError::Expired.into());
                }
            }
            Ok(_) | Err(_) => self.verify_chain(leaf, chain, trusted, now)?,
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)
    }
}

impl ServerCertVerifier for HttpsPinnedCaVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match chain.iter().find(|certificate| self.key.pins(certificate)) {
            // Anybody can show the pinned certificate, so it must also have signed the leaf.
            Some(authority) => self.verify_chain(leaf, chain, vec![authority.clone()], now)?,
            None => self.verify_foreign(leaf, chain, rustls_native_certs::load_native_certs().certs, name, now)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // Only TLS 1.3 is enabled.
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Poll, Waker},
        time::Duration,
    };

    use super::*;
    use crate::{ApiKeySecret, HttpsCa};

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const DAY: Duration = Duration::from_secs(86_400);

    /// A node's credential, signed by whoever has this secret, beside the certificate of `authority`.
    fn credential(secret: u8, authority: &[u8]) -> HttpsServerKeyAndCert {
        let sign = async |request| Ok(HttpsCa::derive("c", [secret; 32]).unwrap().sign(&request, NOW).unwrap());
        let made = HttpsServerKeyAndCert::new(vec!["n1".into(), "192.0.2.1".into()], authority.to_vec(), NOW, sign);
        let Poll::Ready(made) = pin!(made).poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("nothing waits")
        };
        made.unwrap()
    }

    #[test]
    fn a_removal_revokes_the_earlier_certificates_of_that_name() {
        let credential = credential(1, b"");
        let is_revoked = |node: &str, at: Duration| {
            let mut list = crate::RevokedNodeCertificates::default();
            list.add(node.to_owned(), at.as_secs());
            list.add(node.to_owned(), 0);
            list.contains(&credential)
        };
        assert!(is_revoked("n1", NOW) && !is_revoked("n2", NOW));
        assert!(!is_revoked("n1", NOW - Duration::from_secs(1)), "a new node has the old name");
    }

    #[test]
    fn a_self_signed_ca_certificate_serves_if_it_is_trusted_valid_and_has_the_name() {
        let [leaf, other] = [(); 2].map(|()| {
            let mut params = rcgen::CertificateParams::new(["n1".to_owned()]).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.not_after = rcgen::date_time_ymd(2030, 1, 1);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        });
        let key = ApiKeyWithCaPin::new(ApiKeySecret::random().unwrap(), b"");
        let verifier = HttpsPinnedCaVerifier { key, algorithms: provider().signature_verification_algorithms };
        let verify = |trusted: &CertificateDer<'_>, name: &str, now| {
            let now = UnixTime::since_unix_epoch(now);
            verifier.verify_foreign(&leaf, &[], vec![trusted.clone()], &name.try_into().unwrap(), now)
        };
        assert_eq!(verify(&leaf, "n1", NOW), Ok(()));
        assert_eq!(verify(&other, "n1", NOW), Err(CertificateError::UnknownIssuer.into()));
        assert_eq!(verify(&leaf, "n1", NOW * 2), Err(CertificateError::Expired.into()));
        assert_eq!(verify(&leaf, "n1", DAY), Err(CertificateError::NotValidYet.into()));
        assert!(verify(&leaf, "n2", NOW).is_err());
    }

    #[test]
    fn the_certificate_for_browsers_vouches_only_for_the_hosts() {
        let ca = HttpsCa::derive("c", [1; 32]).unwrap();
        let hosts = ["dev", "dev.example.org", "192.0.2.1", "2001:db8::1"].map(String::from);
        let constrained = ca.constrained_certificate(&hosts).unwrap();
        let pinned = ca.certificate().unwrap();
        let key = ApiKeyWithCaPin::new(ApiKeySecret::random().unwrap(), b"");
        let verifier = HttpsPinnedCaVerifier { key, algorithms: provider().signature_verification_algorithms };
        let admits = |root: &[u8], name: &str| {
            let key = rcgen::PublicKeyData::subject_public_key_info(&rcgen::KeyPair::generate().unwrap());
            let leaf = ca.sign(&crate::HttpsSigningRequest { names: vec![name.into()], key }, NOW).unwrap();
            // A node sends the pinned certificate along, which must be no way around the constraints.
            let now = UnixTime::since_unix_epoch(NOW);
            verifier.verify_chain(&leaf.into(), &[pinned.clone().into()], vec![root.into()], now).is_ok()
        };

        for own in ["dev", "dev.example.org", "localhost", "192.0.2.1", "2001:db8::2", "172.17.0.1", "::1"] {
            assert!(admits(&constrained, own), "{own}");
        }
        for other in ["bank.example", "example.org", "bank.dev", "192.0.2.2", "2001:db8:1::1"] {
            assert!(!admits(&constrained, other) && admits(&pinned, other), "{other}");
        }
    }

    #[test]
    fn a_key_trusts_the_nodes_of_its_cluster_for_a_year_and_no_others() {
        let certificate = |secret| HttpsCa::derive("c", [secret; 32]).unwrap().certificate().unwrap();
        let ours = certificate(0xff);
        let theirs = certificate(2);
        let key = ApiKeyWithCaPin::new(ApiKeySecret::random().unwrap(), &ours);
        let verifier = HttpsPinnedCaVerifier { key, algorithms: provider().signature_verification_algorithms };
        let trusts = |node: &HttpsServerKeyAndCert, now| {
            server_config(node).unwrap();
            let leaf = node.certificate.clone().into();
            let chain = [node.authority.clone().into()];
            let name = ServerName::try_from("forwarded.example").unwrap();
            verifier.verify_server_cert(&leaf, &chain, &name, &[], UnixTime::since_unix_epoch(now)).is_ok()
        };
        let node = credential(0xff, &ours);
        assert!(trusts(&node, NOW) && trusts(&node, NOW + 364 * DAY) && !trusts(&node, NOW + 366 * DAY));
        assert!(!trusts(&credential(2, &theirs), NOW), "another cluster");
        assert!(!trusts(&credential(2, &ours), NOW), "anybody can show the right authority");

        let names = ["n1".to_owned(), "192.0.2.1".to_owned()];
        let is_due = |now| node.needs_renewal(&names, &ours, now);
        assert!(!is_due(NOW + 180 * DAY) && is_due(NOW + 183 * DAY) && is_due(NOW - DAY));
        assert!(node.needs_renewal(&names[..1], &ours, NOW) && node.needs_renewal(&names, &theirs, NOW));
    }
}
