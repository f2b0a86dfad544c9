//! A local socket that serves a VM's screen to VNC viewers. Every user of a machine can reach its TCP ports, also that
//! of an SSH tunnel, so only a viewer that is started here, on a private socket, needs no password.

use std::{
    env,
    ffi::OsString,
    io,
    net::Ipv4Addr,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
    process::{ExitStatus, Stdio},
};

use pollux_http::{client::ApiClient, console::Duplex};
use pollux_vnc::VncPassword;
use tokio::{
    net::{TcpListener, UnixListener},
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};

use crate::output::note;

/// Viewers that take the path of a socket.
const VIEWERS: [&str; 2] = ["xtigervncviewer", "vncviewer"];

#[derive(Debug, thiserror::Error)]
pub(super) enum DesktopVncViewerError {
    #[error("POLLUX_VIEWER: {0}")]
    Spawn(#[source] io::Error),
    #[error("the viewer exited with {0}; use `--port 5900` for another viewer")]
    Exited(ExitStatus),
    #[error(transparent)]
    Io(#[from] io::Error),
}

enum VncListener {
    Socket(UnixListener),
    Port(TcpListener),
}

impl VncListener {
    async fn accept(&self) -> io::Result<Box<dyn Duplex>> {
        Ok(match self {
            Self::Socket(listener) => Box::new(listener.accept().await?.0),
            Self::Port(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
        })
    }
}

/// Serves viewers until Ctrl-C, or until the one that was started here is closed.
pub(super) async fn serve(
    client: &ApiClient,
    name: &str,
    port: Option<u16>,
    always_asks_password: bool,
) -> Result<(), DesktopVncViewerError> {
    let private;
    let (endpoint, mut child) = match port {
        Some(port) => {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
            let at = listener.local_addr()?;
            note(&format!("the screen of VM {name} is at {at}; press Ctrl-C to stop"));
            (VncListener::Port(listener), None)
        }
        None => {
            let owner_only = PermissionsExt::from_mode(0o700);
            private = tempfile::Builder::new().prefix("pollux-").permissions(owner_only).tempdir()?;
            let path = private.path().join("screen");
            let listener = bind(&path)?;
            let viewer = start_viewer(&path)?;
            if viewer.is_none() {
                note(&tunnel_instructions(name, &path));
            }
            (VncListener::Socket(listener), viewer)
        }
    };
    let password = (always_asks_password || child.is_none()).then(VncPassword::random);
    if let Some(password) = &password {
        note(&format!("viewers need the password {password}"));
    }

    // Handle signals so that the directory is always removed.
    let mut hung_up = signal(SignalKind::hangup())?;
    let mut ended = signal(SignalKind::terminate())?;
    let mut viewers = JoinSet::new();
    loop {
        let closed = async {
            match &mut child {
                Some(viewer) => viewer.wait().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            viewer = endpoint.accept() => {
                viewers.spawn(proxy(client.clone(), name.to_owned(), password, viewer?));
            }
            Some(_) = viewers.join_next() => {}
            status = closed => return match status? {
                status if status.success() => Ok(()),
                status => Err(DesktopVncViewerError::Exited(status)),
            },
            _ = tokio::signal::ctrl_c() => return Ok(()),
            _ = hung_up.recv() => return Ok(()),
            _ = ended.recv() => return Ok(()),
        }
    }
}

fn tunnel_instructions(name: &str, socket: &Path) -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let user = env::var("SUDO_USER").or_else(|_| env::var("USER")).unwrap_or_else(|_| "root".into());
    format!(
        "the screen of VM {name} waits for a VNC viewer, until Ctrl-C. On your own machine run\n  ssh -N -L 5900:{} \
         {user}@{host}\nand connect the viewer to localhost:5900",
        socket.display()
    )
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(path)?;
    // The user's SSH tunnel runs without sudo.
    if let Some(user) = env::var("SUDO_UID").ok().and_then(|user| user.parse().ok())
        && rustix::process::geteuid().is_root()
    {
        chown(path, Some(user), None)?;
        if let Some(private_dir) = path.parent() {
            chown(private_dir, Some(user), None)?;
        }
    }
    Ok(listener)
}

/// Starts a viewer, if there is one and a desktop for it.
fn start_viewer(path: &Path) -> Result<Option<Child>, DesktopVncViewerError> {
    let start = |program: OsString| Command::new(program).arg(path).stdin(Stdio::null()).kill_on_drop(true).spawn();
    if let Some(chosen) = env::var_os("POLLUX_VIEWER") {
        return start(chosen).map(Some).map_err(DesktopVncViewerError::Spawn);
    }
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().any(|name| env::var_os(name).is_some());
    if !has_desktop {
        return Ok(None);
    }
    Ok(VIEWERS.into_iter().find_map(|program| start(program.into()).ok()))
}

async fn proxy(client: ApiClient, name: String, password: Option<VncPassword>, mut viewer: Box<dyn Duplex>) {
    let admitted = async {
        if let Some(password) = password {
            password.check(&mut viewer).await?;
        }
        let mut screen = client.screen(&name).await.map_err(io::Error::other)?;
        if password.is_some() {
            pollux_vnc::skip_security(&mut screen).await?;
        }
        io::Result::Ok(screen)
    };
    match admitted.await {
        // Either side may end it at any time.
        Ok(mut screen) => drop(tokio::io::copy_bidirectional(&mut viewer, &mut screen).await),
        Err(error) => note(&format!("a viewer was rejected: {error}")),
    }
}
