//! Addresses that are asked all the time. Names are not looked up: a failing lookup would look like an outage.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use super::value::ValueError;

/// Port of a URL without one.
const HTTP: u16 = 80;

/// An address, and the way in which it is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// By a request for this URL. A redirect is an answer, and not followed.
    Http(Url),
    /// By a connection.
    Tcp(SocketAddr),
    /// By an echo request.
    Ping(IpAddr),
}

/// The URL of something on a host with this address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// The host and its port.
    pub at: SocketAddr,
    /// Path and query, from the slash on.
    pub path: String,
}

impl Address {
    /// Its key in a scenario.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        match self {
            Self::Http(_) => "http",
            Self::Tcp(_) => "tcp",
            Self::Ping(_) => "ping",
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(url) => write!(f, "http://{}{}", url.host(), url.path),
            Self::Tcp(at) => at.fmt(f),
            Self::Ping(host) => host.fmt(f),
        }
    }
}

impl Url {
    /// Its host as a request names it.
    #[must_use]
    pub fn host(&self) -> String {
        match self.at {
            SocketAddr::V4(at) if at.port() == HTTP => at.ip().to_string(),
            SocketAddr::V4(_) | SocketAddr::V6(_) => self.at.to_string(),
        }
    }
}

impl FromStr for Url {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let rest =
            text.strip_prefix("http://").filter(|rest| rest.chars().all(|it| it.is_ascii_graphic() && it != '#'));
        let parts = rest.map(|rest| rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len())));
        let url = parts.and_then(|(host, path)| {
            let at = host.parse::<SocketAddr>().ok().or_else(|| Some(SocketAddr::new(bare(host)?, HTTP)))?;
            let slash = if path.starts_with('/') { "" } else { "/" };
            Some(Self { at, path: format!("{slash}{path}") })
        });
        url.ok_or(ValueError::Url)
    }
}

/// An IP address without a port, as URLs have it.
fn bare(text: &str) -> Option<IpAddr> {
    match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inside) => inside.parse().ok().filter(IpAddr::is_ipv6),
        None => text.parse().ok().filter(IpAddr::is_ipv4),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_an_address_and_nothing_to_look_up() {
        for (text, at, path) in [
            ("http://192.0.2.20", "192.0.2.20:80", "/"),
            ("http://192.0.2.20:8080/health?deep", "192.0.2.20:8080", "/health?deep"),
            ("http://[2001:db8::1]?deep", "[2001:db8::1]:80", "/?deep"),
        ] {
            let url: Url = text.parse().unwrap();
            assert_eq!((url.at.to_string().as_str(), url.path.as_str()), (at, path));
            assert_eq!(Address::Http(url.clone()).to_string().parse::<Url>(), Ok(url));
        }
        for text in ["192.0.2.20", "https://192.0.2.20/", "http://web/", "http://a@192.0.2.20/", "http://192.0.2.20/ x"]
        {
            assert!(text.parse::<Url>().is_err(), "{text}");
        }
    }
}
