//! Seeded simulations of entire clusters.
//!
//! Each has a safety phase, which injects faults and checks every rule on every step, and a liveness phase, in which
//! faults stop and the cluster must converge. A failing seed prints how to replay it.
//!
//! - [`protocol`]: the migration protocol. The real state machine and VM cores, with models of guests, links, the log
//!   and the shell.
//! - [`volume`]: a mirrored volume. The real mirror and dirty bitmaps, with a model guest and disks that lose unsynced
//!   data.
//! - [`cluster`]: entire daemons. The real consensus, link and VM actors, with a simulated network, disks and machines.
//! - [`chaos`]: fault injection. The real state machine, with skewed clocks and delayed messages.
//! - [`healing`]: replica rebuilds. The real planner and state machine, with model hosts, pools and writers.
//! - [`health`]: a careless operator. The real rehearsal and state machine, with model hosts that change unnoticed.
//! - [`gateway`]: access to a replica on Ceph or NFS. The real takeover, with model servers and late writes.
//! - [`placement_bench`]: not a simulation, but a benchmark of the scheduler on a large cluster.

pub mod chaos;
pub mod cluster;
mod coverage_milestones;
mod event_queue;
mod failure_report;
mod fault_counts;
pub mod gateway;
pub mod healing;
pub mod health;
mod panic_capture;
pub mod placement_bench;
pub mod protocol;
mod rng;
mod seed_sweep_report;
mod trace;
pub mod volume;

use std::net::SocketAddr;

pub use coverage_milestones::CoverageMilestoneCounts;
pub use failure_report::SimFailure;
pub use fault_counts::{FaultCounts, FaultHits};
use pollux_state::vm::VmSpec;
pub use rng::SeededSimRng;
pub use seed_sweep_report::{FailedSeed, SeedSweepReport, SimCoverageCounts};

/// A small VM without disks.
fn small_vm(name: impl Into<String>) -> VmSpec {
    VmSpec {
        name: name.into(),
        memory_mib: 64,
        vcpus: 1,
        kernel: "/boot/vmlinuz".into(),
        machine: "pc-q35-7.2".into(),
        cpu: "qemu64".into(),
        autostart: true,
        ..VmSpec::default()
    }
}

/// The address of the node with this index, in simulations without a network.
fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7_001 + u16::try_from(node).unwrap_or_default()))
}

/// A value as the command line names it.
fn option_name(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
