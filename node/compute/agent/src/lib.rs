//! Runs this node's VMs: one actor per VM that involves the node, and their shared state.
//!
//! The daemon starts [`VmActorRegistry`] once its incarnation is committed and a linearizable read has confirmed the
//! state (safety rules 1 and 3). It watches the applied state, keeps an actor for every VM that involves this node, and
//! routes migration streams to them. Shutting it down stops every machine on this node.
//!
//! **In:** the applied state, and streams from other nodes. **Out:** proposals, streams, and running guests.
//!
//! It must never depend on the daemon, the log store or the pools: they are injected as [`ReplicatedLog`] and
//! [`pollux_volume::VolumeProvider`].

mod actor;
mod actor_registry;
mod boot_limit;
mod clock;
mod console;
mod error;
mod guard_context;
mod host_suspend;
mod hotplug_tracker;
pub mod hypervisor_traits;
mod hypervisor_worker;
mod lease_renewal;
mod live_changes;
mod migration_pause_timer;
mod never_ran_markers;
mod outage_timer;
pub mod platform;
mod probe_cache;
pub mod qemu;
pub mod replicated_log;
mod tracing_spans;
mod vm_admission_check;
mod witness_platform;

use std::{io, sync::Arc};

use pollux_link::{BandwidthBudget, QuicEndpoint};
use pollux_replication::ReplicationServices;
use pollux_stamps::{IdGenerator, WallClock};
use pollux_state::id::{OpId, Owner};
use pollux_vm::VmTimeouts;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

pub use actor::VmActorStatus;
pub use actor_registry::VmActorRegistry;
pub use boot_limit::BootLimit;
pub use clock::DaemonUptimeClock;
pub use console::{CONSOLES_MAX, ConsoleChangeWaiter, ConsoleClientCountGuard, ConsoleHandle};
pub use error::VmRequestError;
pub use guard_context::{GuardContext, GuardContextCache};
pub use hotplug_tracker::HotplugGuard;
pub use lease_renewal::GuestLeases;
pub use live_changes::TimedGuestPauseGuard;
pub use never_ran_markers::GuestNeverRanMarkers;
pub use pollux_memory::HostMemory;
pub use pollux_qemu::VncConnection;
pub use replicated_log::ReplicatedLog;
pub use vm_admission_check::{
    FIRMWARE, MTU, NETWORK, TPM, VLAN, VmNetworkWarnings, check_firewall, find_missing_vlans,
};
pub use witness_platform::WitnessPlatform;

/// Timeout for an exiting daemon to pause a guest and save everything its next incarnation needs, in milliseconds. A
/// disk request may take 30 s (safety rule 16), and QEMU waits for those in flight. The guest is safe however long it
/// takes: it is paused, and any new owner raises its generation.
pub const KEEP_GUEST_TIMEOUT_MS: u64 = 35_000;
/// How long an exiting daemon waits for pending takeovers, and for the commit of what only this incarnation can report,
/// in milliseconds.
pub const DECISION_TIMEOUT_MS: u64 = 5_000;

/// The state that all actors of a node share.
pub struct VmActorSharedContext {
    /// This incarnation of the node's daemon.
    pub me: Owner,
    /// Creates machines.
    pub launcher: Arc<dyn hypervisor_traits::GuestLauncher>,
    pub log: Arc<dyn ReplicatedLog>,
    /// Connections to other nodes.
    pub endpoint: QuicEndpoint,
    /// The rate limit for all bulk traffic of this node.
    pub bulk_bandwidth: Arc<BandwidthBudget>,
    /// The limit on concurrent boots.
    pub boot_limit: BootLimit,
    /// Markers that prove a standby never ran.
    pub markers: GuestNeverRanMarkers,
    /// The time limits of the cores.
    pub timeouts: VmTimeouts,
    /// Tracks the tasks of all actors.
    pub tasks: TaskTracker,
    /// The clock of the cores.
    pub clock: DaemonUptimeClock,
    /// Wall-clock time, for log entries and display.
    pub wall_clock: WallClock,
    /// Changes whenever the API's view of the VMs changes.
    pub changes: watch::Sender<u64>,
    /// Generates IDs.
    pub ids: IdGenerator,
    /// Leases of guests that may only run while the leader responds.
    pub leases: GuestLeases,
    /// What the guards of all NICs know of the cluster.
    pub guard_context: GuardContextCache,
    /// Cancelled when the daemon is to exit after its guests have stopped.
    pub stop_guests_and_exit: CancellationToken,
    /// Cancelled when the daemon is to exit and keep its guests for the next incarnation.
    pub keep_guests_and_exit: CancellationToken,
}

impl VmActorSharedContext {
    fn notify_changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Runs a task in the caller's tracing span.
    fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) {
        self.tasks.spawn(work.in_current_span());
    }

    /// The services for sessions.
    fn services(&self, purpose: pollux_link::LinkPurpose) -> ReplicationServices {
        let clock = self.clock;
        let now = Arc::new(move || clock.now());
        ReplicationServices {
            endpoint: self.endpoint.for_purpose(purpose),
            bulk_bandwidth: self.bulk_bandwidth.clone(),
            tasks: self.tasks.clone(),
            now,
        }
    }

    fn next_id(&self) -> OpId {
        self.ids.next_id()
    }
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
