//! Scenario tests of the whole state machine. Both checks of [`crate::invariant`] run after every entry.

mod access;
mod availability_events;
mod chaos;
mod dedup_and_size_limits;
mod disk_serials;
mod disks;
mod drains;
mod epoch_rewinds;
mod failed_takeovers;
mod failover_history;
mod fixture;
mod format;
mod ha_restart;
mod hotplug;
mod id_names;
mod joining;
mod lockstep_pairs;
mod migration_queue;
mod migration_volumes;
mod migrations;
mod mixed_versions;
mod negative_controls;
mod node_removal;
mod ownership;
mod pair_member_replacement;
mod property;
mod quorum_recovery;
mod reconfigure;
mod replicas;
mod scheduler;
mod storage_migrations;
mod vm_requests;
mod volume_holds;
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
    AccessCommand, ApplySafetyChecks, ChaosCommand, ClusterState, Command, LogEntryPosition, Outcome, Proposal,
    Refusal, VmCommand, VolumeCommand,
    access::AccessRole,
    chaos::FaultKind,
    command::{ReplicaDigestComparison, VolumeRollback},
    feature_level::LEVEL,
    id::{ClusterId, Generation, Incarnation, MacAddr, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    node::{DrainSpec, HostInfo},
    operation::{OperationResult, VolumeMigratingWithVm},
    vm::{
        AffinityRules, DesiredState, Disk, GuestWatchdogAction, HotpluggableDevice, LockstepPolicy, Nic, Protection,
        StopCause, Vm, VmOwnershipPhase, VmPlacementPriority, VmSpec, VmSpecChange,
    },
    volume::{Volume, VolumeHoldPurpose},
};
