//! The types of the local API: requests to a daemon, its answers, and their encoding.
//!
//! Only the types and their reading: no sockets, no HTTP, nothing of a daemon, so that anything may link it. The daemon serves
//! them, its client speaks them; `pollux-http` says how.
//!
//! Times are milliseconds since 1970 by the clock of whoever wrote them; objects are named, not numbered. Paths carry a version
//! (`/v1/...`). Fields are only ever added within a version of the API, and readers ignore those they do not know. Requests are
//! strict: a field that the daemon does not know is an error rather than silently without effect. Only `DELETE` ignores parameters
//! in its query that it does not know.
//!
//! `node/http/src/verbs.rs` has the table of what can be asked, with the types of requests and answers; `GET /v1/openapi.json` has
//! it for programs. A request that fails is answered with an [`ApiError`].
//!
//! Reads of nodes, VMs, pools, volumes and operations return the current state, or fail with `unavailable` without a quorum. With
//! `?stale=true` they return the last state that the answering node knew, and the header `pollux-age-ms` gives its age.
//!
//! A VM, volume, operation, transfer or comparison can be waited for: with `?wait_ms=N` and the `ETag` of an earlier answer in
//! `If-None-Match`, the answer comes when it differs from that one, or is `304 Not Modified` after N milliseconds. Level-triggered:
//! whoever polls sees the newest value, and a lost answer costs nothing.

mod access;
mod change;
mod chaos;
mod check;
mod cluster;
pub mod console;
mod create;
mod definition;
mod disc;
mod error;
mod event;
mod failover;
pub mod file;
mod hosts;
mod migration;
mod node;
mod operation;
mod placement;
mod pool;
mod problem;
mod protection;
pub mod request;
pub mod size;
mod snapshot;
mod transfer;
mod usage;
mod verification;
mod vm;
mod volume;

pub use access::{
    AccessView, AddUser, BeginUpload, KeyView, PortView, SetUser, UPLOAD_PREFIX, UploadView, UserRole, UserView,
    WEB_PORT,
};
pub use change::{AcceptReplica, RenameVolume, RestartVm, SetVm, SetVolume};
pub use chaos::{
    AbortFaults, AllowFaults, ChaosView, FaultForecast, FaultKind, FaultView, FaultWay, FaultyStorage, InjectFault,
    PermissionView, VmFate, VmForecast,
};
pub use check::{CheckState, CheckView};
pub use cluster::{ClusterView, TokenRequest, TokenView};
pub use create::{
    CreateNic, CreateVm, Firmware, MEMORY_MIB_DEFAULT, Priority, VCPUS_DEFAULT, WINDOWS_MEMORY_MIB_DEFAULT,
    WINDOWS_VCPUS_DEFAULT, Watchdog,
};
pub use definition::{ApplyVm, PlanVm, SettingChange, VmDefinition, VmPlan};
pub use disc::{
    DiscView, EjectDisc, INSTALL_DISK_BYTES_DEFAULT, INSTALL_MEMORY_MIB_DEFAULT, InsertDisc, InstallVm,
    SCREEN_PROTOCOL, WINDOWS_DISK_BYTES_DEFAULT, disc_name,
};
pub use error::{ApiError, ErrorCode, ErrorKind};
pub use event::{EventView, EventsView};
pub use failover::{FailoverView, FailoversView};
pub use hosts::{
    Balance, BalanceStep, BalanceView, DrainNode, DrainPlan, DrainStep, DrainView, HealingView, LabelNode, PlaceVm,
    SetHealing,
};
pub use migration::{
    BLACKOUT_MS_DEFAULT, DiskMoveView, ForecastView, MigrateVm, Obstacle, Preflight, PreflightView, Storage, TargetView,
};
pub use node::{Health, LogState, Lost, NodeRole, NodeView, Refused, RemoveNode, RemovedView};
pub use operation::{CopyView, OperationKind, OperationResult, OperationView, PauseView, ProgressView, ReportView};
pub use placement::{LATELY_MAX, PlaceView, WhyView};
pub use pool::{AddPool, PoolState, PoolView};
pub use problem::{Problem, ProblemCode, Subjects};
pub use protection::{
    BesideView, ComparisonView, FailOverVm, LockstepCost, LockstepForecast, LockstepPreflight, ProtectVm, Protection,
    SecondaryView, Unprotected,
};
pub use snapshot::{CloneSnapshot, ClonedView, SnapshotRef, SnapshotView, SnapshotVolume};
pub use transfer::{
    ExportVolume, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportVm, ImportVolume, TransferKind, TransferView, VmImage,
};
pub use usage::{Usage, UsageView};
pub use verification::{ByteRange, VerificationResult, VerificationView, VerifiedReplica, VerifyVolume};
pub use vm::{DeleteVm, Desired, NicView, Phase, ReleaseVm, Runtime, StartVm, StopVm, TakeBack, VmLog, VmView};
pub use volume::{
    AddReplica, AttachVolume, ComparedView, CreateVolume, DeleteVolume, DifferingReplica, DiskView, GrowVolume,
    MoveVolume, ReplicaState, ReplicaView, VolumeHealth, VolumeMoveView, VolumeView, WriterView,
};

/// Largest request body in bytes.
pub const BODY_BYTES_MAX: usize = 1024 * 1024;
/// Largest answer a client takes, in bytes.
pub const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A request that has no answer after this many milliseconds gets one that says so.
pub const REQUEST_MS_MAX: u64 = 15_000;
/// Additional time for a request that clones volumes, in milliseconds. Cloning takes longer the more fragmented they are.
pub const CLONE_MS_MAX: u64 = 9 * 60_000;
/// Longest wait of a long poll in milliseconds; longer ones are shortened to it.
pub const WAIT_MS_MAX: u64 = 30_000;
/// Consoles and screens that may be attached through one daemon at the same time.
pub const CONSOLES_MAX: usize = 64;

/// Header of the answer to a read with `?stale=true`: the age of its content in milliseconds, or [`AGE_UNKNOWN`].
pub const AGE_HEADER: &str = "pollux-age-ms";
/// The answering node has had no contact with a leader since its daemon started.
pub const AGE_UNKNOWN: &str = "unknown";
/// Header with the position of the next byte in a VM's log.
pub const LOG_NEXT_HEADER: &str = "pollux-log-next";
