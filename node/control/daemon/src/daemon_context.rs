//! The shared state of a running daemon, built in `run`.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use pollux_agent::{VmActorRegistry, platform::HostHypervisorBackend};
use pollux_healing::uplinks::UplinkTracker;
use pollux_image::QemuImg;
use pollux_link::{ClusterCa, NodeTlsIdentity, PeerMembershipRole, QuicEndpoint};
use pollux_pools::NodeStorage;
use pollux_raft::Consensus;
use pollux_stamps::{IdGenerator, WallClock};
use pollux_state::{
    ClusterState,
    id::{MacAddr, NodeId},
};
use pollux_state_dir::dir::StateDir;
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::sync::{SetOnce, watch};

use crate::{
    jobs::{ActiveFaultSlot, ImportExportJobs, ReplicaVerifyJobs, UploadedImageStore},
    monitoring::usage_history::UsageHistory,
    node_backups::NodeBackups,
    peers::rpc::RpcRequest,
};

/// A function that handles an RPC to this node.
pub(crate) type RpcHandler = for<'a> fn(&'a DaemonContext, RpcRequest) -> BoxFuture<'a, Result<Bytes, RemoteError>>;

/// The shared state of a running daemon.
pub(crate) struct DaemonContext {
    /// For tasks that outlive the request that started them.
    pub(crate) weak_self: Weak<DaemonContext>,
    pub(crate) identity: NodeTlsIdentity,
    pub(crate) dir: StateDir,
    /// The cluster's CA key, once this node has it.
    pub(crate) authority: OnceLock<ClusterCa>,
    pub(crate) consensus: Consensus,
    pub(crate) endpoint: QuicEndpoint,
    pub(crate) host: Arc<dyn HostHypervisorBackend>,
    pub(crate) changes: watch::Sender<u64>,
    pub(crate) metrics: PrometheusHandle,
    pub(crate) usage_history: Mutex<UsageHistory>,
    pub(crate) uplinks: Mutex<UplinkTracker>,
    /// The NICs of local guests whose VLANs no uplink carries, each with the reason.
    pub(crate) nics_without_vlans: Mutex<BTreeMap<MacAddr, String>>,
    pub(crate) image_tool: QemuImg,
    pub(crate) backups: NodeBackups,
    pub(crate) transfers: ImportExportJobs,
    pub(crate) uploads: UploadedImageStore,
    pub(crate) content_streams: crate::jobs::ContentStreams,
    /// The address of the HTTPS API, or why it is closed.
    pub(crate) port: Mutex<Result<SocketAddr, RemoteError>>,
    pub(crate) verifications: ReplicaVerifyJobs,
    /// The injected fault, if any.
    pub(crate) faults: ActiveFaultSlot,
    /// The sysrq trigger file. `None`: fault injection cannot reset this host.
    pub(crate) reset_by: Option<PathBuf>,
    pub(crate) rpc_handler: RpcHandler,
    pub(crate) minter: IdGenerator,
    /// The wall clock, for log entries and display.
    pub(crate) wall: WallClock,
    pub(crate) vms: SetOnce<VmActorRegistry>,
    pub(crate) volumes: OnceLock<NodeStorage>,
}

impl DaemonContext {
    /// The state that this node has applied.
    pub(crate) fn applied(&self) -> Arc<ClusterState> {
        self.consensus.watch().borrow().state.clone()
    }

    pub(crate) fn minter(&self) -> &IdGenerator {
        &self.minter
    }

    /// The name of a node; its number, if it is not in the cluster any more.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.applied().node_name(node)
    }

    /// True if this node only votes.
    pub(crate) fn is_witness(&self) -> bool {
        self.identity.role() == PeerMembershipRole::Witness
    }

    /// The volumes of this node. `None`: the daemon does not manage them yet.
    pub(crate) fn volumes(&self) -> Option<&NodeStorage> {
        self.volumes.get()
    }

    /// The VMs of this node. `None`: the daemon does not manage them yet.
    pub(crate) fn vms(&self) -> Option<&VmActorRegistry> {
        self.vms.get()
    }
}
