//! Settings for TLS 1.3, of a node's port and of the command line.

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

use crate::{Credential, Key, TrustError};

fn provider() -> Arc<CryptoProvider> {
    Arc::new(crypto::aws_lc_rs::default_provider())
}

fn serving(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<Arc<ServerConfig>, TrustError> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// For a port with the cluster's own certificate.
///
/// # Errors
/// The key is not that of the certificate.
pub fn server_config(credential: &Credential) -> Result<Arc<ServerConfig>, TrustError> {
    let chain = [&credential.certificate, &credential.authority].map(|der| der.clone().into());
    serving(chain.into(), PrivatePkcs8KeyDer::from(credential.key.clone()).into())
}

/// For a port with a company's certificate: the files of its chain and of its key.
///
/// # Errors
/// They are something else, or do not belong together.
pub fn server_config_of_pem(chain: &[u8], key: &[u8]) -> Result<Arc<ServerConfig>, TrustError> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>().ok().filter(|it| !it.is_empty());
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| TrustError::Pem("the file of the key"));
    serving(chain.ok_or(TrustError::Pem("the file of the certificate"))?, key?)
}

/// For a user with this key.
///
/// # Errors
/// This program's TLS is broken.
pub fn client_config(key: Key) -> Result<Arc<ClientConfig>, TrustError> {
    let verifier = Verifier { key, algorithms: provider().signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()))
}

/// Trusts the authority that a key names, for any address: it signs nodes of its cluster only. Otherwise it trusts what the system does.
#[derive(Debug)]
struct Verifier {
    key: Key,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify_chain(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        trusted: Vec<CertificateDer<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted);
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(own)?,
            &roots,
            chain,
            now,
            self.algorithms.all,
        )
    }

    /// Verifies a certificate that the cluster did not issue.
    fn verify_foreign(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        trusted: Vec<CertificateDer<'_>>,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match x509_parser::parse_x509_certificate(own) {
            // `openssl req -x509` marks a self-signed certificate as a CA, and webpki refuses a CA as a server. Like curl, accept
            // it if exactly this certificate is trusted.
            Ok((_, parsed)) if parsed.is_ca() => {
                if !trusted.contains(own) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                let (validity, now) = (parsed.validity(), now.as_secs().cast_signed());
                if now < validity.not_before.timestamp() {
                    return Err(CertificateError::NotValidYet.into());
                }
                if now > validity.not_after.timestamp() {
                    return Err(CertificateError::Expired.into());
                }
            }
            Ok(_) | Err(_) => self.verify_chain(own, chain, trusted, now)?,
        }
        verify_server_name(&ParsedCertificate::try_from(own)?, name)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match chain.iter().find(|certificate| self.key.names(certificate)) {
            Some(authority) => self.verify_chain(own, chain, vec![authority.clone()], now)?,
            None => self.verify_foreign(own, chain, rustls_native_certs::load_native_certs().certs, name, now)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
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
    use crate::{Authority, Secret};

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const DAY: Duration = Duration::from_secs(86_400);

    /// A node's credential, signed by whoever has this secret, beside the certificate of `authority`.
    fn credential(secret: u8, authority: &[u8]) -> Credential {
        let sign = async |request| Ok(Authority::of("c", [secret; 32]).unwrap().sign(&request, NOW).unwrap());
        let made = Credential::new(vec!["n1".into(), "192.0.2.1".into()], authority.to_vec(), NOW, sign);
        let Poll::Ready(made) = pin!(made).poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("nothing waits")
        };
        made.unwrap()
    }

    #[test]
    fn a_removal_revokes_the_earlier_certificates_of_that_name() {
        let credential = credential(1, b"");
        let is_revoked = |node: &str, at: Duration| {
            let mut list = crate::Revocations::default();
            list.add(node.to_owned(), at.as_secs());
            list.add(node.to_owned(), 0);
            list.include(&credential)
        };
        assert!(is_revoked("n1", NOW) && !is_revoked("n2", NOW));
        assert!(!is_revoked("n1", NOW - Duration::from_secs(1)), "a new node has the old name");
    }

    #[test]
    fn a_self_signed_ca_certificate_serves_if_it_is_trusted_valid_and_has_the_name() {
        let [own, other] = [(); 2].map(|()| {
            let mut params = rcgen::CertificateParams::new(["n1".to_owned()]).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.not_after = rcgen::date_time_ymd(2030, 1, 1);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        });
        let key = Key::new(Secret::random().unwrap(), b"");
        let verifier = Verifier { key, algorithms: provider().signature_verification_algorithms };
        let verify = |trusted: &CertificateDer<'_>, name: &str, now| {
            verifier.verify_foreign(
                &own,
                &[],
                vec![trusted.clone()],
                &name.try_into().unwrap(),
                UnixTime::since_unix_epoch(now),
            )
        };
        assert_eq!(verify(&own, "n1", NOW), Ok(()));
        assert_eq!(verify(&other, "n1", NOW), Err(CertificateError::UnknownIssuer.into()));
        assert_eq!(verify(&own, "n1", NOW * 2), Err(CertificateError::Expired.into()));
        assert_eq!(verify(&own, "n1", DAY), Err(CertificateError::NotValidYet.into()));
        assert!(verify(&own, "n2", NOW).is_err());
    }

    #[test]
    fn a_key_trusts_the_nodes_of_its_cluster_for_a_year_and_no_others() {
        let certificate = |secret| Authority::of("c", [secret; 32]).unwrap().certificate().unwrap();
        let (ours, theirs) = (certificate(0xff), certificate(2));
        let key = Key::new(Secret::random().unwrap(), &ours);
        let verifier = Verifier { key, algorithms: provider().signature_verification_algorithms };
        let trusts = |node: &Credential, now| {
            server_config(node).unwrap();
            let (own, chain) = (node.certificate.clone().into(), [node.authority.clone().into()]);
            let name = ServerName::try_from("forwarded.example").unwrap();
            verifier.verify_server_cert(&own, &chain, &name, &[], UnixTime::since_unix_epoch(now)).is_ok()
        };
        let node = credential(0xff, &ours);
        assert!(trusts(&node, NOW) && trusts(&node, NOW + 364 * DAY) && !trusts(&node, NOW + 366 * DAY));
        assert!(!trusts(&credential(2, &theirs), NOW), "another cluster");
        assert!(!trusts(&credential(2, &ours), NOW), "anybody can show the right authority");

        let names = ["n1".to_owned(), "192.0.2.1".to_owned()];
        assert!(!node.is_due(&names, &ours, NOW + 180 * DAY) && node.is_due(&names, &ours, NOW + 183 * DAY));
        assert!(
            node.is_due(&names[..1], &ours, NOW)
                && node.is_due(&names, &theirs, NOW)
                && node.is_due(&names, &ours, NOW - DAY)
        );
    }
}
