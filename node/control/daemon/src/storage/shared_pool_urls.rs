//! Parses the URLs of shared pools.

use std::net::SocketAddr;

use percent_encoding::percent_decode_str;
use pollux_api::{ApiError, ErrorCode};
use pollux_state::shared_pool::NFS_PORT;
use url::Url;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct CephUrl {
    pub(super) pool: String,
    pub(super) namespace: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct NfsUrl {
    /// A name or an address, with the port.
    server: String,
    /// Absolute, without empty components.
    pub(super) path: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl CephUrl {
    pub(super) fn parse(url: &str) -> Result<Self, ApiError> {
        let invalid = || {
            ApiError::new(ErrorCode::InvalidPath, format!("{url} is not the URL of a Ceph pool"))
                .hint("write rbd://POOL or rbd://POOL/NAMESPACE; the monitors are given separately")
        };
        let rest = url.strip_prefix("rbd://").ok_or_else(invalid)?.trim_end_matches('/');
        let (pool, namespace) = rest.split_once('/').unwrap_or((rest, ""));
        if pool.is_empty() || namespace.contains('/') || rest.contains('?') {
            return Err(invalid());
        }
        Ok(Self { pool: pool.to_owned(), namespace: namespace.to_owned() })
    }
}

impl NfsUrl {
    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        let invalid = |why: &str| {
            ApiError::new(ErrorCode::InvalidPath, format!("{text} is not the URL of an NFS directory: {why}"))
                .hint("write nfs://SERVER[:PORT]/PATH, optionally followed by ?uid=N&gid=N")
        };
        let url = Url::parse(text).map_err(|error| invalid(&error.to_string()))?;
        if url.scheme() != "nfs" {
            return Err(invalid("it does not begin with nfs://"));
        }
        let host = url.host_str().ok_or_else(|| invalid("it names no server"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(invalid("NFS has no login"));
        }
        if url.fragment().is_some() {
            return Err(invalid("a # in its path must be written as %23"));
        }
        let path = percent_decode_str(url.path()).decode_utf8().map_err(|_| invalid("its path is not UTF-8"))?;
        let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();

        let server = format!("{host}:{}", url.port().unwrap_or(NFS_PORT));
        let mut parsed = Self { server, path: format!("/{}", names.join("/")), uid: 0, gid: 0 };
        for (option, value) in url.query_pairs() {
            let id = match &*option {
                "uid" => &mut parsed.uid,
                "gid" => &mut parsed.gid,
                _ => return Err(invalid(&format!("it has the unknown option {option}"))),
            };
            *id = value.parse().map_err(|_| invalid(&format!("{option} must be a number")))?;
        }
        Ok(parsed)
    }

    /// The one address that all hosts are to use: the first of IPv4, which they are likelier to have a route for.
    pub(super) async fn resolve(&self) -> Result<SocketAddr, ApiError> {
        let unknown = |why: String| {
            ApiError::new(ErrorCode::PoolUnavailable, format!("cannot resolve {}: {why}", self.server))
                .hint("nothing was changed; correct the server's name, or give its address")
        };
        let addresses = tokio::net::lookup_host(&self.server).await.map_err(|error| unknown(error.to_string()))?;
        addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| unknown("it has no address".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ceph_url_names_a_pool_and_perhaps_a_namespace() {
        let parsed = |url| CephUrl::parse(url).ok().map(|url| format!("{} [{}]", url.pool, url.namespace));
        assert_eq!(parsed("rbd://vms").as_deref(), Some("vms []"));
        assert_eq!(parsed("rbd://vms/").as_deref(), Some("vms []"));
        assert_eq!(parsed("rbd://vms/lab").as_deref(), Some("vms [lab]"));
        for wrong in ["rbd://", "rbd:///lab", "rbd://a/b/c", "rbd://a?data-pool=b", "nfs://nas/vms", "/srv/fast"] {
            assert_eq!(parsed(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn nfs_url_is_read_as_people_write_it() {
        let parsed = |url| {
            let NfsUrl { server, path, uid, gid } = NfsUrl::parse(url).ok()?;
            Some(format!("{server} {path} {uid}:{gid}"))
        };
        for same in ["nfs://nas/tank/vms", "nfs://nas:/tank/vms", "nfs://nas:2049//tank/./vms/"] {
            assert_eq!(parsed(same).as_deref(), Some("nas:2049 /tank/vms 0:0"), "{same}");
        }
        assert_eq!(parsed("nfs://10.0.5.2").as_deref(), Some("10.0.5.2:2049 / 0:0"));
        assert_eq!(parsed("nfs://[fd00::2]:99/VM Disks/ä").as_deref(), Some("[fd00::2]:99 /VM Disks/ä 0:0"));
        assert_eq!(parsed("nfs://nas/vms?uid=107&gid=108").as_deref(), Some("nas:2049 /vms 107:108"));
        for wrong in
            ["nfs://", "nfs:///vms", "nfs://me@nas/vms", "nfs://nas/a#b", "nfs://nas/?vers=3", "nfs://a/?uid=me"]
        {
            assert_eq!(parsed(wrong), None, "{wrong}");
        }
    }
}
