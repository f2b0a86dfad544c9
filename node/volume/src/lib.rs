//! One volume on the node that uses it: its replicas on this node, and sessions with those on others.
//!
//! ```text
//!   Volume (where the guest runs) --Ask--> ReplicaClient: a LocalReplica -----------------> disk of this node
//!          <------------------------Done--                a Remote --> session --> LocalReplica --> disk of another
//! ```
//!
//! [`ReplicaClient`] is the mirror's view of one replica, local or remote. A [`LocalReplica`] carries out requests on
//! this node: it marks extents in a log beside the data before they may differ (safety rule 14), and refuses outdated
//! sessions (rule 4). The [`ReplicaRegistry`] gives a replica to one session at a time, the newest, which waits until
//! nothing of the older one is in flight.
//!
//! [`pollux_mirror`] decides which writes a volume acknowledges, and when. This package must never depend on the log
//! or on VMs: its owner asks the log ([`ReplicaConnector`]).

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

mod claim;
mod client;
mod digest;
mod drive;
mod flash;
mod local;
mod log;
mod refusal;
mod registry;
mod session;
mod undo;
mod volume;

pub use claim::{Claim, Door, Opened, Place, SessionId};
pub use client::{Ask, Broken, Done, ReplicaClient};
pub use drive::{Drive, DriveHandle, Traffic};
pub use flash::{Flash, FlashHandle, PrepareError, Saver, Saving, SlotError, load as load_state, prepare};
pub use local::LocalReplica;
pub use pollux_mirror::{Epoch, Over};
pub use refusal::Refusal;
pub use registry::{PoolFull, ReplicaRegistry, boot_id};
pub use session::{BYTES_IN_FLIGHT_MAX, OPEN_MAX, REQUESTS_IN_FLIGHT_MAX, Remote, RemoteError, SessionEnd, serve};
pub use volume::{
    Comparison, Difference, Handover, Plan, Reached, ReplicaConnector, ReplicaState, Set, SetChange, StartError,
    Volume, VolumeHandle, VolumeStatus,
};
