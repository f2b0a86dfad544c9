//! The daemon: one per node, started by `pollux node run`, ended by a signal.
//!
//! It opens the node's state directory ([`pollux_home`]), binds the [link](pollux_link), starts the consensus layer, commits
//! its incarnation, and only then manages VMs. The API answers from the start, and reports which parts are not ready.
//!
//! ```text
//!   start: dir, lock -> link -> consensus -> API -> incarnation committed -> linearizable read -> VMs
//!   end:   VMs (machines end) -> API -> consensus -> link
//! ```
//!
//! **In:** requests of users ([`pollux_http::Backend`]) and questions of other daemons ([`answers`]). **Out:** proposals to the
//! log, answers, and metrics. The VMs, the volumes and the leader's work are packages of their own, which the daemon starts and
//! ends.
//!
//! It must never depend on the command line: whoever puts the two together hands the daemon its settings ([`RunConfig`]).

mod address;
mod admission;
mod answers;
mod api;
mod backend;
mod beginning;
mod beside;
mod ca_key;
mod care;
mod changes;
mod chaos;
mod check;
mod clocks;
mod console;
mod creating;
mod daemon;
mod dead_hosts;
mod definition;
mod deleting;
mod discs;
mod ending;
mod error;
mod facts;
mod failovers;
mod forward;
mod hosts;
mod identity;
mod jobs;
mod leading;
mod log;
mod lookup;
mod machines;
mod measure;
mod metrics;
mod names;
mod past;
mod plugs;
mod port;
mod preflight;
mod problems;
mod question;
mod recovery;
mod remnants;
mod removal;
mod run;
mod screen;
mod service;
mod snapshots;
mod storage;
mod systemd;
mod usage;
mod users;
mod views;
mod web_authority;
mod why;
mod witness;

pub use crate::metrics::MetricsError;
pub use beginning::{begin_incarnation, confirm, found};
pub use check::check;
pub use ending::Told;
pub use error::RunError;
pub use log::ClusterLog;
pub use pollux_agent::qemu::Users;
pub use pollux_pools::ScrubSettings;
pub use port::PortSettings;
pub use recovery::{RecoverError, plan, recover, take};
pub use run::{RunConfig, run, run_with};
pub use witness::check as check_witness;
