//! Replicates a VM's state to another node: guest memory, device state and console.
//!
//! A [`MigrationSource`] runs on the guest's node, a [`ReplicationSink`] on the node that receives the copy. The VM's
//! actor starts and stops one per migration. Both send it [`pollux_vm::VmEvent`]s over a bounded channel; events after
//! the end of a session are dropped with that channel. The actor decides from the log when to start, switch over and
//! abort.
//!
//! ```text
//!   GuestState -> PageSet -> PageStream x 4 -> QUIC, 4 connections ---> sink -> GuestState
//!       |                                                                ^
//!       `----- device state, console ---> control stream ----------------'
//! ```
//! It must never depend on the daemon, the log or the API: it uses the guest through [`ReplicableGuest`] and the node
//! through [`ReplicationServices`].

mod checkpoint_pacing;
mod control_reader;
mod control_stream;
mod delta_cache;
pub mod dirty_page_readers;
mod epoch_staging;
mod epoch_stats;
mod error;
pub mod guest_traits;
mod lockstep_flow_control;
pub mod lockstep_forecast;
mod memory_verification;
pub mod migration_forecast_sample;
mod migration_sender;
mod page_stream;
mod primary;
mod source_streams;
mod standby_receiver;

use std::{sync::Arc, time::Duration};

use pollux_link::{BandwidthBudget, PeerAddress, QuicEndpoint, TrafficClass};
use pollux_vm::Millis;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use error::Result;

pub use epoch_stats::{EpochHistory, EpochSample, EpochStats};
pub use error::ReplicationError;
pub use guest_traits::{
    ConsoleLog, GuestResult, NextPairRole, PagedMemory, ReplicableGuest, ReplicatedGuestError, RetainedMemoryInfo,
};
pub use memory_verification::{MemoryVerifyProgress, PagesOutOfRange};
pub use migration_sender::MigrationSource;
pub use primary::{
    LockstepPrimary, PairChangePauseRequest, PairSuccessorSession, PreviousPairFinalEpoch, ROUND_TRIP_MS_MAX,
};
pub use source_streams::{ReplicationSourceParams, STREAMS};
pub use standby_receiver::{ExpectedSourceSession, PreviousPairGuestCopy, ReplicationSink, STREAMS_MAX, refuse};

/// The services of a node that replication uses.
#[derive(Clone)]
pub struct ReplicationServices {
    /// Connections to other nodes.
    pub endpoint: QuicEndpoint,
    /// The rate limit for all bulk traffic of this node.
    pub bulk_bandwidth: Arc<BandwidthBudget>,
    /// Tracks the tasks of all sessions.
    pub tasks: TaskTracker,
    /// The clock of the VM cores, in milliseconds.
    pub now: Arc<dyn Fn() -> Millis + Send + Sync>,
}

impl ReplicationServices {
    /// Runs a task in the caller's tracing span.
    fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) {
        self.tasks.spawn(work.in_current_span());
    }

    /// Bytes sent to a node over the connection of control streams and epochs.
    fn sent_bytes(&self, to: &PeerAddress) -> u64 {
        self.endpoint.path_stats(to.node, TrafficClass::Bulk).map_or(0, |path| path.sent_bytes)
    }

    /// Bytes sent to a node over the connections for copies.
    fn copied_bytes(&self, to: &PeerAddress) -> u64 {
        self.endpoint.copy_path_stats(to.node).iter().map(|path| path.sent_bytes).sum()
    }

    /// The mean time of the last round trips over the connection of control streams and epochs.
    fn round_trip(&self, to: &PeerAddress) -> Duration {
        Duration::from_micros(self.endpoint.path_stats(to.node, TrafficClass::Bulk).map_or(0, |path| path.rtt_us))
    }
}

/// The duration in whole microseconds.
#[must_use]
pub fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}
