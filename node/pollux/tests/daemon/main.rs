//! Integration tests of the daemon, its API and the CLI, with whole clusters in this process and no QEMU.
//!
//! Everything is real, from the `pollux` binary to the log on disk, except the guests ([`fake_hypervisor`]). A cluster
//! starts in a second, and a failing host or an uncooperative guest is just a flag.

mod api;
mod apply;
mod backup_any_damage;
mod backup_faults;
mod backup_jobs;
mod backup_loss;
mod backup_s3;
mod backups;
mod bad_input;
mod balance;
mod broken_pools;
mod cli;
mod cloud_image;
mod cluster_shutdown;
mod console;
mod dead_host;
mod drain;
mod event_following;
mod fake_hypervisor;
mod fault_injection;
mod harness;
mod host_procedures;
mod images;
mod initial_copies;
mod join_tokens;
mod json_compat;
mod kept_guests;
mod limited_users;
mod lost_raft_log;
mod mass_failure;
mod memory_budget;
mod migration_queueing;
mod missing_address;
mod notifications;
mod process_harness;
mod readdress;
mod rebuild;
mod single_sign_on;
mod stale_reads;
mod storage;
mod tags;
mod undelete;
mod usability;
mod users;
mod vm_create;
mod vm_create_login_check;
mod vm_definitions;
mod vm_delete;
mod vm_import;
mod vm_stop;
mod vm_watchdog_and_priority;
mod vm_why;
mod witness;
