//! Faults on purpose, and a verdict on what became of the VMs. `pollux chaos run` is in front of it.
//!
//! ```text
//!   options --> course --- fault ---> round ---> gate: is the cluster well again? --> record --> verdict --> page, junit, report
//!            (file, chance)             |                                               ^
//!                                       '--- standing, deeds, watching, heard, effects -'
//! ```
//!
//! Choices; pure:
//! - [`file`](mod@file) is a scenario as users write it, and decides what that leaves to chance. Its [`victims`]
//!   are found by their part in a cluster, and [`aim`] makes faults of a lab of them.
//! - [`scenario`] chooses a [`fault`] for each round, and the [`job`]s of an operator at the same time, on the VMs of [`guests`] with their [`hardware`].
//! - [`course`] is either of them, round after round.
//!
//! The cluster's state; pure:
//! - [`views`] is the JSON of `pollux`, and [`facts`] a look at all of it. [`amiss`] is what is not as it is in a cluster that is well, and
//!   [`chores`] what the operator has to tidy up.
//!
//! Doing it:
//! - [`stage`] is a lab, by [`own_lab`], with its pools on [`disks`] that outlive the daemons. A `sweeper` takes it down if this process is killed.
//!   [`nodes`] are asked there, each [`command`] with a limit.
//! - [`strike`] does a fault, by an [`injector`]: the [`daemons`] themselves, as on real hosts, or the lab. The [`operator`] carries the jobs out;
//!   [`outcome`] tells what no command may do.
//! - [`gate`] waits until the cluster is well again.
//!
//! Seeing what becomes of it:
//! - [`watching`] holds each guest to what it acknowledged; a [`workload`] in it keeps the guest's disk busy and knows what was flushed.
//! - Users write [`labels`] through all nodes, and what they read has to fit.
//! - [`heard`] knows from which node a guest speaks, and [`census`] which QEMUs there are.
//! - On real hosts, a [`tunnel`] leads to each daemon. [`asking`] asks users' own VMs, and [`silence`] tells outages from the watcher's own blindness; that is pure.
//!
//! Judging; pure:
//! - [`standing`] is where a guest was right before a fault and what protected it; [`deeds`] may explain what became of it. [`effects`] puts that
//!   and what was seen into the record, with the parts of each [`outage`].
//! - [`record`] is all that a run has seen, and [`verdict`] judges it, whoever made it: a new rule goes there. [`page`](mod@page) and [`junit`] make
//!   reports of it, for people and for CI, and [`report`] is for a terminal, with [`figures`] and a [`tally`].
//! - [`observed`] is the same verdict for those who make their own faults: system tests, benches and the demo.
//!
//! The whole:
//! - [`round`] plays one round, and [`run`] one after the other until its course or the time is over. [`evidence`] is kept of a lab in which a rule
//!   was broken, and the run goes on in another. The [`journal`] has all that was done, and when. An [`interrupt`] ends it early, by [`ending`].
//! - An [`exercise`] is the same on real hosts, where users' own VMs are watched. Both keep a `logbook`.
//! - [`options`] are those of the command line, and [`outputs`] the files that a run leaves.

pub mod aim;
pub mod amiss;
pub mod asking;
pub mod census;
pub mod chores;
pub mod command;
pub mod course;
pub mod daemons;
pub mod deeds;
pub mod disks;
pub mod effects;
pub mod ending;
pub mod evidence;
#[cfg(test)]
mod example;
pub mod exercise;
pub mod facts;
pub mod fault;
pub mod figures;
pub mod file;
pub mod gate;
pub mod guests;
pub mod hardware;
pub mod heard;
pub mod injector;
pub mod interrupt;
pub mod job;
pub mod journal;
pub mod junit;
pub mod labels;
mod logbook;
pub mod nodes;
pub mod observed;
pub mod operator;
pub mod options;
pub mod outage;
pub mod outcome;
pub mod outputs;
pub mod own_lab;
pub mod page;
pub mod record;
pub mod report;
pub mod round;
pub mod run;
pub mod scenario;
pub mod silence;
pub mod stage;
pub mod standing;
pub mod strike;
mod sweeper;
pub mod tally;
mod threads;
pub mod tunnel;
pub mod verdict;
pub mod victims;
mod viewer;
pub mod views;
pub mod watching;
pub mod workload;
