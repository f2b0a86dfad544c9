//! The daemon, its API and the command line together: whole clusters in this process, whose guests need no QEMU.
//!
//! Everything is the product's, from the program `pollux` down to the log on disk, except for the machines
//! ([`machines`]). So a cluster is there in a second, and what takes a failing host or a stubborn guest elsewhere is a switch.

mod api;
mod bad_input;
mod care;
mod chaos;
mod cli;
mod cluster;
mod console;
mod creating;
mod dead_host;
mod definitions;
mod deleting;
mod drained;
mod events;
mod explained;
mod first_vm;
mod left;
mod logins;
mod lost_log;
mod machines;
mod many_fail;
mod moves;
mod new_addresses;
mod process;
mod promises;
mod shown;
mod stale;
mod stopping;
mod storage;
mod tokens;
mod users;
mod waiting;
mod witness;
