//! Pools, volumes and their replicas: the in-sync set and the writer (safety rules 1, 4, 12, 14 and 15).
//!
//! A volume has its own fencing token (docs/adr/0016). At each generation at most one daemon incarnation may write to
//! it ([`ClusterState::writer`]): the owner of its VM or, while that is stopped or there is none, a node that works on
//! the volume (a [`OfflineVolumeHold`]). The writer's reports about the in-sync set are checked against the generation
//! and the set's version.
//!
//! Migrating a replica to another pool (an operation, [`StorageMigration`]):
//!
//! ```text
//!   BeginStorageMigration      JoinSet           RecordComparison{equal}      EndStorageMigration
//!  --------------------> copying ----> comparing -----------------------> kept ----------------> old replica is gone
//!                         ^   |           |  |                             | |
//!                         |   |  LeaveSet |  | RecordComparison{different} | | LeaveSet (of the new one)
//!                         '---|-----------'--|-----------------------------|-'
//!                             '---- Cancel --'----------- Cancel ----------'-------------------> new replica is gone
//! ```

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
};

use serde::{Deserialize, Serialize};

use crate::{
    ClusterState, UnixMs,
    annotations::Annotations,
    id::{Generation, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    limits::VOLUME_BLOCK_BYTES,
    operation::ReplicaCopyReport,
    shared_pool::{Gateway, SharedStorage},
    volume_restore::VolumeRestore,
};

/// Storage for replicas: a directory on a node, which users write `NODE:NAME`, or a shared pool, which they write `NAME`.
/// Its size and free space change without any decision of the cluster, so the hosts are asked for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// Minted when it was added, never reused.
    pub id: PoolId,
    /// `None`: it is shared.
    pub node: Option<NodeId>,
    /// Unique on its node. That of a shared pool is unique in the cluster.
    pub name: String,
    /// Absolute path on its node, or the URL of a shared pool.
    pub path: String,
    /// The time at which it was added.
    pub since: UnixMs,
    /// The storage of a shared pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<Box<SharedStorage>>,
    /// The hosts that have lost their path to a shared pool. Others are the gateways of their volumes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable_from: BTreeSet<NodeId>,
    /// True while its NFS server, after a restart, opens a file only for the host that had it open. Gateways stay where they are.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_in_grace_period: bool,
    /// True while the hosts reach different NFS servers at its address. One does not fence the clients of another, so
    /// gateways stay where they are, even on a host that is down.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub has_several_servers: bool,
}

/// A virtual disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Minted at creation, never reused.
    pub id: VolumeId,
    /// Unique in the cluster.
    pub name: String,
    /// Size of the guest's disk in bytes: see [`crate::limits::VOLUME_BYTES`]. Only a rollback to a snapshot shrinks
    /// it. Replicas have [`Volume::stored_bytes`].
    pub size: u64,
    /// The writer's fencing token: rises by one whenever `attached_vm`, `hold` or the owner of its VM changes.
    pub generation: Generation,
    /// The VM that uses it.
    #[serde(rename = "user")]
    pub attached_vm: Option<VmId>,
    /// The node that works on it while no VM runs with it.
    #[serde(rename = "holder")]
    pub hold: Option<OfflineVolumeHold>,
    /// Its replicas by id, those outside the in-sync set included.
    pub replicas: BTreeMap<ReplicaId, Replica>,
    /// The in-sync set: the replicas that hold every acknowledged write. Never empty.
    #[serde(rename = "set")]
    pub in_sync: BTreeSet<ReplicaId>,
    /// The version of the set and the replicas: rises with each entry about them.
    #[serde(rename = "version")]
    pub set_version: u64,
    /// The in-sync replica whose content wins after all of them were down at once.
    #[serde(rename = "authority")]
    pub authoritative_replica: ReplicaId,
    /// The time of its creation.
    #[serde(rename = "created")]
    pub created_at: UnixMs,
    /// The storage migration in progress, if any.
    #[serde(rename = "moving")]
    pub migration: Option<StorageMigration>,
    /// An import into it was begun and never finished: its content is incomplete.
    #[serde(rename = "incomplete")]
    pub import_incomplete: bool,
    /// Present if it is a read-only snapshot of another volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<VolumeSnapshot>,
    /// The serial number that a user has set: see [`Volume::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// Its last rollback to an epoch, together with other volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<ReplicaRewindDecision>,
    /// Replicas that it should have in addition to these, such as those of removed nodes.
    #[serde(rename = "missing_replicas", default, skip_serializing_if = "is_zero")]
    pub missing_replica_count: u8,
    /// Replicas that a comparison found not to be all equal, or of which one was adopted and may be outdated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub mismatched: BTreeSet<ReplicaId>,
    /// Those of them that a majority has contradicted. They are not cloned, and read only if no other can be.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outvoted: BTreeSet<ReplicaId>,
    /// Present while its data is arriving from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<VolumeRestore>>,
    /// Its own tags count only while no VM has it: see [`ClusterState::tags_of`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<Box<Annotations>>,
    /// The image that it belongs to. It is then read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The position in the log at which a user last moved or removed one of its replicas.
    #[serde(rename = "placed_by_user", default, skip_serializing_if = "Option::is_none")]
    pub user_placement_index: Option<u64>,
    /// The VM that it was named after, until one of the two was renamed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_after: Option<VmId>,
    /// Whether a guest may have run with this content: a VM has started with it, or it comes from a backup. Snapshots
    /// and clones inherit it. Unknown for a volume from before [`crate::feature_level::BOOTED_VOLUMES_SINCE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_booted: Option<bool>,
}

fn is_zero(count: &u8) -> bool {
    *count == 0
}

/// The decision to roll a replica back to the last epoch of its VM (safety rule 13).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRewindDecision {
    pub replica: ReplicaId,
    /// The generation of its undo journal. Other journals are discarded.
    pub generation: Generation,
    /// Members of the in-sync set that still have the later writes. Nobody starts from them.
    #[serde(rename = "ahead")]
    pub members_ahead: BTreeSet<ReplicaId>,
}

/// A point-in-time copy of a volume, stored as a separate volume. In each pool the two share unchanged data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSnapshot {
    #[serde(rename = "of")]
    pub source_volume: VolumeId,
    /// Its name, unique among the snapshots of that volume.
    pub label: String,
    /// False until every replica in its set is known to have been created while writes were paused.
    #[serde(rename = "whole")]
    pub is_finished: bool,
    /// The volume's generation at that time. A writer at a later one did not pause for the snapshot.
    pub generation: Generation,
    /// The time, by its creator's clock. Snapshots of one VM's volumes that belong together share it.
    #[serde(rename = "moment")]
    pub taken_at: UnixMs,
}

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub pool: PoolId,
    /// Its node has created it. If such a replica is missing, it is lost. It is never recreated under the same ID, or
    /// an empty replica would pass for one that holds acknowledged writes.
    #[serde(rename = "made")]
    pub is_created: bool,
    /// The reason why it cannot be used, from its node's last report.
    #[serde(rename = "failed")]
    pub failure: Option<String>,
    /// The replica in the same pool that it begins as a copy of; `None`: it begins empty.
    #[serde(rename = "copies", default, skip_serializing_if = "Option::is_none")]
    pub cloned_from: Option<ReplicaId>,
    /// It was added empty and has never been in sync: it holds part of the volume at best.
    #[serde(rename = "filling", default, skip_serializing_if = "core::ops::Not::not")]
    pub is_filling: bool,
    /// The time at which it left the in-sync set, or failed if it is still a member; `None` also if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub degraded_since: Option<UnixMs>,
    /// Present if its pool is shared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<Gateway>,
    /// The image of another program in its shared pool that it begins as, instead of empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_image: Option<Box<str>>,
}

/// A node's right to work on a volume while no VM runs with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineVolumeHold {
    /// The incarnation that holds it.
    pub owner: Owner,
    pub purpose: VolumeHoldPurpose,
    /// The time at which that began.
    pub since: UnixMs,
}

/// The purpose of a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeHoldPurpose {
    /// The volume is filled from a file: until that is done no VM may use it.
    Import,
    /// The volume is read into a file.
    Export,
    /// A replica is brought up to date.
    Copy,
    /// Replicas are compared.
    Verify,
    /// Nobody writes to it while a snapshot is taken.
    Snapshot,
    /// The volume is read into a repository.
    Backup,
    /// The volume is read into that of a new VM.
    Clone,
}

impl VolumeHoldPurpose {
    /// True if the work can be interrupted and resumed later, so that it blocks nobody.
    #[must_use]
    pub fn is_preemptible(self) -> bool {
        match self {
            Self::Copy | Self::Verify | Self::Backup => true,
            Self::Import | Self::Export | Self::Snapshot | Self::Clone => false,
        }
    }

    /// The activity, for messages: `n1 is importing it`.
    #[must_use]
    pub fn activity(self) -> String {
        self.activity_on("it")
    }

    /// The same with an object, such as `volume data`.
    #[must_use]
    pub fn activity_on(self, object: &str) -> String {
        match self {
            Self::Import => format!("importing {object}"),
            Self::Export => format!("exporting {object}"),
            Self::Copy => "resyncing one of its replicas".into(),
            Self::Verify => format!("verifying {object}"),
            Self::Snapshot => format!("taking a snapshot of {object}"),
            Self::Backup => format!("backing {object} up"),
            Self::Clone => format!("cloning {object}"),
        }
    }
}

/// The migration of a replica to another pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageMigration {
    pub op: OpId,
    /// The old replica.
    pub from: ReplicaId,
    /// The new replica. The operation created it, and removes it on failure.
    pub to: ReplicaId,
    /// Present once the digests matched; `to` has been in the set ever since.
    #[serde(rename = "kept")]
    pub verified: Option<VolumeMoveRetention>,
}

/// Both replicas of a storage migration are complete; the old one remains only for the retention time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMoveRetention {
    /// The time at which the digests matched.
    pub since: UnixMs,
    /// The measurements of the copy.
    pub report: ReplicaCopyReport,
}

/// The progress of a storage migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageMigrationStage {
    /// The new replica is not in sync yet.
    Copying,
    /// The new replica is in the set; its digest is being compared with another's.
    Comparing,
    /// The digests matched. The old replica is kept in case the user changes their mind.
    VerifiedCopy {
        /// The time at which they matched.
        since: UnixMs,
    },
}

impl Pool {
    /// A pool that belongs to `node`.
    #[must_use]
    pub fn local(id: PoolId, node: NodeId, name: &str, path: &str, since: UnixMs) -> Self {
        Self {
            id,
            node: Some(node),
            name: name.into(),
            path: path.into(),
            since,
            storage: None,
            unreachable_from: BTreeSet::new(),
            is_in_grace_period: false,
            has_several_servers: false,
        }
    }

    /// True if it belongs to the cluster, and not to one node.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.node.is_none()
    }

    /// True if it is one of this node's own.
    #[must_use]
    pub fn is_on(&self, node: NodeId) -> bool {
        self.node == Some(node)
    }

    /// True unless it belongs to one of the nodes that are `down`.
    #[must_use]
    pub fn is_up(&self, down: &BTreeSet<NodeId>) -> bool {
        self.node.is_none_or(|node| !down.contains(&node))
    }

    pub(crate) fn shared(id: PoolId, name: &str, storage: &SharedStorage, since: UnixMs) -> Self {
        Self {
            id,
            node: None,
            name: name.into(),
            path: storage.url(),
            since,
            storage: Some(Box::new(storage.clone())),
            unreachable_from: BTreeSet::new(),
            is_in_grace_period: false,
            has_several_servers: false,
        }
    }
}

impl Replica {
    /// An empty replica that its node has not created yet.
    #[must_use]
    pub fn pending(pool: PoolId) -> Self {
        Self {
            pool,
            is_created: false,
            failure: None,
            cloned_from: None,
            is_filling: false,
            degraded_since: None,
            gateway: None,
            adopted_image: None,
        }
    }

    /// True if its node has created it and reported no failure.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.is_created && self.failure.is_none()
    }
}

impl Volume {
    /// The generation of a replica's gateway; `None` unless that is shared.
    #[must_use]
    pub fn gateway_generation(&self, replica: ReplicaId) -> Option<Generation> {
        Some(self.replicas.get(&replica)?.gateway?.generation)
    }

    /// The serial number that guests see.
    #[must_use]
    pub fn serial(&self) -> String {
        self.serial.clone().unwrap_or_else(|| alloc::format!("{}", self.id))
    }

    /// Its own tags, and the site that manages it.
    #[must_use]
    pub fn annotations(&self) -> &Annotations {
        Annotations::or_none(self.annotations.as_deref())
    }

    /// The only replica from which the volume may start, while others in the set have writes that were undone there.
    #[must_use]
    pub fn rewound_replica(&self) -> Option<ReplicaId> {
        self.rewind.as_ref().filter(|rewind| !rewind.members_ahead.is_empty()).map(|rewind| rewind.replica)
    }

    /// True if its replicas are known to differ.
    #[must_use]
    pub fn has_mismatch(&self) -> bool {
        !self.mismatched.is_empty()
    }

    /// Forgets a difference once at most one of the replicas concerned is left.
    pub(crate) fn forget_removed_replicas(&mut self) {
        self.mismatched.retain(|id| self.replicas.contains_key(id));
        if self.mismatched.len() < 2 {
            self.mismatched.clear();
        }
        self.outvoted.retain(|id| self.mismatched.contains(id));
    }

    /// Marks the clones of `original`'s replicas as different, if those are.
    pub(crate) fn inherit_mismatch(&mut self, original: &Self) {
        let differs = |replica: &Replica| replica.cloned_from.is_some_and(|of| original.mismatched.contains(&of));
        self.mismatched = self.replicas.iter().filter(|(_, replica)| differs(replica)).map(|(id, _)| *id).collect();
        self.forget_removed_replicas();
    }

    /// Gives the authority of an outvoted replica to another member, since a resync after a crash would spread its damage.
    pub(crate) fn depose_outvoted_authority(&mut self) {
        // After a rewind, the other members still have writes that the guest must not see.
        if self.outvoted.contains(&self.authoritative_replica)
            && self.rewound_replica().is_none()
            && let Some(other) = self.in_sync.difference(&self.outvoted).next()
        {
            self.authoritative_replica = *other;
        }
    }

    /// Size of each replica, in bytes: whole blocks, so the guest may see less of the last one.
    #[must_use]
    pub const fn stored_bytes(&self) -> u64 {
        self.size.next_multiple_of(VOLUME_BLOCK_BYTES)
    }

    /// The progress of its storage migration, if any.
    #[must_use]
    pub fn migration_stage(&self) -> Option<StorageMigrationStage> {
        let moving = self.migration.as_ref()?;
        // `verified` is set once the new replica (`to`) was compared and found equal. That needs it in the in-sync set
        // first.
        Some(match moving.verified {
            Some(kept) => StorageMigrationStage::VerifiedCopy { since: kept.since },
            None if self.in_sync.contains(&moving.to) => StorageMigrationStage::Comparing,
            None => StorageMigrationStage::Copying,
        })
    }

    /// Replicas of the set that are not created yet. Nobody writes to the volume before they are.
    pub fn pending_replicas(&self) -> impl Iterator<Item = (ReplicaId, &Replica)> {
        let of_set = self.replicas.iter().filter(|(id, _)| self.in_sync.contains(id));
        of_set.filter(|(_, replica)| !replica.is_created).map(|(id, replica)| (*id, replica))
    }

    /// True if this replica is in one of these pools.
    pub(crate) fn is_replica_in(&self, replica: ReplicaId, pools: &BTreeSet<PoolId>) -> bool {
        self.replicas.get(&replica).is_some_and(|replica| pools.contains(&replica.pool))
    }

    /// True if the volume can do without the replicas that are `gone`: one is left in the set, and a healthy one if any
    /// of them was healthy.
    #[must_use]
    pub fn can_spare(&self, gone: impl Fn(ReplicaId) -> bool) -> bool {
        // A replica that has failed or was never created may still be in the in-sync set, so counting is not enough.
        let is_healthy = |id: &ReplicaId| self.replicas.get(id).is_some_and(Replica::is_healthy);
        let (lost, left): (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) = self.in_sync.iter().partition(|id| gone(**id));
        let loses_last_healthy = lost.iter().any(is_healthy) && !left.iter().any(is_healthy);
        !left.is_empty() && !loses_last_healthy
    }

    /// The only place that changes the set. It raises the version, so proposals that name an earlier one are refused.
    pub(crate) fn change_in_sync_set(&mut self, change: impl FnOnce(&mut BTreeSet<ReplicaId>)) -> u64 {
        change(&mut self.in_sync);
        // Removed replicas leave `mismatched`, the list of those that a comparison found to differ.
        self.forget_removed_replicas();
        self.set_version = self.set_version.saturating_add(1);

        // The authority is always a member of the set (safety rule 15).
        if !self.in_sync.contains(&self.authoritative_replica)
            && let Some(first) = self.in_sync.iter().min_by_key(|id| self.outvoted.contains(id))
        {
            self.authoritative_replica = *first;
        }

        // After a takeover, `rewind` names the replica that was rolled back to the last epoch, and the members that
        // still have later writes (`members_ahead`). It concerns only members of the set, and ends when its own replica
        // leaves.
        self.rewind.take_if(|rewind| !self.in_sync.contains(&rewind.replica));
        if let Some(rewind) = &mut self.rewind {
            rewind.members_ahead.retain(|replica| self.in_sync.contains(replica));
        }

        // A storage migration's new replica may miss writes once it has left the set. Clearing `verified` has it
        // compared again.
        if let Some(moving) = &mut self.migration
            && !self.in_sync.contains(&moving.to)
        {
            moving.verified = None;
        }
        self.set_version
    }

    /// Removes the replicas that are `gone`, in the set or not. Their nodes then delete the data.
    pub(crate) fn remove_replicas(&mut self, gone: impl Fn(ReplicaId) -> bool) -> u64 {
        self.replicas.retain(|id, _| !gone(*id));
        self.change_in_sync_set(|set| set.retain(|id| !gone(*id)))
    }

    /// Fences the current writer, which ends any hold. The only code that raises the generation.
    pub(crate) fn bump_generation(&mut self) -> Generation {
        self.generation = self.generation.next();
        self.hold = None;
        self.generation
    }
}

impl ClusterState {
    /// The incarnation that may write to `volume` and report about its set: the owner of the VM that uses it, or else
    /// the holder. It may have ended ([`ClusterState::is_current_incarnation`]).
    #[must_use]
    pub fn writer(&self, volume: &Volume) -> Option<Owner> {
        let vm = volume.attached_vm.and_then(|vm| self.vms.get(&vm));
        let vm_owner = vm.and_then(|vm| vm.phase.owner());
        vm_owner.or(volume.hold.map(|hold| hold.owner))
    }

    /// The replica or cached copy from which an image's `volume` can be cloned in `pool`.
    #[must_use]
    pub fn clone_source_in(&self, volume: &Volume, pool: PoolId) -> Option<ReplicaId> {
        // A shared pool makes no clones.
        if self.is_shared_pool(pool) {
            return None;
        }
        for (id, replica) in &volume.replicas {
            // A clone is made within one pool. A replica that a comparison found to differ from another may be the
            // corrupt one.
            let is_intact = replica.is_healthy() && volume.in_sync.contains(id) && !volume.mismatched.contains(id);
            if replica.pool == pool && is_intact {
                return Some(*id);
            }
        }
        let (id, _) =
            self.images.cached.iter().find(|(_, copy)| copy.image_volume == volume.id && copy.pool == pool)?;
        Some(*id)
    }

    /// The tags of a volume: those of its VM, or else its own. A snapshot has those of its volume.
    #[must_use]
    pub fn tags_of<'a>(&'a self, volume: &'a Volume) -> &'a BTreeSet<String> {
        let original = volume.snapshot.as_ref().and_then(|snapshot| self.volumes.get(&snapshot.source_volume));
        let volume = original.unwrap_or(volume);
        match volume.attached_vm.and_then(|vm| self.vms.get(&vm)) {
            Some(vm) => &vm.spec.annotations().tags,
            None => &volume.annotations().tags,
        }
    }

    /// The reason why a volume cannot be written yet; `None`: it can, or there is no such volume.
    #[must_use]
    pub fn not_ready_reason(&self, volume: VolumeId) -> Option<String> {
        let volume = self.volumes.get(&volume)?;
        let name = &volume.name;
        if volume.restore.as_ref().is_some_and(|restore| restore.is_halted) {
            return Some(format!(
                "the restore of its volume {name} was halted when the cluster was recovered; restore the backup again"
            ));
        }
        let (_, replica) = volume.pending_replicas().next()?;
        let location = self.pool_location(replica.pool);
        Some(match &replica.failure {
            Some(reason) => alloc::format!(
                "the replica of its volume {name} in {location} could not be created: {reason}; fix that and it will \
                 be retried, or remove that replica: `pollux volume show {name}`"
            ),
            None => alloc::format!(
                "the replica of its volume {name} in {location} does not exist yet; `pollux volume show {name}` \
                 shows the progress"
            ),
        })
    }

    /// A pool as users write it: `NODE:POOL`, or only the name of a shared one.
    #[must_use]
    pub fn pool_location(&self, pool: PoolId) -> String {
        let Some(pool) = self.pools.get(&pool) else { return alloc::format!("{pool}") };
        match pool.node {
            Some(node) => alloc::format!("{}:{}", self.node_name(node), pool.name),
            None => pool.name.clone(),
        }
    }

    /// The pool of `node` that has this name or this path, or the shared pool of this name.
    #[must_use]
    pub fn conflicting_pool(&self, node: NodeId, name: &str, path: &str) -> Option<&Pool> {
        let mut visible = self.pools.values().filter(|pool| pool.is_on(node) || pool.is_shared());
        visible.find(|pool| pool.name == name || pool.path == path)
    }

    /// The location of a replica of `volume`, as `NODE:POOL`.
    #[must_use]
    pub fn replica_location(&self, volume: &Volume, replica: ReplicaId) -> String {
        match volume.replicas.get(&replica) {
            Some(found) => self.pool_location(found.pool),
            None => alloc::format!("{replica}"),
        }
    }

    /// The node that has a replica of `volume`. A shared replica is on none.
    #[must_use]
    pub fn node_of_replica(&self, volume: &Volume, replica: ReplicaId) -> Option<NodeId> {
        let pool = volume.replicas.get(&replica)?.pool;
        self.pools.get(&pool)?.node
    }
}
