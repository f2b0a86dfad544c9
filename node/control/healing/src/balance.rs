//! Plans live migrations that restore affinity rules, and even out the hosts' memory and CPU load.
//!
//! A migration for load must narrow the gap between its two hosts in one resource by a threshold, and lower the sum of
//! the squares of all shares. That sum cannot fall for ever, so balancing comes to rest.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use core::cmp::Reverse;

use pollux_state::{
    ClusterState,
    id::{NodeId, VmId},
    node::Node,
    operation::{Operation, OperationKind},
    placement::{PlacementBlockerKind, VmScheduler, capacity_mib, needed_mib},
    vm::{DesiredVmState, Vm, VmOwnershipPhase},
};

use crate::{CANCELLED_HOLD_MS, Observations, evacuation::is_backing_off, replica_placement::ReplicaPlacer};

/// The narrowing of a gap that is worth a migration, in percentage points.
const GAIN_MIN: u64 = 10;
/// The narrowing that is worth starting by itself. The difference keeps automatic balancing from starting again and
/// again.
const AUTO_START_GAIN_MIN: u64 = 20;
/// An automatic migration must gain one more percentage point for so many bytes that it copies.
const BYTES_PER_POINT: u64 = 16 << 30;
/// Below this CPU load, in percent, guests hardly wait for each other.
const CPU_CONTENTION_PERCENT: u64 = 50;

/// Measured CPU load, in thousandths of a CPU.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuLoad {
    /// The load of each VM.
    pub vms: BTreeMap<VmId, u64>,
    /// The load of everything else on each host.
    pub hosts: BTreeMap<NodeId, u64>,
}

/// Who wants the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalanceMode {
    /// A user.
    Requested,
    /// The cluster, to decide whether to start balancing.
    AutoStart,
    /// The cluster, which has started.
    Auto,
}

/// One planned migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceStep {
    pub vm: VmId,
    pub from: NodeId,
    pub to: NodeId,
    /// The reason, as a sentence.
    pub why: String,
}

/// A resource that is balanced.
#[derive(Clone, Copy)]
enum Resource {
    Memory,
    Cpu,
}

/// A figure for each resource: amounts, in MiB and in thousandths of a CPU, or shares of a host, in percent.
#[derive(Clone, Copy, Default)]
struct Resources {
    memory: u64,
    cpu: u64,
}

impl Resources {
    fn get(self, resource: Resource) -> u64 {
        match resource {
            Resource::Memory => self.memory,
            Resource::Cpu => self.cpu,
        }
    }

    fn plus(self, other: Self) -> Self {
        Self { memory: self.memory + other.memory, cpu: self.cpu + other.cpu }
    }

    fn minus(self, other: Self) -> Self {
        Self { memory: self.memory.saturating_sub(other.memory), cpu: self.cpu.saturating_sub(other.cpu) }
    }

    /// These amounts as shares of a host. A capacity of zero gives a share of zero.
    fn shares_of(self, node: &Node) -> Self {
        let percent = |amount: u64, capacity: u64| (100 * amount).checked_div(capacity).unwrap_or_default();
        let cpu_capacity = 1_000 * u64::from(node.capabilities.processors);
        Self { memory: percent(self.memory, capacity_mib(node)), cpu: percent(self.cpu, cpu_capacity) }
    }

    fn sum_of_squares(self) -> u64 {
        self.memory * self.memory + self.cpu * self.cpu
    }
}

/// A migration that would even the load out.
struct UsefulMove<'a> {
    vm: &'a Vm,
    from: &'a Node,
    to: &'a Node,
    /// The fall in the sum of the squares of all shares.
    gain: u64,
    /// The resource whose gap justifies it.
    resource: Resource,
}

/// Plans migrations one after the other. No VM migrates twice.
pub struct Balancer<'a> {
    state: &'a ClusterState,
    seen: &'a Observations,
    load: &'a CpuLoad,
    mode: BalanceMode,
    scheduler: VmScheduler<'a>,
    placer: ReplicaPlacer<'a>,
    /// The allocated memory in MiB, and the CPU load, of each healthy host.
    usage: BTreeMap<NodeId, Resources>,
    /// VMs that stay where they are.
    pub pinned: BTreeSet<VmId>,
    /// Nodes that get no VMs.
    pub avoided: BTreeSet<NodeId>,
    /// Migrations that were refused.
    pub refused: BTreeSet<(VmId, NodeId)>,
}

impl<'a> Balancer<'a> {
    /// A balancer for this state. Migrations in progress count as done. Volumes are copied only to the pools in `seen`.
    #[must_use]
    pub fn new(state: &'a ClusterState, seen: &'a Observations, load: &'a CpuLoad, mode: BalanceMode) -> Self {
        let scheduler = VmScheduler::new(state, seen.down());
        let healthy = state.hosts().filter(|node| seen.is_healthy(node.id));
        let without_vms =
            |node: &Node| Resources { memory: 0, cpu: load.hosts.get(&node.id).copied().unwrap_or_default() };
        let mut usage: BTreeMap<NodeId, Resources> = healthy.map(|node| (node.id, without_vms(node))).collect();

        for vm in state.vms.values().filter(|vm| vm.desired == DesiredVmState::Running || vm.phase.owner().is_some()) {
            let source = scheduler.location(vm.id);
            let host = scheduler.destination(vm.id).or(source);
            let secondary = vm.pair.as_ref().map(|pair| pair.secondary.node);
            // A VM that migrates to its secondary swaps roles with it.
            let secondary = if secondary == host { source } else { secondary };

            // A secondary takes the VM's memory, but does not run it.
            let cpu = load.vms.get(&vm.id).copied().unwrap_or_default();
            for (node, cpu) in [(host, cpu), (secondary, 0)] {
                if let Some(used) = node.and_then(|node| usage.get_mut(&node)) {
                    *used = used.plus(Resources { memory: needed_mib(&vm.spec), cpu });
                }
            }
        }

        Self {
            state,
            seen,
            load,
            mode,
            scheduler,
            placer: ReplicaPlacer::new(state, seen),
            usage,
            pinned: BTreeSet::new(),
            avoided: BTreeSet::new(),
            refused: BTreeSet::new(),
        }
    }

    /// The running VMs that may migrate, each with its host. That is healthy, and not being drained.
    fn movable_vms(&self) -> impl Iterator<Item = (&'a Vm, &'a Node)> {
        self.state.vms.values().filter_map(|vm| {
            let VmOwnershipPhase::Running { owner } = vm.phase else { return None };
            let host = self.state.nodes.get(&owner.node)?;
            if host.drain.is_some() || !self.usage.contains_key(&host.id) {
                return None;
            }

            let is_free = vm.desired == DesiredVmState::Running && self.scheduler.destination(vm.id).is_none();
            if is_free && !self.pinned.contains(&vm.id) { Some((vm, host)) } else { None }
        })
    }

    /// A migration after which a VM keeps its affinity rules again.
    fn affinity_step(&self) -> Option<BalanceStep> {
        use PlacementBlockerKind::{Affinity, Apart, Label, Together};
        self.movable_vms().find_map(|(vm, host)| {
            let blockers = self.scheduler.blockers(vm.into(), host).into_iter();
            let mut violations = blockers.filter(|blocker| [Affinity, Label, Apart, Together].contains(&blocker.kind));
            let conflicts = self.scheduler.rack_conflicts(vm.into(), host);
            let (why, conflicts_max) = match violations.next() {
                Some(violation) => (violation.message, usize::MAX),
                None if vm.placement.apart_from.is_empty() => return None,
                // The target must have fewer conflicts. If there are none, the VM stays.
                None => ("it shares its rack with a VM that it must run apart from".into(), conflicts.checked_sub(1)?),
            };

            let mut ranked =
                self.scheduler.ranked_live(vm, host.id).into_iter().filter_map(|to| self.state.nodes.get(&to));
            let to = ranked.find(|to| self.is_acceptable(vm, to, conflicts_max))?;
            Some(BalanceStep { vm: vm.id, from: host.id, to: to.id, why })
        })
    }

    /// The migration that evens the load out most.
    fn load_step(&self) -> Option<BalanceStep> {
        let targets = || self.usage.keys().filter_map(|node| self.state.nodes.get(node));
        let moves = self.movable_vms().flat_map(|(vm, from)| targets().map(move |to| (vm, from, to)));
        let mut useful: Vec<_> = moves.filter_map(|(vm, from, to)| self.evaluate(vm, from, to)).collect();

        // Migrations that copy no volumes come first, whatever the others would gain.
        useful.sort_by_cached_key(|UsefulMove { vm, to, gain, .. }| {
            let copies_volumes = self.state.unsynced_volume_on(&vm.spec, to.id).is_some();
            (copies_volumes, Reverse(*gain), vm.id, to.id)
        });
        let UsefulMove { vm, from, to, resource, .. } =
            useful.into_iter().find(|candidate| self.is_allowed(candidate))?;

        let here = self.usage_of(from).shares_of(from).get(resource);
        let there = self.usage_of(to).shares_of(to).get(resource);
        let what = match resource {
            Resource::Memory => "memory allocation",
            Resource::Cpu => "CPU load",
        };
        let why = format!("the {what} is {here} % on {} and {there} % on {}", from.name, to.name);
        Some(BalanceStep { vm: vm.id, from: from.id, to: to.id, why })
    }

    /// True if the VM can run on the target and migrate there live, and is no worse off there.
    fn is_allowed(&self, &UsefulMove { vm, from, to, .. }: &UsefulMove<'_>) -> bool {
        self.scheduler.blockers(vm.into(), to).is_empty()
            && self.scheduler.live_blockers(vm, from.id, to.id).is_empty()
            && (self.mode == BalanceMode::Requested || !self.undoes_user_migration(vm, to.id))
            && self.is_acceptable(vm, to, self.scheduler.rack_conflicts(vm.into(), from))
    }

    /// Works out what a migration would gain; `None` if it is not worth it.
    fn evaluate(&self, vm: &'a Vm, from: &'a Node, to: &'a Node) -> Option<UsefulMove<'a>> {
        let moved = self.demand(vm, to.id);
        let source_usage = self.usage_of(from);
        let target_usage = self.usage_of(to);
        let source_before = source_usage.shares_of(from);
        let target_before = target_usage.shares_of(to);
        let source_after = source_usage.minus(moved).shares_of(from);
        let target_after = target_usage.plus(moved).shares_of(to);

        let narrowing = |resource| {
            let gap_before = source_before.get(resource).saturating_sub(target_before.get(resource));
            let gap_after = source_after.get(resource).abs_diff(target_after.get(resource));
            gap_before.saturating_sub(gap_after)
        };
        let of_memory = narrowing(Resource::Memory);
        let of_cpu = if source_before.cpu >= CPU_CONTENTION_PERCENT { narrowing(Resource::Cpu) } else { 0 };
        let narrowed = of_memory.max(of_cpu);
        if from.id == to.id || narrowed < GAIN_MIN || narrowed < self.threshold(vm, to.id) {
            return None;
        }

        // The sum must fall with every migration, so that balancing comes to rest.
        let squares_before = source_before.sum_of_squares() + target_before.sum_of_squares();
        let squares_after = source_after.sum_of_squares() + target_after.sum_of_squares();
        if squares_after >= squares_before {
            return None;
        }

        let resource = if of_memory > of_cpu { Resource::Memory } else { Resource::Cpu };
        Some(UsefulMove { vm, from, to, gain: squares_before - squares_after, resource })
    }

    /// The narrowing of a gap that this migration has to achieve, in percentage points.
    fn threshold(&self, vm: &Vm, to: NodeId) -> u64 {
        let base = match self.mode {
            BalanceMode::Requested => return GAIN_MIN,
            BalanceMode::AutoStart => AUTO_START_GAIN_MIN,
            BalanceMode::Auto => GAIN_MIN,
        };

        let copied = self
            .state
            .volumes_of(&vm.spec)
            .filter(|volume| self.state.shared_pool_of(volume).is_none())
            .filter(|volume| volume.in_sync.iter().all(|id| self.state.node_of_replica(volume, *id) != Some(to)));
        let volume_bytes: u64 = copied.map(|volume| volume.size).sum();
        let memory_bytes = self.demand(vm, to).memory << 20;
        base + (volume_bytes + memory_bytes) / BYTES_PER_POINT
    }

    /// The memory and the CPU load that would move with a VM. A secondary has the memory already.
    fn demand(&self, vm: &Vm, to: NodeId) -> Resources {
        let memory = if vm.has_copy_on(to) { 0 } else { needed_mib(&vm.spec) };
        Resources { memory, cpu: self.load.vms.get(&vm.id).copied().unwrap_or_default() }
    }

    fn usage_of(&self, node: &Node) -> Resources {
        self.usage.get(&node.id).copied().unwrap_or_default()
    }

    /// True if a user has recently migrated the VM away from `node`, other than by draining it.
    fn undoes_user_migration(&self, vm: &Vm, node: NodeId) -> bool {
        let Some(last) = self.state.last_migration(vm.id) else { return false };
        let has_left = last.has_succeeded() && matches!(last.kind, OperationKind::Migrate { from, .. } if from == node);
        let is_recent = last.ended.as_ref().is_some_and(|(at, _)| self.seen.now.abs_diff(*at) < CANCELLED_HOLD_MS);
        let is_its_drain = |operation: &Operation| {
            matches!(operation.kind, OperationKind::Drain { node: drained, .. } if drained == node)
                && operation.accepted_index < last.accepted_index
                && operation.ended.as_ref().is_none_or(|(at, _)| *at >= last.accepted_at)
        };
        has_left && is_recent && last.automatic_reason.is_none() && !self.state.operations.values().any(is_its_drain)
    }

    /// True if the VM would keep its network, its path to shared storage, its protection and its spread over racks, and
    /// its volumes fit.
    fn is_acceptable(&self, vm: &Vm, to: &Node, rack_conflicts_max: usize) -> bool {
        self.usage.contains_key(&to.id)
            && !self.avoided.contains(&to.id)
            && !self.refused.contains(&(vm.id, to.id))
            && to.lost_uplink_of(&vm.spec).is_none()
            && !self.state.lacks_storage_path(&vm.spec, to.id)
            && (!vm.has_synced_secondary() || self.state.can_migrate_protected(vm, to.id))
            && self.scheduler.rack_conflicts(vm.into(), to) <= rack_conflicts_max
            && (self.mode == BalanceMode::Requested || !is_backing_off(self.state, self.seen, vm))
            && self.placer.copies_for_migration(vm, to.id).is_some()
    }
}

impl Iterator for Balancer<'_> {
    type Item = BalanceStep;

    fn next(&mut self) -> Option<BalanceStep> {
        let step = self.affinity_step().or_else(|| self.load_step())?;
        let vm = self.state.vms.get(&step.vm)?;

        // The next step is planned as if this one were done.
        let moved = self.demand(vm, step.to);
        self.usage.entry(step.from).and_modify(|used| *used = used.minus(moved));
        self.usage.entry(step.to).and_modify(|used| *used = used.plus(moved));
        self.scheduler.assign(vm, step.to);
        for (volume, pool) in self.placer.copies_for_migration(vm, step.to).unwrap_or_default() {
            self.placer.assign(volume, pool);
        }
        self.pinned.insert(vm.id);
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use pollux_state::{id::PoolId, operation::OperationResult, vm::Protection};

    use super::*;
    use crate::{
        PoolSpace,
        test_cluster::{GIB, TestCluster, node},
    };

    /// Plans migrations, and carries them out.
    fn balance(cluster: &mut TestCluster, load: &CpuLoad, mode: BalanceMode) -> Vec<BalanceStep> {
        let steps: Vec<BalanceStep> = Balancer::new(&cluster.state, &cluster.seen, load, mode).collect();
        steps.iter().for_each(|step| cluster.relocate(step.vm, step.to));
        steps
    }

    fn with_vms(hosts: u64, on: &[u64]) -> (TestCluster, Vec<VmId>) {
        let mut cluster = TestCluster::new(hosts);
        let vms = on.iter().map(|host| cluster.run_vm(*host, &[], Protection::None)).collect();
        (cluster, vms)
    }

    #[test]
    fn memory_is_spread_and_then_stays() {
        let (mut cluster, _) = with_vms(3, &[1; 6]);
        let steps = balance(&mut cluster, &CpuLoad::default(), BalanceMode::Requested);
        assert_eq!(steps.len(), 4, "two stay: {steps:?}");
        assert_eq!(steps[0].why, "the memory allocation is 82 % on n1 and 0 % on n2");
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::Requested), []);
    }

    #[test]
    fn busy_vms_are_separated_only_under_contention() {
        let (mut cluster, vms) = with_vms(2, &[1, 1, 2, 2]);
        let load = |each| CpuLoad { vms: [(vms[0], each), (vms[1], each)].into(), ..CpuLoad::default() };
        assert_eq!(balance(&mut cluster, &load(900), BalanceMode::Requested), []);
        let steps = balance(&mut cluster, &load(1_900), BalanceMode::Requested);
        let moved: Vec<_> = steps.iter().map(|step| (step.vm, step.to)).collect();
        assert_eq!(moved, [(vms[0], node(2)), (vms[2], node(1))], "an idle VM makes room: {steps:?}");
        assert_eq!(balance(&mut cluster, &load(1_900), BalanceMode::Requested), []);
    }

    #[test]
    fn automatic_migration_must_be_worth_its_copy() {
        let mut cluster = TestCluster::new(2);
        cluster.seen.pools.insert(PoolId(2), PoolSpace { size: 4 << 40, free: 4 << 40, ..PoolSpace::default() });
        for _ in 0..2 {
            let data = cluster.add_volume(&[1]);
            cluster.state.volumes.get_mut(&data).unwrap().size = 1 << 40;
            cluster.run_vm(1, &[data], Protection::None);
        }
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::AutoStart), []);
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::Requested).len(), 1);
    }

    #[test]
    fn no_pool_is_filled_beyond_its_warning_mark() {
        let migrations = |free_gib: u64| {
            let mut cluster = TestCluster::new(2);
            for _ in 0..6 {
                let data = cluster.add_volume(&[1]);
                cluster.run_vm(1, &[data], Protection::None);
            }
            cluster.seen.pools.get_mut(&PoolId(2)).unwrap().free = free_gib * GIB;
            balance(&mut cluster, &CpuLoad::default(), BalanceMode::Auto).len()
        };
        assert_eq!([100, 35, 25, 15].map(migrations), [3, 2, 1, 0], "each takes 10 GiB, and 10 GiB stay free");
    }

    #[test]
    fn vm_is_not_sent_back_to_the_host_that_a_user_took_it_from() {
        let (mut cluster, vms) = with_vms(2, &[2; 3]);
        for vm in vms {
            cluster.record_migration(vm, 1, None, OperationResult::ColdMigrated);
        }
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::Auto), []);

        cluster.seen.now += CANCELLED_HOLD_MS;
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::Auto).len(), 1);
    }

    #[test]
    fn violated_affinity_rules_are_restored() {
        let (mut cluster, vms) = with_vms(3, &[1, 2, 3]);
        cluster.state.vms.get_mut(&vms[0]).unwrap().placement.together_with = [vms[1]].into();
        let steps = balance(&mut cluster, &CpuLoad::default(), BalanceMode::AutoStart);
        assert_eq!(steps.iter().map(|step| (step.vm, step.to)).collect::<Vec<_>>(), [(vms[0], node(2))]);
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::Requested), []);
    }

    #[test]
    fn incompatible_and_cut_off_hosts_get_nothing() {
        let (mut cluster, _) = with_vms(3, &[1; 6]);
        for (id, vendor) in [(1, "GenuineIntel"), (2, "AuthenticAMD")] {
            let facts = &mut cluster.state.nodes.get_mut(&node(id)).unwrap().capabilities;
            *facts = facts.clone().with_cpu(vendor, "6-85-7", &[]);
        }
        cluster.state.nodes.get_mut(&node(3)).unwrap().lost_uplinks = ["br0".into()].into();
        assert_eq!(balance(&mut cluster, &CpuLoad::default(), BalanceMode::Requested), []);
    }
}
