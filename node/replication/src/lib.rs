//! Replicates a VM's state to another node: guest memory, device state and console.
//!
//! A [`Source`] belongs to the node that runs the guest, a [`Sink`] to the node that gets the copy. The VM's actor
//! starts one for each move and ends it with the move. Both report to it with [`pollux_vm::Event`]s over a bounded
//! channel; a report after the end of a session is lost with that channel. The actor decides, according to the log, when
//! to begin, to switch over and to give up.
//!
//! ```text
//!   GuestState -> PageSet -> PageStream x 4 -> QUIC, bulk connection -> Sink -> GuestState
//!       |                                                                ^
//!       `----- device state, console ---> control stream ----------------'
//! ```
//! It must never depend on the daemon, the log or the API: it uses the guest through [`GuestState`] and the node through
//! [`Services`].

pub mod budget;
mod comparing;
mod connection;
mod control;
mod copies;
mod cost;
mod error;
mod flow;
pub mod forecast;
pub mod guest;
mod hearing;
mod pace;
mod pages;
mod primary;
pub mod readers;
pub mod sample;
mod sink;
mod source;
mod staging;

use std::{sync::Arc, time::Duration};

use pollux_link::{Class, Endpoint, To};
use pollux_vm::Millis;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use error::Result;

pub use budget::Budget;
pub use comparing::{Compared, PagesOutOfRange};
pub use cost::{Cost, Costs, Took};
pub use error::ReplicationError;
pub use guest::{ConsoleLog, GuestError, GuestState, Heir, Memory, Remnant};
pub use primary::{Base, Primary, Stand, Successor};
pub use sink::{Kept, STREAMS_MAX, Sink, refuse};
pub use source::{STREAMS, Source};

/// The services of a node that replication uses.
#[derive(Clone)]
pub struct Services {
    /// Connections to other nodes.
    pub endpoint: Endpoint,
    /// The rate limit for all bulk traffic of this node.
    pub bulk: Arc<Budget>,
    /// Tracks the tasks of all sessions.
    pub tasks: TaskTracker,
    /// The clock of the VM cores, in milliseconds.
    pub now: Arc<dyn Fn() -> Millis + Send + Sync>,
}

impl Services {
    /// Runs a task in the caller's tracing span.
    fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) {
        self.tasks.spawn(work.in_current_span());
    }

    /// Bytes sent to a node over the bulk connection.
    fn sent_bytes(&self, to: &To) -> u64 {
        self.endpoint.path(to.node, Class::Bulk).map_or(0, |path| path.sent_bytes)
    }

    /// The mean time of the last round trips over that connection.
    fn round_trip(&self, to: &To) -> Duration {
        Duration::from_micros(self.endpoint.path(to.node, Class::Bulk).map_or(0, |path| path.rtt_us))
    }
}

/// The duration in whole milliseconds.
#[must_use]
pub fn millis(duration: Duration) -> Millis {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The duration in whole microseconds.
#[must_use]
pub fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}
