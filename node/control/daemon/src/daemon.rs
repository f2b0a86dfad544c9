//! Connects the [services](crate::services) of a running daemon.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
};

use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use pollux_agent::platform::HostHypervisorBackend;
use pollux_image::QemuImg;
use pollux_link::{ClusterCa, NodeTlsIdentity, QuicEndpoint};
use pollux_raft::Consensus;
use pollux_stamps::{IdGenerator, WallClock};
use pollux_state_dir::dir::StateDir;
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::sync::watch;

use crate::{
    access::https::HttpsError,
    cluster_handle::ClusterHandle,
    jobs::{ActiveFaultSlot, UploadedImageStore},
    leader_adapter::LeaderAdapter,
    local_runtime::LocalRuntime,
    node_backups::NodeBackups,
    peers::rpc_client::{LocalRpcHandler, PeerClient},
    services::{
        AccessService, BackupService, CaKeyService, ChaosService, ConsoleService, CreationService, HealingService,
        HostSecretService, ImageService, LocalGuestService, MonitoringService, NodeService, NotificationService,
        OperationService, RecycleBinService, SnapshotService, TransferService, UplinkMonitor, VmService, VolumeService,
    },
};

/// All services of a running daemon. Only its lifecycle and the dispatchers of API requests and RPCs see them all.
pub(crate) struct Daemon {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) local: Arc<LocalRuntime>,
    pub(crate) secrets: Arc<HostSecretService>,
    pub(crate) ca_key: Arc<CaKeyService>,
    pub(crate) uplinks: Arc<UplinkMonitor>,
    pub(crate) consoles: ConsoleService,
    pub(crate) healing: Arc<HealingService>,
    pub(crate) guests: Arc<LocalGuestService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) operations: Arc<OperationService>,
    pub(crate) vms: Arc<VmService>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) transfers: Arc<TransferService>,
    pub(crate) snapshots: Arc<SnapshotService>,
    pub(crate) recycle_bin: Arc<RecycleBinService>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) nodes: Arc<NodeService>,
    pub(crate) access: Arc<AccessService>,
    pub(crate) monitoring: Arc<MonitoringService>,
    pub(crate) notifications: Arc<NotificationService>,
    pub(crate) chaos: Arc<ChaosService>,
    pub(crate) leader: LeaderAdapter,
    /// Wakes the API's long polls. The actors of this node's VMs send on it.
    pub(crate) changes: watch::Sender<u64>,
}

/// The parts of a [`Daemon`] that have to be loaded, configured or started first.
pub(crate) struct DaemonParts {
    pub(crate) dir: StateDir,
    pub(crate) identity: NodeTlsIdentity,
    pub(crate) ca_key: Option<ClusterCa>,
    pub(crate) consensus: Consensus,
    pub(crate) endpoint: QuicEndpoint,
    pub(crate) hypervisor: Arc<dyn HostHypervisorBackend>,
    pub(crate) prometheus: PrometheusHandle,
    pub(crate) image_tool: QemuImg,
    pub(crate) node_backups: NodeBackups,
    pub(crate) sysrq_trigger: Option<PathBuf>,
    pub(crate) wall: WallClock,
}

impl Daemon {
    /// `local_handler` serves the RPCs that the services send to their own node.
    pub(crate) fn new(parts: DaemonParts, local_handler: Weak<dyn LocalRpcHandler>) -> Self {
        let dir = parts.dir;
        let cluster = Arc::new(ClusterHandle {
            identity: parts.identity,
            consensus: parts.consensus,
            ids: IdGenerator::random(),
            wall: parts.wall,
        });
        let peers = Arc::new(PeerClient { cluster: cluster.clone(), endpoint: parts.endpoint, local_handler });
        let local = Arc::new(LocalRuntime::new(cluster.identity.name().to_owned(), parts.hypervisor));

        let secrets = Arc::new(HostSecretService { cluster: cluster.clone(), peers: peers.clone(), dir: dir.clone() });
        let ca_key = Arc::new(CaKeyService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            dir: dir.clone(),
            key: parts.ca_key.map(OnceLock::from).unwrap_or_default(),
        });
        let uplinks = Arc::new(UplinkMonitor {
            cluster: cluster.clone(),
            tracker: Mutex::default(),
            nics_without_vlans: Mutex::default(),
        });
        let consoles = ConsoleService { cluster: cluster.clone(), peers: peers.clone(), local: local.clone() };
        let healing = Arc::new(HealingService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            own_turns: Default::default(),
            cluster_turns: Default::default(),
            latest_exposure: Default::default(),
        });
        let guests = Arc::new(LocalGuestService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            uplinks: uplinks.clone(),
        });

        let volumes = Arc::new(VolumeService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            healing: healing.clone(),
            secrets: secrets.clone(),
            verifications: Arc::default(),
        });
        let operations =
            Arc::new(OperationService { cluster: cluster.clone(), peers: peers.clone(), volumes: volumes.clone() });
        let vms = Arc::new(VmService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            healing: healing.clone(),
            volumes: volumes.clone(),
            operations: operations.clone(),
        });

        let uploads = Arc::new(UploadedImageStore::new(dir.uploads()));
        let creation = Arc::new(CreationService {
            cluster: cluster.clone(),
            local: local.clone(),
            volumes: volumes.clone(),
            vms: vms.clone(),
            dir: dir.clone(),
            image_tool: parts.image_tool.clone(),
            uploads: uploads.clone(),
            image_copy_slots: tokio::sync::Semaphore::new(crate::creation::IMAGE_COPIES_MAX),
        });
        let images = Arc::new(ImageService {
            cluster: cluster.clone(),
            local: local.clone(),
            volumes: volumes.clone(),
            vms: vms.clone(),
            creation: creation.clone(),
        });
        let snapshots = Arc::new(SnapshotService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            vms: vms.clone(),
        });
        let transfers = Arc::new(TransferService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            local: local.clone(),
            volumes: volumes.clone(),
            vms: vms.clone(),
            creation,
            images: images.clone(),
            image_tool: parts.image_tool,
            jobs: Arc::default(),
            uploads,
            content_streams: Arc::default(),
        });
        let recycle_bin = Arc::new(RecycleBinService {
            cluster: cluster.clone(),
            local: local.clone(),
            volumes: volumes.clone(),
            vms: vms.clone(),
        });
        let backups = Arc::new(BackupService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            volumes: volumes.clone(),
            vms: vms.clone(),
            dir: dir.clone(),
            node_backups: Arc::new(parts.node_backups),
        });
        let nodes = Arc::new(NodeService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            volumes: volumes.clone(),
            vms: vms.clone(),
            dir: dir.clone(),
        });

        let access = Arc::new(AccessService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            secrets: secrets.clone(),
            ca_key: ca_key.clone(),
            dir: dir.clone(),
            // The HTTPS API starts out closed. It listens only while the cluster has users.
            https_address: Mutex::new(Err(RemoteError::new(HttpsError::NoUsers))),
        });
        let monitoring = Arc::new(MonitoringService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            healing: healing.clone(),
            guests: guests.clone(),
            volumes: volumes.clone(),
            prometheus: parts.prometheus,
            usage_history: Mutex::default(),
            history: pollux_history::HistoryStore::new(dir.usage_history()),
        });
        let notifications = Arc::new(NotificationService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            secrets: secrets.clone(),
            monitoring: monitoring.clone(),
        });
        let chaos = Arc::new(ChaosService {
            cluster: cluster.clone(),
            peers: peers.clone(),
            local: local.clone(),
            monitoring: monitoring.clone(),
            dir: dir.clone(),
            active_fault: ActiveFaultSlot::default(),
            sysrq_trigger: parts.sysrq_trigger,
        });
        let leader = LeaderAdapter {
            cluster: cluster.clone(),
            peers: peers.clone(),
            healing: healing.clone(),
            vms: vms.clone(),
        };

        Self {
            cluster,
            peers,
            local,
            secrets,
            ca_key,
            uplinks,
            consoles,
            healing,
            guests,
            volumes,
            operations,
            vms,
            images,
            transfers,
            snapshots,
            recycle_bin,
            backups,
            nodes,
            access,
            monitoring,
            notifications,
            chaos,
            leader,
            changes: watch::Sender::new(0),
        }
    }
}
