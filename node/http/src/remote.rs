//! The way of a client to a cluster from afar: the first of its nodes that answers, over TLS, with a user's key.

use std::{
    fmt, io,
    str::FromStr,
    sync::Arc,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use hyper::{Uri, header::HeaderValue};
use pollux_api::{ApiError, ErrorKind, WEB_PORT};
use pollux_trust::Key;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{
    TlsConnector,
    rustls::{self, ClientConfig, pki_types::ServerName},
};

use super::console::Duplex;

/// Time for one node to take a connection.
const CONNECT_MAX: Duration = Duration::from_secs(4);

/// The port of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// An address of IPv6 has its brackets.
    host: String,
    port: u16,
}

impl FromStr for Address {
    type Err = String;

    /// Takes `https://HOST:PORT`, with or without the beginning and the port.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let wrong = || format!("{text:?} is no address like https://n1.example.org:{WEB_PORT}");
        let whole = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
        let uri: Uri = whole.parse().map_err(|_| wrong())?;
        let authority =
            uri.authority().filter(|it| !it.host().is_empty() && !it.as_str().contains('@')).ok_or_else(wrong)?;
        let port = match authority.as_str().strip_prefix(authority.host()) {
            Some("") => WEB_PORT,
            Some(_) | None => authority.port_u16().ok_or_else(wrong)?,
        };
        match uri.scheme_str() {
            Some("https") => Ok(Self { host: authority.host().to_owned(), port }),
            Some(_) | None => Err(format!("{text} does not begin with https://: a key travels over TLS only")),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}:{}", self.host, self.port)
    }
}

/// See the module's text.
#[derive(Debug)]
pub struct Remote {
    addresses: Vec<Address>,
    /// The one that answered last. It is asked first, since uploads and transfers are its own.
    last: AtomicUsize,
    tls: Arc<ClientConfig>,
    pub(crate) authorization: HeaderValue,
}

impl Remote {
    /// Connects with each call, not now.
    ///
    /// # Errors
    /// There is no address.
    pub fn new(addresses: Vec<Address>, key: Key) -> Result<Self, ApiError> {
        if addresses.is_empty() {
            return Err(ApiError::invalid("give the address of a node"));
        }
        let mut authorization =
            HeaderValue::try_from(format!("Bearer {key}")).map_err(|error| ApiError::internal(error.to_string()))?;
        authorization.set_sensitive(true);
        let tls = pollux_trust::client_config(key).map_err(|error| ApiError::internal(error.to_string()))?;
        Ok(Self { addresses, last: AtomicUsize::new(0), tls, authorization })
    }

    pub(crate) fn address(&self) -> &Address {
        &self.addresses[self.last.load(Ordering::Relaxed)]
    }

    /// The value of the header `Host`.
    pub(crate) fn host(&self) -> String {
        let Address { host, port } = self.address();
        format!("{host}:{port}")
    }

    /// Nothing has been sent when this fails.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Duplex>, ApiError> {
        let (first, count) = (self.last.load(Ordering::Relaxed), self.addresses.len());
        let (mut reasons, mut is_doubted) = (Vec::new(), false);
        for at in (first..count).chain(0..first) {
            let address = &self.addresses[at];
            let connected = timeout(CONNECT_MAX, Box::pin(self.connect_to(address))).await;
            match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    self.last.store(at, Ordering::Relaxed);
                    return Ok(stream);
                }
                Err(error) => {
                    let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
                    is_doubted |= matches!(tls, Some(rustls::Error::InvalidCertificate(_)));
                    reasons.push(format!("{address}: {error}"));
                }
            }
        }
        let reasons = reasons.join("; ");
        Err(if is_doubted {
            ApiError::new(ErrorKind::Unauthorized, format!("the key was not sent, because the node is not known to be of its cluster: {reasons}")).todo(
                "check the address and this machine's clock. After `cluster recover` each user needs a new key; for a company's certificate, \
                 name its authority in SSL_CERT_FILE",
            )
        } else {
            ApiError::unavailable(format!("no node answers: {reasons}"))
                .todo("give several nodes, as in --cluster n1,n2; on a host, `pollux user ports` says which are open")
        })
    }

    async fn connect_to(&self, Address { host, port }: &Address) -> io::Result<Box<dyn Duplex>> {
        let host = host.trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TcpStream::connect((host, *port)).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(TlsConnector::from(self.tls.clone()).connect(name, stream).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_understood_as_people_type_it() {
        for (typed, meant) in [
            ("n1", "https://n1:7443"),
            (" https://n1.example.org/ ", "https://n1.example.org:7443"),
            ("192.0.2.1:443", "https://192.0.2.1:443"),
            ("HTTPS://[2001:db8::1]:8443/vms/web", "https://[2001:db8::1]:8443"),
        ] {
            assert_eq!(typed.parse::<Address>().map(|it| it.to_string()).as_deref(), Ok(meant));
        }
        for wrong in ["", "http://n1", "n1:port", "n1:70000", "me:key@n1", "n 1", "https://"] {
            assert!(wrong.parse::<Address>().is_err(), "{wrong}");
        }
    }
}
