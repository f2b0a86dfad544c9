//! One volume on the node that uses it: its local replicas, and sessions with remote ones.
//!
//! ```text
//!   Volume (where the guest runs) --request--> ReplicaClient: LocalReplica ------------------------> local disk
//!          <--------------------------reply--                 RemoteReplica --> LocalReplica (peer) --> peer's disk
//! ```
//!
//! [`ReplicaClient`] is the mirror's view of one replica, local or remote. A [`LocalReplica`] executes requests on this
//! node: it marks extents in its activity log before they may differ (safety rule 14), and rejects stale sessions (rule
//! 4). The [`ReplicaRegistry`] gives a replica to one session at a time, the newest, which waits until the older one
//! has drained.
//!
//! [`pollux_mirror`] decides which writes a volume acknowledges, and when. This package must never depend on the Raft
//! log or on VMs: its owner talks to the log ([`ReplicaConnector`]).

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

mod activity_log;
mod copy_stream_inbox;
mod local;
mod nvram;
mod pool_directory;
mod provider;
mod qemu_drive;
mod range_digest;
mod registry;
mod replica_client;
mod replica_storage;
mod session;
mod session_claim;
mod session_refusal;
mod undo_journal;
mod volume;

pub use activity_log::file::empty_activity_log;
pub use local::LocalReplica;
pub use nvram::{
    FirmwareNvram, NvramInitError, NvramSaveObserver, TpmSaveTask, TpmSaver, TpmStateError, load as load_state, prepare,
};
pub use pollux_mirror::{EpochBoundary, MirrorStopReason, ReplicaRepair};
pub use pool_directory::LocalReplicaOpenParams;
pub use provider::{VolumeProvider, VolumeUnavailable};
pub use qemu_drive::{DriveHandle, DriveStats, QemuFacingDrive};
pub use registry::{PoolFull, ReplicaRegistry, boot_id};
pub use replica_client::{ReplicaClient, ReplicaReply, ReplicaRequest, ReplicaSessionLost};
pub use replica_storage::{OpenReplica, ReplicaSessionAuthorizer, ReplicaSidecars, ReplicaStorage, SidecarError};
pub use session::{
    BYTES_IN_FLIGHT_MAX, OPEN_TIMEOUT, REQUESTS_IN_FLIGHT_MAX, RemoteReplica, RemoteReplicaOpenError,
    ReplicaSessionEndReason, accept_copy_stream, serve,
};
pub use session_claim::{OpenedReplicaSession, ReplicaClaim, ReplicaSessionId};
pub use session_refusal::SessionRefusal;
pub use volume::{
    BARRIER_TIMEOUT, BarrierError, BarrierHandle, BlockedRequest, ConnectedReplica, InSyncSet, InSyncSetChange,
    PointInTime, PointInTimeError, PointInTimeRequest, ReplicaComparison, ReplicaConnector, ReplicaMismatch,
    ReplicaState, ResyncSlots, ScratchFile, Volume, VolumeHandle, VolumeHandover, VolumeStartError, VolumeStartParams,
    VolumeStatus,
};
