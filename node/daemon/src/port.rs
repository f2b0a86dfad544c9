//! Keeps this node's port for users open while the cluster has any, and its certificate fresh.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::{Arc, PoisonError},
    time::Duration,
};

use pollux_api::ApiError;
use pollux_home::dir;
use pollux_http::port::{self, ServerConfig};
use pollux_trust::{Credential, TrustError};
use pollux_wire::fault::{BoxError, RemoteError};
use tokio::{net::TcpListener, sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use super::web_authority::{self, NAMES_MAX};
use crate::{api::Api, daemon::Daemon};

/// Pause before another attempt to open the port, and between two looks at its certificate.
const AGAIN: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_secs(60);

/// The reason why the HTTPS port is closed, or keeps its old certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum PortError {
    #[error("this node is set to serve no users")]
    Disabled,
    #[error("the cluster has no users")]
    NoUsers,
    #[error("cannot listen on {0}: {1}; POLLUX_WEB gives it another address")]
    Listen(SocketAddr, #[source] io::Error),
    #[error(transparent)]
    LocalAddress(io::Error),
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, #[source] io::Error),
    #[error("{0} and {1} cannot be used: {2}")]
    InvalidPem(PathBuf, PathBuf, #[source] TrustError),
    #[error("{0} cannot be used: {1}")]
    InvalidCredential(PathBuf, #[source] TrustError),
    #[error("it has no certificate yet: {0}")]
    NoCertificate(#[source] BoxError),
    #[error(transparent)]
    Authority(#[from] ApiError),
}

/// The port of a node for users.
#[derive(Debug, Clone)]
pub struct PortSettings {
    /// Its address.
    pub listen: SocketAddr,
    /// The files of a company's certificate and of its key, which are used instead of the cluster's own.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

/// Notes the address of the port, or the reason why it is shut.
fn tell(daemon: &Daemon, now: Result<SocketAddr, PortError>) {
    let now = now.map_err(|error| RemoteError(error.to_string()));
    let mut told = daemon.port.lock().unwrap_or_else(PoisonError::into_inner);
    if *told != now {
        match &now {
            Ok(address) => tracing::info!(%address, "the port for users is open"),
            Err(why) => tracing::info!(%why, "the port for users is shut"),
        }
        *told = now;
    }
}

/// Runs until `stop` is cancelled.
pub(super) async fn keep(daemon: &Arc<Daemon>, settings: Option<&PortSettings>, stop: &CancellationToken) {
    let Some(settings) = settings.filter(|_| !daemon.is_witness()) else {
        return tell(daemon, Err(PortError::Disabled));
    };
    while stop.run_until_cancelled(until_users(daemon, true)).await.is_some() {
        let shut = stop.child_token();
        let last_user_goes = async {
            shut.run_until_cancelled(until_users(daemon, false)).await;
            shut.cancel();
        };
        tokio::join!(Box::pin(serve(daemon, settings, &shut)), last_user_goes);
        tell(daemon, Err(PortError::NoUsers));
    }
}

async fn until_users(daemon: &Daemon, are_there: bool) {
    let mut applied = daemon.consensus.watch();
    if applied.wait_for(|view| view.state.access.users.is_empty() != are_there).await.is_err() {
        // The daemon is ending.
        std::future::pending::<()>().await;
    }
}

async fn serve(daemon: &Arc<Daemon>, settings: &PortSettings, shut: &CancellationToken) {
    let open = async {
        loop {
            let opened = async { Ok::<_, PortError>((tls(daemon, settings).await?, bind(settings.listen).await?)) };
            match Box::pin(opened).await {
                Ok(opened) => return opened,
                Err(why) => tell(daemon, Err(why)),
            }
            sleep(AGAIN).await;
        }
    };
    let Some((first, listener)) = shut.run_until_cancelled(open).await else { return };
    tell(daemon, listener.local_addr().map_err(PortError::LocalAddress));
    let (renewed, current) = watch::channel(first);
    let renew = async {
        loop {
            sleep(LOOK).await;
            match Box::pin(tls(daemon, settings)).await {
                Ok(next) => drop(renewed.send_replace(next)),
                Err(why) => tracing::warn!(%why, "the port for users keeps its certificate"),
            }
        }
    };
    tokio::join!(
        port::serve(Arc::new(Api(daemon.clone())), listener, current, shut.clone()),
        shut.run_until_cancelled(renew)
    );
}

async fn bind(address: SocketAddr) -> Result<TcpListener, PortError> {
    let bound = match TcpListener::bind(address).await {
        // A host without IPv6.
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };
    bound.map_err(|error| PortError::Listen(address, error))
}

async fn tls(daemon: &Daemon, settings: &PortSettings) -> Result<Arc<ServerConfig>, PortError> {
    if let Some((chain, key)) = &settings.certificate {
        let read =
            async |path: &PathBuf| tokio::fs::read(path).await.map_err(|error| PortError::Read(path.clone(), error));
        let config = pollux_trust::server_config_of_pem(&read(chain).await?, &read(key).await?);
        return config.map_err(|error| PortError::InvalidPem(chain.clone(), key.clone(), error));
    }
    let authority = web_authority::certificate(daemon).await?;
    let (path, names, now) = (daemon.dir.credential(), names(daemon).await, Duration::from_millis(daemon.wall.now()));
    let kept = tokio::fs::read(&path).await.ok().and_then(|bytes| serde_json::from_slice::<Credential>(&bytes).ok());
    let credential = match kept {
        Some(kept) if !kept.is_due(&names, &authority, now) && !web_authority::revocations(daemon).include(&kept) => {
            kept
        }
        kept => match Credential::new(names, authority, now, |request| web_authority::sign(daemon, request)).await {
            Ok(new) => {
                let (path, saved) = (path.clone(), new.clone());
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || dir::write_json(&path, &saved)).await {
                    tracing::warn!(%error, "the certificate of the port for users is not kept");
                }
                new
            }
            Err(why) => {
                tracing::warn!(%why, "the port for users gets no new certificate");
                kept.ok_or(PortError::NoCertificate(why))?
            }
        },
    };
    pollux_trust::server_config(&credential).map_err(|error| PortError::InvalidCredential(path, error))
}

/// The names and addresses by which people reach this host.
async fn names(daemon: &Daemon) -> Vec<String> {
    let node = daemon.identity.name();
    let read = async |path| tokio::fs::read_to_string(path).await.unwrap_or_default();
    let listed = [read("/proc/sys/kernel/hostname").await, read("/etc/hosts").await].join("\n");
    let is_long_name = |word: &&str| {
        let rest = word.strip_prefix(node).and_then(|rest| rest.strip_prefix('.'));
        rest.is_some_and(|rest| {
            rest.split('.')
                .all(|part| !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-'))
        })
    };
    let addresses = pollux_net::rtnl::run(interface_addresses).await;
    let own = daemon.applied().nodes.get(&daemon.identity.node()).map(|node| node.address.ip());
    let words =
        [node, "localhost"].into_iter().chain(listed.split_whitespace().filter(is_long_name)).map(str::to_owned);
    let mut names = Vec::new();
    for name in words.chain(own.into_iter().chain(addresses).map(|address| address.to_string())) {
        if names.len() < NAMES_MAX && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| interface.address);
    let addresses = interfaces.filter_map(|address| {
        let v6 = || address.as_sockaddr_in6().map(|it| it.ip()).filter(|ip| !ip.is_unicast_link_local());
        address.as_sockaddr_in().map(|it| IpAddr::from(it.ip())).or_else(|| v6().map(IpAddr::from))
    });
    addresses.collect()
}
