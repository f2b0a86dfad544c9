//! The parts of the JSON of `pollux -o json` that faults on purpose and the system tests look at.

use std::collections::BTreeSet;

use serde::Deserialize;

/// `vm show`, `vm list`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Vm {
    /// Its name.
    pub name: String,
    /// `running` or `stopped`: what the user wants.
    pub desired: String,
    /// `stopped`, `running`, `moving` or `arriving`: who has the right to run it.
    pub phase: String,
    /// The node that has.
    pub node: Option<String>,
    /// The time at which `phase` last changed, in milliseconds since 1970.
    pub since: u64,
    /// The node on which it is started.
    pub home: String,
    /// The fencing number.
    pub generation: u64,
    /// The owning node's activity.
    pub runtime: String,
    /// The reason why it stands still although it may run, if it does.
    pub trouble: Option<String>,
    /// The reason why its firmware's variables are not saved, if they are not.
    pub unsaved: Option<String>,
    /// The reason why its network cards are cut off, if any are.
    pub cut_off: Option<String>,
    /// The volume with its firmware's variables.
    pub firmware: Option<String>,
    /// The reason why it does not run, while stopped.
    pub stop_cause: Option<String>,
    /// Attempts to start it that failed in a row.
    pub failed_starts: u32,
    /// The operation under way.
    pub operation: Option<String>,
    /// It is being restarted.
    pub restarting: bool,
    /// `none`, `restart` or `lockstep`.
    pub protection: String,
    /// It is to survive the loss of its host, and would not now.
    #[serde(default)]
    pub at_risk: bool,
    /// Its second node in lockstep.
    pub secondary: Option<Secondary>,
    /// Its addresses, as its own agent tells them.
    #[serde(default)]
    pub addresses: Option<Vec<String>>,
    /// Its network cards.
    pub nics: Vec<Nic>,
    /// Its disks.
    pub disks: Vec<Disk>,
}

/// A network card.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Nic {
    /// Its Ethernet address.
    pub mac: String,
}

/// A disk of a VM.
#[derive(Clone, Debug, Deserialize)]
pub struct Disk {
    /// Its volume.
    pub volume: String,
}

/// The second node of a VM in lockstep.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Secondary {
    /// The node.
    pub node: String,
    /// It would take the VM over.
    pub protects: bool,
    /// It is being replaced.
    pub leaves: bool,
    /// The node that is being copied to for that.
    #[serde(default)]
    pub successor: Option<String>,
    /// Its costs.
    #[serde(default)]
    pub cost: Option<Cost>,
}

/// Costs of lockstep for a guest.
#[derive(Clone, Debug, Deserialize)]
pub struct Cost {
    /// So often it stands still in ten seconds.
    pub epochs_per_10_s: u32,
}

impl Vm {
    /// The node that has the right to run it.
    ///
    /// # Panics
    /// If none has.
    #[must_use]
    pub fn on(&self) -> &str {
        self.node.as_deref().unwrap_or_else(|| panic!("no node has the right to run {}: {self:?}", self.name))
    }
}

/// `op show`, `op list`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
pub struct Operation {
    /// Its id.
    pub id: String,
    /// `migrate`, `move-volume` or `drain`.
    pub kind: String,
    /// Its subject: a VM, volume or node.
    pub vm: String,
    /// The source.
    pub from: String,
    /// The target.
    pub to: String,
    /// `queued`, `moving`, `arriving` or `ended`.
    pub phase: String,
    /// `succeeded`, `failed` or `cancelled`, once it has ended.
    pub result: Option<String>,
    /// The reason why it failed.
    pub reason: Option<String>,
    /// Its cost.
    pub report: Option<Report>,
    /// Its progress.
    pub progress: Option<Progress>,
}

impl Operation {
    /// It ended in this result.
    #[must_use]
    pub fn is(&self, result: &str) -> bool {
        self.result.as_deref() == Some(result)
    }
}

/// The cost of a move.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct Report {
    /// Passes over memory.
    pub rounds: u32,
    /// Bytes on the wire.
    pub wire_bytes: u64,
    /// From pause to continue.
    pub pause_ms: u64,
    /// The guest's slowdown, in percent.
    pub throttle_percent: u8,
}

/// `vm migrate --dry-run`.
#[derive(Clone, Debug, Deserialize)]
pub struct Preflight {
    /// The nodes that were asked about.
    pub targets: Vec<Target>,
}

/// One of them.
#[derive(Clone, Debug, Deserialize)]
pub struct Target {
    /// Its name.
    pub node: String,
    /// Nothing stands in the way.
    pub fits: bool,
    /// Its expected cost.
    pub forecast: Option<Forecast>,
    /// The moves of its volumes.
    pub disks: Vec<DiskMove>,
}

/// The move of a volume with its VM.
#[derive(Clone, Debug, Deserialize)]
pub struct DiskMove {
    /// Its name.
    pub volume: String,
    /// The place of the replica that goes.
    pub from: Option<String>,
    /// Bytes to copy.
    pub copy_bytes: Option<u64>,
}

/// The expected cost of a move.
#[derive(Clone, Debug, Deserialize)]
pub struct Forecast {
    /// It comes to an end.
    pub converges: bool,
    /// Passes over memory.
    pub rounds: u32,
    /// The pause.
    pub blackout_ms: u64,
    /// Memory in use.
    pub memory_bytes: u64,
    /// The speed of copying.
    pub copy_bytes_per_s: u64,
}

/// The progress of a move.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct Progress {
    /// `mirroring`, `comparing`, `preparing`, `copying`, `switching` or `arriving`.
    pub phase: String,
    /// The number of the pass over memory.
    pub round: u32,
    /// Bytes that were sent.
    pub sent_bytes: u64,
}

/// The result at the end of `vm migrate`, `op watch` and `op cancel`.
#[derive(Clone, Debug, Deserialize)]
pub struct Ended {
    /// The operation's id.
    pub operation: String,
    /// The operation's result.
    pub result: Option<String>,
    /// The reason why it failed.
    pub reason: Option<String>,
    /// Its cost.
    pub report: Option<Report>,
}

/// `cluster status`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Cluster {
    /// Its identity.
    pub id: String,
    /// The node that says so.
    pub answered_by: String,
    /// Nothing is wrong.
    pub healthy: bool,
    /// The node that leads.
    pub leader: Option<String>,
    /// Changes are possible.
    pub quorum: bool,
    /// The nodes that vote.
    pub voters: Vec<String>,
    /// The level that all nodes understand.
    pub level: u32,
    /// All nodes.
    pub nodes: Vec<Node>,
    /// The problems.
    pub problems: Vec<Problem>,
    /// The last failovers that worked.
    #[serde(default)]
    pub failovers: Failovers,
}

/// The last failover of each kind.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Failovers {
    /// A VM went on at its second node.
    pub lockstep: Option<Failover>,
    /// A VM was restarted on another node.
    pub restart: Option<Failover>,
}

/// A failover. Its parts follow each other, in milliseconds.
#[derive(Clone, Debug, Deserialize)]
pub struct Failover {
    /// The VM.
    pub vm: String,
    /// The node that fell silent.
    pub from: String,
    /// The time at which the VM was heard again, in milliseconds since 1970.
    pub at: u64,
    /// Silence of that node until another one acted on it.
    pub noticed_ms: u32,
    /// From then until the log had decided.
    pub decided_ms: u32,
    /// From then until the guest ran, or began to boot.
    pub started_ms: u32,
    /// From then until its first frame left.
    pub heard_ms: Option<u32>,
}

/// Something that is wrong.
#[derive(Clone, Debug, Deserialize)]
pub struct Problem {
    /// Its description.
    pub what: String,
    /// Its remedy.
    pub todo: String,
}

impl Problem {
    /// True for the warning that a pool is nearly full. A lab's pools share the disk of its machine, and a tenth of that is plenty for them.
    #[must_use]
    pub fn is_low_pool(&self) -> bool {
        self.what.starts_with("pool ") && self.what.contains(" is nearly full ")
    }
}

/// `node show`, `node list`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// The address on which its daemon listens.
    pub address: String,
    /// The number of its daemon's life.
    pub incarnation: u64,
    /// `alive`, `suspect`, `down` or `unknown`.
    pub health: String,
    /// `ok`, `low`, `failed` or `unknown`: its log.
    pub log: String,
    /// It is being emptied, or is to stay empty.
    pub drain: Option<serde_json::Value>,
    /// Its labels.
    #[serde(default)]
    pub labels: Vec<String>,
}

/// `events`.
#[derive(Clone, Debug, Deserialize)]
pub struct Happened {
    /// The position from which to go on.
    pub cursor: u64,
    /// Number of events that could not be told.
    pub missed: u64,
    /// The events.
    pub events: Vec<Event>,
}

/// One of them.
#[derive(Clone, Debug, Deserialize)]
pub struct Event {
    /// Rises by one with each.
    pub number: u64,
    /// The operation that it is part of.
    pub operation: Option<String>,
    /// Its description.
    pub text: String,
}

/// `vm why`.
#[derive(Clone, Debug, Deserialize)]
pub struct Why {
    /// The event that put it there.
    pub because: Option<Event>,
    /// Its last move.
    pub last_move: Option<Operation>,
    /// Every node.
    pub nodes: Vec<Place>,
}

/// A node as a place for a VM.
#[derive(Clone, Debug, Deserialize)]
pub struct Place {
    /// The node.
    pub node: String,
    /// The VM is there.
    pub here: bool,
    /// It could be.
    pub fits: bool,
    /// The reasons against it.
    pub obstacles: Vec<Obstacle>,
}

/// A reason why a VM cannot be somewhere.
#[derive(Clone, Debug, Deserialize)]
pub struct Obstacle {
    /// Its subject.
    pub about: String,
    /// Its description.
    pub what: String,
}

/// The message that every failure leaves on standard error.
#[derive(Clone, Debug, Deserialize)]
pub struct Complaint {
    /// The failure.
    pub error: String,
    /// The remedy.
    pub todo: String,
    /// The same number the process ended with.
    pub exit_code: i32,
}

/// `volume show`, `volume list`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Volume {
    /// Its number.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// `ready`, `degraded`, ...
    pub health: String,
    /// The fencing number.
    pub generation: u64,
    /// Its copies.
    pub replicas: Vec<Replica>,
    /// A replica on its way elsewhere.
    #[serde(rename = "move")]
    pub moving: Option<Moving>,
    /// The result of the last comparison of its replicas.
    pub compared: Option<Compared>,
}

impl Volume {
    /// The nodes of the in-sync set.
    #[must_use]
    pub fn in_sync(&self) -> BTreeSet<&str> {
        self.replicas.iter().filter(|it| it.in_sync).map(|it| it.node.as_str()).collect()
    }
}

/// The result of a comparison.
#[derive(Clone, Debug, Deserialize)]
pub struct Compared {
    /// `verify` or `scrub`.
    pub by: String,
    /// All of it was compared.
    pub whole: bool,
    /// Bytes that were not compared.
    pub left_out_bytes: u64,
    /// The replicas that differ.
    pub differs: Vec<Differing>,
}

/// A replica that differs.
#[derive(Clone, Debug, Deserialize)]
pub struct Differing {
    /// Its pool, as `NODE:POOL`.
    pub place: String,
    /// Bytes of the pieces in which it does.
    pub bytes: u64,
    /// The beginning of the first of them.
    pub first: u64,
}

/// A replica that takes another's place.
#[derive(Clone, Debug, Deserialize)]
pub struct Moving {
    /// `copying`, `comparing` or `kept`.
    pub phase: String,
}

/// One copy of it.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Replica {
    /// Its number.
    pub id: u64,
    /// Its node.
    pub node: String,
    /// Its pool, as `NODE:POOL`.
    pub place: String,
    /// The reason why it does not count, if it does not.
    pub why: Option<String>,
    /// It is in the in-sync set.
    pub in_sync: bool,
    /// Bytes that it lacks, as far as anybody knows.
    pub lacks_bytes: Option<u64>,
}
