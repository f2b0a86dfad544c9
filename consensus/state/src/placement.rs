//! The scheduler: the only place that decides on which node a VM can run, for creating, restarting, draining and
//! balancing. It also explains why a node is unsuitable.
//!
//! Pure, and based on the log. A host's current files, bridges, firmware and CPU models are checked on that host before
//! anything happens; a [`Rehearsal`] gets them as [`HostFacts`]. A [`VmScheduler`] is built from one state; each decision
//! is entered into it, so that the next one takes it into account.

mod compatibility;
mod failover;
mod host_facts;
mod lasting_exposure;
mod memory_budget;
mod racks;
mod rehearsal;
mod remedy;
mod secondaries;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};

use strum::IntoStaticStr;

use self::memory_budget::base_share_mib;
use crate::{
    ClusterState,
    feature_level::MEMORY_BUDGETS_SINCE,
    id::{Incarnation, NodeId, ReplicaId, VmId, VolumeId},
    node::Node,
    vm::{AffinityRules, DesiredVmState, Nic, Vm, VmSpec},
    volume::Volume,
};

pub use compatibility::live_blockers;
pub use failover::{FailoverPlan, Obstacle, ObstacleKind};
pub use host_facts::{HostFacts, HostRequirement};
pub use memory_budget::{MemoryBudget, pair_share_mib};
pub use racks::RackRisk;
pub use rehearsal::{Circumstances, Rehearsal};
pub use remedy::Remedy;
pub use secondaries::{candidate_has_replicas, secondary_candidates};

/// vCPUs per host CPU at which the host counts as full: most guests are idle most of the time.
const VCPUS_PER_CPU: u64 = 4;
/// Memory that QEMU needs for each guest beyond the guest's own, in MiB.
const QEMU_OVERHEAD_MIB: u64 = 128;

/// The kinds of reasons why a VM cannot be on a node. The API uses their names in lower case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum PlacementBlockerKind {
    /// The node runs no VMs.
    Witness,
    /// The node's daemon is unresponsive, or never started.
    Peer,
    /// The node is being drained.
    Drain,
    /// An affinity rule restricts the VM to other nodes.
    #[strum(serialize = "wish")]
    Affinity,
    /// An affinity rule requires a label that the node lacks.
    Label,
    /// A VM with anti-affinity to this one is there.
    Apart,
    /// A VM with affinity to this one is elsewhere.
    Together,
    /// The node has no QEMU, or another build of it.
    Qemu,
    /// The node does not meet a [`HostRequirement`] of the VM.
    Host,
    /// No node has a volume of the VM in sync.
    Volume,
    /// The node lacks memory.
    Memory,
    /// The writes of the running guest cannot be tracked.
    Tracking,
    /// The CPUs differ.
    Cpu,
    /// The TSC frequencies differ.
    Tsc,
    /// The UEFI firmware differs.
    Firmware,
}

/// A reason why a VM cannot be on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementBlocker {
    pub kind: PlacementBlockerKind,
    /// A human-readable reason.
    pub message: String,
}

/// A VM for which the scheduler picks a node.
#[derive(Debug, Clone, Copy)]
pub struct VmToPlace<'a> {
    /// Its id; `None` if it is about to be created.
    pub id: Option<VmId>,
    pub spec: &'a VmSpec,
    pub placement: &'a AffinityRules,
}

impl<'a> From<&'a Vm> for VmToPlace<'a> {
    fn from(vm: &'a Vm) -> Self {
        Self { id: Some(vm.id), spec: &vm.spec, placement: &vm.placement }
    }
}

/// One VM that moves to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedMigration {
    pub vm: VmId,
    pub from: NodeId,
    pub to: NodeId,
}

/// The suitability of a node for a VM. Lower is better, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NodeRank {
    missing_capabilities: usize,
    /// Keys in a TPM are sealed to the firmware that the guest last booted with.
    other_firmware: bool,
    /// False for its secondary.
    needs_copy: bool,
    loses_protection: bool,
    remote_volumes: usize,
    rack_conflicts: usize,
    full_percent: u64,
    node: NodeId,
}

/// The resources that VMs take on a node.
#[derive(Debug, Clone, Copy, Default)]
struct Allocation {
    mib: u64,
    /// The shares of lockstep pairs in the daemon's memory budget.
    pairs_mib: u64,
    /// The part of `mib` that this scheduler has assigned, and that the host's report cannot include.
    arriving_mib: u64,
    vcpus: u64,
}

impl Allocation {
    fn add(&mut self, spec: &VmSpec) {
        self.mib += needed_mib(spec);
        self.vcpus += u64::from(spec.vcpus);
    }

    fn remove(&mut self, spec: &VmSpec) {
        self.mib = self.mib.saturating_sub(needed_mib(spec));
        self.vcpus = self.vcpus.saturating_sub(u64::from(spec.vcpus));
    }
}

/// The locations of all VMs, and the free capacity of each node.
#[derive(Debug, Clone)]
pub struct VmScheduler<'a> {
    state: &'a ClusterState,
    facts: &'a HostFacts,
    unresponsive: BTreeSet<NodeId>,
    allocated: BTreeMap<NodeId, Allocation>,
    /// The VMs that this scheduler has placed elsewhere than the state has them.
    assigned: BTreeMap<VmId, NodeId>,
    /// The targets of active and queued migrations.
    destination: BTreeMap<VmId, NodeId>,
    /// Symmetric: a rule of either VM binds both.
    anti_affinity: BTreeMap<VmId, BTreeSet<VmId>>,
    affinity: BTreeMap<VmId, BTreeSet<VmId>>,
}

impl<'a> VmScheduler<'a> {
    /// A scheduler for `state`, given the set of unresponsive nodes.
    #[must_use]
    pub fn new(state: &'a ClusterState, unresponsive: BTreeSet<NodeId>) -> Self {
        let mut allocated = BTreeMap::<NodeId, Allocation>::new();
        let mut anti_affinity = BTreeMap::new();
        let mut affinity = BTreeMap::new();
        // A queued or active migration already reserves capacity on its target.
        let mut destination: BTreeMap<VmId, NodeId> =
            state.queued_operations().filter_map(|operation| operation.kind.vm_migration()).collect();
        for vm in state.vms.values() {
            // Unlike `phase`, `display_phase` also shows a migration in lockstep.
            if let Some((_, _, to)) = vm.display_phase().migration() {
                destination.insert(vm.id, to.node);
            }
            for node in occupied_nodes(vm, destination.get(&vm.id).copied()) {
                allocated.entry(node).or_default().add(largest_spec(vm));
            }
            // During an upgrade to this level, the hosts must take the VMs that they took before it.
            if state.level >= MEMORY_BUDGETS_SINCE {
                for node in state.reserving_nodes(vm, destination.get(&vm.id).copied()) {
                    allocated.entry(node).or_default().pairs_mib += pair_share_mib(&vm.spec);
                }
            }
            // An affinity rule is stored with one VM, but binds both.
            insert_symmetric(&mut anti_affinity, vm.id, &vm.placement.apart_from);
            insert_symmetric(&mut affinity, vm.id, &vm.placement.together_with);
        }
        let facts = HostFacts::NONE;
        Self { state, facts, unresponsive, allocated, assigned: BTreeMap::new(), destination, anti_affinity, affinity }
    }

    /// Makes it consider what the hosts have reported.
    #[must_use]
    pub fn with_facts(self, facts: &'a HostFacts) -> Self {
        Self { facts, ..self }
    }

    /// The target of `vm`'s migration, if one is active or queued.
    #[must_use]
    pub fn destination(&self, vm: VmId) -> Option<NodeId> {
        self.destination.get(&vm).copied()
    }

    /// All blockers for `guest` on `node` that are known from the cluster state.
    #[must_use]
    pub fn blockers(&self, guest: VmToPlace<'_>, node: &Node) -> Vec<PlacementBlocker> {
        let name = &node.name;
        // A witness can never run a VM, so further reasons would only mislead.
        if node.witness {
            let message = format!("{name} is a witness: it votes, and runs no VMs");
            return Vec::from([PlacementBlocker { kind: PlacementBlockerKind::Witness, message }]);
        }

        // The order matters: an explanation shows only the first blocker.
        let checks = [
            (PlacementBlockerKind::Peer, self.check_daemon(node)),
            (PlacementBlockerKind::Drain, check_drain(node)),
            (PlacementBlockerKind::Affinity, check_allowed_nodes(guest.placement, node)),
            (PlacementBlockerKind::Label, check_labels(guest.placement, node)),
            (PlacementBlockerKind::Apart, self.check_apart(guest, node)),
            (PlacementBlockerKind::Together, self.check_together(guest, node)),
            (PlacementBlockerKind::Qemu, check_has_qemu(node)),
            (PlacementBlockerKind::Host, self.facts.start_blocker(node, guest.spec)),
            (PlacementBlockerKind::Volume, self.check_volumes(guest.spec)),
            (PlacementBlockerKind::Memory, self.check_memory(guest, node)),
        ];
        let mut blockers = Vec::new();
        for (kind, objection) in checks {
            if let Some(message) = objection {
                blockers.push(PlacementBlocker { kind, message });
            }
        }
        blockers
    }

    /// Like the other `check_` functions, this returns the message of a blocker, or `None` if there is none.
    fn check_daemon(&self, node: &Node) -> Option<String> {
        let name = &node.name;
        // A node that has joined keeps the default incarnation until its daemon first starts.
        if node.incarnation == Incarnation::default() {
            Some(format!("the daemon of {name} has never been started"))
        } else if self.unresponsive.contains(&node.id) {
            Some(format!("{name} is not responding"))
        } else {
            None
        }
    }

    fn check_apart(&self, guest: VmToPlace<'_>, node: &Node) -> Option<String> {
        let is_there_or_coming = |vm: VmId| self.location(vm) == Some(node.id) || self.destination(vm) == Some(node.id);
        let other = related_vms(&self.anti_affinity, guest.id, &guest.placement.apart_from)
            .find(|vm| is_there_or_coming(*vm) && self.is_bound_by(guest, *vm))?;
        let is = if self.assigned.contains_key(&other) { "would be" } else { "is" };
        Some(format!("it must run apart from VM {}, which {is} on {}", self.vm_name(other), node.name))
    }

    fn check_together(&self, guest: VmToPlace<'_>, node: &Node) -> Option<String> {
        // A partner on a drained or unresponsive node has to leave too. If it counted, neither could go first.
        let stays_elsewhere =
            |vm: &VmId| self.location(*vm).is_some_and(|location| location != node.id && !self.is_vacating(location));
        let other = related_vms(&self.affinity, guest.id, &guest.placement.together_with)
            .find(|vm| stays_elsewhere(vm) && self.is_bound_by(guest, *vm))?;
        Some(format!("it must run together with VM {}, which is not on {}", self.vm_name(other), node.name))
    }

    /// A stopped partner counts at its home, but never keeps a guest from running. It gets another home when it starts.
    fn is_bound_by(&self, guest: VmToPlace<'_>, partner: VmId) -> bool {
        let needs_a_host = |vm: &Vm| vm.phase.owner().is_none() || self.unresponsive.contains(&vm.location());
        self.state.vms.get(&partner).is_some_and(uses_resources) || !self.existing_vm(guest).is_some_and(needs_a_host)
    }

    fn check_volumes(&self, spec: &VmSpec) -> Option<String> {
        let volume = spec.disks.iter().find_map(|disk| self.unreachable_volume(disk.volume))?;
        Some(format!("no healthy node has volume {volume} in sync"))
    }

    /// The message of a blocker if `node` lacks unallocated memory for `guest`; `None` if it fits.
    fn check_memory(&self, guest: VmToPlace<'_>, node: &Node) -> Option<String> {
        let mut needed = needed_mib(self.existing_vm(guest).map_or(guest.spec, largest_spec));
        // VMs that must share its node and have to migrate too need capacity there as well.
        for id in related_vms(&self.affinity, guest.id, &guest.placement.together_with) {
            // A node is vacating if it is being drained or is unresponsive.
            let has_to_migrate = self.location(id).is_some_and(|location| self.is_vacating(location));
            if has_to_migrate
                && self.is_bound_by(guest, id)
                && let Some(vm) = self.state.vms.get(&id)
            {
                needed = needed.saturating_add(needed_mib(largest_spec(vm)));
            }
        }
        let free = self.free_mib(node);
        let available = self.available_mib(node);
        if needed <= free.min(available) {
            return None;
        }

        // A VM may stay where it is, and the memory of its secondary's copy or of its migration is already counted.
        let is_counted = |vm: &Vm| uses_resources(vm) || self.assigned.contains_key(&vm.id);
        let is_there =
            |vm: &Vm| (is_counted(vm) && self.location(vm.id) == Some(node.id)) || self.has_reserved(vm, node.id);
        if self.existing_vm(guest).is_some_and(is_there) {
            None
        } else if needed > free {
            Some(format!("{} has {free} MiB of unallocated memory, and the VM needs {needed}", node.name))
        } else {
            // The figure changes by the second, and would make a new problem of each report.
            Some(format!(
                "{} has too little memory available, although enough of it is not allocated to VMs",
                node.name
            ))
        }
    }

    /// The memory that one more guest could really get on `node`, as far as the host has reported it, in MiB.
    fn available_mib(&self, node: &Node) -> u64 {
        let Some(&reported) = self.facts.available_mib.get(&node.id) else { return u64::MAX };
        let for_all = reported.saturating_mul(self.state.settings.memory_overcommit_percent().into()) / 100;
        for_all.saturating_sub(self.allocation(node).arriving_mib).min(reported)
    }

    /// True if the state counts `vm` on `node`, although it does not run there.
    fn has_reserved(&self, vm: &Vm, node: NodeId) -> bool {
        node != vm.location() && occupied_nodes(vm, self.destination(vm.id)).any(|occupied| occupied == node)
    }

    fn vm_name(&self, id: VmId) -> String {
        match self.state.vms.get(&id) {
            Some(vm) => vm.spec.name.clone(),
            None => format!("{id}"),
        }
    }

    /// The state's record of `guest`; `None` if it is about to be created.
    fn existing_vm(&self, guest: VmToPlace<'_>) -> Option<&'a Vm> {
        self.state.vms.get(&guest.id?)
    }

    /// True if `node` is the secondary of `guest`, and would take it without a copy.
    fn swaps_roles(&self, guest: VmToPlace<'_>, node: NodeId) -> bool {
        self.existing_vm(guest).is_some_and(|vm| self.state.migration_swaps_roles(vm, node))
    }

    /// The best node for `guest` that has no blocker, other than `except`. In order of weight, it lacks the fewest
    /// capabilities, has the firmware that the guest's TPM knows, is its secondary, keeps it protected, has most of its
    /// volumes, is in a suitable rack, and has the most free memory and CPUs.
    #[must_use]
    pub fn best_node(&self, guest: VmToPlace<'_>, except: Option<NodeId>) -> Option<NodeId> {
        // No other host can beat one that has a volume and lacks nothing, so usually only those few are examined.
        let likely_ids = self.nodes_with_data_of(guest);
        let likely_nodes = likely_ids.iter().filter_map(|node| self.state.nodes.get(node));
        if let Some(rank) = self.ranks(guest, except, likely_nodes).min() {
            // These three weigh more than local volumes, so a host without any data could still win on one of them. The
            // firmware matters because keys in a TPM are sealed to it.
            let lacks_nothing = rank.missing_capabilities == 0 && !rank.other_firmware && !rank.loses_protection;
            let has_a_volume = rank.remote_volumes < guest.spec.disks.len();
            if lacks_nothing && has_a_volume {
                return Some(rank.node);
            }
        }

        let best = self.ranks(guest, except, self.state.hosts()).min()?;
        Some(best.node)
    }

    /// The nodes that already have data of `guest`: an in-sync replica of one of its volumes or, as its secondary, a
    /// copy of its memory.
    fn nodes_with_data_of(&self, guest: VmToPlace<'_>) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for volume in self.state.volumes_of(guest.spec) {
            nodes.extend(volume.in_sync.iter().filter_map(|replica| self.state.node_of_replica(volume, *replica)));
        }
        if let Some(vm) = self.existing_vm(guest)
            && let Some(pair) = &vm.pair
        {
            nodes.insert(pair.secondary.node);
        }
        nodes
    }

    /// All suitable nodes for `guest`, the best first.
    #[must_use]
    pub fn ranked(&self, guest: VmToPlace<'_>, except: Option<NodeId>) -> Vec<NodeId> {
        let mut ranks: Vec<NodeRank> = self.ranks(guest, except, self.state.hosts()).collect();
        ranks.sort_unstable();
        ranks.into_iter().map(|rank| rank.node).collect()
    }

    /// The suitable node in `among` with the smallest share of its memory assigned, for a VM whose volumes will follow
    /// it. Missing capabilities and rack conflicts weigh more than that share. Stopped VMs count, because they start
    /// where they are.
    #[must_use]
    pub fn emptiest_node(&self, guest: VmToPlace<'_>, among: &BTreeSet<NodeId>) -> Option<NodeId> {
        let mut assigned = BTreeMap::<NodeId, u64>::new();
        for vm in self.state.vms.values() {
            *assigned.entry(vm.location()).or_default() += needed_mib(&vm.spec);
        }
        // The share includes the new VM, so that a small empty host does not beat a large one that is almost empty.
        let parts_per_million = |node: NodeId| {
            let mib = assigned.get(&node).copied().unwrap_or_default().saturating_add(needed_mib(guest.spec));
            let capacity = self.state.nodes.get(&node).map_or(0, capacity_mib);
            mib.saturating_mul(1_000_000) / capacity.max(1)
        };

        let ranks = self.ranks(guest, None, self.state.hosts().filter(|node| among.contains(&node.id)));
        // The usual order would favour nodes that have the volumes, which is pointless if they follow the VM.
        let best =
            ranks.min_by_key(|rank| (rank.missing_capabilities, rank.rack_conflicts, parts_per_million(rank.node)));
        best.map(|rank| rank.node)
    }

    /// The ranks of those `nodes` that have no blocker for `guest`, other than `except`. A lower rank is better, and
    /// its earlier fields weigh more.
    fn ranks(
        &self,
        guest: VmToPlace<'_>,
        except: Option<NodeId>,
        nodes: impl Iterator<Item = &'a Node>,
    ) -> impl Iterator<Item = NodeRank> {
        let firmware = move |node: &'a Node| node.capabilities.firmware(guest.spec.secure_boot);
        // Keys in a TPM are sealed to the firmware that the guest last booted with, so such a guest prefers the same
        // build.
        let last_host = match guest.id {
            Some(vm) if guest.spec.tpm().is_some() => self.location(vm).and_then(|node| self.state.nodes.get(&node)),
            Some(_) | None => None,
        };
        // Only a VM whose secondary has a complete copy has lockstep protection to lose by migrating.
        let protected_vm = self.existing_vm(guest).filter(|vm| vm.has_synced_secondary());

        let is_suitable = move |node: &&Node| {
            Some(node.id) != except && !self.unresponsive.contains(&node.id) && self.blockers(guest, node).is_empty()
        };
        nodes.filter(is_suitable).map(move |node| NodeRank {
            // What a host lacked when its daemon started, such as a bridge, is no blocker: it may have that by now.
            missing_capabilities: missing_capabilities(guest.spec, node)
                + usize::from(self.state.lacks_storage_path(guest.spec, node.id)),
            other_firmware: last_host.is_some_and(|last_host| firmware(last_host) != firmware(node)),
            // Its secondary has the guest's memory already, so the two nodes only swap roles.
            needs_copy: !self.swaps_roles(guest, node.id),
            loses_protection: protected_vm.is_some_and(|vm| !self.state.can_migrate_protected(vm, node.id)),
            remote_volumes: self.volumes_elsewhere(guest.spec, node.id),
            rack_conflicts: self.rack_conflicts(guest, node),
            full_percent: self.allocated_percent(node).max(self.cpu_percent(node)),
            node: node.id,
        })
    }

    /// The nodes to which `vm` can live-migrate from `from`, the best first.
    #[must_use]
    pub fn ranked_live(&self, vm: &Vm, from: NodeId) -> Vec<NodeId> {
        let mut ranked = self.ranked(vm.into(), Some(from));
        ranked.retain(|to| self.live_blockers(vm, from, *to).is_empty());
        ranked
    }

    /// The blockers of a live migration of `vm`: differences between the two hosts, and a memory budget that is too
    /// small for its pair.
    #[must_use]
    pub fn live_blockers(&self, vm: &Vm, from: NodeId, to: NodeId) -> Vec<PlacementBlocker> {
        let Some(from) = self.state.nodes.get(&from) else { return Vec::new() };
        let Some(to) = self.state.nodes.get(&to) else { return Vec::new() };
        let mut blockers = live_blockers(self.state, vm, from, to);
        if vm.pair.is_some()
            && let Err(refusal) = self.state.check_pair_share(vm, to.id)
        {
            blockers.push(PlacementBlocker { kind: PlacementBlockerKind::Memory, message: format!("{refusal}") });
        }
        blockers
    }

    /// Counts `vm` on `to` from here on, so that later decisions see the capacity that it takes. The cluster state
    /// stays as it is.
    pub fn assign(&mut self, vm: &Vm, to: NodeId) {
        let spec = largest_spec(vm);
        match self.assigned.insert(vm.id, to) {
            Some(before) if !self.has_reserved(vm, before) => {
                let allocation = self.allocated.entry(before).or_default();
                allocation.remove(spec);
                allocation.arriving_mib -= needed_mib(spec);
            }
            None if uses_resources(vm) => self.allocated.entry(vm.location()).or_default().remove(spec),
            // It keeps what it has reserved, and a VM that neither runs nor should run was not counted.
            Some(_) | None => {}
        }
        if !self.has_reserved(vm, to) {
            let allocation = self.allocated.entry(to).or_default();
            allocation.add(spec);
            allocation.arriving_mib += needed_mib(spec);
        }
    }

    /// The blocker on the node that comes closest to being suitable for `guest`.
    #[must_use]
    pub fn explain_no_fit(&self, guest: VmToPlace<'_>, except: Option<NodeId>) -> String {
        explain(self.nearest_blocker(guest, except).map(|(_, blocker)| blocker))
    }

    fn nearest_blocker(&self, guest: VmToPlace<'_>, except: Option<NodeId>) -> Option<(NodeId, PlacementBlocker)> {
        let others = self.state.hosts().filter(|node| Some(node.id) != except);
        nearest(others.map(|node| (node.id, self.blockers(guest, node))))
    }

    /// Tells users why `vm` cannot live-migrate from `from`: the first blocker on the host that has the fewest.
    #[must_use]
    pub fn explain_no_live_fit(&self, vm: &Vm, from: NodeId) -> String {
        let others = self.state.hosts().filter(|node| node.id != from);
        let nearest = nearest(others.map(|node| {
            let mut blockers = self.blockers(vm.into(), node);
            blockers.extend(self.live_blockers(vm, from, node.id));
            (node.id, blockers)
        }));
        explain(nearest.map(|(_, blocker)| blocker))
    }

    /// The node on which `vm` runs or starts, after the assignments so far.
    #[must_use]
    pub fn location(&self, vm: VmId) -> Option<NodeId> {
        self.assigned.get(&vm).copied().or_else(|| self.state.vms.get(&vm).map(Vm::location))
    }

    fn allocation(&self, node: &Node) -> Allocation {
        self.allocated.get(&node.id).copied().unwrap_or_default()
    }

    /// Memory of `node` that is neither allocated to guests nor reserved by its daemon, in MiB.
    #[must_use]
    pub fn free_mib(&self, node: &Node) -> u64 {
        let allocation = self.allocation(node);
        self.state.allocatable_mib(node).saturating_sub(allocation.mib + allocation.pairs_mib)
    }

    /// The allocated share of a node's memory, in percent.
    #[must_use]
    pub fn allocated_percent(&self, node: &Node) -> u64 {
        let allocated = self.allocation(node).mib;
        100 * allocated / capacity_mib(node).max(1)
    }

    /// The allocated share of a node's CPUs, in percent, for mostly idle guests. A host that does not report its CPUs
    /// counts as having enough.
    fn cpu_percent(&self, node: &Node) -> u64 {
        let capacity = VCPUS_PER_CPU * u64::from(node.capabilities.processors);
        if capacity == 0 {
            return 0;
        }
        100 * self.allocation(node).vcpus / capacity
    }

    /// The name of the volume, if all of its in-sync replicas are on unresponsive nodes.
    fn unreachable_volume(&self, volume: VolumeId) -> Option<&str> {
        let volume = self.state.volumes.get(&volume)?;
        let is_reachable = |replica: ReplicaId| self.state.is_replica_up(volume, replica, &self.unresponsive);
        let is_usable = match volume.rewound_replica() {
            // A takeover has rewound this replica to the last epoch. The others still have the writes that were undone,
            // so nobody starts from them (safety rule 13).
            Some(rewound) => is_reachable(rewound),
            None => volume.in_sync.iter().copied().any(is_reachable),
        };
        if is_usable { None } else { Some(&volume.name) }
    }

    /// True if the node's VMs are leaving it one after the other: those that are still there do not bind others to it.
    fn is_vacating(&self, node: NodeId) -> bool {
        self.unresponsive.contains(&node) || self.state.nodes.get(&node).is_none_or(|node| node.drain.is_some())
    }

    /// The number of its volumes that have no in-sync replica on `node`.
    fn volumes_elsewhere(&self, spec: &VmSpec, node: NodeId) -> usize {
        let is_local =
            |volume: &Volume| volume.in_sync.iter().any(|id| self.state.node_of_replica(volume, *id) == Some(node));
        self.state.volumes_of(spec).filter(|volume| !is_local(volume)).count()
    }
}

fn check_drain(node: &Node) -> Option<String> {
    let name = &node.name;
    let reason = &node.drain.as_ref()?.spec.reason;
    let why = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    Some(format!("{name} is being drained{why}; `pollux node undrain {name}` returns it to service"))
}

fn check_allowed_nodes(rules: &AffinityRules, node: &Node) -> Option<String> {
    if rules.nodes.is_empty() || rules.nodes.contains(&node.id) {
        return None;
    }
    Some(format!("its affinity rules exclude {}", node.name))
}

fn check_labels(rules: &AffinityRules, node: &Node) -> Option<String> {
    let label = rules.labels.difference(&node.labels).next()?;
    Some(format!("{} has no label {label}", node.name))
}

fn check_has_qemu(node: &Node) -> Option<String> {
    // A node that has never started has reported nothing yet.
    if !node.capabilities.qemu.is_empty() || node.incarnation == Incarnation::default() {
        return None;
    }
    Some(format!("{} has no QEMU", node.name))
}

/// The node that has the fewest blockers, with its first. Of equals it is a drained one, which one command returns.
fn nearest(nodes: impl Iterator<Item = (NodeId, Vec<PlacementBlocker>)>) -> Option<(NodeId, PlacementBlocker)> {
    let is_drain = |first: &PlacementBlocker| first.kind == PlacementBlockerKind::Drain;
    let (node, blockers) =
        nodes.min_by_key(|(_, blockers)| (blockers.len(), !blockers.first().is_some_and(is_drain)))?;
    Some((node, blockers.into_iter().next()?))
}

fn explain(nearest: Option<PlacementBlocker>) -> String {
    nearest.map_or_else(|| "there is no other node".into(), |blocker| blocker.message)
}

/// True if the VM runs, or is about to.
fn uses_resources(vm: &Vm) -> bool {
    vm.desired == DesiredVmState::Running || vm.phase.owner().is_some()
}

/// The nodes on which `vm` takes memory and CPUs, each once. `destination` is the target of its migration.
fn occupied_nodes(vm: &Vm, destination: Option<NodeId>) -> impl Iterator<Item = NodeId> {
    let location = vm.location();
    let own = if uses_resources(vm) { Some(location) } else { None };
    let target = destination.filter(|to| *to != location);
    // A secondary and a successor each hold a full copy of the guest's memory.
    let secondary = vm.pair.as_ref().map(|pair| pair.secondary.node);
    let successor = vm.pending_successor().map(|successor| successor.to.node);

    // One node may have two of these roles, such as a secondary that is the target.
    let mut nodes = [own, target, secondary, successor];
    for index in 1..nodes.len() {
        if nodes[..index].contains(&nodes[index]) {
            nodes[index] = None;
        }
    }
    nodes.into_iter().flatten()
}

/// Sorts VMs for placement: by priority, then the largest first, because they are the hardest to place.
#[must_use]
pub fn by_priority<'a>(vms: impl IntoIterator<Item = &'a Vm>) -> Vec<&'a Vm> {
    let mut vms: Vec<&Vm> = vms.into_iter().collect();
    vms.sort_by_key(|vm| (vm.spec.priority, core::cmp::Reverse(vm.spec.memory_mib), vm.id));
    vms
}

/// The number of capabilities that such a VM needs and the host lacked when its daemon started. The host may have them
/// by now and is asked before it gets the VM; until then it ranks below hosts that had them.
fn missing_capabilities(spec: &VmSpec, node: &Node) -> usize {
    let facts = &node.capabilities;
    let mtu_is_too_small = |nic: &Nic| facts.mtu_of(&nic.bridge).is_some_and(|carried| carried < nic.mtu);
    let unusable_nics =
        spec.connected_nics().filter(|nic| !facts.bridges.contains(&nic.bridge) || mtu_is_too_small(nic)).count();

    // A host that does not report its CPUs counts as having enough.
    let too_few_cpus = facts.processors > 0 && facts.processors < spec.vcpus;
    // Only a VM that boots by UEFI has a firmware volume, and needs that firmware on the host.
    let no_firmware = spec.firmware().is_some() && facts.firmware(spec.secure_boot).is_none();
    let no_tpm = spec.tpm().is_some() && !facts.has_tpm();
    let no_uplink = node.lost_uplink_of(spec).is_some();
    unusable_nics + usize::from(no_uplink) + usize::from(too_few_cpus) + usize::from(no_firmware) + usize::from(no_tpm)
}

/// The memory that a VM takes on its host, in MiB.
#[must_use]
pub fn needed_mib(spec: &VmSpec) -> u64 {
    spec.memory_mib.saturating_add(QEMU_OVERHEAD_MIB)
}

/// The VM's present settings, or those for its next start if they have more memory. The guest may reboot at any time.
fn largest_spec(vm: &Vm) -> &VmSpec {
    vm.next_spec.as_deref().filter(|next| next.memory_mib > vm.spec.memory_mib).unwrap_or(&vm.spec)
}

/// Memory of a host for guests and their pairs, in MiB. A host that does not report it counts as having enough.
#[must_use]
pub fn capacity_mib(node: &Node) -> u64 {
    match node.capabilities.memory_mib {
        // Small enough for percentages not to overflow.
        0 => u64::MAX / 200,
        all => all.saturating_sub(base_share_mib(node)),
    }
}

fn insert_symmetric(relation: &mut BTreeMap<VmId, BTreeSet<VmId>>, vm: VmId, others: &BTreeSet<VmId>) {
    for other in others {
        relation.entry(vm).or_default().insert(*other);
        relation.entry(*other).or_default().insert(vm);
    }
}

/// The VMs tied to `vm` by its own or their affinity rules; for a VM about to be created, only by its own.
fn related_vms<'b>(
    all: &'b BTreeMap<VmId, BTreeSet<VmId>>,
    vm: Option<VmId>,
    own: &'b BTreeSet<VmId>,
) -> impl Iterator<Item = VmId> {
    vm.and_then(|vm| all.get(&vm)).unwrap_or(own).iter().copied()
}
