//! Requests to the provider, with limits on their time and size.

use std::{sync::Arc, time::Duration};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde::{Deserialize, de::DeserializeOwned};
use ureq::{
    Agent, Body,
    http::Response,
    tls::{Certificate, RootCerts, TlsConfig},
};

use crate::OidcError;

const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 256 << 10;

#[derive(Debug)]
pub(crate) struct HttpsClient {
    agent: Agent,
}

/// The error of an OAuth request.
#[derive(Deserialize)]
struct OAuthError {
    error: String,
    error_description: Option<String>,
}

impl HttpsClient {
    /// Trusts these PEM certificates, or the host's CAs if there are none.
    pub(crate) fn new(ca_certificates: &str) -> Result<Self, OidcError> {
        let roots = if ca_certificates.is_empty() {
            rustls_native_certs::load_native_certs().certs
        } else {
            match CertificateDer::pem_slice_iter(ca_certificates.as_bytes()).collect::<Result<Vec<_>, _>>() {
                Ok(certificates) if !certificates.is_empty() => certificates,
                Ok(_) | Err(_) => return Err(OidcError::InvalidCaFile),
            }
        };
        let roots = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::Specific(Arc::new(roots)))
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));

        let config = Agent::config_builder()
            .tls_config(tls.build())
            .https_only(true)
            .proxy(None)
            .max_redirects(0)
            // The body of an error response has the provider's reason.
            .http_status_as_error(false)
            .timeout_global(Some(TIMEOUT))
            .build();
        Ok(Self { agent: config.into() })
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, url: &str, authorization: Option<&str>) -> Result<T, OidcError> {
        let mut request = self.agent.get(url);
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }
        decode(url, request.call())
    }

    pub(crate) fn post<T: DeserializeOwned>(
        &self,
        url: &str,
        authorization: Option<&str>,
        form: Vec<(&str, &str)>,
    ) -> Result<T, OidcError> {
        let mut request = self.agent.post(url);
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }
        decode(url, request.send_form(form))
    }
}

fn decode<T: DeserializeOwned>(url: &str, response: Result<Response<Body>, ureq::Error>) -> Result<T, OidcError> {
    let unreachable = |error| OidcError::Unreachable { url: url.to_owned(), source: Box::new(error) };
    let bad = |why| OidcError::BadResponse { url: url.to_owned(), why };
    let mut response = response.map_err(unreachable)?;
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(unreachable)?;

    if response.status().is_success() {
        // The error's text could quote a token.
        return serde_json::from_slice(&body).map_err(|_| bad("its body is not the expected JSON".into()));
    }
    match serde_json::from_slice(&body) {
        Ok(OAuthError { error, error_description }) => Err(refused(&error, error_description.as_deref())),
        Err(_) => Err(bad(format!("its status is {}", response.status()))),
    }
}

pub(crate) fn refused(error: &str, description: Option<&str>) -> OidcError {
    match description {
        Some(description) => OidcError::Refused(format!("{description} ({error})")),
        None => OidcError::Refused(error.to_owned()),
    }
}
