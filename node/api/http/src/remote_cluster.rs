//! Remote access to a cluster: connections to one of its nodes, over TLS, with a user's key.

use std::{
    collections::VecDeque,
    fmt, io,
    net::Ipv6Addr,
    str::FromStr,
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use hyper::{
    Uri,
    header::{AUTHORIZATION, HOST, HeaderValue},
    http::request::Builder,
};
use pollux_api::{ApiError, ErrorCode, WEB_PORT};
use pollux_auth::{ApiKeyWithCaPin, RevokedNodeCertificates};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{self, CertificateError, ClientConfig, pki_types::ServerName},
};

use super::console::Duplex;

/// Time for one node to take a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which a node that closes new connections is tried again, and the longest pause between two attempts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time for one node to confirm that it has a quorum.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time for the other nodes to send their revocation lists, once one has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(300);
/// The route of a node's revocation list, which needs no key.
pub(crate) const REVOKED: &str = "/v1/revoked";

/// A node's HTTPS endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeUrl {
    /// An IPv6 address includes its brackets.
    host: String,
    port: u16,
}

/// A text that is not the address of a node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeUrlParseError {
    #[error("{0:?} is not an address such as https://n1.example.org:{port}", port = WEB_PORT)]
    Malformed(String),
    #[error("{0} does not begin with https://: keys are only sent over TLS")]
    NotHttps(String),
}

impl FromStr for NodeUrl {
    type Err = NodeUrlParseError;

    /// Parses `https://HOST:PORT`; scheme and port are optional.
    fn from_str(text: &str) -> Result<Self, NodeUrlParseError> {
        let text = text.trim();
        if let Ok(address) = text.parse::<Ipv6Addr>() {
            return Ok(Self { host: format!("[{address}]"), port: WEB_PORT });
        }

        let malformed = || NodeUrlParseError::Malformed(text.to_owned());
        let url = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
        let uri: Uri = url.parse().map_err(|_| malformed())?;
        let authority = uri.authority().ok_or_else(malformed)?;
        let has_user_info = authority.as_str().contains('@');
        if authority.host().is_empty() || has_user_info {
            return Err(malformed());
        }

        // `port_u16` cannot tell a missing port from an invalid one.
        let port = match authority.as_str().strip_prefix(authority.host()) {
            Some("") => WEB_PORT,
            Some(_) | None => authority.port_u16().ok_or_else(malformed)?,
        };
        match uri.scheme_str() {
            Some("https") => Ok(Self { host: authority.host().to_owned(), port }),
            Some(_) | None => Err(NodeUrlParseError::NotHttps(text.to_owned())),
        }
    }
}

impl NodeUrl {
    fn host_header(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

impl fmt::Display for NodeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}:{}", self.host, self.port)
    }
}

/// A remote cluster's addresses and credentials.
#[derive(Debug)]
pub struct RemoteCluster {
    addresses: Vec<NodeUrl>,
    /// The node that responded last. It is tried first, since uploads and transfers are local to it.
    last: AtomicUsize,
    /// The nodes are to be probed for a quorum before the next request.
    needs_probe: AtomicBool,
    tls: Arc<ClientConfig>,
    key: ApiKeyWithCaPin,
    revoked: RevokedNodeCertificates,
    authorization: HeaderValue,
}

/// A node that [`RemoteCluster::connect`] has yet to try.
struct Candidate {
    /// Its position in the list of addresses.
    index: usize,
    needs_probe: bool,
}

impl RemoteCluster {
    /// Connects with each call, not now.
    ///
    /// # Errors
    /// There is no address.
    pub fn new(
        addresses: Vec<NodeUrl>,
        key: ApiKeyWithCaPin,
        revoked: RevokedNodeCertificates,
    ) -> Result<Self, ApiError> {
        if addresses.is_empty() {
            return Err(ApiError::invalid("give the address of a node"));
        }
        let mut authorization =
            HeaderValue::try_from(format!("Bearer {key}")).map_err(|error| ApiError::internal(error.to_string()))?;
        authorization.set_sensitive(true);
        let tls = pollux_auth::client_config(key.clone()).map_err(|error| ApiError::internal(error.to_string()))?;
        let last = AtomicUsize::new(0);
        let needs_probe = AtomicBool::new(true);
        Ok(Self { addresses, last, needs_probe, tls, key, revoked, authorization })
    }

    /// Merges the revocation lists that `fetch` gets from all nodes, without the key, and returns the result.
    pub(crate) async fn merge_revocations<F: Future<Output = Option<RevokedNodeCertificates>>>(
        &mut self,
        fetch: impl Fn(Box<dyn Duplex>, Builder) -> F,
    ) -> &RevokedNodeCertificates {
        let query = async |address: &NodeUrl| {
            let request = Builder::new().uri(REVOKED).header(HOST, address.host_header());
            let stream = self.connect_to(address).await.ok()?;
            // Older versions have no list.
            Some(fetch(stream, request).await.unwrap_or_default())
        };
        let mut responses: FuturesUnordered<_> = self.addresses.iter().map(&query).collect();

        let mut all = self.revoked.clone();
        let mut limit = CONNECT_TIMEOUT;
        while let Ok(Some(response)) = timeout(limit, responses.next()).await {
            if let Some(list) = response {
                all.merge(list);
                limit = STRAGGLER_TIMEOUT;
            }
        }

        drop(responses);
        self.revoked = all;
        &self.revoked
    }

    pub(crate) fn address(&self) -> &NodeUrl {
        &self.addresses[self.last.load(Ordering::Relaxed)]
    }

    /// The head of a request to the node that was connected last.
    pub(crate) fn request(&self) -> Builder {
        self.request_to(self.address())
    }

    fn request_to(&self, address: &NodeUrl) -> Builder {
        Builder::new().header(HOST, address.host_header()).header(AUTHORIZATION, &self.authorization)
    }

    /// The current node may have lost its quorum.
    pub(crate) fn probe_again(&self) {
        self.needs_probe.store(true, Ordering::Relaxed);
    }

    /// Connects to the first node that passes `has_quorum`, or else to the first that answers. The node is chosen
    /// before the request, so that no change is ever sent twice.
    pub(crate) async fn connect<F: Future<Output = bool>>(
        &self,
        has_quorum: impl Fn(Box<dyn Duplex>, Builder) -> F,
    ) -> Result<Box<dyn Duplex>, ApiError> {
        let mut candidates = self.candidates();
        let mut failures = Vec::new();
        while let Some(Candidate { index, needs_probe }) = candidates.pop_front() {
            let address = &self.addresses[index];
            // The last candidate is used with or without a quorum.
            let is_probe = needs_probe && !candidates.is_empty();
            // Uploads and transfers are local to the current node, so it is worth waiting for.
            let patience = if is_probe { Duration::ZERO } else { BUSY_TIMEOUT };
            match Box::pin(self.connect_when_free(address, patience)).await {
                Ok(stream) if is_probe => {
                    // The probe uses up the connection, so the node is queued again: first if it has passed.
                    let probed = Candidate { index, needs_probe: false };
                    match timeout(PROBE_TIMEOUT, Box::pin(has_quorum(stream, self.request_to(address)))).await {
                        Ok(true) => candidates.push_front(probed),
                        Ok(false) | Err(_) => candidates.push_back(probed),
                    }
                }
                Ok(stream) => {
                    self.last.store(index, Ordering::Relaxed);
                    self.needs_probe.store(false, Ordering::Relaxed);
                    return Ok(stream);
                }
                Err(error) => failures.push((address, error)),
            }
        }
        Err(unreachable(&failures))
    }

    /// All nodes, starting with the current one. Only that one may be used without a probe.
    fn candidates(&self) -> VecDeque<Candidate> {
        let current = self.last.load(Ordering::Relaxed);
        let count = self.addresses.len();
        let probe_current = count > 1 && self.needs_probe.load(Ordering::Relaxed);
        let order = (current..count).chain(0..current);
        order.map(|index| Candidate { index, needs_probe: probe_current || index != current }).collect()
    }

    /// Connects to a node. One that has no connection to spare closes ours before the handshake, so nothing was sent.
    async fn connect_when_free(&self, address: &NodeUrl, patience: Duration) -> io::Result<Box<dyn Duplex>> {
        let deadline = Instant::now() + patience;
        let mut pause = BUSY_PAUSE_MAX / 16;
        loop {
            let attempt = timeout(CONNECT_TIMEOUT, Box::pin(self.connect_to(address))).await;
            match attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Err(error) if is_closed_by_peer(&error) && Instant::now() < deadline => sleep(pause).await,
                result => return result,
            }
            pause = BUSY_PAUSE_MAX.min(2 * pause);
        }
    }

    async fn connect_to(&self, NodeUrl { host, port }: &NodeUrl) -> io::Result<Box<dyn Duplex>> {
        let host = host.trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TcpStream::connect((host, *port)).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(self.tls.clone()).connect(name, stream).await?;

        // Revocation is checked here, because a resumed session skips the verifier.
        let (_, session) = stream.get_ref();
        if self.revoked.rejects(&self.key, session.peer_certificates().unwrap_or_default()) {
            return Err(io::Error::other(rustls::Error::from(CertificateError::Revoked)));
        }
        Ok(Box::new(stream))
    }
}

fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// The error after every node has failed.
fn unreachable(failures: &[(&NodeUrl, io::Error)]) -> ApiError {
    let reasons = failures.iter().map(|(address, error)| format!("{address}: {error}")).collect::<Vec<_>>().join("; ");
    let Some(certificate_error) = failures.iter().find_map(|(_, error)| as_certificate_error(error)) else {
        return ApiError::new(ErrorCode::DaemonUnreachable, format!("no node responds: {reasons}"))
            .hint("give several nodes, as in --cluster n1,n2; on a host, `pollux user ports` says which are open");
    };
    let message =
        format!("the key was not sent, because the node cannot be verified as a member of its cluster: {reasons}");
    ApiError::new(ErrorCode::CertificateUntrusted, message).hint(certificate_advice(certificate_error))
}

fn as_certificate_error(error: &io::Error) -> Option<&CertificateError> {
    let tls_error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let rustls::Error::InvalidCertificate(reason) = tls_error else { return None };
    Some(reason)
}

fn certificate_advice(error: &CertificateError) -> &'static str {
    let is_unknown_issuer = matches!(error, CertificateError::UnknownIssuer);
    if matches!(error, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }) {
        "use a name that the certificate lists as a subjectAltName; its common name does not count (`openssl req \
         -addext subjectAltName=DNS:NAME`)"
    } else if is_unknown_issuer && std::env::var_os("SSL_CERT_FILE").is_some() {
        "SSL_CERT_FILE contains neither this certificate nor its CA: check that file and the address. After `cluster \
         recover` each user needs a new key"
    } else if is_unknown_issuer || matches!(error, CertificateError::BadSignature) {
        "check the address. After `cluster recover` each user needs a new key; for your own certificate, name it or \
         its CA in SSL_CERT_FILE"
    } else if matches!(error, CertificateError::Revoked) {
        "that node was removed from the cluster; use another (docs/users.md, \"Removed nodes\")"
    } else {
        "check this machine's clock, and the certificate (`openssl s_client -connect HOST:PORT`)"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_address_spellings_are_parsed() {
        for (typed, expected) in [
            ("::1", "https://[::1]:7443"),
            ("n1", "https://n1:7443"),
            (" https://n1.example.org/ ", "https://n1.example.org:7443"),
            ("192.0.2.1:443", "https://192.0.2.1:443"),
            ("HTTPS://[2001:db8::1]:8443/vms/web", "https://[2001:db8::1]:8443"),
        ] {
            assert_eq!(typed.parse::<NodeUrl>().map(|url| url.to_string()).as_deref(), Ok(expected));
        }
        for malformed in ["", "http://n1", "n1:port", "n1:70000", "me:key@n1", "n 1", "https://"] {
            assert!(malformed.parse::<NodeUrl>().is_err(), "{malformed}");
        }
    }
}
