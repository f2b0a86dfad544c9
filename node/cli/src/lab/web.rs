//! `pollux lab web`: brings a lab's web page to a port of this machine, which has no route to the lab.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use clap::Args;
use pollux_api::{AddPool, AddUser, ErrorKind, KeyView, UserRole, WEB_PORT};
use pollux_http::client::Client;
use pollux_lab::{DaemonState, Lab, LabName, NodeStatus};
use rustix::fs::{FsWord, statfs};
use serde::Serialize;
use tokio::{
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};

use super::Named;
use crate::{
    exit::{Exit, Failure},
    output::{Format, note, show},
};

/// The user whose key is printed.
const USER: &str = "lab";
/// The pool of each node, and its directory in that of the node.
const POOL: &str = "main";
const POOL_DIR: &str = "disks";
/// The kernel's number for a file system in memory.
const TMPFS: FsWord = 0x0102_1994;
/// Longest wait for the ports that the first user opens, and the pause between two attempts.
const OPEN_MAX: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(100);

/// Arguments of `lab web`.
#[derive(Debug, Args)]
pub(crate) struct Web {
    #[command(flatten)]
    lab: Named,
    /// Port of 127.0.0.1 for the page; 0: any free one.
    #[arg(long, default_value_t = WEB_PORT)]
    port: u16,
}

/// The way to the page.
#[derive(Debug, Serialize)]
struct Entrance {
    url: String,
    key: String,
}

pub(super) async fn run(format: Format, Web { lab: Named { name }, port }: Web) -> Result<(), Failure> {
    let failed =
        |error| Failure::new(Exit::Failed, format!("cannot serve the page at port {port} of 127.0.0.1: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.map_err(|error| failed(error).todo("choose another with --port"))?;
    let url = format!("https://{}", listener.local_addr().map_err(failed)?);
    let lab = Lab::open(&name)?;
    let client = client_of(&lab)?;
    let KeyView { key, .. } = make_key(&client).await?;
    add_pools(&lab, &client).await?;
    let last = Serving::default();
    let until = Instant::now() + OPEN_MAX;
    while reach(name.clone(), last.clone()).await.is_none() && Instant::now() < until {
        sleep(LOOK).await;
    }
    // Before the text that mentions Ctrl-C.
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    show(format, &Entrance { url, key }, |Entrance { url, key }| {
        format!(
            "The page of lab {name} is at {url}, until Ctrl-C. Your browser warns, for it does not know the lab's certificate.\n\
             Sign in with this key:\n{key}\n"
        )
    })?;
    let mut browsers = JoinSet::new();
    loop {
        tokio::select! {
            browser = listener.accept() => drop(browsers.spawn(pass_on(name.clone(), last.clone(), browser.map_err(failed)?.0))),
            Some(_) = browsers.join_next() => {}
            _ = interrupt.recv() => return Ok(()),
        }
    }
}

fn client_of(lab: &Lab) -> Result<Client, Failure> {
    let socket = lab.running_node().map(|node| lab.host(&node)).transpose()?.and_then(|host| host.socket());
    let none = || {
        Failure::new(Exit::Conflict, format!("no daemon of lab {} runs", lab.name()))
            .todo("start one: `pollux lab start n1`")
    };
    socket.map(Client::new).ok_or_else(none)
}

/// Gives each node of a lab without pools one that goes with the lab, unless a system's installation would fill this machine's memory.
async fn add_pools(lab: &Lab, client: &Client) -> Result<(), Failure> {
    if !client.pools().await?.is_empty() {
        return Ok(());
    }
    if statfs(lab.dir()).is_ok_and(|it| it.f_type == TMPFS) {
        let named = lab.name().flag();
        note(&format!(
            "this lab has its files in memory, and so gets no pools for disks. To install a system, make it anew: \
             `pollux lab down{named}; pollux lab up{named} --dir /var/tmp/pollux-lab`"
        ));
        return Ok(());
    }
    for node in lab.status()?.nodes.into_iter().filter(is_running) {
        let path = node.dir.join(POOL_DIR);
        fs::create_dir_all(&path)
            .map_err(|error| Failure::new(Exit::Failed, format!("cannot make {}: {error}", path.display())))?;
        client
            .add_pool(&AddPool { name: POOL.into(), path: path.display().to_string(), node: Some(node.name) })
            .await?;
    }
    Ok(())
}

fn is_running(node: &NodeStatus) -> bool {
    matches!(node.daemon, DaemonState::Running { .. })
}

/// A new key for the lab's admin.
async fn make_key(client: &Client) -> Result<KeyView, Failure> {
    match client.replace_key(USER).await {
        Err(error) if error.kind == ErrorKind::NotFound => {
            Ok(client.add_user(&AddUser { name: USER.into(), role: UserRole::Admin }).await?)
        }
        replaced => Ok(replaced?),
    }
}

/// The name of the node that answered last. It has the browser's session, so it serves for as long as it can.
type Serving = Arc<Mutex<String>>;

/// A connection to that node, or else to the last one that answers: the tour kills others.
async fn reach(name: LabName, serving: Serving) -> Option<TcpStream> {
    let connect = move || {
        let lab = Lab::open(&name).ok()?;
        let mut serving = serving.lock().unwrap_or_else(PoisonError::into_inner);
        let mut running: Vec<NodeStatus> = lab.status().ok()?.nodes.into_iter().filter(is_running).collect();
        running.sort_by_key(|node| node.name == *serving);
        let stream = running.into_iter().rev().find_map(|node| {
            let port = SocketAddr::from((*node.address.ip(), WEB_PORT));
            let stream = lab.host(&node.name).ok()?.within(|| std::net::TcpStream::connect_timeout(&port, OPEN_MAX));
            stream.ok()?.ok().inspect(|_| *serving = node.name)
        })?;
        stream.set_nonblocking(true).ok().map(|()| stream)
    };
    TcpStream::from_std(spawn_blocking(connect).await.ok()??).ok()
}

async fn pass_on(name: LabName, last: Serving, mut browser: TcpStream) {
    let Some(mut node) = reach(name, last).await else { return };
    if browser.set_nodelay(true).and(node.set_nodelay(true)).is_ok() {
        // Either side may end it at any time.
        let _ = tokio::io::copy_bidirectional(&mut browser, &mut node).await;
    }
}
