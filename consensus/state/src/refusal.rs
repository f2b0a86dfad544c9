//! Refusals: the reasons why an entry of the log changed nothing.

use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use crate::{
    backup::BackupTaskId,
    chaos::FaultRefusal,
    id::{Generation, Incarnation, NodeId, OpId, Owner, ReplicaId},
    invalid_setting::InvalidSetting,
    text_sanitizing::sanitize,
    vm::{Vm, VmOwnershipPhase},
    volume::Volume,
};

/// The reason why nothing changed. Each message names the object, the reason and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The log has no `Bootstrap` yet, or already has one.
    #[error("this cluster is {0}")]
    #[serde(rename = "Founding")]
    BootstrapState(String),
    #[error("there is no node {0}; see `pollux node list`")]
    NoSuchNode(String),
    #[error("there is no VM {0}; see `pollux vm list`")]
    NoSuchVm(String),
    /// No such operation (or it is older than the cluster remembers).
    #[error("there is no operation {0}; see `pollux op list`")]
    NoSuchOperation(OpId),
    #[error("there is no user {0}; see `pollux user list`")]
    NoSuchUser(String),
    /// The role of the proposal's user, or its limits, do not allow it.
    #[error("{0}")]
    Forbidden(String),
    /// The entry of a user would exceed the quota of a tag.
    #[error("{0}")]
    QuotaExceeded(String),
    /// There is no notification channel of this name.
    #[error("there is no notification channel {0}")]
    NoSuchChannel(String),
    #[error("there is no image called {0}")]
    NoSuchImage(String),
    /// The name is taken.
    #[error("the name {0} is taken; choose another")]
    NameTaken(String),
    /// The request is invalid.
    #[error("{what}: {why}")]
    Invalid {
        /// The field.
        what: String,
        /// The mistake, and the accepted values.
        why: String,
    },
    /// The join token is unknown, used, expired or for another name.
    #[error("the join token is refused: {0}; create a new one with `pollux cluster token --node NAME`")]
    #[serde(rename = "Token")]
    JoinToken(JoinTokenRefusal),
    /// The VM is at another generation: it was changed in the meantime.
    #[error("VM {vm} has generation {current} ({phase}), not {expected}: it was changed in the meantime")]
    #[serde(rename = "Generation")]
    StaleGeneration {
        vm: String,
        /// The value that the proposer knew.
        expected: Generation,
        current: Generation,
        /// The phase of the VM now.
        phase: VmOwnershipPhase,
    },
    /// The proposer has no right to do this.
    #[error("{by} may not do this to VM {vm}: {why}")]
    #[serde(rename = "NotYours")]
    NotPermitted {
        vm: String,
        /// The node that proposed it.
        by: NodeId,
        why: String,
        /// The VM's generation now.
        current: Generation,
        /// The phase of the VM now.
        phase: VmOwnershipPhase,
    },
    /// The proposal names an incarnation that is not the node's current one.
    #[error(
        "VM {vm}: {claimed} is not the current incarnation of its node ({current}): its daemon has restarted since"
    )]
    StaleIncarnation {
        vm: String,
        /// The incarnation that the proposal named.
        claimed: Owner,
        /// The current incarnation of that node.
        current: Incarnation,
        /// The VM's generation.
        generation: Generation,
        /// The phase of the VM now.
        phase: VmOwnershipPhase,
    },
    /// The daemon that started does not follow the node's current incarnation.
    #[error(
        "node {node} has incarnation {current}, not {after}: another daemon of this node was started in the meantime"
    )]
    #[serde(rename = "AnotherLife")]
    IncarnationChanged {
        node: String,
        /// The incarnation that it claims to follow.
        after: Incarnation,
        current: Incarnation,
    },
    /// The VM's phase does not allow it.
    #[error("VM {vm}: {why}")]
    WrongPhase {
        vm: String,
        /// The reason, with the remedy.
        why: String,
        /// The VM's generation now.
        current: Generation,
        /// The phase of the VM now.
        phase: VmOwnershipPhase,
    },
    /// A limit of the cluster is reached.
    #[error("the cluster's limit of {limit} {what} is reached; remove some first")]
    #[serde(rename = "Full")]
    LimitReached {
        /// The kind of object.
        what: String,
        limit: u64,
    },
    /// The operation has ended.
    #[error("operation {0} has already ended; `pollux op show` has the result")]
    #[serde(rename = "Ended")]
    OperationEnded(OpId),
    /// The node was removed and its identity revoked.
    #[error(
        "node {0} was removed from the cluster, and its identity is permanently revoked: remove its state directory \
         and let the host join as a new node, with a new token"
    )]
    #[serde(rename = "Removed")]
    NodeRemoved(String),
    /// The node cannot be removed.
    #[error("node {node} cannot be removed: {why}")]
    NodeInUse {
        node: String,
        /// The reason, with the remedy.
        why: String,
    },
    #[error("there is no pool {0}; see `pollux pool list`")]
    NoSuchPool(String),
    #[error("there is no volume {0}; see `pollux volume list`")]
    NoSuchVolume(String),
    /// The volume has no such replica.
    #[error("volume {volume} has no {replica}; `pollux volume show {volume}` lists its replicas")]
    NoSuchReplica { volume: String, replica: ReplicaId },
    /// The pool cannot be removed.
    #[error("pool {pool} cannot be removed: {why}")]
    PoolInUse {
        /// The pool, as `NODE:POOL`.
        pool: String,
        /// The reason, with the remedy.
        why: String,
    },
    /// The volume is at another generation: its writer may have changed.
    #[error(
        "volume {volume} has generation {current}, not {expected}: it was changed in the meantime; check it and \
         try again"
    )]
    #[serde(rename = "VolumeGeneration")]
    StaleVolumeGeneration {
        volume: String,
        /// The value that the proposer knew.
        expected: Generation,
        current: Generation,
    },
    /// The volume's set is at another version.
    #[error(
        "the replicas of volume {volume} are at version {current}, not {expected}: they were changed in the meantime; \
         check them and try again"
    )]
    #[serde(rename = "VolumeVersion")]
    StaleSetVersion {
        volume: String,
        /// The value that the proposer knew.
        expected: u64,
        current: u64,
    },
    /// Only the volume's writer may propose this.
    #[error("{by} may not report this about volume {volume}: {why}")]
    NotTheWriter {
        volume: String,
        /// The node that proposed it.
        by: NodeId,
        /// The reason, with the node that may.
        why: String,
    },
    /// The volume's state does not allow it.
    #[error("volume {volume}: {why}")]
    #[serde(rename = "Volume")]
    WrongVolumeState {
        volume: String,
        /// The reason, with the remedy.
        why: String,
    },
    /// The daemon is too old for the cluster's level.
    #[error(
        "pollux on node {node} is too old for this cluster (it supports level {level}, the cluster is at {cluster}): \
         install the version that the others run"
    )]
    #[serde(rename = "TooOld")]
    DaemonTooOld {
        node: String,
        /// The level that its daemon understands.
        level: u32,
        /// The cluster's level.
        cluster: u32,
    },
    /// Some nodes would not understand this entry yet.
    #[error(
        "not available until all nodes are upgraded: it needs level {needed}, and the cluster is at {cluster}; see \
         `pollux node list`"
    )]
    #[serde(rename = "NotYet")]
    LevelTooLow {
        /// The level that the entry needs.
        needed: u32,
        /// The cluster's level.
        cluster: u32,
    },
    /// Fault injection is not permitted, or not now.
    #[error(transparent)]
    Fault(#[from] FaultRefusal),
    /// The settings of this VM differ from those that a conditional change expects.
    #[error("VM {0} has been modified since that revision; read its definition again and retry")]
    VmModified(String),
    /// The repository was removed.
    #[error("the repository no longer exists; see `pollux repo list`")]
    NoSuchRepository,
    /// The backup job was deleted.
    #[error("the backup job no longer exists; see `pollux backup job list`")]
    NoSuchBackupJob,
    /// There is no such backup task, or a later result has replaced it.
    #[error("there is no backup task {}; see `pollux backup tasks`", .0.0)]
    NoSuchBackupTask(BackupTaskId),
    /// The state of a repository, a backup job or a task does not allow it.
    #[error("{0}")]
    #[serde(rename = "Backup")]
    WrongBackupState(String),
    /// The share of a lockstep pair does not fit into the memory budget of a node.
    #[error(
        "lockstep for VM {vm} needs {needed_mib} MiB of the memory budget of {node}, which has {free_mib} MiB left; \
         run `pollux node set {node} --memory-budget {sufficient_mib}M` if the host has that much to spare, or end \
         the lockstep of any other VM there"
    )]
    MemoryBudgetExceeded {
        node: String,
        vm: String,
        needed_mib: u64,
        free_mib: u64,
        /// The smallest budget into which it would fit.
        sufficient_mib: u64,
    },
    /// The VMs of a host would have more memory than the host.
    #[error("{node} has {free_mib} MiB of unallocated memory, and VM {vm} needs {needed_mib} MiB")]
    InsufficientMemory { node: String, vm: String, needed_mib: u64, free_mib: u64 },
}

/// The reason why a join token is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinTokenRefusal {
    /// A new token has the same secret as an existing one.
    #[error("its secret is in use already")]
    InUse,
    /// Never issued, or expired so long ago that it has been forgotten.
    #[error("this cluster does not know it, or it expired long ago")]
    Unknown,
    /// Issued for a node with another name.
    #[error("it was issued for {made_for}, not for {asked}")]
    OtherName {
        /// The name in the token.
        made_for: String,
        /// The name of the node that presented it.
        asked: String,
    },
    /// Another node has already joined with it.
    #[error("{by} used it already")]
    Used {
        /// The node that used it.
        by: String,
    },
    /// It has expired.
    #[error("it has expired")]
    Expired,
}

impl From<InvalidSetting> for Refusal {
    fn from(InvalidSetting(setting, why): InvalidSetting) -> Self {
        Self::invalid(setting, why)
    }
}

impl Refusal {
    pub(crate) fn invalid(what: &str, why: impl AsRef<str>) -> Self {
        Self::Invalid { what: what.to_string(), why: sanitize(why.as_ref()) }
    }

    pub(crate) fn wrong_backup_state(why: impl AsRef<str>) -> Self {
        Self::WrongBackupState(sanitize(why.as_ref()))
    }

    pub(crate) fn node_in_use(node: &str, why: impl AsRef<str>) -> Self {
        Self::NodeInUse { node: node.to_string(), why: sanitize(why.as_ref()) }
    }

    pub(crate) fn limit_reached(what: &str, limit: usize) -> Self {
        Self::LimitReached { what: what.to_string(), limit: limit as u64 }
    }

    pub(crate) fn stale_generation(vm: &Vm, expected: Generation) -> Self {
        Self::StaleGeneration { vm: vm.spec.name.clone(), expected, current: vm.generation, phase: vm.phase.clone() }
    }

    pub(crate) fn not_permitted(vm: &Vm, by: NodeId, why: impl AsRef<str>) -> Self {
        let why = sanitize(why.as_ref());
        Self::NotPermitted { vm: vm.spec.name.clone(), by, why, current: vm.generation, phase: vm.phase.clone() }
    }

    pub(crate) fn stale_incarnation(vm: &Vm, claimed: Owner, current: Incarnation) -> Self {
        let generation = vm.generation;
        let phase = vm.phase.clone();
        Self::StaleIncarnation { vm: vm.spec.name.clone(), claimed, current, generation, phase }
    }

    pub(crate) fn wrong_phase(vm: &Vm, why: impl AsRef<str>) -> Self {
        let why = sanitize(why.as_ref());
        Self::WrongPhase { vm: vm.spec.name.clone(), why, current: vm.generation, phase: vm.phase.clone() }
    }

    pub(crate) fn wrong_volume_state(volume: &Volume, why: impl AsRef<str>) -> Self {
        Self::WrongVolumeState { volume: volume.name.clone(), why: sanitize(why.as_ref()) }
    }

    pub(crate) fn not_the_writer(volume: &Volume, by: NodeId, why: impl AsRef<str>) -> Self {
        Self::NotTheWriter { volume: volume.name.clone(), by, why: sanitize(why.as_ref()) }
    }
}
