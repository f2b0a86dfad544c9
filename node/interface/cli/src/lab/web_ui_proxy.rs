//! `pollux lab web`: proxies a lab's web UI to a local port, since this machine has no route to the lab.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use parking_lot::Mutex;
use pollux_api::{AddPool, AddUser, ErrorKind, IssuedUserKeyView, UserRole, WEB_PORT};
use pollux_http::client::ApiClient;
use pollux_lab::{Lab, LabDaemonState, LabName, LabNodeStatus};
use rustix::fs::{FsWord, statfs};
use serde::Serialize;
use tokio::{
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};

use super::LabNameArgs;
use crate::{
    exit::{CliError, CliExit},
    output::{OutputFormat, note, show},
};

/// The user whose key is printed.
const USER: &str = "lab";
/// Name of each node's pool, and its subdirectory in the node's directory.
const POOL: &str = "main";
const POOL_DIR: &str = "disks";
/// The `statfs` magic number of tmpfs.
const TMPFS: FsWord = 0x0102_1994;
/// How long to wait for the HTTPS API, which opens with the first user, and the retry interval.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `lab web`.
#[derive(Debug, Args)]
pub(crate) struct LabWebProxyArgs {
    #[command(flatten)]
    lab: LabNameArgs,
    /// Port on 127.0.0.1 for the web UI; 0 picks a free one.
    #[arg(long, default_value_t = WEB_PORT)]
    port: u16,
}

/// URL and key of the web UI.
#[derive(Debug, Serialize)]
struct LabWebUiLogin {
    url: String,
    key: String,
}

pub(super) async fn run(format: OutputFormat, verb: LabWebProxyArgs) -> Result<(), CliError> {
    let name = verb.lab.name;
    let port = verb.port;
    let failed =
        |error| CliError::new(CliExit::Failed, format!("cannot serve the web UI on 127.0.0.1:{port}: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.map_err(|error| failed(error).hint("choose another with --port"))?;
    let url = format!("https://{}", listener.local_addr().map_err(failed)?);

    let lab = Lab::open(&name)?;
    let client = lab_client(&lab)?;
    let IssuedUserKeyView { key, .. } = create_key(&client).await?;
    add_pools(&lab, &client).await?;

    // The HTTPS API opens only after its first user was added.
    let sticky = StickyNode::default();
    let until = Instant::now() + OPEN_TIMEOUT;
    while connect_to_node(name.clone(), sticky.clone()).await.is_none() && Instant::now() < until {
        sleep(POLL_INTERVAL).await;
    }

    // Before the text that mentions Ctrl-C.
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    show(format, &LabWebUiLogin { url, key }, |LabWebUiLogin { url, key }| {
        format!(
            "The web UI of lab {name} is at {url}, until Ctrl-C. Your browser will warn about the lab's unknown \
             certificate.\nSign in with this key:\n{key}\n"
        )
    })?;

    let mut browsers = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (browser, _) = accepted.map_err(failed)?;
                browsers.spawn(proxy(name.clone(), sticky.clone(), browser));
            }
            Some(_) = browsers.join_next() => {}
            _ = interrupt.recv() => return Ok(()),
        }
    }
}

fn lab_client(lab: &Lab) -> Result<ApiClient, CliError> {
    if let Some(node) = lab.running_node()
        && let Some(socket) = lab.host(&node)?.socket()
    {
        return Ok(ApiClient::new(socket));
    }
    let why = format!("no daemon of lab {} is running", lab.name());
    Err(CliError::new(CliExit::Conflict, why).hint(format!("start one: `pollux lab start{} n1`", lab.name().flag())))
}

/// If the lab has no pools, adds one per node inside the lab's directory. Not on tmpfs, where installing an OS would
/// exhaust memory.
async fn add_pools(lab: &Lab, client: &ApiClient) -> Result<(), CliError> {
    if !client.pools().await?.is_empty() {
        return Ok(());
    }
    if statfs(lab.dir()).is_ok_and(|file_system| file_system.f_type == TMPFS) {
        let named = lab.name().flag();
        note(&format!(
            "this lab keeps its files in memory, so it gets no pools for disks. To install an OS, recreate it: \
             `pollux lab down{named}; pollux lab up{named} --dir /var/tmp/pollux-lab`"
        ));
        return Ok(());
    }
    for node in lab.status()?.nodes.into_iter().filter(is_running) {
        let path = node.dir.join(POOL_DIR);
        fs::create_dir_all(&path)
            .map_err(|error| CliError::new(CliExit::Failed, format!("cannot create {}: {error}", path.display())))?;
        let request = AddPool {
            name: POOL.into(),
            path: path.display().to_string(),
            node: Some(node.name),
            ceph: None,
            allow_unsafe_storage: false,
        };
        client.add_pool(&request).await?;
    }
    Ok(())
}

fn is_running(node: &LabNodeStatus) -> bool {
    matches!(node.daemon, LabDaemonState::Running { .. })
}

/// A new key for the lab's admin.
async fn create_key(client: &ApiClient) -> Result<IssuedUserKeyView, CliError> {
    match client.replace_key(USER).await {
        Err(error) if error.kind == ErrorKind::NotFound => {
            let request = AddUser {
                name: USER.into(),
                role: UserRole::Admin,
                tags: Vec::new(),
                networks: Vec::new(),
                all_networks: false,
            };
            Ok(client.add_user(&request).await?)
        }
        replaced => Ok(replaced?),
    }
}

/// The node that responded last. It holds the browser's session, so it is preferred.
type StickyNode = Arc<Mutex<String>>;

/// Connects to that node, or else to the highest-numbered one that responds, since the tour kills others.
async fn connect_to_node(name: LabName, sticky: StickyNode) -> Option<TcpStream> {
    let stream = spawn_blocking(move || connect_blocking(&name, &sticky)).await.ok()??;
    TcpStream::from_std(stream).ok()
}

fn connect_blocking(name: &LabName, sticky: &StickyNode) -> Option<std::net::TcpStream> {
    let lab = Lab::open(name).ok()?;
    let mut preferred = sticky.lock();
    let mut running: Vec<LabNodeStatus> = lab.status().ok()?.nodes.into_iter().filter(is_running).collect();
    // The preferred node sorts last, and the nodes are tried from the end.
    running.sort_by_key(|node| node.name == *preferred);

    for node in running.into_iter().rev() {
        let address = SocketAddr::from((*node.address.ip(), WEB_PORT));
        let Ok(host) = lab.host(&node.name) else { continue };
        if let Ok(Ok(stream)) = host.in_netns(|| std::net::TcpStream::connect_timeout(&address, OPEN_TIMEOUT)) {
            *preferred = node.name;
            stream.set_nonblocking(true).ok()?;
            return Some(stream);
        }
    }
    None
}

async fn proxy(name: LabName, sticky: StickyNode, mut browser: TcpStream) {
    let Some(mut node) = connect_to_node(name, sticky).await else { return };
    if browser.set_nodelay(true).and(node.set_nodelay(true)).is_ok() {
        // Either side may end it at any time.
        let _ = tokio::io::copy_bidirectional(&mut browser, &mut node).await;
    }
}
