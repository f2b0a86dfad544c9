//! Cluster problems: a human-readable text, and a reason code with subjects for programs.

use serde::{Deserialize, Serialize};

/// A problem, with its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Problem {
    /// Stable reason code.
    #[serde(default)]
    pub code: ProblemCode,
    /// All affected objects, even if the description names only the first few.
    #[serde(default)]
    pub subjects: Subjects,
    /// The backup job, repository or notification channel that has the problem, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Description, with the affected object. Its wording may change.
    pub what: String,
    /// Remedy.
    pub todo: String,
}

/// Objects of a cluster, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Subjects {
    pub nodes: Vec<String>,
    pub vms: Vec<String>,
    pub volumes: Vec<String>,
    /// Pools, as `NODE:POOL`.
    pub pools: Vec<String>,
}

/// The kind of a problem. Later versions add codes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemCode {
    /// A node cannot write its log.
    LogFailed,
    /// A node is low on space for its log.
    LogSpaceLow,
    /// No majority of the voters is reachable.
    NoQuorum,
    /// The loss of one more voter ends the quorum.
    NoSpareVoter,
    /// The number of voters is even.
    EvenVoters,
    /// There are nodes for three voters, but fewer vote.
    TooFewVoters,
    /// Nodes run different versions.
    VersionSkew,
    /// A node's clock differs from the others.
    ClockSkew,
    /// No node holds the key of the cluster's CA.
    NoCaKey,
    /// A node has joined, but its daemon has never run.
    NodeNeverStarted,
    /// A node's heartbeat is overdue.
    NodeSuspect,
    /// A node is down.
    NodeDown,
    /// A daemon has survived a panic within the last hour.
    DaemonPanicked,
    /// A daemon cannot apply a poisonous log entry, and its guests are paused.
    DaemonStuck,
    /// A host cannot track its guests' writes, so they cannot migrate.
    NoDirtyTracking,
    /// A host cannot fence NICs.
    NoFence,
    /// A host's bridge has lost its uplink.
    UplinkLost,
    /// One of a node's links to the others has failed.
    LinkDown,
    /// The VMs of a host may use more memory than it has.
    MemoryOvercommitted,
    /// A user has paused automatic restarts.
    HealingPaused,
    /// So many nodes are unresponsive that automatic restarts are suspended.
    FailureStorm,
    /// VMs are kept off, because the cluster or a host that they need is shut down.
    ShutDown,
    /// Protected VMs would stay down or stall if a host failed.
    NoRestartTarget,
    /// A VM's host is down.
    VmHostDown,
    /// Lockstep stalls a VM, now or repeatedly.
    VmStalled,
    /// A VM does not start.
    VmStartFailed,
    /// The target of a migration has not confirmed that the VM runs.
    VmSwitchoverUnconfirmed,
    /// VMs in lockstep have no secondary that could take over.
    VmUnprotected,
    /// A VM is paused by a disk error.
    VmDiskError,
    /// A VM's firmware variables or TPM state cannot be saved.
    VmStateNotSaved,
    /// A VM's NIC is disconnected.
    VmNetworkLost,
    /// The guards of some NICs only count, so their guests can pose as others.
    GuardUndecided,
    /// A guard drops frames of a VM. Only the explanation of that VM has this problem.
    VmFramesDropped,
    /// A VM's firmware found nothing to boot.
    VmNoBootDevice,
    /// Secure Boot refuses a VM's boot loader.
    VmUnsignedLoader,
    /// Some replicas of a volume are not in sync.
    VolumeDegraded,
    /// No replica of a volume can be used.
    VolumeUnavailable,
    /// An import into a volume did not finish.
    VolumeIncomplete,
    /// A comparison found differences between replicas.
    ReplicasDiffer,
    /// A lost replica cannot be rebuilt.
    RebuildBlocked,
    /// A pool cannot be used.
    PoolFailed,
    /// A pool is nearly full.
    PoolSpaceLow,
    /// A pool is full.
    PoolFull,
    /// The last backup of a VM by a job has failed.
    BackupFailed,
    /// A job's backup of a VM has not finished in time.
    BackupOverdue,
    /// A job names VMs that no longer exist.
    BackupJobVmsDeleted,
    /// A backup by a job did not pass its restore test.
    RestoreTestFailed,
    /// A backup found changed data that had not been tracked.
    UntrackedChanges,
    /// The last verification or prune of a repository has failed.
    RepositoryFailed,
    /// Nobody has confirmed a copy of a repository's recovery key.
    RecoveryKeyUnconfirmed,
    /// The restore of a volume makes no progress.
    RestoreStalled,
    /// A notification channel cannot be reached.
    NotificationFailed,
    /// A node has an injected fault.
    FaultInjected,
    /// A node cannot carry out the requested fault.
    FaultImpossible,
    /// The requested fault would stop a VM.
    FaultStopsVm,
    /// The daemon is older than reason codes, or newer than this program.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Problem {
    /// A problem without subjects.
    #[must_use]
    pub fn new(code: ProblemCode, what: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { code, subjects: Subjects::default(), name: None, what: what.into(), todo: todo.into() }
    }

    /// Names the backup job, repository or notification channel that has the problem.
    #[must_use]
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Adds affected nodes.
    #[must_use]
    pub fn nodes(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.subjects.nodes.extend(names.into_iter().map(Into::into));
        self
    }

    /// Adds affected VMs.
    #[must_use]
    pub fn vms(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.subjects.vms.extend(names.into_iter().map(Into::into));
        self
    }

    /// Adds affected volumes.
    #[must_use]
    pub fn volumes(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.subjects.volumes.extend(names.into_iter().map(Into::into));
        self
    }

    /// Adds affected pools.
    #[must_use]
    pub fn pools(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.subjects.pools.extend(names.into_iter().map(Into::into));
        self
    }
}
