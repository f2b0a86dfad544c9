//! The shared state of a running daemon, built in `run`.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, Weak},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use pollux_agent::{IdGenerator, VmRegistry, WallClock, platform::VmPlatform};
use pollux_home::dir::StateDir;
use pollux_image::QemuImg;
use pollux_link::{ClusterCa, Endpoint, NodeIdentity, PeerRole};
use pollux_pools::NodeStorage;
use pollux_raft::Consensus;
use pollux_state::{ClusterState, id::NodeId};
use pollux_wire::fault::RemoteError;
use tokio::sync::watch;

use super::{
    jobs::{FaultSlot, Transfers, Uploads, Verifications},
    rpc::Question,
    usage_history::UsageHistory,
};

/// A function that handles an RPC to this node.
pub(super) type RpcHandler = for<'a> fn(&'a Daemon, Question) -> BoxFuture<'a, Result<Bytes, RemoteError>>;

/// The shared state of a running daemon.
pub(super) struct Daemon {
    /// For tasks that outlive the request that started them.
    pub(super) weak_self: Weak<Daemon>,
    pub(super) identity: NodeIdentity,
    /// Its state directory.
    pub(super) dir: StateDir,
    pub(super) authority: Option<ClusterCa>,
    pub(super) consensus: Consensus,
    pub(super) endpoint: Endpoint,
    pub(super) host: Arc<dyn VmPlatform>,
    pub(super) changes: watch::Sender<u64>,
    pub(super) metrics: PrometheusHandle,
    pub(super) usage_history: Mutex<UsageHistory>,
    pub(super) image_tool: QemuImg,
    pub(super) transfers: Transfers,
    pub(super) uploads: Uploads,
    /// The address of the HTTPS API, or why it is closed.
    pub(super) port: Mutex<Result<SocketAddr, RemoteError>>,
    pub(super) verifications: Verifications,
    /// The injected fault, if any.
    pub(super) faults: FaultSlot,
    /// The sysrq trigger file. `None`: fault injection cannot reset this host.
    pub(super) reset_by: Option<PathBuf>,
    /// Handles RPCs to this node.
    pub(super) rpc_handler: RpcHandler,
    pub(super) minter: IdGenerator,
    /// The wall clock, for log entries and display.
    pub(super) wall: WallClock,
    pub(super) vms: OnceLock<VmRegistry>,
    pub(super) volumes: OnceLock<NodeStorage>,
}

impl Daemon {
    /// The state that this node has applied.
    pub(super) fn applied(&self) -> Arc<ClusterState> {
        self.consensus.watch().borrow().state.clone()
    }

    pub(super) fn minter(&self) -> &IdGenerator {
        &self.minter
    }

    /// The name of a node; its number, if it is not in the cluster any more.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        self.applied().node_name(node)
    }

    /// True if this node only votes.
    pub(super) fn is_witness(&self) -> bool {
        self.identity.role() == PeerRole::Witness
    }

    /// The volumes of this node. `None`: the daemon does not manage them yet.
    pub(super) fn volumes(&self) -> Option<&NodeStorage> {
        self.volumes.get()
    }

    /// The VMs of this node. `None`: the daemon does not manage them yet.
    pub(super) fn vms(&self) -> Option<&VmRegistry> {
        self.vms.get()
    }
}
