//! Request and response types of the local API, and their encoding.
//!
//! This crate has no sockets, HTTP or daemon code, so anything may depend on it. `pollux-http` provides the transport.
//!
//! Times are Unix milliseconds by the writer's clock; objects are identified by name. Paths carry a version
//! (`/v1/...`). Within a version, fields are only added, and readers ignore unknown ones. Requests are strict: an
//! unknown field is an error. Only `DELETE` ignores unknown query parameters.
//!
//! `node/api/http/src/endpoint_table.rs` lists the endpoints with their request and response types, as does
//! `GET /v1/openapi.json`. A failed request returns an [`ApiError`].
//!
//! Reads of nodes, VMs, pools, volumes and operations return the current state, or fail with `unavailable` without a
//! quorum. With `?stale=true` they return the responding node's last known state, and the header `pollux-age-ms` gives
//! its age.
//!
//! A VM, volume, operation, transfer or verification can be long-polled: with `?wait_ms=N` and an earlier `ETag` in
//! `If-None-Match`, the response arrives once it differs, or is `304 Not Modified` after N milliseconds. Polling is
//! level-triggered, so a lost response is harmless.

mod access;
mod backup;
mod backup_job;
mod bulk_action;
mod cdrom_media;
mod chaos;
mod cluster;
mod cluster_problem;
mod cluster_shutdown;
pub mod console;
mod cpu_levels;
mod error;
mod event;
mod failover;
mod guard;
mod host_check;
mod image;
mod import_export;
mod list_query;
mod migration;
mod nic;
mod node;
mod node_links;
mod notifications;
mod operation;
mod peer_check;
mod placement_explanation;
mod pool;
mod protection;
mod quota;
mod recycle_bin;
mod replica_verification;
mod repository;
pub mod request_codec;
pub mod request_limits;
mod resource_usage;
mod scheduling;
mod self_healing;
mod single_sign_on;
pub mod size;
mod snapshot;
mod streamed_import;
mod update_requests;
mod usage_history;
mod vm;
mod vm_clone;
mod vm_definition;
pub mod vm_file;
mod vm_limits;
mod vm_setting_values;
mod vm_settings;
mod volume;

pub use access::{
    AddUser, HttpsEndpointView, IssuedUserKeyView, RemoteAccessView, ReserveUploadRequest, SetUserRole, UPLOAD_PREFIX,
    UploadedFileView, UserRole, UserView, WEB_PORT,
};
pub use backup::{
    BACKUP_DISK_PROTOCOL, BackupDetailView, BackupDiskView, BackupReportView, BackupTaskKind, BackupTaskProgress,
    BackupTaskState, BackupTaskView, BackupView, CreateBackup, PROOF_TIMEOUT_MS_DEFAULT, ProveBackup, RestoreBackup,
    RestoredVmView, RollBackToBackup,
};
pub use backup_job::{
    BackupJobView, BackupJobVms, CreateBackupJob, KEEP_DEFAULT, OVERDUE_AFTER_MS_DEFAULT, SetBackupJob,
};
pub use bulk_action::{BULK_VMS_MAX, BulkAction, BulkResult, VmAction};
pub use cdrom_media::{
    EjectIso, INSTALL_DISK_BYTES_DEFAULT, InsertIso, InstallVm, IsoView, SCREEN_PROTOCOL, WINDOWS_DISK_BYTES_DEFAULT,
    iso_volume_name,
};
pub use chaos::{
    AbortChaosRequest, AllowFaults, ChaosPermissionView, ChaosView, FaultForecast, FaultKind, FaultView, FaultWay,
    InjectFault, StorageFaultTarget, VmFate, VmForecast,
};
pub use cluster::{ClusterView, JoinTokenRequest, JoinTokenView, RunningTransferView};
pub use cluster_problem::{Problem, ProblemCode, Subjects};
pub use cluster_shutdown::ClusterShutdownView;
pub use cpu_levels::{CPU_LEVELS, is_of_cpu_level, split_cpu_flags, without_cpu_flags};
pub use error::{ApiError, ErrorCode, ErrorKind};
pub use event::{EventView, EventsView};
pub use failover::{FailoverView, LastFailoversView};
pub use guard::{
    DecideGuards, GuardDropKind, GuardDropView, GuardMode, GuardView, NicGuardView, ReservedIps, SetNicGuard,
};
pub use host_check::{CheckState, CheckView};
pub use image::{AddImage, CloudInit, ImageKind, ImageView, VmFromImage, VolumeFromImage};
pub use import_export::{
    ExportVolume, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportExportJobView, ImportVm, ImportVolume, NewVmImageSource,
    TransferKind,
};
pub use list_query::{EventsQuery, ListQuery, SearchWords};
pub use migration::{
    BLACKOUT_MS_DEFAULT, Blocker, MigrateVm, MigrationDryRunTargetView, MigrationForecastView, MigrationStorageMode,
    MigrationVolumePlanView, Preflight, PreflightView,
};
pub use nic::CreateNic;
pub use node::{
    LostHostDeclaration, MemoryBudgetView, NodeHealthView, NodeRole, NodeView, RaftLogHealthView, RejectionCounts,
    RemoveNode, RemovedView, SetMemoryBudget,
};
pub use node_links::{AddNodeLink, LinkTraffic, NodeLinkView};
pub use notifications::{
    AddNotifyChannel, NotificationItem, NotificationKind, NotificationMessage, NotifyChannelView, WebhookFormat,
};
pub use operation::{
    DowntimeBreakdownView, MigrationStatsView, OperationKind, OperationResult, OperationView, ProgressView,
    StorageMigrationStatsView,
};
pub use peer_check::{HostMeasurement, LinkMeasurement, PeerCheckView, SyncMeasurement};
pub use placement_explanation::{PlacementCandidateView, PlacementExplanationView, RECENT_EVENTS_MAX};
pub use pool::{AddPool, CephLogin, PoolState, PoolView, SetPoolUrl, is_shared_pool_url};
pub use protection::{
    FailoverDrillRequest, LockstepCost, LockstepForecast, LockstepPreflight, MemoryVerifyProgressView, Protection,
    SecondaryCandidateView, SecondaryView, SetVmProtectionRequest, UnprotectedTimeView,
};
pub use quota::{QuotaView, SetQuota};
pub use recycle_bin::{DeletedView, RecycleBinView, Undelete};
pub use replica_verification::{ByteRange, VerificationResult, VerificationView, VerifiedReplica, VerifyVolume};
pub use repository::{
    AddRepository, ConfirmRepositoryKey, MissingBackupView, REPOSITORY_TIMEOUT_MS_DEFAULT, RecoverySheetView,
    RemoveRepository, RepositoryCheckView, RepositoryHostCheck, RepositoryLossView, RepositoryView, SecretText,
    SetRepository, VerifyRepository,
};
pub use request_limits::BODY_BYTES_MAX;
pub use resource_usage::{ResourceUsageSample, UsageView};
pub use scheduling::{
    BalanceVmsRequest, DrainNode, DrainPlan, DrainView, HealingView, LoadBalancePlanView, PlannedBalanceMigration,
    SetHaRestartMode, SetNodeLabelsRequest, SetVmAffinity, VmDrainPlanView,
};
pub use self_healing::{
    ClusterSettingsView, HealingTaskState, HealingTaskView, RackView, SetClusterSettings, SetNodeRack,
};
pub use single_sign_on::{
    GrantGroupRole, GroupRoleView, OidcProviderView, RevokeGroupRole, SSO_CALLBACK_PATH, SSO_START_PATH,
    SetOidcProvider, SingleSignOnView,
};
pub use snapshot::{CloneSnapshot, SnapshotCloneResultView, SnapshotMemberVolume, SnapshotRef, SnapshotView};
pub use streamed_import::{AdoptedImage, ImportImage, ImportMachine, StreamedDisk};
pub use update_requests::{AcceptStaleReplicaRequest, GrowVm, RenameVolume, RestartVm, SetVolume};
pub use usage_history::{Bottleneck, HistoryRange, UsageHistoryView, WaitCause};
pub use vm::{
    DeleteVm, Desired, NicView, ReleaseLostVmRequest, StartVm, StopVm, TakeBack, VmOwnershipPhaseView, VmRunStateView,
    VmSerialConsoleLog, VmView,
};
pub use vm_clone::CloneVm;
pub use vm_definition::{ApplyVm, PlanDevices, PlanVm, SettingChange, VmDefinition, VmPlan};
pub use vm_limits::VmLimits;
pub use vm_setting_values::{DiskBus, Firmware, GuestWatchdogAction, NicModel, VmPlacementPriority};
pub use vm_settings::{
    CreateVm, INSTALL_MEMORY_MIB_DEFAULT, MEMORY_MIB_DEFAULT, PartialVm, SetVm, VCPUS_DEFAULT, VmSettings,
    WINDOWS_MEMORY_MIB_DEFAULT, WINDOWS_VCPUS_DEFAULT, unless_default,
};
pub use volume::{
    AddReplica, AttachVolume, ComparedView, CreateVolume, DeleteVolume, DifferingReplica, DiskView, GrowVolume,
    MoveVolume, ReplicaState, ReplicaView, VolumeHealth, VolumeMoveView, VolumeRestoreView, VolumeView, WriterView,
};

/// Largest response that a client accepts, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Request timeout in milliseconds.
pub const REQUEST_MS_MAX: u64 = 15_000;
/// Additional time for a request that clones volumes or uses a backup repository, in milliseconds.
pub const CLONE_MS_MAX: u64 = 9 * 60_000;
/// Longest wait of a long poll in milliseconds; longer ones are shortened to it.
pub const WAIT_MS_MAX: u64 = 30_000;
/// Consoles and screens that may be attached through one daemon at the same time.
pub const CONSOLES_MAX: usize = 64;

/// Response header of a read with `?stale=true`: the age of the data in milliseconds, or [`AGE_UNKNOWN`].
pub const AGE_HEADER: &str = "pollux-age-ms";
/// The answering node has had no contact with a leader since its daemon started.
pub const AGE_UNKNOWN: &str = "unknown";
/// Request header with the value `true`: make the change although a protected VM then cannot survive a host's loss.
pub const ALLOW_UNPROTECTED_HEADER: &str = "pollux-allow-unprotected";
/// Header with the position of the next byte in a VM's log.
pub const LOG_NEXT_HEADER: &str = "pollux-log-next";
