//! The daemon's services, one for each domain, and all that each of them holds. Their methods are in the modules of
//! their domains.
//!
//! A service holds only services that are declared before it, so the references have no cycle:
//!
//! ```text
//!   chaos           --> monitoring
//!   notifications   --> monitoring, host secrets
//!   monitoring      --> volumes, local guests, healing
//!   access          --> CA key, host secrets
//!   transfers       --> snapshots, images, creation, VMs, volumes
//!   images          --> creation, VMs, volumes
//!   creation, backups, recycle bin, nodes
//!                   --> VMs, volumes
//!   snapshots       --> VMs
//!   VMs             --> operations, volumes, healing
//!   operations      --> volumes
//!   volumes         --> healing, host secrets
//!   local guests    --> uplinks
//! ```
//!
//! Below them all are three handles: [`ClusterHandle`] for the log, [`PeerClient`] for RPCs, and [`LocalRuntime`] for
//! this node's guests and replicas. A free function that needs only one of them takes that handle, not a service.
//!
//! A service is `Clone` if it starts tasks that outlive a request. Its clones share all their state.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use pollux_healing::uplinks::UplinkTracker;
use pollux_history::HistoryStore;
use pollux_image::QemuImg;
use pollux_link::ClusterCa;
use pollux_state::id::MacAddr;
use pollux_state_dir::dir::StateDir;
use pollux_wire::rpc_error_codes::RemoteError;

use crate::{
    cluster_handle::ClusterHandle,
    jobs::{ActiveFaultSlot, ContentStreams, ImportExportJobs, ReplicaVerifyJobs, UploadedImageStore},
    local_runtime::LocalRuntime,
    monitoring::usage_history::UsageHistory,
    node_backups::NodeBackups,
    peers::rpc_client::PeerClient,
};

/// Keeps the secrets that every host has on its disk, but that are not in the log.
pub(crate) struct HostSecretService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) dir: StateDir,
}

/// Holds the cluster's CA key: copies it to other nodes, admits joining hosts, and signs HTTPS certificates.
pub(crate) struct CaKeyService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) dir: StateDir,
    /// Set once this node has the key.
    pub(crate) key: OnceLock<ClusterCa>,
}

/// Watches the uplinks of this host's bridges, and reports their loss to the cluster.
pub(crate) struct UplinkMonitor {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) tracker: Mutex<UplinkTracker>,
    /// The NICs of local guests whose VLANs no uplink carries, each with the reason.
    pub(crate) nics_without_vlans: Mutex<BTreeMap<MacAddr, String>>,
}

/// Connects clients to the serial consoles and screens of VMs, on any node.
#[derive(Clone)]
pub(crate) struct ConsoleService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
}

/// Gathers the observations from which self-healing and balancing plan, and has their settings.
pub(crate) struct HealingService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    /// The changes that users have asked this node for.
    pub(crate) own_turns: crate::healing::turn_queue::TurnQueue,
    /// The first of those of each node, while this one leads.
    pub(crate) cluster_turns: crate::healing::turn_queue::TurnQueue,
    pub(crate) latest_exposure: crate::healing::exposure::LatestExposure,
}

/// Serves the RPCs about the guests that run on this node.
pub(crate) struct LocalGuestService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) uplinks: Arc<UplinkMonitor>,
}

/// Pools, volumes and their replicas.
#[derive(Clone)]
pub(crate) struct VolumeService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) healing: Arc<HealingService>,
    pub(crate) secrets: Arc<HostSecretService>,
    pub(crate) verifications: Arc<ReplicaVerifyJobs>,
}

/// Long-running operations: migrations, drains, rebuilds and balancing.
pub(crate) struct OperationService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) volumes: Arc<VolumeService>,
}

/// Creates, changes, places, migrates and protects VMs.
#[derive(Clone)]
pub(crate) struct VmService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) healing: Arc<HealingService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) operations: Arc<OperationService>,
}

/// Creates volumes with content, and VMs from them.
pub(crate) struct CreationService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) vms: Arc<VmService>,
    pub(crate) dir: StateDir,
    pub(crate) image_tool: QemuImg,
    pub(crate) uploads: Arc<UploadedImageStore>,
    pub(crate) image_copy_slots: tokio::sync::Semaphore,
}

/// Images, and the VMs and volumes that are cloned from them.
pub(crate) struct ImageService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) vms: Arc<VmService>,
    pub(crate) creation: Arc<CreationService>,
}

/// Takes snapshots, rolls back to them, and clones them.
#[derive(Clone)]
pub(crate) struct SnapshotService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) vms: Arc<VmService>,
}

/// Imports, exports, uploads and clones of VMs.
#[derive(Clone)]
pub(crate) struct TransferService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) vms: Arc<VmService>,
    pub(crate) creation: Arc<CreationService>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) snapshots: Arc<SnapshotService>,
    pub(crate) image_tool: QemuImg,
    pub(crate) jobs: Arc<ImportExportJobs>,
    pub(crate) uploads: Arc<UploadedImageStore>,
    pub(crate) content_streams: Arc<ContentStreams>,
}

/// Undeletes and purges deleted VMs and volumes.
#[derive(Clone)]
pub(crate) struct RecycleBinService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) vms: Arc<VmService>,
}

/// Repositories, backups, restores and backup jobs, and the tasks that this node runs for them.
#[derive(Clone)]
pub(crate) struct BackupService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) vms: Arc<VmService>,
    pub(crate) dir: StateDir,
    pub(crate) node_backups: Arc<NodeBackups>,
}

/// The cluster's members: join tokens, links, drains, removal, and the shutdown of the whole cluster.
pub(crate) struct NodeService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) vms: Arc<VmService>,
    pub(crate) dir: StateDir,
}

/// Users, sessions, single sign-on, quotas and the HTTPS listener.
pub(crate) struct AccessService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) secrets: Arc<HostSecretService>,
    pub(crate) ca_key: Arc<CaKeyService>,
    pub(crate) dir: StateDir,
    /// The address of the HTTPS API, or why it is closed.
    pub(crate) https_address: Mutex<Result<SocketAddr, RemoteError>>,
}

/// The cluster's status and events, resource usage, and metrics.
pub(crate) struct MonitoringService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) healing: Arc<HealingService>,
    pub(crate) guests: Arc<LocalGuestService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) prometheus: PrometheusHandle,
    pub(crate) usage_history: Mutex<UsageHistory>,
    pub(crate) history: HistoryStore,
}

/// Notification channels, and the deliveries to them.
pub(crate) struct NotificationService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) secrets: Arc<HostSecretService>,
    pub(crate) monitoring: Arc<MonitoringService>,
}

/// Injects faults, once an admin has allowed it.
pub(crate) struct ChaosService {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) monitoring: Arc<MonitoringService>,
    pub(crate) dir: StateDir,
    pub(crate) active_fault: ActiveFaultSlot,
    /// The sysrq trigger file. `None`: fault injection cannot reset this host.
    pub(crate) sysrq_trigger: Option<PathBuf>,
}
