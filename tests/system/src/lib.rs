//! Shared harness of the system tests in `tests/`: real daemons in network namespaces, real QEMU, a Linux guest, and an
//! external client that verifies everything they acknowledged.
//!
//! - [`TestCluster`] is one cluster and its lab. It is torn down however the test ends; on failure it prints the
//!   daemons' stacks and log tails.
//! - [`cli_runner`] runs `pollux` on a node as a user would. [`cli_json`] deliberately redefines the JSON that the tests read: a
//!   renamed field breaks users' scripts, so it must break these tests too.
//! - [`migration_progress`] follows a migration, so that a fault can be injected in a chosen phase.
//! - [`console`] attaches to a guest's serial console.
//! - [`guest_client`] talks to the guest from the client network; [`guest_safety_monitor`] keeps the ledger and records which nodes send
//!   frames.
//! - [`debian_guest`] is the Debian guest and its disk workloads; [`postgres_ledger`] records its PostgreSQL commits.
//! - [`fillable_pool`] is a pool that can be filled; [`raft_log_filesystem`] is a Raft log disk that can be filled or made to hang.
//! - [`migration_faults`] injects every fault at every failpoint of a migration, and [`volume_migration_faults`] of a storage
//!   migration. [`storage`] has the other pool and volume helpers.
//! - [`under_kvm`] runs a test under KVM, on any machine.
//! - [`node_resource_counts`] counts processes and interfaces without asking the daemons.
//! - [`wait`] is the only way to wait: for a condition, with a deadline.
//!
//! The tests need root, QEMU and a prior `cargo build -p pollux`.

pub mod browser;
pub mod cli_runner;
mod cluster;
pub mod console;
mod daemon_stack_dumps;
pub mod debian_guest;
mod disk_ballast_file;
pub mod fillable_pool;
pub mod frozen_file_system;
pub mod guest_client;
pub mod guest_image;
pub mod guest_safety_monitor;
mod kvm_host;
mod lockstep;
pub mod lockstep_faults;
pub mod migration_faults;
pub mod migration_progress;
pub mod node_resource_counts;
pub mod postgres_ledger;
pub mod raft_log_filesystem;
pub mod storage;
pub mod tpm;
pub mod vnc_viewer;
pub mod volume_migration_faults;
pub mod wait;

pub use cli_json::{Operation, OperationResult, OperationResultJson, Problem, Vm, Volume, in_sync_nodes};
pub use cli_runner::{CliOutput, exit};
pub use cluster::{ADDRESS, TestCluster, built_binary};
pub use fillable_pool::{FillableTestPool, SMALL_POOL};
pub use guest_client::{COMMAND_TIMEOUT, TestGuestClient};
pub use guest_image::assert_succeeds;
pub use kvm_host::{check_systemd_unit, on_numa_host, under_kvm};
pub use migration_faults::{Failpoint, FailpointGuard};
pub use pollux_chaos::cluster_status::cli_json;
pub use storage::POOL;
pub use wait::{SETTLE, try_wait_for, wait_for, wait_true, wait_until};
