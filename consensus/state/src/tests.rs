//! Scenario tests of the whole state machine. Both checks of [`crate::invariant`] run after every entry.

mod access;
mod backups;
mod chaos;
mod dedup_and_size_limits;
mod disk_layout;
mod disk_serials;
mod drains;
mod failed_takeovers;
mod failover_history;
mod fixture;
mod format;
mod ha_restart;
mod hotplug;
mod id_names;
mod joining;
mod lockstep_pairs;
mod memory_budget;
mod migration_queue;
mod migration_volumes;
mod migrations;
mod mixed_versions;
mod negative_controls;
mod nic_guards;
mod node_removal;
mod notifications;
mod outage_event_dedup;
mod ownership;
mod pair_member_replacement;
mod pool_adoption;
mod pools_and_volumes;
mod property;
mod quorum_recovery;
mod racks;
mod rebuilds;
mod reconfigure;
mod recycle_bin;
mod rehearsal;
mod replicas;
mod scheduler;
mod shared_pools;
mod shutdown;
mod space_reservations;
mod takeover_disk_rewinds;
mod teams;
mod vm_request_validation;
mod volume_holds;
mod volume_moves;
mod volume_snapshots;
mod witnesses;

use alloc::{
    boxed::Box,
    collections::BTreeSet,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};

use self::fixture::*;
use crate::{
    AccessCommand, ApplyOutcome, ApplySafetyChecks, ChaosCommand, ClusterState, Command, LogEntryPosition,
    NotifyCommand, Proposal, Refusal, VmCommand, VolumeCommand,
    access::AccessRole,
    chaos::FaultKind,
    command::{ReplicaDigestComparison, VolumeRollback},
    feature_level::LEVEL,
    id::{ClusterId, Generation, Incarnation, MacAddr, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    node::{DrainSpec, HostCapabilities},
    notifications::{NotifyTarget, Secret},
    operation::{OperationResult, VolumeMigratingWithVm},
    settings::RebuildPolicy,
    vm::{
        AffinityRules, AttachedDisk, DesiredVmState, GuestWatchdogAction, HotpluggableDevice, LockstepPolicy, Nic,
        Protection, Vm, VmOwnershipPhase, VmPlacementPriority, VmSpec, VmSpecChange, VmStopCause,
    },
    volume::{Volume, VolumeHoldPurpose},
};
