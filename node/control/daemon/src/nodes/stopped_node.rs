//! Opens the state directory of a node whose daemon does not run, for the commands that repair its log.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pollux_link::{EndpointBindError, NodeIdentityError, NodeTlsIdentity, QuicEndpoint, QuicEndpointOptions};
use pollux_raft::{PoisonFileError, PoisonGuard, RaftStoreId};
use pollux_state_dir::{
    cluster_identity_switch,
    dir::{self, NodeConfigFile, StateDir, StateDirError},
};
use tokio::time::Instant;

use crate::{lifecycle::poisonous_entry::open_guard, peers::peer_service::PeerService};

/// How long to wait for the node's address to become free.
const BIND_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before another attempt.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The state directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoppedNodeError {
    /// The directory belongs to no node.
    #[error("{0} is not the state directory of a node")]
    NoNode(PathBuf),
    /// The node's daemon never ran.
    #[error("the daemon in {0} never ran: it has no cluster state")]
    NoLog(PathBuf),
    /// The directory cannot be used, or its daemon runs.
    #[error(transparent)]
    Dir(#[from] StateDirError),
    /// The node's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] NodeIdentityError),
    /// The record of poisonous log entries cannot be read.
    #[error(transparent)]
    PoisonFile(#[from] PoisonFileError),
}

/// A node whose daemon does not run.
pub(crate) struct StoppedNode {
    pub(crate) dir: StateDir,
    pub(crate) node: NodeConfigFile,
    pub(crate) identity: NodeTlsIdentity,
    pub(crate) log: RaftStoreId,
    pub(crate) guard: Arc<PoisonGuard>,
    /// Keeps a daemon from starting.
    pub(crate) lock: fs::File,
}

impl StoppedNode {
    /// Locks the state directory, which fails while a daemon runs.
    pub(crate) fn open(path: &Path) -> Result<Self, StoppedNodeError> {
        let dir = StateDir::open(path);
        if !dir.is_initialized() {
            return Err(StoppedNodeError::NoNode(path.to_owned()));
        }

        let lock = dir.lock()?;
        // An interrupted switch to a new cluster decides which identity and log are this node's.
        cluster_identity_switch::finish(&dir)?;

        let node: NodeConfigFile = dir::read_json(&dir.node_file())?;
        let identity = NodeTlsIdentity::load(&dir.identity())?;
        let Some(log) = node.log.as_deref().and_then(|log| log.parse().ok()) else {
            return Err(StoppedNodeError::NoLog(path.to_owned()));
        };

        // Only the hook learns where a log entry panics.
        pollux_panics::install_hook();
        let guard = open_guard(path)?;
        Ok(Self { dir, node, identity, log, guard, lock })
    }
}

/// Binds the address of the node's daemon, in order to call its peers.
pub(crate) async fn bind(node: &NodeConfigFile, identity: &NodeTlsIdentity) -> Result<QuicEndpoint, EndpointBindError> {
    let mut options = QuicEndpointOptions::new(node.listen, identity.clone());
    options.moved.clone_from(&node.moved);

    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        match QuicEndpoint::bind(options.clone(), Arc::new(PeerService::default())) {
            // The stopped daemon, or an earlier command, may not have released the address yet.
            Err(EndpointBindError::Socket { source, .. })
                if source.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            bound => return bound,
        }
    }
}
