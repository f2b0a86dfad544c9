//! Serves the HTTPS API while the cluster has users, and renews its certificate.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use pollux_api::ApiError;
use pollux_auth::{HttpsCertificateError, HttpsServerKeyAndCert};
use pollux_http::{
    ApiBackend,
    https::{self, ServerConfig},
};
use pollux_panics::{Panicked, RESTART_DELAY, WorkKind, contain};
use pollux_state_dir::dir;
use pollux_wire::rpc_error_codes::{BoxError, RemoteError};
use tokio::{net::TcpListener, sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    access::https_ca::{self, NAMES_MAX},
    cluster_handle::ClusterHandle,
    services::AccessService,
};

/// Delay before another attempt to open the listener.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why the HTTPS port is closed, or keeps its old certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpsError {
    #[error("the HTTPS API is disabled on this node")]
    Disabled,
    #[error("the cluster has no users")]
    NoUsers,
    #[error("cannot listen on {0}: {1}; set another address with POLLUX_WEB")]
    Listen(SocketAddr, #[source] io::Error),
    #[error(transparent)]
    LocalAddress(io::Error),
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, #[source] io::Error),
    #[error("{0} and {1} cannot be used: {2}")]
    InvalidPem(PathBuf, PathBuf, #[source] HttpsCertificateError),
    #[error("{0} cannot be used: {1}")]
    InvalidCredential(PathBuf, #[source] HttpsCertificateError),
    #[error("it has no certificate yet: {0}")]
    NoCertificate(#[source] BoxError),
    #[error(transparent)]
    Authority(#[from] ApiError),
    #[error(transparent)]
    Panicked(Panicked),
}

/// Settings of a node's HTTPS API.
#[derive(Debug, Clone)]
pub struct HttpsSettings {
    /// The web UI to serve.
    pub web_ui: pollux_http::https::WebUi,
    /// Its address.
    pub listen: SocketAddr,
    /// Files of a custom certificate and key, used instead of the cluster's own.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

/// Records the listen address, or why the listener is closed.
fn set_status(service: &AccessService, now: Result<SocketAddr, HttpsError>) {
    let now = now.map_err(|error| RemoteError(error.to_string()));
    let mut status = service.https_address.lock();
    if *status != now {
        match &now {
            Ok(address) => tracing::info!(%address, "the HTTPS API is listening"),
            Err(why) => tracing::info!(%why, "the HTTPS API is closed"),
        }
        *status = now;
    }
}

/// Runs until `stop` is cancelled.
/// The port is open only while the cluster has users: without them, nobody could sign in.
pub(crate) async fn run(
    service: &AccessService,
    backend: Arc<dyn ApiBackend>,
    settings: Option<&HttpsSettings>,
    stop: &CancellationToken,
) {
    // A witness only votes, so it serves no users even if it has the settings.
    let settings = match settings {
        Some(settings) if !service.cluster.is_witness() => settings,
        _ => return set_status(service, Err(HttpsError::Disabled)),
    };

    while stop.run_until_cancelled(wait_for_users(&service.cluster, true)).await.is_some() {
        // This closes the port when the daemon stops or the last user is removed. The loop then waits for a new user.
        let closed = stop.child_token();
        let last_user_removed = async {
            closed.run_until_cancelled(wait_for_users(&service.cluster, false)).await;
            closed.cancel();
        };
        let serving = async {
            let served = contain(WorkKind::Service, serve(service, backend.clone(), settings, &closed)).await;
            // After a panic, this ends the connections, which the next listener's limits would not count.
            closed.cancel();
            served
        };
        let (served, ()) = tokio::join!(serving, last_user_removed);
        match served {
            Ok(()) => set_status(service, Err(HttpsError::NoUsers)),
            Err(panicked) => {
                set_status(service, Err(HttpsError::Panicked(panicked)));
                stop.run_until_cancelled(sleep(RESTART_DELAY)).await;
            }
        }
    }
}

/// Waits until the cluster has users or, if `exist` is false, until it has none.
async fn wait_for_users(cluster: &ClusterHandle, exist: bool) {
    let mut applied = cluster.consensus.watch();
    if applied.wait_for(|view| view.state.access.users.is_empty() != exist).await.is_err() {
        // The daemon is stopping.
        std::future::pending::<()>().await;
    }
}

/// Opens the HTTPS port, retrying until that works, and serves the API until `closed` is cancelled.
async fn serve(
    service: &AccessService,
    backend: Arc<dyn ApiBackend>,
    settings: &HttpsSettings,
    closed: &CancellationToken,
) {
    let open = async {
        loop {
            let opened = async { Ok::<_, HttpsError>((tls(service, settings).await?, bind(settings.listen).await?)) };
            match Box::pin(opened).await {
                Ok(opened) => return opened,
                Err(why) => set_status(service, Err(why)),
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let Some((first, listener)) = closed.run_until_cancelled(open).await else { return };
    set_status(service, listener.local_addr().map_err(HttpsError::LocalAddress));

    // The server reads its certificate from this channel, so a renewed one takes effect without closing the port.
    let (renewed, current) = watch::channel(first);
    let renew = async {
        loop {
            sleep(RENEWAL_CHECK_INTERVAL).await;
            match Box::pin(tls(service, settings)).await {
                Ok(next) => drop(renewed.send_replace(next)),
                Err(why) => tracing::warn!(%why, "keeping the current HTTPS certificate"),
            }
        }
    };
    tokio::join!(
        https::serve(backend, settings.web_ui, listener, current, closed.clone()),
        closed.run_until_cancelled(renew)
    );
}

/// Listens on `address`. If the IPv6 wildcard fails for another reason than a taken port, tries the IPv4 wildcard.
async fn bind(address: SocketAddr) -> Result<TcpListener, HttpsError> {
    let bound = match TcpListener::bind(address).await {
        // A host without IPv6.
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };
    bound.map_err(|error| HttpsError::Listen(address, error))
}

/// The server's TLS settings: the admin's own certificate files if there are any, or else one from the cluster's CA.
async fn tls(service: &AccessService, settings: &HttpsSettings) -> Result<Arc<ServerConfig>, HttpsError> {
    if let Some((chain, key)) = &settings.certificate {
        let read =
            async |path: &PathBuf| tokio::fs::read(path).await.map_err(|error| HttpsError::Read(path.clone(), error));
        let config = pollux_auth::server_config_from_pem(&read(chain).await?, &read(key).await?);
        return config.map_err(|error| HttpsError::InvalidPem(chain.clone(), key.clone(), error));
    }

    let credential = cluster_credential(service).await?;
    pollux_auth::server_config(&credential)
        .map_err(|error| HttpsError::InvalidCredential(service.dir.credential(), error))
}

/// This node's key and its certificate from the cluster's CA: the saved ones, or new ones if those are due or revoked.
async fn cluster_credential(service: &AccessService) -> Result<HttpsServerKeyAndCert, HttpsError> {
    let authority = https_ca::certificate(&service.ca_key).await?;
    let path = service.dir.credential();
    let names = subject_names(&service.cluster).await;
    let now = Duration::from_millis(service.cluster.wall.now());

    let saved = tokio::fs::read(&path).await.ok();
    let cached = saved.and_then(|bytes| serde_json::from_slice::<HttpsServerKeyAndCert>(&bytes).ok());
    if let Some(cached) = &cached
        && !cached.needs_renewal(&names, &authority, now)
        && !https_ca::revocations(&service.cluster).contains(cached)
    {
        return Ok(cached.clone());
    }

    match HttpsServerKeyAndCert::new(names, authority, now, |request| https_ca::sign(&service.ca_key, request)).await {
        Ok(new) => {
            let to_save = new.clone();
            // The certificate works without the file. If it is not saved, the next call only requests another.
            if let Ok(Err(error)) = pollux_panics::spawn_blocking(move || dir::write_json(&path, &to_save)).await {
                tracing::warn!(%error, "cannot save the HTTPS certificate");
            }
            Ok(new)
        }
        Err(why) => {
            tracing::warn!(%why, "cannot obtain a new HTTPS certificate");
            // The nodes with the CA key may all be down. The saved certificate keeps the port open until one is back.
            cached.ok_or(HttpsError::NoCertificate(why))
        }
    }
}

/// The names and addresses by which people reach this host.
pub(crate) async fn subject_names(cluster: &ClusterHandle) -> Vec<String> {
    let node = cluster.identity.name();
    let read = async |path| tokio::fs::read_to_string(path).await.unwrap_or_default();
    let listed = [read("/proc/sys/kernel/hostname").await, read("/etc/hosts").await].join("\n");
    let is_label =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    // The CA signs a domain name only if it begins with a host's node name, such as `n1.example.com`.
    let is_fqdn = |word: &&str| {
        let domain = word.strip_prefix(node).and_then(|rest| rest.strip_prefix('.'));
        domain.is_some_and(|domain| domain.split('.').all(is_label))
    };

    // Listing the interfaces can block on the kernel's network configuration lock (RTNL), so it runs elsewhere.
    let mut addresses = pollux_net::rtnl_lock_offload::run(interface_addresses).await;
    // A provider may change a public prefix, and one name outside the CA's constraints voids the whole certificate.
    addresses.retain(|ip| !matches!(ip, std::net::IpAddr::V6(ip) if !ip.is_loopback() && !ip.is_unique_local()));
    let own = cluster.applied().nodes.get(&cluster.identity.node()).map(|node| node.address.ip());
    let words = [node, "localhost"].into_iter().chain(listed.split_whitespace().filter(is_fqdn)).map(str::to_owned);

    let mut names = Vec::new();
    for name in words.chain(own.into_iter().chain(addresses).map(|address| address.to_string())) {
        // The CA refuses a request with more names.
        if names.len() < NAMES_MAX && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// This host's IP addresses, except link-local IPv6 ones, which are usable only together with an interface name.
fn interface_addresses() -> Vec<IpAddr> {
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return Vec::new() };
    let mut addresses = Vec::new();
    for address in interfaces.filter_map(|interface| interface.address) {
        if let Some(v4) = address.as_sockaddr_in() {
            addresses.push(IpAddr::from(v4.ip()));
        } else if let Some(v6) = address.as_sockaddr_in6()
            && !v6.ip().is_unicast_link_local()
        {
            addresses.push(IpAddr::from(v6.ip()));
        }
    }
    addresses
}
