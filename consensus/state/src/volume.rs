//! Pools, volumes and their replicas: the in-sync set, and the right to write (safety rules 1, 4, 12, 14 and 15).
//!
//! A volume has a fencing number of its own (docs/adr/0016). At each of its generations at most one incarnation of one
//! daemon may write to it ([`ClusterState::writer`]): the owner of the VM that uses it, or, while that VM is stopped or
//! there is none, a node that works on the volume (a [`Hold`]). The writer's reports about the in-sync set are compared
//! with the generation and the set's version.
//!
//! Moving a replica to another pool (an operation, [`VolumeMove`]):
//!
//! ```text
//!   BeginVolumeMove        JoinSet            Compared{equal}          EndVolumeMove
//!  ----------------> copying ----> comparing ----------------> kept ------------------> the old replica is gone
//!                     ^   |           |  |                      | |
//!                     |   |  LeaveSet |  | Compared{different}  | | LeaveSet (of the new one)
//!                     '---|-----------'--|----------------------|-'
//!                         '---- Cancel --'------- Cancel -------'-------------------> the new replica is gone
//! ```

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};

use serde::{Deserialize, Serialize};

use crate::{
    ClusterState, UnixMs,
    id::{Generation, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    limits::VOLUME_BLOCK_BYTES,
    operation::CopyReport,
};

/// A directory on a node that holds replicas. Users write it `NODE:NAME`. Its size and free space change without any
/// decision of the cluster, so its node is asked for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// Minted when it was added, never reused.
    pub id: PoolId,
    /// Its node.
    pub node: NodeId,
    /// Unique on its node.
    pub name: String,
    /// Absolute path on its node.
    pub path: String,
    /// The time at which it was added.
    pub since: UnixMs,
}

/// A virtual disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Minted at creation, never reused.
    pub id: VolumeId,
    /// Unique in the cluster.
    pub name: String,
    /// Size of the guest's disk in bytes: see [`crate::limits::VOLUME_BYTES`]. It only grows. Replicas have
    /// [`Volume::stored_bytes`].
    pub size: u64,
    /// The fencing number of the right to write: rises by one whenever `user`, `holder` or the owner of the VM that
    /// uses it changes.
    pub generation: Generation,
    /// The VM that uses it.
    pub user: Option<VmId>,
    /// The node that works on it while no VM runs with it.
    pub holder: Option<Hold>,
    /// Its replicas by id, those outside the in-sync set included.
    pub replicas: BTreeMap<ReplicaId, Replica>,
    /// The in-sync set: the replicas that hold every acknowledged write. Never empty.
    pub set: BTreeSet<ReplicaId>,
    /// The version of the set and the replicas: rises with each entry about them.
    pub version: u64,
    /// The replica of the set whose content counts after all of them were off at once.
    pub authority: ReplicaId,
    /// The time of its creation.
    pub created: UnixMs,
    /// The move in progress, if any.
    pub moving: Option<VolumeMove>,
    /// An import into it was begun and never finished: its content is incomplete.
    pub incomplete: bool,
    /// Present if it holds another volume's content at one moment. Nobody writes to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Snapshot>,
    /// The serial number that a user has set: see [`Volume::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The last time that it returned to an epoch together with other volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
}

/// The decision to return a replica to the last epoch of its VM (safety rule 13).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The replica.
    pub replica: ReplicaId,
    /// The generation of its undo journal. Other journals are discarded.
    pub generation: Generation,
    /// Members of the in-sync set that still have the later writes. Nobody starts from them.
    pub ahead: BTreeSet<ReplicaId>,
}

/// A moment of a volume, kept as a volume of its own. In each pool the two share what has not changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The volume.
    pub of: VolumeId,
    /// Its name, unique among the snapshots of that volume.
    pub label: String,
    /// False until every replica in its set is known to have been made while nobody wrote to the volume.
    pub whole: bool,
    /// The volume's generation at that moment. Whoever writes under a later one did not stand still.
    pub generation: Generation,
    /// The time, by the clock of who took it. All volumes of one VM that belong together have the same.
    pub moment: UnixMs,
}

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The pool.
    pub pool: PoolId,
    /// Its node has made it. If such a replica is not found, it is lost. It is never made again under the same id, or
    /// an empty replica would pass for one that holds acknowledged writes.
    pub made: bool,
    /// The reason why it cannot be used, from its node's last report.
    pub failed: Option<String>,
    /// The replica in the same pool that it begins as a copy of; `None`: it begins empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<ReplicaId>,
    /// It was added empty and has never been in sync: it holds part of the volume at best.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub filling: bool,
}

/// A node's right to work on a volume while no VM runs with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The incarnation that holds it.
    pub owner: Owner,
    /// The purpose.
    pub purpose: Purpose,
    /// The time at which that began.
    pub since: UnixMs,
}

/// The purpose of a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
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
}

impl Purpose {
    /// True if the work can be interrupted and resumed later, so that it blocks nobody.
    #[must_use]
    pub fn yields(self) -> bool {
        match self {
            Self::Copy | Self::Verify => true,
            Self::Import | Self::Export | Self::Snapshot => false,
        }
    }

    /// The activity, for messages: `n1 is importing it`.
    #[must_use]
    pub fn doing(self) -> &'static str {
        match self {
            Self::Import => "importing it",
            Self::Export => "exporting it",
            Self::Copy => "bringing a replica of it up to date",
            Self::Verify => "verifying it",
            Self::Snapshot => "taking a snapshot of it",
        }
    }
}

/// The move of a replica to another pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The operation.
    pub op: OpId,
    /// The old replica.
    pub from: ReplicaId,
    /// The new replica. The operation created it, and removes it if the move fails.
    pub to: ReplicaId,
    /// Present once the digests matched; `to` has been in the set ever since.
    pub kept: Option<Kept>,
}

/// Both replicas of a move are complete; only the user's wish keeps the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The time at which the digests matched.
    pub since: UnixMs,
    /// The measurements of the copy.
    pub report: CopyReport,
}

/// The progress of a volume's move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The new replica is not in sync yet.
    Copying,
    /// The new replica is in the set; its digest is being compared with another's.
    Comparing,
    /// The digests matched. The old replica is kept in case the user changes their mind.
    Kept {
        /// The time at which they matched.
        since: UnixMs,
    },
}

impl Replica {
    /// An empty one that its node has not made yet.
    #[must_use]
    pub fn to_be_made(pool: PoolId) -> Self {
        Self { pool, made: false, failed: None, copies: None, filling: false }
    }

    /// True if its node has made it and reported no failure.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.made && self.failed.is_none()
    }
}

impl Volume {
    /// The serial number that guests see.
    #[must_use]
    pub fn serial(&self) -> String {
        self.serial.clone().unwrap_or_else(|| alloc::format!("{}", self.id))
    }

    /// The only replica from which the volume may start, while others in the set have writes that were undone there.
    #[must_use]
    pub fn rewound_replica(&self) -> Option<ReplicaId> {
        self.rewind.as_ref().filter(|rewind| !rewind.ahead.is_empty()).map(|rewind| rewind.replica)
    }

    /// Size of each replica, in bytes: whole blocks, so the guest may see less of the last one.
    #[must_use]
    pub const fn stored_bytes(&self) -> u64 {
        self.size.next_multiple_of(VOLUME_BLOCK_BYTES)
    }

    /// The progress of its move, if it moves.
    #[must_use]
    pub fn stage(&self) -> Option<Stage> {
        let moving = self.moving.as_ref()?;
        Some(match moving.kept {
            Some(kept) => Stage::Kept { since: kept.since },
            None if self.set.contains(&moving.to) => Stage::Comparing,
            None => Stage::Copying,
        })
    }

    /// Replicas of the set that are not made yet. Nobody writes to the volume before they are.
    pub fn unmade(&self) -> impl Iterator<Item = (ReplicaId, &Replica)> {
        let of_set = self.replicas.iter().filter(|(id, _)| self.set.contains(id));
        of_set.filter(|(_, replica)| !replica.made).map(|(id, replica)| (*id, replica))
    }

    /// True if this replica is in one of these pools.
    pub(crate) fn is_in(&self, replica: ReplicaId, pools: &BTreeSet<PoolId>) -> bool {
        self.replicas.get(&replica).is_some_and(|replica| pools.contains(&replica.pool))
    }

    /// True if the volume can do without the replicas that are `gone`: one is left in the set, and a sound one if one
    /// of them was sound.
    #[must_use]
    pub fn can_spare(&self, gone: impl Fn(ReplicaId) -> bool) -> bool {
        let sound = |id: &&ReplicaId| self.replicas.get(*id).is_some_and(Replica::is_sound);
        let (lost, left): (BTreeSet<&ReplicaId>, BTreeSet<&ReplicaId>) = self.set.iter().partition(|id| gone(**id));
        !left.is_empty() && (left.iter().any(sound) || !lost.iter().any(sound))
    }

    /// The only place that changes the set. It raises the version, so proposals that name an earlier one are refused.
    pub(crate) fn change_set(&mut self, change: impl FnOnce(&mut BTreeSet<ReplicaId>)) -> u64 {
        change(&mut self.set);
        self.version = self.version.saturating_add(1);
        if let Some(first) = self.set.first().filter(|_| !self.set.contains(&self.authority)) {
            self.authority = *first;
        }
        self.rewind.take_if(|rewind| !self.set.contains(&rewind.replica));
        if let Some(rewind) = &mut self.rewind {
            rewind.ahead.retain(|replica| self.set.contains(replica));
        }
        if let Some(moving) = self.moving.as_mut().filter(|moving| !self.set.contains(&moving.to)) {
            moving.kept = None;
        }
        self.version
    }

    /// Forgets the replicas that are `gone`, in the set and outside. Their nodes delete replicas that the state no
    /// longer has.
    pub(crate) fn forget(&mut self, gone: impl Fn(ReplicaId) -> bool) -> u64 {
        self.replicas.retain(|id, _| !gone(*id));
        self.change_set(|set| set.retain(|id| !gone(*id)))
    }

    /// Hands over the right to write, which ends a hold. The only place that raises the generation.
    pub(crate) fn pass_on(&mut self) -> Generation {
        self.generation = self.generation.next();
        self.holder = None;
        self.generation
    }
}

impl ClusterState {
    /// The incarnation that may write to `volume` and report about its set: the owner of the VM that uses it, or else
    /// the holder. It may have ended ([`ClusterState::lives`]).
    #[must_use]
    pub fn writer(&self, volume: &Volume) -> Option<Owner> {
        let user = volume.user.and_then(|vm| self.vms.get(&vm));
        user.and_then(|vm| vm.phase.owner()).or(volume.holder.map(|hold| hold.owner))
    }

    /// The reason why nobody can write to a volume yet, for people; `None`: all replicas of its set are made, or there
    /// is no such volume.
    #[must_use]
    pub fn why_not_ready(&self, volume: VolumeId) -> Option<String> {
        let volume = self.volumes.get(&volume)?;
        let (_, replica) = volume.unmade().next()?;
        let (name, place) = (&volume.name, self.place_of(replica.pool));
        Some(match &replica.failed {
            Some(reason) => alloc::format!(
                "the replica of its volume {name} in {place} could not be made: {reason}; it will be once that is mended, or \
                 remove that replica: `pollux volume show {name}`"
            ),
            None => alloc::format!(
                "the replica of its volume {name} in {place} does not exist yet; `pollux volume show {name}` shows the progress"
            ),
        })
    }

    /// Volumes that `op` moves, as its own subject or along with a VM.
    pub fn moved_by(&self, op: OpId) -> impl Iterator<Item = &Volume> {
        self.volumes.values().filter(move |it| it.moving.is_some_and(|moving| moving.op == op))
    }

    /// A pool as users write it: `NODE:POOL`.
    #[must_use]
    pub fn place_of(&self, pool: PoolId) -> String {
        let Some(pool) = self.pools.get(&pool) else { return alloc::format!("{pool}") };
        let node = self.node_name(pool.node);
        alloc::format!("{node}:{}", pool.name)
    }

    /// The place of a replica of `volume`, as users write it.
    #[must_use]
    pub fn place_of_replica(&self, volume: &Volume, replica: ReplicaId) -> String {
        volume.replicas.get(&replica).map_or_else(|| alloc::format!("{replica}"), |it| self.place_of(it.pool))
    }

    /// The node that has a replica of `volume`.
    #[must_use]
    pub fn node_of_replica(&self, volume: &Volume, replica: ReplicaId) -> Option<NodeId> {
        let pool = volume.replicas.get(&replica)?.pool;
        self.pools.get(&pool).map(|pool| pool.node)
    }
}
