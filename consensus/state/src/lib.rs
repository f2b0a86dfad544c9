//! The replicated state of the cluster: nodes and their incarnations, VMs and who may run them, volumes and who may
//! write to them, operations, events.
//!
//! **In:** the entries of the log ([`ClusterState::apply`]). **Out:** the outcome of each, and the next state. All
//! nodes that have applied the same log hold the same state.
//!
//! Pure: it must never depend on a clock, a file or a node, which `no_std` makes the compiler check. A proposal carries
//! the proposer's wall-clock time, which is used for display, for the expiry of tokens and to tell a steady run from a
//! failed start, never to decide who may act.
//!
//! The life cycle of the right to run one VM ([`vm::VmOwnershipPhase`]). Every arrow compares the generation; `+` marks
//! those that raise it:
//!
//! ```text
//!             Claim +            BeginMigration             Switchover +
//!   Stopped ----------> Running ---------------> Migrating -------------> SwitchedOver (owner: the target)
//!      ^                 | ^ ^                    | |                       | |
//!      |     Release +   | | |   AbortMigration   | |   CompleteMigration   | |
//!      +-----------------' | '--------------------' |   HandBack +          | |
//!      |                   |                        |   TakeBack +          | |
//!      |                   '------------------------|-----------------------' |   (HandBack, TakeBack:
//!      |                 Release +                  |                         |    the source again)
//!      '--------------------------------------------+-------------------------'
//! ```
//! From each of the three phases on the right, `ReleaseFromLostHost +` leads to `Stopped` when an operator declares the
//! owner's host off, and `RestartElsewhere +` when the leader finds it silent and its lease expired.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod access;
mod access_role;
pub mod access_scope;
pub mod annotations;
pub mod apply;
pub mod backup;
mod backup_ids;
pub mod chaos;
pub mod collections;
pub mod command;
pub mod disk_layout;
mod emulated_devices;
pub mod event;
pub mod failover_history;
pub mod failure_detector;
pub mod feature_level;
pub mod ha_settings;
mod healing_suspension;
pub mod hot_add;
pub mod hotplug_ports;
mod id_names;
pub mod image;
pub mod invalid_setting;
pub mod invariant;
pub mod ip_claims;
pub mod job;
pub mod limits;
pub mod nic_guard;
pub mod node;
pub mod notifications;
pub mod operation;
pub mod outage_event_dedup;
pub mod own_volumes;
pub mod placement;
pub mod quota;
pub mod rebuild;
pub mod recycle_bin;
mod refusal;
pub mod settings;
pub mod shared_pool;
pub mod shutdown;
pub mod single_sign_on;
pub mod smbios_uuid;
pub mod space_reservations;
pub mod text_sanitizing;
pub mod unprotected_time;
pub mod validation;
pub mod vlan;
pub mod vm;
mod vm_disks;
pub mod vm_generation_id;
pub mod vm_limits;
pub mod volume;
pub mod volume_copies;
pub mod volume_restore;

#[cfg(test)]
mod tests;

pub use apply::{
    AppliedState, ApplySafetyChecks, ClusterState, LogEntryPosition, PreRecoveryCluster, ReplaceSecondaryReason,
    changes, quorum_recovery::QuorumRecovery,
};
pub use command::{
    AccessCommand, AppliedEntry, ApplyOutcome, BackupCommand, ChaosCommand, Command, ImageCommand, JoinTokenRefusal,
    NotifyCommand, Proposal, ProviderIdentity, RecycleBinCommand, Refusal, VmCommand, VolumeCommand,
};
pub use pollux_wire::{frozen_reason_texts, id};

/// Milliseconds since 1970-01-01T00:00:00Z by the writer's clock. For display, for the expiry of tokens and to tell a
/// steady run from a failed start, never to decide who may act.
pub type UnixMs = u64;

/// A duration in whole milliseconds, the unit of times in the log and the API.
#[must_use]
pub fn whole_ms(duration: core::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
