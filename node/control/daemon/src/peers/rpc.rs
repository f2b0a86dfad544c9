//! The RPCs between daemons, and their response types. They are encoded as records and JSON, so that either daemon may
//! be newer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use pollux_agent::VmNetworkWarnings;
use pollux_api::{
    ApiError, Blocker, FaultView, FaultWay, ImportExportJobView, RejectionCounts, StorageFaultTarget, VerificationView,
};
use pollux_history::{HistorySubject, Resolution, UsageMean};
use pollux_pools::{PoolUsage, ReplicaComparisonSummary};
use pollux_qemu::{GuestProbe, GuestProbeReply};
use pollux_replication::lockstep_forecast::EpochForecast;
use pollux_state::{
    backup::{BackupTaskId, RepositoryId, SecretsId},
    chaos::FaultKind,
    id::{NodeId, OpId, PoolId, ReplicaId, VmId, VolumeId},
    placement::HostRequirement,
    vm::{HotpluggableDevice, Vm, VmSpec},
};
use pollux_vm::convergence::MigrationForecastSample;
use pollux_wire::rpc_error_codes::RemoteError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// What a host could offer to the VMs of another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostSuitability {
    /// The requirements that it does not meet, each with the reason.
    pub(crate) unmet: Vec<(HostRequirement, String)>,
    /// The memory that a new guest could get, in MiB; `None`: unknown.
    pub(crate) available_mib: Option<u64>,
}

/// Default RPC timeout in milliseconds. A user is waiting.
const RPC_MS_MAX: u64 = 1_000;
/// Timeout for checking whether a node could run a VM, which queries QEMU, in milliseconds.
const CHECK_MS_MAX: u64 = 5_000;
/// Timeout for the turns of the changes that other nodes have queued, in milliseconds.
const TURNS_MS_MAX: u64 = 20_000;
/// Timeout for a sample, in milliseconds: more than the sum of the source's own timeouts.
const SAMPLE_MS_MAX: u64 = 12_000;
/// Timeout for adding a pool, which is inspected and committed, in milliseconds.
const ADD_POOL_MS_MAX: u64 = 30_000;
/// Timeout for a host's part of a fence test, in milliseconds: more than its own.
const FENCE_TEST_MS_MAX: u64 = 16_000;
/// Time for a snapshot, in milliseconds: it freezes the guest's file systems, and other nodes copy their replicas.
const SNAPSHOT_MS_MAX: u64 = 9_000 + pollux_api::CLONE_MS_MAX;
/// Time for a guest's disk to grow, in milliseconds.
const GROW_MS_MAX: u64 = 9_000;
/// Time for a node to pin a replica, in milliseconds. The guest is paused meanwhile.
const PIN_MS_MAX: u64 = 2_000;
/// Hotplug timeout in milliseconds: the guest must release the device, its last writes must be durable, and the
/// secondary must follow.
const PLUG_MS_MAX: u64 = 25_000;

/// Timeout for storing the CA key and committing that, in milliseconds.
const STORE_KEY_MS_MAX: u64 = 4_000;
/// Timeout for opening a repository, in milliseconds: more than the default timeout of its storage.
const REPOSITORY_MS_MAX: u64 = pollux_api::REPOSITORY_TIMEOUT_MS_DEFAULT + 10_000;
/// Timeout for a question to a guest agent, which may have to answer another first, in milliseconds.
const PROBE_MS_MAX: u64 = 12_000;
/// Timeout for measuring all links to a node, or all disks of one, in milliseconds.
const MEASURE_MS_MAX: u64 = 90_000;
/// Timeout for validating a job and committing its start, in milliseconds.
const START_JOB_MS_MAX: u64 = 9_000;
/// Timeout for injecting a fault, which must be committed first, in milliseconds.
const INJECT_MS_MAX: u64 = 9_000;

/// Whether an RPC may be retried if its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RpcRetryPolicy {
    /// It is idempotent.
    Again,
    /// A retry could execute it twice.
    Never,
}

/// How current the receiver's cluster state must be. The sender may have seen entries that the receiver has not applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequiredState {
    /// Any will do: the RPC reads only this node's own data, or names the log index that it needs.
    Local,
    /// The receiver tries to catch up. Without a quorum it goes on, since the log refuses any change that rests on an
    /// outdated state.
    Recent,
    /// The RPC fails unless the receiver has caught up, since it acts on the state without asking the log.
    Confirmed,
}

/// An RPC with its response type.
pub(crate) trait RpcMethod {
    type Response: Serialize + DeserializeOwned;
    /// Converts to the wire form.
    fn into_request(self) -> RpcRequest;
}

/// Declares the RPCs. `as "Name"` keeps the name that released daemons use on the wire.
macro_rules! rpcs {
    ($($(#[$what:meta])* $name:ident $(as $wire:literal)? $(($($part:ident: $type:ty),+))? -> $answer:ty, $ms_max:ident, $repeat:ident, $state:ident;)*) => {
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum RpcRequest { $($(#[$what])* $(#[serde(rename = $wire)])? $name $(($($type),+))?,)* }

        impl RpcRequest {
            /// Its timeout in milliseconds, and its retry policy.
            pub(crate) fn policy(&self) -> (u64, RpcRetryPolicy) {
                match self { $(Self::$name { .. } => ($ms_max, RpcRetryPolicy::$repeat),)* }
            }

            /// The cluster state that its handler needs.
            pub(crate) fn required_state(&self) -> RequiredState {
                match self { $(Self::$name { .. } => RequiredState::$state,)* }
            }
        }

        /// One request type per RPC.
        pub(crate) mod ask {
            use super::*;

            $($(#[$what])* pub(crate) struct $name $(($(pub(crate) $type),+))?;)*
        }

        $(impl RpcMethod for ask::$name {
            type Response = $answer;

            fn into_request(self) -> RpcRequest {
                let Self $(($($part),+))? = self;
                RpcRequest::$name $(($($part),+))?
            }
        })*
    };
}

rpcs! {
    /// The runtime status of a VM.
    VmStatus as "Doing"(vm: VmId) -> VmRuntimeStatus, RPC_MS_MAX, Again, Local;
    /// The same for several VMs, in their order.
    VmStatuses(vms: Vec<VmId>) -> Vec<VmRuntimeStatus>, RPC_MS_MAX, Again, Local;
    /// Console output from an offset on, with its actual start offset. The response is binary, so it is a record.
    ConsoleLog as "Log"(vm: VmId, from: u64) -> (u64, Vec<u8>), RPC_MS_MAX, Again, Local;
    /// Counts of rejected requests.
    RejectedRequests as "Refused" -> RejectionCounts, RPC_MS_MAX, Again, Local;
    /// Blockers for running such a VM now.
    CanRun(spec: VmSpec) -> Vec<Blocker>, CHECK_MS_MAX, Again, Local;
    /// Those of these requirements that the host does not meet, each with the reason.
    Suitability(required: Vec<HostRequirement>) -> HostSuitability, RPC_MS_MAX, Again, Local;
    /// Waits until the changes that have asked before are committed or refused.
    TakeTurn(id: OpId) -> (), TURNS_MS_MAX, Again, Local;
    /// Lets the next change go on.
    EndTurn(id: OpId) -> (), RPC_MS_MAX, Again, Local;
    /// Samples a VM and the link to `to`, for a migration forecast.
    Sample(vm: VmId, to: NodeId) -> Result<MigrationForecastSample, RemoteError>, SAMPLE_MS_MAX, Again, Recent;
    /// Capacity and usage of the node's pools.
    Pools -> Vec<PoolUsage>, RPC_MS_MAX, Again, Local;
    /// The shared pools as the node sees them.
    SharedPools -> Vec<PoolUsage>, RPC_MS_MAX, Again, Local;
    /// Takes the image of a new pool's fence test over, and writes to it.
    TakeOverFenceTest(storage: pollux_state::shared_pool::SharedStorage) -> Result<(), RemoteError>, FENCE_TEST_MS_MAX, Never, Local;
    /// The state of a volume that the node uses.
    Volume(volume: VolumeId) -> Option<LiveVolumeStatus>, RPC_MS_MAX, Again, Local;
    /// The same for several volumes, in their order.
    Volumes(volumes: Vec<VolumeId>) -> Vec<Option<LiveVolumeStatus>>, RPC_MS_MAX, Again, Local;
    /// Adds a directory as a pool, under the proposal ID `op`. Returns the pool and the log index of the change.
    AddPool(op: OpId, name: String, path: String) -> Result<(PoolId, u64), ApiError>, ADD_POOL_MS_MAX, Again, Recent;
    /// The same for a directory that may be in memory.
    AddUnsafePool(op: OpId, name: String, path: String) -> Result<(PoolId, u64), ApiError>, ADD_POOL_MS_MAX, Again, Recent;
    /// Starts verification `op` of a volume's replicas, optionally repairing differences by a majority.
    Verify(op: OpId, volume: VolumeId, repair: bool) -> Result<VerificationView, ApiError>, RPC_MS_MAX, Again, Recent;
    /// The same, with the replica that is right where there is no majority.
    RepairFrom(op: OpId, volume: VolumeId, source: ReplicaId) -> Result<VerificationView, ApiError>, RPC_MS_MAX, Again, Recent;
    /// The progress of a verification.
    Verification(op: OpId) -> Option<VerificationView>, RPC_MS_MAX, Again, Local;
    /// The results of the node's replica comparisons.
    ComparisonResults as "Compared" -> Vec<(VolumeId, ReplicaComparisonSummary)>, RPC_MS_MAX, Again, Local;
    /// The node's guests that are stalled, or have unsaved firmware variables or disconnected NICs, with the reasons.
    VmProblems as "Troubles" -> GuestProblems, RPC_MS_MAX, Again, Local;
    /// Estimates a VM's lockstep overhead with the given secondary.
    ForecastLockstep as "Rehearse"(vm: VmId, with: NodeId) -> Result<EpochForecast, RemoteError>, SAMPLE_MS_MAX, Again, Recent;
    /// Fails a VM over to its secondary, by killing its process or by a planned handover.
    FailOver(vm: VmId, hard: bool) -> Result<(), RemoteError>, RPC_MS_MAX, Never, Recent;
    /// Starts comparing the secondary's copy with the guest.
    VerifySecondary as "Compare"(vm: VmId) -> Result<(), RemoteError>, RPC_MS_MAX, Again, Recent;
    /// Whether such a VM could reach the external network.
    CheckUplinks as "Reach"(spec: VmSpec) -> VmNetworkWarnings, RPC_MS_MAX, Again, Local;
    /// Sends the cluster's CA key to the given node.
    SendCaKey as "GiveKey"(to: NodeId) -> Result<(), RemoteError>, CHECK_MS_MAX, Again, Recent;
    /// Stores the CA key.
    StoreCaKey as "TakeKey"(key: CaKey) -> Result<(), RemoteError>, STORE_KEY_MS_MAX, Again, Local;
    /// Creates the certificate of the HTTPS CA.
    HttpsCaCertificate as "WebAuthority" -> Result<Vec<u8>, RemoteError>, RPC_MS_MAX, Again, Local;
    /// Signs a node's HTTPS certificate.
    SignHttpsCertificate as "SignPort"(request: pollux_auth::HttpsSigningRequest) -> Result<Vec<u8>, RemoteError>, RPC_MS_MAX, Again, Local;
    /// The names and addresses in the node's HTTPS certificate.
    HttpsNames -> Vec<String>, RPC_MS_MAX, Again, Local;
    /// Creates a certificate of the HTTPS CA that is limited to these names and addresses.
    ConstrainedCaCertificate(names: Vec<String>) -> Result<Vec<u8>, RemoteError>, RPC_MS_MAX, Again, Local;
    /// The address of the HTTPS API, or why it is closed.
    HttpsAddress as "Port" -> Result<std::net::SocketAddr, RemoteError>, RPC_MS_MAX, Again, Local;
    /// The latest usage of the host and its guests.
    Usage -> Option<crate::monitoring::usage_history::UsageInterval>, RPC_MS_MAX, Again, Local;
    /// The last hour of usage of a guest, or else of the host.
    UsageHistory as "Past"(vm: Option<VmId>) -> Vec<pollux_api::ResourceUsageSample>, RPC_MS_MAX, Again, Local;
    /// Adds another host's latest usage to the node's history.
    StoreUsage(samples: Vec<(HistorySubject, UsageMean)>) -> (), RPC_MS_MAX, Never, Local;
    /// The periods in the node's history that start at `since` or later.
    StoredUsage(subject: HistorySubject, resolution: Resolution, since: u64) -> Vec<UsageMean>, RPC_MS_MAX, Again, Local;
    /// Starts the job that clones a VM.
    CloneVm(vm: String, request: pollux_api::CloneVm) -> Result<ImportExportJobView, ApiError>, START_JOB_MS_MAX, Never, Recent;
    /// The progress of one of the node's imports, exports or clones.
    Transfer(id: String) -> Result<ImportExportJobView, ApiError>, RPC_MS_MAX, Again, Local;
    /// The mean CPU usage of the host and its guests in the last minutes.
    MeanCpuUsage -> crate::monitoring::usage_history::MeanCpuUsage, RPC_MS_MAX, Again, Local;
    /// Whether the node could listen on this address.
    CheckAddress(address: std::net::SocketAddr) -> Result<(), RemoteError>, RPC_MS_MAX, Again, Local;
    /// Measures the links on which the node sends to another.
    MeasureLinks(to: NodeId) -> Result<Vec<pollux_api::LinkMeasurement>, ApiError>, MEASURE_MS_MAX, Never, Recent;
    /// Measures the node's disks and scans.
    MeasureHost -> Result<pollux_api::HostMeasurement, ApiError>, MEASURE_MS_MAX, Never, Recent;
    /// Snapshots the disks of a running VM.
    Snapshot(taking: SnapshotVolumesRpcRequest) -> Result<SnapshotOutcome, ApiError>, SNAPSHOT_MS_MAX, Never, Recent;
    /// Notifies a guest that its volume has grown.
    Grow(vm: VmId, volume: VolumeId) -> Result<(), RemoteError>, GROW_MS_MAX, Again, Confirmed;
    /// Preserve the current content of this replica for the snapshot of that moment.
    Pin(volume: VolumeId, replica: ReplicaId, moment: u64) -> Result<(), RemoteError>, PIN_MS_MAX, Again, Local;
    /// Hotplugs a device or, if `false`, unplugs it. Returns the log index of the change.
    Plug(vm: VmId, device: HotpluggableDevice, comes: bool) -> Result<u64, ApiError>, PLUG_MS_MAX, Never, Recent;
    /// Ejects an ISO even if the guest has locked the tray. Returns the log index of the change.
    Eject(vm: VmId, iso: HotpluggableDevice) -> Result<u64, ApiError>, PLUG_MS_MAX, Never, Recent;
    /// Whether the node has retained memory of this VM and, if so, can reach its owner.
    RetainedMemory as "Remnant"(vm: VmId) -> Option<bool>, RPC_MS_MAX, Again, Local;
    /// The key and credentials of a repository, if the node has them.
    RepositorySecrets(id: SecretsId) -> Option<crate::node_backups::RepositorySecrets>, RPC_MS_MAX, Again, Local;
    /// A password or the URL of a webhook, if the node has it.
    HostSecret(id: SecretsId) -> Option<pollux_state::notifications::Secret>, RPC_MS_MAX, Again, Local;
    /// Gives the node a new one.
    StoreHostSecret(id: SecretsId, secret: pollux_state::notifications::Secret) -> Result<(), ApiError>, RPC_MS_MAX, Again, Local;
    /// Opens a repository as of this log index.
    CheckRepository(id: RepositoryId, index: u64) -> Result<(), ApiError>, REPOSITORY_MS_MAX, Again, Local;
    /// The same, and finds the hazards of its location there.
    InspectRepository(id: RepositoryId, index: u64) -> Result<Vec<pollux_backup::LocationHazard>, ApiError>, REPOSITORY_MS_MAX, Again, Local;
    /// Finds the hazards of a location that need not have a repository yet.
    LocationHazards(location: String) -> Vec<pollux_backup::LocationHazard>, REPOSITORY_MS_MAX, Again, Recent;
    /// The progress of a backup task that the node runs.
    BackupProgress(task: BackupTaskId) -> Option<pollux_api::BackupTaskProgress>, RPC_MS_MAX, Again, Local;
    /// Asks the guest agent of a restore test.
    ProbeGuest(vm: VmId, probe: GuestProbe) -> Result<GuestProbeReply, RemoteError>, PROBE_MS_MAX, Never, Local;
    /// Injects a fault if it commits. Responds just before it takes effect.
    Inject(order: InjectFaultRpcRequest) -> Result<FaultView, ApiError>, INJECT_MS_MAX, Never, Recent;
    /// Checks whether a fault could be injected.
    CheckFault as "CanBreak"(order: InjectFaultRpcRequest) -> Result<(), ApiError>, RPC_MS_MAX, Again, Recent;
}

/// A hotplug operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HotplugAction {
    Add,
    /// The guest releases the device.
    Remove,
    /// Without asking the guest; only for ISOs.
    ForceEject,
}

/// A VM's runtime status on a node. It embeds the API's JSON types, so that both change together.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VmRuntimeStatus {
    pub(crate) runtime: Option<pollux_api::VmRunStateView>,
    pub(crate) progress: Option<pollux_api::ProgressView>,
    /// Why the guest is stalled although it may run.
    pub(crate) trouble: Option<String>,
    /// The reason why its firmware's variables are not saved.
    pub(crate) unsaved: Option<String>,
    /// Why its NICs are disconnected.
    pub(crate) cut_off: Option<String>,
    /// The findings of their guards.
    pub(crate) guard_drops: Vec<pollux_api::GuardDropView>,
    /// Its addresses, if the guest agent reports them.
    pub(crate) addresses: Option<Vec<String>>,
    /// When the guest agent stopped responding.
    pub(crate) agent_silent_since: Option<u64>,
    /// The number of omitted addresses.
    pub(crate) more_addresses: u64,
    /// The progress of comparing its secondary's copy.
    pub(crate) comparison: Option<pollux_api::MemoryVerifyProgressView>,
    /// It has lost its secondary, and that is not committed yet.
    pub(crate) output_held: bool,
    /// Its lockstep overhead.
    pub(crate) cost: Option<pollux_api::LockstepCost>,
}

impl VmRuntimeStatus {
    /// The status of a VM that has no owner, or whose owner does not respond.
    pub(crate) fn unreported(vm: &Vm) -> Self {
        Self { runtime: vm.phase.owner().is_none().then_some(pollux_api::VmRunStateView::None), ..Self::default() }
    }
}

/// Problems of a node's guests, by VM.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GuestProblems {
    /// Paused by a disk error.
    pub(crate) waits: BTreeMap<VmId, String>,
    /// Their firmware's variables are not saved.
    pub(crate) unsaved: BTreeMap<VmId, String>,
    /// Their NICs are disconnected.
    #[serde(default)]
    pub(crate) cut_off: BTreeMap<VmId, String>,
    /// Stalled by lockstep, now or repeatedly.
    #[serde(default)]
    pub(crate) stalled: BTreeMap<VmId, String>,
    /// Kept by the previous daemon, and this one has failed to resume them so far.
    #[serde(default)]
    pub(crate) not_resumed: BTreeMap<VmId, String>,
    /// The node's clock, in milliseconds since 1970.
    #[serde(default)]
    pub(crate) clock: Option<u64>,
    /// The links on which a peer does not respond.
    #[serde(default)]
    pub(crate) failed_links: Vec<(NodeId, u8)>,
    /// The daemon's panics, if one was recent.
    #[serde(default)]
    pub(crate) panics: Option<ContainedPanics>,
}

/// The panics that a daemon has survived since its start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ContainedPanics {
    pub(crate) count: u64,
    /// The name of a [`pollux_panics::WorkKind`]. Later versions may have more.
    pub(crate) last_work: String,
    pub(crate) last_location: String,
}

/// The key in transit. `Debug` hides it, so that it is never printed by mistake.
#[derive(Serialize, Deserialize)]
pub(crate) struct CaKey(pub(crate) String);

impl fmt::Debug for CaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CaKey(..)")
    }
}

/// A fault to inject into a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InjectFaultRpcRequest {
    /// The permission that the caller has seen.
    pub(crate) permission: OpId,
    pub(crate) kind: FaultKind,
    pub(crate) ms: u64,
    /// The VM that is to be killed.
    #[serde(default)]
    pub(crate) vm: Option<VmId>,
    /// Peers affected by a network fault; empty: all.
    pub(crate) peers: BTreeSet<NodeId>,
    pub(crate) way: FaultWay,
    pub(crate) delay_ms: u32,
    pub(crate) loss_percent: u8,
    pub(crate) storage: StorageFaultTarget,
    pub(crate) ahead_ms: i64,
    pub(crate) restarted_by_caller: bool,
}

/// The volumes to snapshot.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct SnapshotVolumesRpcRequest {
    pub(crate) vm: Option<VmId>,
    pub(crate) volumes: Vec<VolumeId>,
    pub(crate) label: String,
    /// Pools whose replicas can be copied.
    pub(crate) pools: BTreeSet<PoolId>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct SnapshotOutcome {
    pub(crate) frozen: bool,
    pub(crate) pause_ms: u64,
    /// The log index of the change.
    pub(crate) index: u64,
}

/// The state of a volume in use. Travels between daemons as JSON, so that either may be newer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LiveVolumeStatus {
    pub(crate) replicas: Vec<LiveReplicaStatus>,
    /// Number of in-flight requests.
    pub(crate) open: u64,
    /// The reason why the last request failed, until one succeeds.
    pub(crate) trouble: Option<String>,
}

/// The state of a replica, as seen by the node that uses the volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LiveReplicaStatus {
    pub(crate) id: u64,
    pub(crate) sound: bool,
    pub(crate) reached: bool,
    pub(crate) lacks: u64,
    pub(crate) copied: u64,
    pub(crate) why: Option<String>,
}
