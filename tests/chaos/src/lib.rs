//! Injects faults and judges their effect on the VMs. This is the engine behind `pollux chaos run`.
//!
//! ```text
//!   options --> schedule --> round: inject, observe --> wait for recovery --> record --> verdict --> reports
//! ```
//!
//! Choosing faults (pure):
//! - `scenario_file` parses a user's scenario and randomizes what it omits. `victims` resolves targets by their role in
//!   the cluster, and `targeting` turns them into lab faults.
//! - `generator` picks a random fault and concurrent operator jobs for each round, on the VMs of `guests` with their
//!   `hardware`.
//! - `schedule` yields rounds from either source.
//!
//! Cluster state (pure):
//! - `views` is the JSON of `pollux`, and `inventory` a snapshot of all of it. `health` finds problems, and `cleanup`
//!   lists what the operator must tidy up.
//!
//! Execution:
//! - `testbed` is a `temp_lab` with pools on `disks` that outlive the daemons. A `sweeper` tears it down if this
//!   process is killed. `nodes` runs commands there, each with a timeout.
//! - `injection` applies a fault through an `injector`: the daemons themselves, as on real hosts, or the lab. The
//!   `operator` runs the jobs, and `outcome` detects violations of the CLI contract.
//! - `recovery` waits until the cluster is healthy.
//!
//! Observation:
//! - `guest_monitor` checks that each guest retains what it acknowledged. Its `workload` keeps the disk busy and tracks
//!   flushed blocks.
//! - `labels` checks that label reads and writes through all nodes are linearizable.
//! - `fdb_monitor` tracks which node emits a guest's frames, and `processes` finds QEMU processes.
//! - On real hosts, a `tunnel` leads to each daemon. `prober` probes the user's VMs, and the pure `outage_tracker`
//!   separates outages from gaps in monitoring.
//!
//! Judging (pure):
//! - `pre_fault` is a guest's node and protection just before a fault; `operator_actions` may explain what happened to
//!   it. `effects` records these and the observations, with the phases of each outage.
//! - `record` holds all observations of a run, and `verdict` judges any record; new rules go there. Reports are HTML,
//!   JUnit for CI, and text for the terminal.
//! - `probe_verdict` applies the same verdict to system tests, benchmarks and the demo, which inject their own faults.
//!
//! Orchestration:
//! - `round` runs one round, and `run` repeats until the schedule or the time runs out. If a rule is violated,
//!   `evidence` preserves the lab and the run continues in a new one. The `journal` logs all actions. An `interrupt`,
//!   set by `signals`, ends the run early.
//! - `live_run` does the same on real hosts, monitoring the user's VMs. Both use a `recorder`.
//! - `options` are the command-line options, and `outputs` the files that a run writes.

pub mod cleanup;
pub mod command;
pub mod daemon_injector;
pub mod disks;
pub mod effects;
pub mod evidence;
pub mod fault;
pub mod fdb_monitor;
#[cfg(test)]
mod fixtures;
pub mod formatting;
pub mod generator;
pub mod guest_monitor;
pub mod guests;
pub mod hardware;
pub mod health;
pub mod injection;
pub mod injector;
pub mod interrupt;
pub mod inventory;
pub mod job;
pub mod journal;
pub mod junit;
pub mod labels;
pub mod live_run;
pub mod nodes;
pub mod operator;
pub mod operator_actions;
pub mod options;
pub mod outage;
pub mod outage_tracker;
pub mod outcome;
pub mod outputs;
pub mod page;
pub mod pre_fault;
pub mod probe_verdict;
pub mod prober;
pub mod processes;
pub mod record;
mod recorder;
pub mod recovery;
pub mod report;
pub mod round;
pub mod run;
pub mod scenario_file;
pub mod schedule;
pub mod signals;
pub mod stats;
mod sweeper;
pub mod targeting;
pub mod temp_lab;
pub mod testbed;
mod threads;
pub mod tunnel;
pub mod verdict;
pub mod victims;
mod viewer;
pub mod views;
pub mod workload;
