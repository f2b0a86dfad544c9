//! Proposals to the log, and their outcomes.

mod access;
mod backup;
mod chaos;
mod flat_serde;
mod image;
mod notify;
mod recycle_bin;
mod vm;
mod volume;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::{mem, net::SocketAddr};

use serde::{Deserialize, Serialize};

pub use self::{
    access::{AccessCommand, ProviderIdentity},
    backup::BackupCommand,
    chaos::ChaosCommand,
    image::ImageCommand,
    notify::NotifyCommand,
    recycle_bin::RecycleBinCommand,
    vm::VmCommand,
    volume::{ReplicaDigestComparison, VolumeCommand},
};
pub use crate::refusal::{JoinTokenRefusal, Refusal};

use crate::{
    UnixMs,
    backup::BackupTaskId,
    ha_settings::HaRestartOverrides,
    id::{ClusterId, Generation, Incarnation, NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
    ip_claims::ReservedIps,
    nic_guard::GuardMode,
    node::{DrainSpec, HostCapabilities, NodeLink},
    outage_event_dedup::NodeOrQuorumChange,
    settings::RebuildPolicy,
    vm::{DesiredVmState, Protection, VmPlacementPriority, VmSpec},
};

/// One entry of the log. `id` makes it idempotent: applied twice, it changes the state once and gives the same answer.
/// That includes refusals: to try again after a "no", make a new proposal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Chosen at random by the proposer; kept through retries.
    pub id: OpId,
    /// The proposer. The node that appends the entry checks this against the proposer's certificate.
    #[serde(rename = "by")]
    pub proposer: NodeId,
    /// The time, by the proposer's clock.
    pub at: UnixMs,
    /// The remote user who requested it, as authenticated by the proposer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The limits of that user, as the proposer knew them. They apply if the user no longer exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<alloc::boxed::Box<crate::access_scope::AccessScope>>,
    /// The reason why the cluster proposes it without a user. The operation that it starts keeps this.
    #[serde(rename = "trigger", default, skip_serializing_if = "Option::is_none")]
    pub automatic_reason: Option<String>,
    pub command: Command,
}

/// A proposed change. Serialised as one flat list of kinds, regardless of the grouping here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[serde(remote = "Self")]
pub enum Command {
    /// Changes one VM.
    #[serde(skip)]
    Vm(VmCommand),
    /// Changes one volume.
    #[serde(skip)]
    Volume(VolumeCommand),
    /// Fault injection.
    #[serde(skip)]
    Chaos(ChaosCommand),
    /// Users.
    #[serde(skip)]
    Access(AccessCommand),
    /// Notifications.
    #[serde(skip)]
    Notify(NotifyCommand),
    /// Backups and restores.
    #[serde(skip)]
    Backup(BackupCommand),
    /// Deleted VMs and volumes.
    #[serde(skip)]
    RecycleBin(RecycleBinCommand),
    #[serde(skip)]
    Image(ImageCommand),
    /// The first entry of a cluster's log. Outcome: [`ApplyOutcome::Joined`] with the first node.
    #[serde(rename = "Found")]
    #[cfg_attr(test, strum(serialize = "Found"))]
    Bootstrap {
        /// The cluster's identity.
        cluster: ClusterId,
        /// The first node's name.
        name: String,
        /// The address at which it listens.
        address: SocketAddr,
        /// SHA-256 of its public key.
        key: [u8; 32],
    },
    /// Allow a node called `node_name` to join, once, until `expires`.
    AddToken {
        /// SHA-256 of the token's secret.
        secret_hash: [u8; 32],
        /// The name it is bound to.
        node_name: String,
        /// The time at which it expires.
        expires: UnixMs,
        /// True if the node will be a witness.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        witness: bool,
    },
    /// A node presents its token. Outcome: [`ApplyOutcome::Joined`].
    Join {
        /// SHA-256 of the secret it showed.
        secret_hash: [u8; 32],
        /// The name it gave.
        name: String,
        /// The address at which it will listen.
        address: SocketAddr,
        /// SHA-256 of its public key.
        key: [u8; 32],
    },
    /// `proposer`'s daemon started. Outcome: [`ApplyOutcome::Incarnation`]. From here on every earlier incarnation of
    /// `proposer` is dead.
    StartIncarnation {
        /// The previous incarnation that the daemon read. With it, a late proposal of a dead process cannot end the
        /// living incarnation.
        #[serde(rename = "after")]
        previous_incarnation: Incarnation,
        /// The address at which it listens now.
        address: SocketAddr,
        /// The host info that it detected.
        #[serde(rename = "facts")]
        capabilities: HostCapabilities,
    },
    /// A new VM, stopped or to be started, on `home`. Outcome: [`ApplyOutcome::VmCreated`].
    CreateVm {
        spec: VmSpec,
        home: NodeId,
        /// Its desired state: running or stopped.
        desired: DesiredVmState,
    },
    /// A user cancels an operation.
    Cancel { op: OpId },
    /// The target of a completed migration saw the guest's first frame leave.
    #[serde(rename = "HeardAgain")]
    #[cfg_attr(test, strum(serialize = "HeardAgain"))]
    RecordDowntime {
        op: OpId,
        /// Time without any frame from the guest, in milliseconds since the pause at the source.
        #[serde(rename = "silence_ms")]
        network_downtime_ms: u32,
    },
    /// Remove a node permanently: from here on its ID, certificate and key are refused (safety rule 19). Refused while
    /// it owns a VM or takes part in a migration.
    RemoveNode {
        node: NodeId,
        /// The incarnation that the user saw.
        #[serde(rename = "after")]
        expected_incarnation: Incarnation,
        /// The new home of stopped VMs that have theirs on this node.
        #[serde(rename = "heir")]
        new_home: NodeId,
        /// An operator declared the host lost: VMs due to start there are set to stopped and await manual action.
        /// Without this, such a VM blocks the removal.
        lost: bool,
    },
    /// A directory of `proposer`, which has checked it, becomes a pool. Outcome: [`ApplyOutcome::PoolAdded`].
    AddPool {
        /// Its name, unique on `proposer`.
        name: String,
        /// Its path on that node.
        path: String,
    },
    /// Storage whose fence `proposer` has tested becomes a shared pool. Outcome: [`ApplyOutcome::PoolAdded`].
    AddSharedPool {
        /// Its name, unique in the cluster.
        name: String,
        storage: alloc::boxed::Box<crate::shared_pool::SharedStorage>,
    },
    /// A shared pool gets other monitors, or another user or key, which `proposer` has tested.
    SetCephLogin { pool: PoolId, monitors: String, user: String, key: crate::backup_ids::SecretsId },
    /// A pool on NFS gets another address, path or user, which `proposer` has tested. It keeps its tag.
    SetNfsLocation { pool: PoolId, nfs: alloc::boxed::Box<crate::shared_pool::NfsPool> },
    /// `proposer` has lost its path to a shared pool that other hosts reach, or has it again.
    ReportPoolPath { pool: PoolId, is_lost: bool },
    /// `proposer` has found the NFS server of a pool in its grace period, or past it.
    ReportGracePeriod { pool: PoolId, is_active: bool },
    /// `proposer` has found that the hosts reach different NFS servers at a pool's address, or that all reach one.
    ReportServerSplit { pool: PoolId, is_split: bool },
    /// A pool's storage is now attached to `proposer`, which has checked it: the previous host is dead or was
    /// reinstalled.
    AdoptPool {
        pool: PoolId,
        /// Its path on `proposer`.
        path: String,
    },
    /// Remove a pool without replicas.
    RemovePool { pool: PoolId },
    /// A new volume with a replica in each of `pools`, all of them in sync. Outcome: [`ApplyOutcome::VolumeCreated`].
    CreateVolume {
        /// Its name, unique in the cluster.
        name: String,
        /// In bytes.
        size: u64,
        /// One to three, all different. The first replica is the authority.
        pools: Vec<PoolId>,
    },
    /// Creates a volume from another program's image in a shared pool, which `proposer` has checked. The replica's
    /// gateway renames the image. Outcome: [`ApplyOutcome::VolumeCreated`].
    AdoptImage { name: String, size: u64, pool: PoolId, image: String },
    /// Roll idle volumes back to their snapshots, all or none. Their current content is lost.
    RollBack {
        /// Each volume, with its snapshot.
        volumes: Vec<VolumeRollback>,
    },
    /// After a takeover: `proposer` has persisted what it needs to roll these replicas back to the VM's last epoch.
    /// From here on only their content is valid, and whoever opens one completes the rollback (safety rule 13).
    RewindVolumes {
        /// One replica of each volume, with the generation under which `proposer` writes to it.
        replicas: Vec<(VolumeId, Generation, ReplicaId)>,
    },
    /// Records an event about the availability of a host, or of the quorum.
    #[serde(rename = "Observed")]
    #[cfg_attr(test, strum(serialize = "Observed"))]
    RecordAvailability {
        /// The observation of `proposer`.
        what: NodeOrQuorumChange,
    },
    /// A user pauses, forces or resumes automatic restarts on other nodes.
    #[serde(rename = "SetHealing")]
    #[cfg_attr(test, strum(serialize = "SetHealing"))]
    SetHaOverrides {
        #[serde(rename = "healing")]
        overrides: HaRestartOverrides,
    },
    /// Replace the labels of a node.
    LabelNode {
        node: NodeId,
        /// The complete new set.
        labels: BTreeSet<String>,
    },
    /// Drain or undrain a node.
    DrainNode {
        node: NodeId,
        /// The user's request; `None`: the node accepts VMs again.
        drain: Option<DrainSpec>,
    },
    /// Change cluster settings. Those that are `None` stay as they are.
    ChangeSettings {
        /// When lost replicas are rebuilt.
        rebuild: Option<RebuildPolicy>,
        /// Whether the hosts are balanced automatically.
        auto_balance: Option<bool>,
    },
    /// Set the name of the pools that new volumes use by default.
    SetDefaultPool {
        /// `None`: any pool.
        name: Option<String>,
    },
    /// Set the protection of new VMs whose users name none.
    SetDefaultProtection { protection: Protection },
    /// Set the memory that the VMs of a host may have together, in percent of the host's.
    SetMemoryOvercommit { percent: u32 },
    /// Give this mode to the guard of every NIC that only counts.
    DecideGuards { mode: GuardMode },
    /// Reserve IP addresses, and release others.
    ReserveIps { reserve: ReservedIps, release: ReservedIps },
    /// Put a node into a rack.
    SetRack {
        node: NodeId,
        /// The rack; `None`: the node shares its rack with no other.
        rack: Option<String>,
    },
    /// Set the memory budget of a node's daemon.
    SetMemoryBudget {
        node: NodeId,
        /// The budget in MiB; `None`: the default.
        mib: Option<u64>,
    },
    /// Give a node an additional network link, change it or remove it.
    SetLink {
        node: NodeId,
        /// The link's number, from 1.
        number: u8,
        /// The link; `None`: remove it.
        link: Option<NodeLink>,
    },
    /// `proposer` reports which of its bridges have lost their uplink.
    ReportUplinks {
        /// All such bridges.
        lost: BTreeSet<String>,
        /// See [`crate::node::Node::uplinked_bridges`].
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        present: BTreeSet<String>,
    },
    /// `proposer` has stored a copy of the cluster's CA key.
    CaKeyStored {},
    /// The previous daemon of `proposer` has crashed while it had guests.
    ReportCrash {
        /// The guests that could not be saved, each with the reason.
        lost: BTreeMap<VmId, String>,
    },
    /// An operator has dropped a poisonous log entry on the host of `proposer`.
    ReportEntryDrop {
        /// The entry's index and command, and the location of its panic.
        entry: String,
        /// The names of the nodes that have not confirmed that they never applied the entry.
        unchecked: Vec<String>,
        /// The person who has vouched for those nodes.
        operator: Option<String>,
    },
    /// The daemon of `proposer` is about to exit, and no other follows at once.
    AnnounceExit {
        /// The exiting daemon.
        incarnation: Incarnation,
    },
    /// The exiting daemon of `proposer` finds that no quorum will be left. The guests that need one shut down.
    #[serde(rename = "EndQuorum")]
    #[cfg_attr(test, strum(serialize = "EndQuorum"))]
    AnnounceQuorumEnd {
        /// The exiting daemon.
        incarnation: Incarnation,
    },
    /// A user shuts down all guests, until the hosts have restarted.
    ShutDownCluster {},
    /// Let VMs start again after the cluster's shutdown.
    ResumeVms {
        /// The ID of the phase that the proposer saw.
        #[serde(rename = "after")]
        expected_phase_id: OpId,
        /// The lowest priority that may start; `None`: all may, and the shutdown is over.
        priority: Option<VmPlacementPriority>,
    },
    /// `proposer` starts an import or an export, or starts one again that its previous daemon left unfinished.
    StartJob {
        job: OpId,
        /// The daemon that runs it.
        incarnation: Incarnation,
        /// What it does.
        title: String,
        /// The request, as the daemon encodes it.
        request: String,
    },
    /// A job of `proposer` has ended, or was never started.
    EndJob {
        job: OpId,
        /// The reason why it failed.
        failure: Option<String>,
    },
    /// Start balancing the hosts. Outcome: [`ApplyOutcome::OperationAccepted`].
    BeginBalance {},
    /// The leader finds no further migration worth making.
    EndBalance { op: OpId },
}

/// The rollback of one volume to a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRollback {
    pub volume: VolumeId,
    /// The generation that the user saw.
    pub expect: Generation,
    /// The version of the set that the user saw.
    pub version: u64,
    #[serde(rename = "to")]
    pub snapshot: VolumeId,
    /// Replicas of the snapshot whose nodes can copy them now.
    pub sources: BTreeSet<ReplicaId>,
}

/// The outcome of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyOutcome {
    /// The change was made.
    Done,
    /// `Bootstrap`, `Join`: the node's id.
    Joined(NodeId),
    /// `StartIncarnation`: the new incarnation.
    Incarnation(Incarnation),
    /// `CreateVm`: its id.
    #[serde(rename = "Created")]
    VmCreated(VmId),
    /// `BeginMigration`: the operation was accepted.
    #[serde(rename = "Accepted")]
    OperationAccepted(OpId),
    /// A change of ownership, of a VM or of a volume: the resulting generation.
    #[serde(rename = "Owned")]
    NewGeneration(Generation),
    /// Nothing changed.
    Refused(Refusal),
    /// `AddPool`: its id.
    PoolAdded(PoolId),
    /// `CreateVolume`: its id.
    VolumeCreated(VolumeId),
    /// `AddReplica`: its id.
    ReplicaAdded(ReplicaId),
    /// An entry about the in-sync set: the resulting version.
    #[serde(rename = "Set")]
    NewSetVersion(u64),
    /// `QueueBackupTask`: its id.
    TaskQueued(BackupTaskId),
}

impl Command {
    /// The VM and the generation that the command compares, if it changes who may run the VM or comes from its owner
    /// (safety rule 1).
    #[must_use]
    pub fn expected_generation(&self) -> Option<(VmId, Generation)> {
        if let Self::Vm(command) = self { command.expected_generation() } else { None }
    }

    /// The volume and the generation that the command compares, if it changes the right to write or comes from the
    /// volume's writer.
    #[must_use]
    pub fn expected_volume_generation(&self) -> Option<(VolumeId, Generation)> {
        if let Self::RecycleBin(RecycleBinCommand::RecycleVolume { volume, expect: generation })
        | Self::Image(ImageCommand::CacheImage { volume, expect: generation, .. })
        | Self::Backup(BackupCommand::RecordRestored { volume, generation, .. }) = self
        {
            return Some((*volume, *generation));
        }
        if let Self::Volume(command) = self { command.expected_generation() } else { None }
    }

    /// True if both are of the same kind, regardless of their contents.
    #[must_use]
    pub fn is_same_kind(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Vm(one), Self::Vm(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::Volume(one), Self::Volume(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::Chaos(one), Self::Chaos(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::Access(one), Self::Access(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::Notify(one), Self::Notify(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::Backup(one), Self::Backup(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::Image(one), Self::Image(two)) => mem::discriminant(one) == mem::discriminant(two),
            (Self::RecycleBin(one), Self::RecycleBin(two)) => mem::discriminant(one) == mem::discriminant(two),
            (one, two) => mem::discriminant(one) == mem::discriminant(two),
        }
    }

    /// True if an operator declares a node dead by this. The leader then checks its own failure detector before it
    /// appends the entry.
    #[must_use]
    pub fn declares_dead(&self) -> bool {
        matches!(
            self,
            Self::Vm(VmCommand::ReleaseFromLostHost { .. } | VmCommand::TakeBack { .. })
                | Self::Volume(VolumeCommand::ForceStaleReplica { .. })
                | Self::AdoptPool { .. }
        )
    }

    /// The VM, generation and term of a `RestartElsewhere`. The leader accepts it only once all leases that it granted
    /// to the VM's owner have expired, and records the term in which it waited.
    #[must_use]
    pub fn restart_awaiting_lease(&mut self) -> Option<(VmId, Generation, &mut u64)> {
        let Self::Vm(VmCommand::RestartElsewhere { vm, expect, term, .. }) = self else { return None };
        Some((*vm, *expect, term))
    }

    /// Records how long a `RestartElsewhere` has waited since it was first proposed, in milliseconds. For display only.
    pub fn record_lease_wait(&mut self, ms: u32) {
        if let Self::Vm(VmCommand::RestartElsewhere { delays, .. }) = self {
            delays.decision_ms = ms;
        }
    }

    /// True if this removes a node. The leader handles such commands one at a time and checks that the remaining voters
    /// keep a quorum.
    #[must_use]
    pub fn removes_node(&self) -> bool {
        matches!(self, Self::RemoveNode { .. })
    }

    /// The migration or succession that this is a step of, if any; or the pair whose takeover failed.
    #[must_use]
    pub fn migration_op(&self) -> Option<OpId> {
        if let Self::Vm(command) = self { command.migration_op() } else { None }
    }
}

impl From<VmCommand> for Command {
    fn from(command: VmCommand) -> Self {
        Self::Vm(command)
    }
}

impl From<VolumeCommand> for Command {
    fn from(command: VolumeCommand) -> Self {
        Self::Volume(command)
    }
}

impl From<AccessCommand> for Command {
    fn from(command: AccessCommand) -> Self {
        Self::Access(command)
    }
}

impl From<NotifyCommand> for Command {
    fn from(command: NotifyCommand) -> Self {
        Self::Notify(command)
    }
}

impl From<BackupCommand> for Command {
    fn from(command: BackupCommand) -> Self {
        Self::Backup(command)
    }
}

impl From<ImageCommand> for Command {
    fn from(command: ImageCommand) -> Self {
        Self::Image(command)
    }
}

impl From<RecycleBinCommand> for Command {
    fn from(command: RecycleBinCommand) -> Self {
        Self::RecycleBin(command)
    }
}

impl From<ChaosCommand> for Command {
    fn from(command: ChaosCommand) -> Self {
        Self::Chaos(command)
    }
}

impl ApplyOutcome {
    /// The outcome, with a refusal turned into an error.
    ///
    /// # Errors
    /// The refusal.
    pub fn into_result(self) -> Result<Self, Refusal> {
        if let Self::Refused(refusal) = self { Err(refusal) } else { Ok(self) }
    }
}

/// The outcome of an entry, with its position in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedEntry {
    /// Index in the log.
    pub index: u64,
    pub outcome: ApplyOutcome,
}
