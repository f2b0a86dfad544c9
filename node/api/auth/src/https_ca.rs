//! The CA that signs the nodes' HTTPS certificates. The cluster's own CA cannot, because browsers reject Ed25519.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SerialNumber, SubjectPublicKeyInfo, date_time_ymd,
};
use serde::{Deserialize, Serialize};

use crate::{api_key::sha256, name_constraints};

/// Validity of a node's certificate: less than the 398 days that browsers accept.
pub(crate) const VALID_FOR: Duration = Duration::from_secs(365 * 86_400);
/// Certificates are backdated by this much, to tolerate clock skew.
pub(crate) const BACKDATED: Duration = Duration::from_secs(86_400);
/// A PKCS #8 document up to the private scalar of a P-256 key (RFC 5915).
const PKCS8_PREFIX: &[u8] = b"\x30\x41\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x27\x30\x25\x02\x01\x01\x04\x20";

/// A key or certificate cannot be generated or used.
#[derive(Debug, thiserror::Error)]
pub enum HttpsCertificateError {
    /// Generation failed.
    #[error(transparent)]
    Generate(#[from] rcgen::Error),
    /// rustls rejects it.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    /// A PEM file does not contain it.
    #[error("{0} has no usable PEM content")]
    Pem(&'static str),
}

/// The part of a credential that an authority signs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpsSigningRequest {
    /// The node's names and addresses.
    pub names: Vec<String>,
    /// Its public key, as DER.
    pub key: Vec<u8>,
}

/// Signs the nodes' HTTPS certificates.
#[derive(Debug)]
pub struct HttpsCa {
    key: KeyPair,
    params: CertificateParams,
}

impl HttpsCa {
    /// Derives a cluster's HTTPS CA. Every node with the secret gets the same one.
    ///
    /// # Errors
    /// The secret is not a valid key, which is as unlikely as guessing it.
    pub fn derive(cluster: &str, mut secret: [u8; 32]) -> Result<Self, HttpsCertificateError> {
        // A private key must be below the order of the curve.
        secret[0] &= 0x7f;
        let key = KeyPair::try_from([PKCS8_PREFIX, &secret].concat())?;

        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("Pollux cluster {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        // Importing it grants trust for server authentication only.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok(Self { key, params })
    }

    /// Its self-signed certificate, as DER. The signature differs each time, so the cluster keeps the first.
    ///
    /// # Errors
    /// Signing failed.
    pub fn certificate(&self) -> Result<Vec<u8>, HttpsCertificateError> {
        Ok(self.params.self_signed(&self.key)?.der().to_vec())
    }

    /// Another certificate of this CA, as DER, which admits only these host names and addresses, and private networks.
    ///
    /// # Errors
    /// Signing failed.
    pub fn constrained_certificate(&self, names: &[String]) -> Result<Vec<u8>, HttpsCertificateError> {
        let mut params = self.params.clone();
        params.name_constraints = Some(name_constraints::admitting(names));
        // Firefox refuses two certificates with the same issuer and serial number, and the default follows from the
        // key. Each signature differs, so the hash of one is as good as a random number.
        params.serial_number = Some(SerialNumber::from_slice(&sha256(&self.certificate()?)[..16]));
        Ok(params.self_signed(&self.key)?.der().to_vec())
    }

    /// Issues a node's certificate, as DER. The caller has checked its names. `now` is Unix time.
    ///
    /// # Errors
    /// The request has an invalid key or name.
    pub fn sign(&self, request: &HttpsSigningRequest, now: Duration) -> Result<Vec<u8>, HttpsCertificateError> {
        let mut params = CertificateParams::new(request.names.clone())?;
        // Revocation finds the node by the common name, and the time of issue by `not_before`.
        params.distinguished_name.push(DnType::CommonName, request.names.first().cloned().unwrap_or_default());
        params.not_before = date_time_ymd(1970, 1, 1) + now.saturating_sub(BACKDATED);
        params.not_after = date_time_ymd(1970, 1, 1) + now + VALID_FOR;
        params.serial_number = Some(SerialNumber::from_slice(&sha256(&request.key)[..16]));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;

        let issuer = Issuer::from_params(&self.params, &self.key);
        let public_key = SubjectPublicKeyInfo::from_der(&request.key)?;
        Ok(params.signed_by(&public_key, &issuer)?.der().to_vec())
    }
}

/// The SHA-256 of a certificate, as browsers and `openssl` show it.
#[must_use]
pub fn fingerprint(certificate: &[u8]) -> String {
    sha256(certificate).map(|byte| format!("{byte:02X}")).join(":")
}

/// Encodes a certificate as PEM.
#[must_use]
pub fn pem(certificate: &[u8]) -> String {
    let lines: Vec<String> = certificate.chunks(48).map(|line| STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}
