//! Simulations of whole clusters in which one seed decides everything.
//!
//! Each simulation has a safety phase, in which faults happen and every rule is checked on every step, and a liveness phase,
//! in which faults stop and the cluster must converge. A failing seed prints how to replay it.
//!
//! - [`protocol`]: the migration protocol. The real state machine and the real VM cores, around model guests, links, a model
//!   of the replicated log, and a model of the shell.
//! - [`volume`]: a mirrored volume. The real mirror and the real marks of its replicas, around a model guest and disks that lose
//!   what was not synced.
//! - [`cluster`]: whole daemons. The real consensus over the real link and the real VM actors, around a simulated network,
//!   simulated disks and model machines.
//! - [`chaos`]: faults on purpose. The real state machine, around nodes whose clocks differ and a network that is late.
//! - [`places`]: no simulation, but how long the scheduler takes for a large cluster.

mod agenda;
pub mod chaos;
pub mod cluster;
mod failure;
mod faults;
mod milestones;
mod panics;
pub mod places;
pub mod protocol;
mod report;
mod rng;
mod trace;
pub mod volume;

pub use failure::Failure;
pub use faults::{Faults, Hits};
pub use milestones::Milestones;
use pollux_state::vm::{Priority, VmSpec, Watchdog};
pub use report::{Broken, Counts, Report};
pub use rng::Rng;

/// A small VM without disks.
fn small_vm(name: impl Into<String>) -> VmSpec {
    VmSpec {
        name: name.into(),
        memory_mib: 64,
        vcpus: 1,
        kernel: "/boot/vmlinuz".into(),
        initrd: String::new(),
        append: String::new(),
        nics: Vec::new(),
        machine: "pc-q35-7.2".into(),
        cpu: "qemu64".into(),
        autostart: true,
        disks: Vec::new(),
        guest_agent: false,
        ports: None,
        uuid: None,
        watchdog: Watchdog::None,
        screen: false,
        secure_boot: false,
        windows: false,
        priority: Priority::Normal,
    }
}

/// A value as the command line names it.
fn option_name(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
