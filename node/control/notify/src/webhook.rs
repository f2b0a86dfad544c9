//! Posts a message as JSON. Redirects are not followed, and the body of the response is not read.

use std::{io, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http_body_util::Full;
use hyper::{
    Request, Response, StatusCode,
    body::{Bytes, Incoming},
    client::conn::http1,
    header,
};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use url::{Position, Url};

use crate::{
    address::{AddressError, bare_host, webhook_url},
    delivery_error::DeliveryError,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn post(url: &str, json: String) -> Result<(), DeliveryError> {
    let url = webhook_url(url)?;
    let host = url.host().as_ref().map(bare_host).ok_or(AddressError::Webhook)?;
    let port = url.port_or_known_default().ok_or(AddressError::Webhook)?;
    let request = build_request(&url, json)?;

    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), port)));
    let stream = connecting.await.map_err(|_| DeliveryError::Timeout(CONNECT_TIMEOUT))??;
    let stream = if url.scheme() == "https" {
        let name = ServerName::try_from(host).map_err(|_| AddressError::Webhook)?;
        let config = pollux_panics::spawn_blocking(tls_config).await.map_err(io::Error::other)??;
        Either::Left(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
    } else {
        Either::Right(stream)
    };

    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // If the connection ends first, the request reports its outcome.
    let drive = async {
        drop(connection.await);
        std::future::pending().await
    };
    let response = tokio::select! {
        response = sender.send_request(request) => response?,
        never = drive => never,
    };
    check_response(&response)
}

/// A login in the URL becomes basic authentication.
fn build_request(url: &Url, json: String) -> Result<Request<Full<Bytes>>, DeliveryError> {
    let mut request = Request::post(&url[Position::BeforePath..Position::AfterQuery])
        .header(header::HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, concat!("pollux/", env!("CARGO_PKG_VERSION")));
    if !url.username().is_empty() {
        let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let login: Vec<u8> = percent_decode_str(&login).collect();
        request = request.header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(login)));
    }
    Ok(request.body(Full::new(Bytes::from(json)))?)
}

fn check_response(response: &Response<Incoming>) -> Result<(), DeliveryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }

    let is_busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&status);
    let retry_after = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    match retry_after {
        Some(seconds) if is_busy => Err(DeliveryError::RetryAfter(Duration::from_secs(seconds))),
        _ => Err(DeliveryError::Status(status)),
    }
}

/// Trusts the host's certificate authorities.
fn tls_config() -> io::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}
