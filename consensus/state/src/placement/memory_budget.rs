//! The memory budget of each node's daemon (safety rule 20, ADR 0073).
//!
//! The budget has a base share, for everything but lockstep, and a share for each pair in which the node has a role.
//! Nothing records a reservation: it follows from the pairs and migrations in the state, so it cannot leak.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{capacity_mib, largest_spec, needed_mib, occupied_nodes, secondary_candidates, uses_resources};
use crate::{
    ClusterState, Refusal,
    feature_level::{MEMORY_ADMISSION_SINCE, MEMORY_BUDGETS_SINCE},
    id::{NodeId, VmId},
    limits::{BASE_SHARE_MIB_MIN, HELD_OUTPUT_MIB_MAX, UNDO_MIB_MAX, staged_mib_max},
    node::Node,
    vm::{DiskRole, Protection, Vm, VmSpec},
};

/// The base share is this fraction of the host's memory: a larger host has more disks, peers and copies.
const BASE_SHARE_DIVISOR: u64 = 64;
/// The default budget is at most this fraction of the host's memory.
const DEFAULT_BUDGET_DIVISOR: u64 = 4;
/// That limit is never lower than this, in MiB: a quarter of a small host would not fit one pair.
const DEFAULT_BUDGET_LIMIT_MIB_MIN: u64 = 4 << 10;
/// Memory for the page streams and the device states of a pair, in MiB.
const PAIR_STREAMS_MIB: u64 = 128;

/// The memory budget of one node's daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The budget, in MiB.
    pub total_mib: u64,
    /// The base share and the shares of the node's pairs, in MiB. It exceeds a budget that has shrunk since.
    pub reserved_mib: u64,
}

/// The memory that VMs take on one node, in MiB.
#[derive(Debug, Clone, Copy, Default)]
struct VmMemory {
    guests_mib: u64,
    /// The memory that those guests gain at their next start.
    pending_mib: u64,
    pairs_mib: u64,
}

impl VmMemory {
    fn total_mib(self) -> u64 {
        self.guests_mib + self.pending_mib + self.pairs_mib
    }
}

impl MemoryBudget {
    fn new(node: &Node, vms: VmMemory) -> Self {
        let total_mib = node.memory_budget_mib.unwrap_or_else(|| default_budget_mib(node, vms.guests_mib));
        Self { total_mib, reserved_mib: base_share_mib(node) + vms.pairs_mib }
    }

    fn free_mib(self) -> u64 {
        self.total_mib.saturating_sub(self.reserved_mib)
    }
}

/// The memory for a host's system, and for all that its daemon does besides lockstep, in MiB.
pub(super) fn base_share_mib(node: &Node) -> u64 {
    (node.capabilities.memory_mib / BASE_SHARE_DIVISOR).max(BASE_SHARE_MIB_MIN)
}

/// A quarter of the host's memory, but no more than its guests leave.
fn default_budget_mib(node: &Node, guests_mib: u64) -> u64 {
    match node.capabilities.memory_mib {
        // A host that does not report its memory counts as having enough.
        0 => u32::MAX.into(),
        all => (all / DEFAULT_BUDGET_DIVISOR).max(DEFAULT_BUDGET_LIMIT_MIB_MIN).min(all.saturating_sub(guests_mib)),
    }
}

/// The memory that a pair of such a VM reserves on each of its nodes, in MiB. It covers either role, so that a swap or
/// a takeover needs no more.
#[must_use]
pub fn pair_share_mib(spec: &VmSpec) -> u64 {
    // The secondary's staged epochs. The primary's page buffer and delta caches are smaller.
    let pages = staged_mib_max(spec.max_memory_mib.unwrap_or(spec.memory_mib));
    // The secondary keeps undo data, and the primary holds output.
    let disks = spec.disks.iter().filter(|disk| disk.role == DiskRole::Data).count() as u64;
    let nics = spec.connected_nics().count() as u64;
    let devices = (disks * UNDO_MIB_MAX).max(nics * HELD_OUTPUT_MIB_MAX);
    pages + devices + PAIR_STREAMS_MIB
}

impl ClusterState {
    /// The nodes on which `vm` has reserved a pair's share. `destination` is the target of its migration.
    pub(super) fn reserving_nodes(&self, vm: &Vm, destination: Option<NodeId>) -> impl Iterator<Item = NodeId> {
        // A takeover has ended the pair, but the new owner needs the undo data until the guest runs. The previous owner
        // has none, if the guest returns to it.
        let has_returned = vm.takeover.is_some_and(|takeover| takeover.previous_owner.node == vm.location());
        let needs_undo_data = vm.takeover.is_some() && (!has_returned || self.level < MEMORY_ADMISSION_SINCE);
        let has_share = move |node: &NodeId| vm.pair.is_some() || (needs_undo_data && *node == vm.location());
        occupied_nodes(vm, destination).filter(has_share)
    }

    /// The memory budget of `node`, and how much of it is reserved.
    #[must_use]
    pub fn memory_budget(&self, node: &Node) -> MemoryBudget {
        MemoryBudget::new(node, self.vm_memory_on(node.id))
    }

    /// The memory that the VMs of `node` may have together, in MiB.
    pub(super) fn allocatable_mib(&self, node: &Node) -> u64 {
        capacity_mib(node).saturating_mul(self.settings.memory_overcommit_percent().into()) / 100
    }

    /// Checks that the hosts of `vm` have the memory that it takes beyond what it took `before`.
    pub(crate) fn check_memory_added(&self, before: &Self, vm: &Vm) -> Result<(), Refusal> {
        let nodes = occupied_nodes(vm, self.destination_of(vm)).filter_map(|node| self.nodes.get(&node));
        // A host that does not report its memory counts as having enough.
        for node in nodes.filter(|node| node.capabilities.memory_mib > 0) {
            let allocated_mib = before.vm_memory_on(node.id).total_mib();
            let needed_mib = self.vm_memory_on(node.id).total_mib().saturating_sub(allocated_mib);
            let free_mib = self.allocatable_mib(node).saturating_sub(allocated_mib);
            if needed_mib > free_mib {
                let vm = vm.spec.name.clone();
                return Err(Refusal::InsufficientMemory { node: node.name.clone(), vm, needed_mib, free_mib });
            }
        }
        Ok(())
    }

    /// Checks that the share of a pair of `vm` is reserved on `node`, or fits there.
    ///
    /// # Errors
    /// [`Refusal::MemoryBudgetExceeded`], or [`Refusal::InsufficientMemory`] for the guest's copy.
    pub fn check_pair_share(&self, vm: &Vm, node: NodeId) -> Result<(), Refusal> {
        self.check_fits(vm, node, self.missing_memory(vm, node))
    }

    /// Checks that the share of a pair of `vm` fits on its owner, on `secondary`, and on the target of a queued
    /// migration.
    ///
    /// # Errors
    /// [`Refusal::MemoryBudgetExceeded`], for the first of these nodes.
    pub fn check_pair_shares(&self, vm: &Vm, secondary: NodeId) -> Result<(), Refusal> {
        for node in occupied_nodes(vm, self.destination_of(vm)) {
            self.check_pair_share(vm, node)?;
        }
        self.check_pair_share(vm, secondary)
    }

    /// Checks that memory budgets leave a running VM without a pair some node as its secondary. Nodes that lack its
    /// volumes are ignored.
    ///
    /// # Errors
    /// [`Refusal::MemoryBudgetExceeded`], for the best candidate.
    pub fn check_any_pair_fits(&self, vm: &Vm) -> Result<(), Refusal> {
        let mut first_refusal = None;
        for node in secondary_candidates(self, vm).into_iter().filter(|node| self.has_replicas_on(&vm.spec, node.id)) {
            let Err(refusal) = self.check_pair_shares(vm, node.id) else { return Ok(()) };
            first_refusal.get_or_insert(refusal);
        }
        first_refusal.map_or(Ok(()), Err)
    }

    /// Checks that the shares of the pair of `vm` can grow to those for `spec`, which has another device.
    pub(crate) fn check_pair_growth(&self, vm: &Vm, spec: &VmSpec) -> Result<(), Refusal> {
        let pairs_mib = pair_share_mib(spec).saturating_sub(pair_share_mib(&vm.spec));
        for node in self.reserving_nodes(vm, self.destination_of(vm)) {
            self.check_fits(vm, node, VmMemory { pairs_mib, ..VmMemory::default() })?;
        }
        Ok(())
    }

    /// The budget, in MiB, with which `node` could have a role in the pair of every lockstep VM whose volumes it has.
    /// `None`: its present budget is enough.
    pub(crate) fn budget_for_all_pairs(&self, node: &Node) -> Option<u64> {
        let may_pair_here = |vm: &&Vm| {
            let has_volumes = vm.location() == node.id || self.has_replicas_on(&vm.spec, node.id);
            vm.protection == Protection::Lockstep && uses_resources(vm) && has_volumes
        };
        let mut memory = self.vm_memory_on(node.id);
        for vm in self.vms.values().filter(may_pair_here) {
            let missing = self.missing_memory(vm, node.id);
            memory.guests_mib += missing.guests_mib;
            memory.pairs_mib += missing.pairs_mib;
        }

        let budget = MemoryBudget::new(node, memory);
        (memory.pairs_mib > 0 && budget.reserved_mib > budget.total_mib).then_some(budget.reserved_mib)
    }

    /// Checks that `node` can take `more` for `vm`.
    fn check_fits(&self, vm: &Vm, node: NodeId, more: VmMemory) -> Result<(), Refusal> {
        // Older daemons know no budget, and every node must compute the same state.
        if more.pairs_mib == 0 || self.level < MEMORY_BUDGETS_SINCE {
            return Ok(());
        }
        let Some(node) = self.nodes.get(&node) else { return Ok(()) };

        let mut memory = self.vm_memory_on(node.id);
        memory.guests_mib += more.guests_mib;
        let budget = MemoryBudget::new(node, memory);
        if more.pairs_mib <= budget.free_mib() {
            return self.check_copy_fits(vm, node, more);
        }
        Err(Refusal::MemoryBudgetExceeded {
            node: node.name.clone(),
            vm: vm.spec.name.clone(),
            needed_mib: more.pairs_mib,
            free_mib: budget.free_mib(),
            sufficient_mib: budget.reserved_mib + more.pairs_mib,
        })
    }

    /// Checks that `node` has the memory for another copy of the guest. A budget that a user has set does not say that.
    fn check_copy_fits(&self, vm: &Vm, node: &Node, more: VmMemory) -> Result<(), Refusal> {
        if more.guests_mib == 0 || node.memory_budget_mib.is_none() || self.level < MEMORY_ADMISSION_SINCE {
            return Ok(());
        }
        let free_mib = self.allocatable_mib(node).saturating_sub(self.vm_memory_on(node.id).total_mib());
        let needed_mib = more.total_mib();
        if needed_mib > free_mib {
            let vm = vm.spec.name.clone();
            return Err(Refusal::InsufficientMemory { node: node.name.clone(), vm, needed_mib, free_mib });
        }
        Ok(())
    }

    /// The memory that a role in a pair of `vm` takes on `node`, beyond what the VM has there.
    fn missing_memory(&self, vm: &Vm, node: NodeId) -> VmMemory {
        let present = self.memory_of(vm, self.destination_of(vm), node);
        VmMemory {
            guests_mib: needed_mib(&vm.spec) - present.guests_mib,
            pending_mib: 0,
            pairs_mib: pair_share_mib(&vm.spec) - present.pairs_mib,
        }
    }

    fn vm_memory_on(&self, node: NodeId) -> VmMemory {
        let queued: BTreeMap<VmId, NodeId> = self.queued_destinations().collect();
        // The index of VMs does not know the targets of queued migrations.
        let arriving = queued.iter().filter(|(_, to)| **to == node).filter_map(|(vm, _)| self.vms.get(vm));
        let mut vms: Vec<&Vm> = self.vms_involving(node).chain(arriving).collect();
        vms.sort_by_key(|vm| vm.id);
        vms.dedup_by_key(|vm| vm.id);

        let mut sum = VmMemory::default();
        for vm in vms {
            let destination = active_destination(vm).or(queued.get(&vm.id).copied());
            let memory = self.memory_of(vm, destination, node);
            sum.guests_mib += memory.guests_mib;
            sum.pending_mib += memory.pending_mib;
            sum.pairs_mib += memory.pairs_mib;
        }
        sum
    }

    fn memory_of(&self, vm: &Vm, destination: Option<NodeId>, node: NodeId) -> VmMemory {
        let has_guest = occupied_nodes(vm, destination).any(|other| other == node);
        let has_share = self.reserving_nodes(vm, destination).any(|other| other == node);
        VmMemory {
            guests_mib: if has_guest { needed_mib(&vm.spec) } else { 0 },
            pending_mib: if has_guest { largest_spec(vm).memory_mib - vm.spec.memory_mib } else { 0 },
            pairs_mib: if has_share { pair_share_mib(&vm.spec) } else { 0 },
        }
    }

    /// The target of the active or queued migration of `vm`.
    fn destination_of(&self, vm: &Vm) -> Option<NodeId> {
        let queued = self.queued_destinations().find(|(id, _)| *id == vm.id);
        active_destination(vm).or(queued.map(|(_, to)| to))
    }

    fn queued_destinations(&self) -> impl Iterator<Item = (VmId, NodeId)> {
        self.queued_operations().filter_map(|operation| operation.kind.vm_migration())
    }
}

fn active_destination(vm: &Vm) -> Option<NodeId> {
    // Unlike `phase`, `display_phase` also shows a migration in lockstep.
    vm.display_phase().migration().map(|(_, _, to)| to.node)
}
