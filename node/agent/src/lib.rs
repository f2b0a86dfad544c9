//! This node's part in running VMs: one actor per VM that concerns it, and their shared state.
//!
//! The daemon starts [`Vms`] once its incarnation is committed and a linearizable read has confirmed the state (safety
//! rules 1 and 3). It watches the applied state, keeps an actor for every VM that concerns this node, and passes the
//! streams of moves to them. When it shuts down, every machine of this node ends.
//!
//! **In:** the applied state, and streams of other nodes. **Out:** proposals, streams, and guests that run.
//!
//! It must never depend on the daemon, the log's store or the pools: they come as [`Log`] and [`host::Disks`].

mod actor;
mod clock;
mod console;
mod error;
mod fitness;
pub mod host;
mod leases;
pub mod log;
mod marks;
mod naming;
mod outage;
pub mod platform;
mod plugs;
pub mod qemu;
mod registry;
mod stillness;
mod stopwatch;
mod suspend;
mod wall;
mod witness;
mod worker;

use std::sync::{Arc, Mutex, PoisonError};

use pollux_link::Endpoint;
use pollux_replication::{Budget, Services};
use pollux_state::id::{OpId, Owner};
use pollux_vm::Limits;
use rand::{RngCore, SeedableRng, rngs::StdRng};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

pub use actor::Status;
pub use clock::Clock;
pub use console::{Attached, CONSOLES_MAX, Changes, ConsolePort};
pub use error::VmError;
pub use fitness::{FIRMWARE, MTU, NETWORK, Reach, TPM, VLAN, firewall};
pub use leases::Leases;
pub use log::Log;
pub use marks::Marks;
pub use plugs::Plugging;
pub use pollux_qemu::Screen;
pub use registry::Vms;
pub use stillness::Still;
pub use wall::{WallClock, host_ms};
pub use witness::NoMachines;

/// Maximum time for a daemon that ends to pause a guest and to save all that the next one needs, in milliseconds. A request
/// to a disk may take 30 s (safety rule 16), and QEMU waits for those under way. However long it takes, the guest is safe: it
/// does not run, and whoever gets the right to run it raises its generation.
pub const LEAVE_MS: u64 = 35_000;
/// Maximum time for which a daemon that ends waits for the log to decide what only this incarnation can report, and for
/// takeovers under way, in milliseconds.
pub const DECIDE_MS: u64 = 5_000;

/// The state that all actors of a node share.
pub struct Shared {
    /// This incarnation of the node's daemon.
    pub me: Owner,
    /// Makes machines.
    pub host: Arc<dyn host::Host>,
    /// The log.
    pub log: Arc<dyn Log>,
    /// Connections to other nodes.
    pub endpoint: Endpoint,
    /// The rate limit for all bulk traffic of this node.
    pub bulk: Arc<Budget>,
    /// Marks of standbys that have certainly not acted.
    pub marks: Marks,
    /// The time limits of the cores.
    pub limits: Limits,
    /// Tracks the tasks of all actors.
    pub tasks: TaskTracker,
    /// The clock of the cores.
    pub clock: Clock,
    /// The time of day, for the log and for people.
    pub wall: WallClock,
    /// Changes whenever the API's view of the VMs changes.
    pub changes: watch::Sender<u64>,
    /// Makes new ids.
    pub minter: Minter,
    /// Leases of guests that act only while the leader answers.
    pub leases: Leases,
    /// Cancelled when this daemon ends once its guests have.
    pub closing: CancellationToken,
    /// Cancelled when this daemon ends and its next incarnation continues with its guests.
    pub keeping: CancellationToken,
}

impl Shared {
    fn changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Runs a task in the caller's tracing span.
    fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) {
        self.tasks.spawn(work.in_current_span());
    }

    /// The services for sessions.
    fn services(&self) -> Services {
        let clock = self.clock;
        Services {
            endpoint: self.endpoint.clone(),
            bulk: self.bulk.clone(),
            tasks: self.tasks.clone(),
            now: Arc::new(move || clock.now()),
        }
    }

    fn mint(&self) -> OpId {
        self.minter.mint()
    }
}

/// Makes ids. The simulator provides a seed, the operating system otherwise.
pub struct Minter(Mutex<StdRng>);

impl Minter {
    /// Unpredictable ids.
    #[must_use]
    pub fn random() -> Self {
        Self(Mutex::new(StdRng::from_entropy()))
    }

    /// The same ids for the same seed.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }

    /// A new id.
    pub fn mint(&self) -> OpId {
        let mut bytes = [0; 16];
        self.0.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(&mut bytes);
        OpId(bytes)
    }

    /// Fills a buffer with random bytes, for a secret or an address.
    pub fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(bytes);
    }
}
