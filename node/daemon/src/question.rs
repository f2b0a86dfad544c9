//! Questions that daemons ask each other, each declared once, and the answers that have a type of their own. They travel as records
//! and as JSON, so that either daemon may be newer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use pollux_agent::Reach;
use pollux_api::{ApiError, FaultView, FaultWay, FaultyStorage, Obstacle, Refused, VerificationView};
use pollux_pools::{Compared, PoolUsage};
use pollux_replication::forecast::Epochs;
use pollux_state::{
    chaos::FaultKind,
    id::{NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
    vm::{Device, VmSpec},
};
use pollux_vm::convergence::Sample;
use pollux_wire::fault::RemoteError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Longest time for another daemon to answer, in milliseconds. A user waits for it.
const ANSWER_MS_MAX: u64 = 1_000;
/// Longest time for it to find out whether it could run a VM, in milliseconds: it asks QEMU.
const CHECK_MS_MAX: u64 = 5_000;
/// Longest time for the source to take a sample, in milliseconds: more than all its own limits together.
const SAMPLE_MS_MAX: u64 = 12_000;
/// Longest time for a node to make a directory or a device a pool, in milliseconds: it looks at it, and the log has to agree.
const ADD_POOL_MS_MAX: u64 = 30_000;
/// Time for a snapshot, in milliseconds: it freezes the guest's file systems, and other nodes copy their replicas.
const SNAPSHOT_MS_MAX: u64 = 9_000 + pollux_api::CLONE_MS_MAX;
/// Time for a guest's disk to grow, in milliseconds.
const GROW_MS_MAX: u64 = 9_000;
/// Time for a node to pin a replica, in milliseconds. The guest is paused meanwhile.
const PIN_MS_MAX: u64 = 2_000;
/// Time for a device to come or go, in milliseconds: the guest has to let go of it, its last writes to be on stable storage, and its
/// second node to follow.
const PLUG_MS_MAX: u64 = 25_000;

/// Time for a node to begin a fault of its own, in milliseconds: the log has to agree.
const INJECT_MS_MAX: u64 = 9_000;

/// Permission to ask a question again if nobody knows whether it was heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    /// To be asked twice changes nothing.
    Again,
    /// It would be done twice.
    Never,
}

/// A question with the type of its answer.
pub(super) trait Ask {
    type Answer: Serialize + DeserializeOwned;
    /// The question as it travels.
    fn question(self) -> Question;
}

macro_rules! questions {
    ($($(#[$what:meta])* $name:ident $(($($part:ident: $type:ty),+))? -> $answer:ty, $ms_max:ident, $repeat:ident;)*) => {
        #[derive(Debug, Serialize, Deserialize)]
        pub(super) enum Question { $($(#[$what])* $name $(($($type),+))?,)* }

        impl Question {
            /// The longest time for its answer, in milliseconds, and whether it may be repeated.
            pub(super) fn terms(&self) -> (u64, Repeat) {
                match self { $(Self::$name { .. } => ($ms_max, Repeat::$repeat),)* }
            }
        }

        /// The questions, as they are asked.
        pub(super) mod ask {
            use super::*;

            $($(#[$what])* pub(crate) struct $name $(($(pub(crate) $type),+))?;)*
        }

        $(impl Ask for ask::$name {
            type Answer = $answer;

            fn question(self) -> Question {
                let Self $(($($part),+))? = self;
                Question::$name $(($($part),+))?
            }
        })*
    };
}

questions! {
    /// What are you doing with this VM?
    Doing(vm: VmId) -> Doing, ANSWER_MS_MAX, Again;
    /// What did its guest write to its console, from this place on? The answer says where it begins, and is a record, for it is bytes.
    Log(vm: VmId, from: u64) -> (u64, Vec<u8>), ANSWER_MS_MAX, Again;
    /// What has this daemon refused?
    Refused -> Refused, ANSWER_MS_MAX, Again;
    /// Why could you not run such a VM now?
    CanRun(spec: VmSpec) -> Vec<Obstacle>, CHECK_MS_MAX, Again;
    /// What would a move of this VM from you to that node meet?
    Sample(vm: VmId, to: NodeId) -> Result<Sample, RemoteError>, SAMPLE_MS_MAX, Again;
    /// What do your pools have and hold?
    Pools -> Vec<PoolUsage>, ANSWER_MS_MAX, Again;
    /// How is this volume, which you use?
    Volume(volume: VolumeId) -> Option<Live>, ANSWER_MS_MAX, Again;
    /// Make this directory your pool: the proposal's id, the pool's name, the path. Answered with the pool, and the place in the log from
    /// which on it is known.
    AddPool(op: OpId, name: String, path: String) -> Result<(PoolId, u64), ApiError>, ADD_POOL_MS_MAX, Again;
    /// Compare the replicas of this volume: the comparison's id, and whether what differs is to be repaired.
    Verify(op: OpId, volume: VolumeId, repair: bool) -> Result<VerificationView, ApiError>, ANSWER_MS_MAX, Again;
    /// How far is that comparison of yours?
    Verification(op: OpId) -> Option<VerificationView>, ANSWER_MS_MAX, Again;
    /// What did you find when you compared volumes?
    Compared -> Vec<(VolumeId, Compared)>, ANSWER_MS_MAX, Again;
    /// Which guests of yours stand still although they may run, of which are the firmware's variables not saved or the network cards cut off,
    /// and why?
    Troubles -> Troubles, ANSWER_MS_MAX, Again;
    /// Forecast the costs of lockstep of this VM, which you run, with that node.
    Rehearse(vm: VmId, with: NodeId) -> Result<Epochs, RemoteError>, SAMPLE_MS_MAX, Again;
    /// Have the second node of this VM go on with it; by killing the guest's process, or as you let go of it.
    FailOver(vm: VmId, hard: bool) -> Result<(), RemoteError>, ANSWER_MS_MAX, Never;
    /// Have the copy of the second node of this VM compared.
    Compare(vm: VmId) -> Result<(), RemoteError>, ANSWER_MS_MAX, Again;
    /// Would such a VM be heard outside of your host?
    Reach(spec: VmSpec) -> Reach, ANSWER_MS_MAX, Again;
    /// Hand the cluster's CA key to this node.
    GiveKey(to: NodeId) -> Result<(), RemoteError>, CHECK_MS_MAX, Again;
    /// Keep it.
    TakeKey(key: CaKey) -> Result<(), RemoteError>, ANSWER_MS_MAX, Again;
    /// Make a certificate of the authority for the nodes' ports.
    WebAuthority -> Result<Vec<u8>, RemoteError>, ANSWER_MS_MAX, Again;
    /// Sign a certificate for a port.
    SignPort(request: pollux_trust::Request) -> Result<Vec<u8>, RemoteError>, ANSWER_MS_MAX, Again;
    /// The address of your port for users, or the reason why it is shut.
    Port -> Result<std::net::SocketAddr, RemoteError>, ANSWER_MS_MAX, Again;
    /// The latest usage of your host and of its guests.
    Usage -> Option<crate::past::Interval>, ANSWER_MS_MAX, Again;
    /// The last hour of the usage of this guest at your host, or else of the host itself.
    Past(vm: Option<VmId>) -> Vec<pollux_api::Usage>, ANSWER_MS_MAX, Again;
    /// Take a snapshot of the disks of this VM, which you run.
    Snapshot(taking: Taking) -> Result<Taken, ApiError>, SNAPSHOT_MS_MAX, Never;
    /// This volume of a VM that you run has grown: tell the guest.
    Grow(vm: VmId, volume: VolumeId) -> Result<(), RemoteError>, GROW_MS_MAX, Again;
    /// Preserve the current content of this replica for the snapshot of that moment.
    Pin(volume: VolumeId, replica: ReplicaId, moment: u64) -> Result<(), RemoteError>, PIN_MS_MAX, Again;
    /// Give this VM, which you run, another device; or, if `false`, take it away. Answered with the place in the log from which on it is so.
    Plug(vm: VmId, device: Device, comes: bool) -> Result<u64, ApiError>, PLUG_MS_MAX, Never;
    /// Take this disc from the VM, also if its guest has locked the tray. Answered in the same way.
    Eject(vm: VmId, disc: Device) -> Result<u64, ApiError>, PLUG_MS_MAX, Never;
    /// Have you a remnant of this VM's guest? If so: does the node that runs it answer you?
    Remnant(vm: VmId) -> Option<bool>, ANSWER_MS_MAX, Again;
    /// Break on purpose, if the log lets you. Answered right before that.
    Inject(order: FaultOrder) -> Result<FaultView, ApiError>, INJECT_MS_MAX, Never;
    /// Could this fault take hold on you? Nothing is done.
    CanBreak(order: FaultOrder) -> Result<(), ApiError>, ANSWER_MS_MAX, Again;
}

/// The change of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Comes,
    /// The guest lets go of it.
    Goes,
    /// The guest is not asked: only for a disc.
    IsTaken,
}

/// Activity of a node with a VM. The API's own JSON travels inside, so that both change together.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Doing {
    pub(super) runtime: Option<pollux_api::Runtime>,
    pub(super) progress: Option<pollux_api::ProgressView>,
    /// The reason why the guest stands still although it may run.
    pub(super) trouble: Option<String>,
    /// The reason why its firmware's variables are not saved.
    pub(super) unsaved: Option<String>,
    /// The reason why its network cards are cut off.
    pub(super) cut_off: Option<String>,
    /// Its addresses, if its own agent tells them.
    #[serde(default)]
    pub(super) addresses: Option<Vec<String>>,
    /// Since when its agent does not answer any more.
    #[serde(default)]
    pub(super) agent_silent_since: Option<u64>,
    /// The number of those that are left out.
    #[serde(default)]
    pub(super) more_addresses: u64,
    /// The progress of comparing its second node's copy.
    #[serde(default)]
    pub(super) comparison: Option<pollux_api::ComparisonView>,
    /// It has lost its secondary, and the log does not know that yet.
    #[serde(default)]
    pub(super) output_held: bool,
    /// Its cost of lockstep.
    #[serde(default)]
    pub(super) cost: Option<pollux_api::LockstepCost>,
}

/// Troubles of the guests of a node, in words, by VM.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Troubles {
    /// They stand still although they may run.
    pub(super) waits: BTreeMap<VmId, String>,
    /// Their firmware's variables are not saved.
    pub(super) unsaved: BTreeMap<VmId, String>,
    /// Their network cards are cut off.
    #[serde(default)]
    pub(super) cut_off: BTreeMap<VmId, String>,
    /// Lockstep keeps them silent, now or repeatedly.
    #[serde(default)]
    pub(super) stalled: BTreeMap<VmId, String>,
    /// The node's clock, in milliseconds since 1970.
    #[serde(default)]
    pub(super) clock: Option<u64>,
}

/// The key in transit. `Debug` hides it, so that it is never printed by mistake.
#[derive(Serialize, Deserialize)]
pub(super) struct CaKey(pub(super) String);

impl fmt::Debug for CaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CaKey(..)")
    }
}

/// A fault that a node is to have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FaultOrder {
    /// The permission that whoever asks has seen.
    pub(super) permission: OpId,
    pub(super) kind: FaultKind,
    pub(super) ms: u64,
    /// The VM that is to be killed.
    #[serde(default)]
    pub(super) vm: Option<VmId>,
    /// Nodes to which the network is disturbed; empty: all others.
    pub(super) peers: BTreeSet<NodeId>,
    pub(super) way: FaultWay,
    pub(super) delay_ms: u32,
    pub(super) loss_percent: u8,
    pub(super) storage: FaultyStorage,
    pub(super) ahead_ms: i64,
    pub(super) restarted_by_caller: bool,
}

/// The volumes that a snapshot is of.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Taking {
    pub(super) vm: Option<VmId>,
    pub(super) volumes: Vec<VolumeId>,
    pub(super) label: String,
    /// Pools whose replicas can be copied.
    pub(super) pools: BTreeSet<PoolId>,
}

/// The circumstances of a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Taken {
    pub(super) frozen: bool,
    pub(super) pause_ms: u64,
    /// The position in the log from which on it is known.
    pub(super) index: u64,
}

/// The state of a volume in use. Travels between daemons as JSON, so that either may be newer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Live {
    /// Its replicas.
    pub(crate) replicas: Vec<LiveReplica>,
    /// Number of unanswered requests.
    pub(crate) open: u64,
    /// The reason why the last request failed, until one succeeds.
    pub(crate) trouble: Option<String>,
}

/// The state of a replica, as seen by the node that uses the volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LiveReplica {
    pub(crate) id: u64,
    pub(crate) sound: bool,
    pub(crate) reached: bool,
    pub(crate) lacks: u64,
    pub(crate) copied: u64,
    pub(crate) why: Option<String>,
}
