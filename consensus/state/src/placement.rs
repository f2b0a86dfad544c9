//! The scheduler: the only place that decides on which node a VM can run, for creating, restarting, draining and
//! balancing. It also explains why a node is unsuitable.
//!
//! Pure, and based on the log alone. A host's current files, free memory, bridges, firmware and CPU models are checked
//! on that host before anything happens. A [`Scheduler`] is built from one state; each decision is entered into it, so
//! that the next one takes it into account.

mod beside;
mod live;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};

use strum::IntoStaticStr;

use crate::{
    ClusterState,
    id::{Incarnation, NodeId, VmId},
    node::Node,
    operation::OperationKind,
    vm::{Desired, Nic, Placement, Vm, VmSpec},
};

pub use beside::{beside, has_replicas_beside};
pub use live::live_misfits;

/// Virtual processors per processor of the host at which the host counts as full: most guests are idle most of the
/// time.
const VCPUS_PER_PROCESSOR: u64 = 4;
/// Memory reserved on each host for its system and the daemon, in MiB.
const HOST_MIB: u64 = 512;
/// Memory that QEMU needs for each guest beyond the guest's own, in MiB.
const GUEST_MIB: u64 = 128;
/// Nodes whose shares of promised memory differ by less than this, in percent, count as balanced.
const LEVEL_PERCENT: u64 = 10;

/// The kinds of reasons why a VM cannot be on a node. The API has their names in small letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum About {
    /// The node runs no VMs.
    Witness,
    /// The node's daemon is silent, or never started.
    Peer,
    /// The node is being emptied.
    Drain,
    /// A user wants the VM on certain other nodes.
    Wish,
    /// A user wants the VM on nodes with a certain label.
    Label,
    /// A VM that this one is to be apart from is there.
    Apart,
    /// A VM that this one is to be with is elsewhere.
    Together,
    /// The node has no QEMU, or another build of it.
    Qemu,
    /// No node has a volume of the VM in sync.
    Volume,
    /// The node lacks memory.
    Memory,
    /// The writes of the running guest cannot be tracked.
    Tracking,
    /// The processors differ.
    Cpu,
    /// The clocks of the processors differ.
    Tsc,
    /// The UEFI firmware differs.
    Firmware,
}

/// A reason why a VM cannot be on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misfit {
    /// Its kind.
    pub about: About,
    /// The reason, for people.
    pub what: String,
}

/// A VM that needs a place.
#[derive(Debug, Clone, Copy)]
pub struct Guest<'a> {
    /// Its id; `None` if it is about to be created.
    pub id: Option<VmId>,
    /// Its specification.
    pub spec: &'a VmSpec,
    /// A user's wishes for its place.
    pub placement: &'a Placement,
}

impl<'a> From<&'a Vm> for Guest<'a> {
    fn from(vm: &'a Vm) -> Self {
        Self { id: Some(vm.id), spec: &vm.spec, placement: &vm.placement }
    }
}

/// One VM that moves to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// The VM.
    pub vm: VmId,
    /// The source node.
    pub from: NodeId,
    /// The target node.
    pub to: NodeId,
}

/// The effects of losing a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Loss {
    /// VMs that continue or are restarted, each with its new place.
    pub moved: Vec<Step>,
    /// VMs that should survive the loss and would not, each with the first reason.
    pub down: Vec<(VmId, String)>,
}

/// The places of all VMs, and the free capacity of each node.
#[derive(Debug, Clone)]
pub struct Scheduler<'a> {
    state: &'a ClusterState,
    /// Silent nodes.
    away: BTreeSet<NodeId>,
    promised_mib: BTreeMap<NodeId, u64>,
    /// Virtual processors of those VMs, by node.
    promised_vcpus: BTreeMap<NodeId, u64>,
    places: BTreeMap<VmId, NodeId>,
    /// The targets of VMs that are moving or waiting to move.
    headed: BTreeMap<VmId, NodeId>,
    /// Symmetric: a wish of either VM binds both.
    apart: BTreeMap<VmId, BTreeSet<VmId>>,
    together: BTreeMap<VmId, BTreeSet<VmId>>,
}

impl<'a> Scheduler<'a> {
    /// A scheduler for `state`, with the nodes `away` silent.
    #[must_use]
    pub fn new(state: &'a ClusterState, away: BTreeSet<NodeId>) -> Self {
        let mut promised_mib = BTreeMap::<NodeId, u64>::new();
        let mut promised_vcpus = BTreeMap::<NodeId, u64>::new();
        let mut places = BTreeMap::new();
        let (mut apart, mut together) = (BTreeMap::new(), BTreeMap::new());
        let waiting = state.operations.values().filter(|operation| operation.waits());
        let mut headed: BTreeMap<VmId, NodeId> = waiting
            .filter_map(|operation| match operation.kind {
                OperationKind::Migrate { vm, to, .. } => Some((vm, to)),
                OperationKind::MoveVolume { .. } | OperationKind::Drain { .. } => None,
            })
            .collect();
        for vm in state.vms.values() {
            let place = vm.phase.owner().map_or(vm.home, |owner| owner.node);
            places.insert(vm.id, place);
            let needs = needed_mib(&vm.spec);
            headed.extend(vm.shown_phase().moving().map(|(_, _, to)| (vm.id, to.node)));
            let target = headed.get(&vm.id).copied().filter(|to| *to != place);
            let beside = vm.pair.as_ref().map(|pair| pair.secondary.node);
            let here = (vm.desired == Desired::Running || vm.phase.owner().is_some()).then_some(place);
            let successor = vm.waiting_successor().map(|successor| successor.to.node);
            for node in [here, target, beside, successor].into_iter().flatten().collect::<BTreeSet<_>>() {
                *promised_mib.entry(node).or_default() += needs;
                *promised_vcpus.entry(node).or_default() += u64::from(vm.spec.vcpus);
            }
            both_ways(&mut apart, vm.id, &vm.placement.apart_from);
            both_ways(&mut together, vm.id, &vm.placement.together_with);
        }
        Self { state, away, promised_mib, promised_vcpus, places, headed, apart, together }
    }

    /// The target of `vm`'s move, if one is in progress or waiting.
    #[must_use]
    pub fn headed(&self, vm: VmId) -> Option<NodeId> {
        self.headed.get(&vm).copied()
    }

    /// All obstacles to `guest` on `node` that are known from the log.
    #[must_use]
    pub fn misfits(&self, guest: Guest<'_>, node: &Node) -> Vec<Misfit> {
        let mut found = Vec::new();
        let mut no = |about, what| found.push(Misfit { about, what });
        let name = &node.name;
        if node.witness {
            no(About::Witness, format!("{name} is a witness: it votes, and runs no VMs"));
            return found;
        }
        if node.incarnation == Incarnation::default() {
            no(About::Peer, format!("the daemon of {name} has never been started"));
        } else if self.away.contains(&node.id) {
            no(About::Peer, format!("{name} is silent"));
        }
        if let Some(drain) = &node.drain {
            let why = &drain.wish.reason;
            let why = if why.is_empty() { String::new() } else { format!(" ({why})") };
            no(About::Drain, format!("{name} is being emptied{why}; `pollux node undrain {name}` takes it back in"));
        }
        let Placement { nodes, labels, .. } = guest.placement;
        if !nodes.is_empty() && !nodes.contains(&node.id) {
            no(About::Wish, format!("a user wants it on other nodes than {name}"));
        }
        if let Some(label) = labels.difference(&node.labels).next() {
            no(About::Label, format!("{name} has no label {label}"));
        }
        let here = |other: &&VmId| [self.places.get(other), self.headed.get(other)].contains(&Some(&node.id));
        let called = |vm: &VmId| self.state.vms.get(vm).map_or_else(|| format!("{vm}"), |vm| vm.spec.name.clone());
        if let Some(other) = wishes(&self.apart, guest.id, &guest.placement.apart_from).find(here) {
            no(About::Apart, format!("it is to be apart from VM {}, which is on {name}", called(other)));
        }
        let elsewhere =
            |other: &&VmId| self.places.get(other).is_some_and(|place| *place != node.id && !self.is_left(*place));
        if let Some(other) = wishes(&self.together, guest.id, &guest.placement.together_with).find(elsewhere) {
            no(About::Together, format!("it is to be with VM {}, which is not on {name}", called(other)));
        }
        if node.facts.qemu.is_empty() && node.incarnation != Incarnation::default() {
            no(About::Qemu, format!("{name} has no QEMU"));
        }
        if let Some(volume) = guest.spec.disks.iter().find_map(|disk| self.out_of_reach(disk.volume)) {
            no(About::Volume, format!("no node that is well has volume {volume} in sync"));
        }
        // VMs that must be on the same node and have to move too need room there as well.
        let along = wishes(&self.together, guest.id, &guest.placement.together_with);
        let along = along.filter(|vm| self.places.get(vm).is_some_and(|place| self.is_left(*place)));
        let along: u64 = along.filter_map(|vm| self.state.vms.get(vm)).map(|vm| needed_mib(&vm.spec)).sum();
        let (needs, left) = (needed_mib(guest.spec) + along, self.left_mib(node));
        let there = guest.id.is_some_and(|vm| self.places.get(&vm) == Some(&node.id));
        if needs > left && !there && !self.changes_places(guest, node.id) {
            no(About::Memory, format!("{name} has {left} MiB left that are promised to nobody, and it needs {needs}"));
        }
        found
    }

    /// True if `node` is the secondary of `guest`, and would take it without a copy.
    fn changes_places(&self, guest: Guest<'_>, node: NodeId) -> bool {
        guest.id.and_then(|vm| self.state.vms.get(&vm)).is_some_and(|vm| self.state.changes_places(vm, node))
    }

    /// The best node for `guest`: its secondary, then the one with most of its volumes, then the one with the most free memory and
    /// processors.
    #[must_use]
    pub fn place(&self, guest: Guest<'_>, but: Option<NodeId>) -> Option<NodeId> {
        self.ranked(guest, but).into_iter().next()
    }

    /// All suitable nodes for `guest`, the best first.
    #[must_use]
    pub fn ranked(&self, guest: Guest<'_>, but: Option<NodeId>) -> Vec<NodeId> {
        let others = self.state.hosts().filter(|node| Some(node.id) != but);
        // Keys in a TPM are sealed to the firmware that the guest last booted with.
        let firmware = |node: &'a Node| node.facts.firmware(guest.spec.secure_boot);
        let last = guest.spec.tpm().and(guest.id).and_then(|vm| self.state.nodes.get(self.places.get(&vm)?));
        let unseals = |node| last.is_none_or(|last| firmware(last) == firmware(node));
        let mut fit: Vec<_> = others
            .filter(|node| self.misfits(guest, node).is_empty())
            .map(|node| {
                let full = self.promised_percent(node).max(self.busy_percent(node));
                let order = (!self.changes_places(guest, node.id), self.volumes_elsewhere(guest.spec, node.id), full);
                (doubts(guest.spec, node), !unseals(node), order, node.id)
            })
            .collect();
        fit.sort_unstable();
        fit.into_iter().map(|(.., node)| node).collect()
    }

    /// The suitable nodes for `vm` besides `from`, where it runs, the best first: those that its running guest can change
    /// over to.
    #[must_use]
    pub fn ranked_live(&self, vm: &Vm, from: NodeId) -> Vec<NodeId> {
        let mut ranked = self.ranked(vm.into(), Some(from));
        ranked.retain(|to| self.live_misfits(vm, from, *to).is_empty());
        ranked
    }

    fn live_misfits(&self, vm: &Vm, from: NodeId, to: NodeId) -> Vec<Misfit> {
        let (from, to) = (self.state.nodes.get(&from), self.state.nodes.get(&to));
        from.zip(to).map(|(from, to)| live_misfits(&vm.spec, from, to)).unwrap_or_default()
    }

    /// Counts `vm` on `to` from here on.
    pub fn put(&mut self, vm: &Vm, to: NodeId) {
        let needs = needed_mib(&vm.spec);
        if let Some(before) = self.places.insert(vm.id, to)
            && let Some(promised) = self.promised_mib.get_mut(&before)
            && (vm.desired == Desired::Running || vm.phase.owner().is_some())
        {
            *promised = promised.saturating_sub(needs);
            let vcpus = self.promised_vcpus.entry(before).or_default();
            *vcpus = vcpus.saturating_sub(u64::from(vm.spec.vcpus));
        }
        *self.promised_mib.entry(to).or_default() += needs;
        *self.promised_vcpus.entry(to).or_default() += u64::from(vm.spec.vcpus);
    }

    /// The new places of the VMs that should survive the loss of `node` if it happened now, in the order of [`in_order`].
    #[must_use]
    pub fn after_loss(&self, node: NodeId) -> Loss {
        let mut then = self.clone();
        then.away.insert(node);
        let mut loss = Loss::default();
        let runs = |vm: &&Vm| vm.phase.owner().map_or(vm.home, |owner| owner.node) == node;
        for vm in in_order(self.state.vms.values().filter(runs).filter(|vm| must_survive(vm))) {
            let heir = vm.pair.as_ref().filter(|pair| pair.protects).map(|pair| pair.secondary.node);
            if let Some(to) = heir.or_else(|| then.place(vm.into(), Some(node))) {
                // The memory of a secondary's copy is already counted.
                if heir.is_none() {
                    then.put(vm, to);
                } else {
                    then.places.insert(vm.id, to);
                }
                loss.moved.push(Step { vm: vm.id, from: node, to });
            } else {
                loss.down.push((vm.id, then.why_nowhere(vm.into(), Some(node))));
            }
        }
        loss
    }

    /// The obstacle on the node that comes closest to being suitable for `guest`.
    #[must_use]
    pub fn why_nowhere(&self, guest: Guest<'_>, but: Option<NodeId>) -> String {
        let others = self.state.hosts().filter(|node| Some(node.id) != but);
        let nearest = others.map(|node| self.misfits(guest, node)).min_by_key(Vec::len);
        let first = nearest.and_then(|misfits| misfits.into_iter().next());
        first.map_or_else(|| "there is no other node".into(), |misfit| misfit.what)
    }

    /// The same for the running guest of `vm`, which is to leave `from`.
    #[must_use]
    pub fn why_nowhere_live(&self, vm: &Vm, from: NodeId) -> String {
        let others = self.state.hosts().filter(|node| node.id != from);
        let nearest = others.map(|node| {
            let live = self.live_misfits(vm, from, node.id);
            self.misfits(vm.into(), node).into_iter().chain(live).collect::<Vec<_>>()
        });
        let first = nearest.min_by_key(Vec::len).and_then(|misfits| misfits.into_iter().next());
        first.map_or_else(|| "there is no other node".into(), |misfit| misfit.what)
    }

    /// At most `most` moves of running VMs that even out the nodes' shares of promised memory.
    #[must_use]
    pub fn balance(&self, most: usize) -> Vec<Step> {
        let (mut then, mut steps) = (self.clone(), Vec::new());
        while steps.len() < most {
            let Some(step) = then.next_step(&steps) else { break };
            let Some(vm) = self.state.vms.get(&step.vm) else { break };
            then.put(vm, step.to);
            steps.push(step);
        }
        steps
    }

    /// The most useful move: from the fullest node that has one, and only if it brings the two nodes closer together.
    fn next_step(&self, made: &[Step]) -> Option<Step> {
        let well = |node: &&Node| node.incarnation != Incarnation::default() && !self.away.contains(&node.id);
        let mut nodes: Vec<&Node> = self.state.nodes.values().filter(well).collect();
        nodes.sort_by_key(|node| (core::cmp::Reverse(self.promised_percent(node)), node.id));
        nodes.iter().find_map(|from| {
            let here = |vm: &&Vm| vm.phase.owner().is_some() && self.places.get(&vm.id) == Some(&from.id);
            let calm = |vm: &&Vm| !self.headed.contains_key(&vm.id) && vm.desired == Desired::Running;
            let unmoved = |vm: &&Vm| made.iter().all(|step| step.vm != vm.id);
            let vms = self.state.vms.values().filter(here).filter(calm).filter(unmoved);
            vms.filter_map(|vm| {
                let needs = needed_mib(&vm.spec);
                let of = |node: &Node, mib: u64| 100 * mib / capacity_mib(node).max(1);
                let to = self.state.nodes.get(self.ranked_live(vm, from.id).first()?)?;
                let (full, free) = (self.promised_percent(from), self.promised_percent(to));
                let left = full.saturating_sub(of(from, needs));
                let gap = left.abs_diff(free + of(to, needs));
                let better = gap + LEVEL_PERCENT <= full.saturating_sub(free);
                better.then_some((gap, Step { vm: vm.id, from: from.id, to: to.id }))
            })
            .min_by_key(|(gap, step)| (*gap, step.vm))
            .map(|(_, step)| step)
        })
    }

    /// Memory of `node` that is not promised to any VM, in MiB.
    #[must_use]
    pub fn left_mib(&self, node: &Node) -> u64 {
        capacity_mib(node).saturating_sub(self.promised_mib.get(&node.id).copied().unwrap_or_default())
    }

    /// The promised share of a node's memory, in percent.
    #[must_use]
    pub fn promised_percent(&self, node: &Node) -> u64 {
        let promised = self.promised_mib.get(&node.id).copied().unwrap_or_default();
        100 * promised / capacity_mib(node).max(1)
    }

    /// The promised share of a node's processors, in percent, for mostly idle guests. A host that does not report its
    /// processors counts as having enough.
    fn busy_percent(&self, node: &Node) -> u64 {
        let promised = self.promised_vcpus.get(&node.id).copied().unwrap_or_default();
        (100 * promised).checked_div(VCPUS_PER_PROCESSOR * u64::from(node.facts.processors)).unwrap_or_default()
    }

    /// The name of the volume, if all of its in-sync replicas are on silent nodes.
    fn out_of_reach(&self, volume: crate::id::VolumeId) -> Option<&str> {
        let volume = self.state.volumes.get(&volume)?;
        let there = |id| self.state.node_of_replica(volume, id).is_some_and(|node| !self.away.contains(&node));
        let usable = volume.rewound_replica().map_or_else(|| volume.set.iter().any(|id| there(*id)), there);
        (!usable).then_some(volume.name.as_str())
    }

    /// True if the node's VMs are leaving it one after the other: those that are still there do not bind others to it.
    fn is_left(&self, node: NodeId) -> bool {
        self.away.contains(&node) || self.state.nodes.get(&node).is_none_or(|node| node.drain.is_some())
    }

    fn volumes_elsewhere(&self, spec: &VmSpec, node: NodeId) -> usize {
        let here = |volume: &crate::volume::Volume| {
            volume.set.iter().any(|id| self.state.node_of_replica(volume, *id) == Some(node))
        };
        let volumes = spec.disks.iter().filter_map(|disk| self.state.volumes.get(&disk.volume));
        volumes.filter(|volume| !here(volume)).count()
    }
}

/// Sorts VMs by when they get their places: by priority, and then the largest first, because they are the hardest to
/// place.
#[must_use]
pub fn in_order<'a>(vms: impl IntoIterator<Item = &'a Vm>) -> Vec<&'a Vm> {
    let mut vms: Vec<&Vm> = vms.into_iter().collect();
    vms.sort_by_key(|vm| (vm.spec.priority, core::cmp::Reverse(vm.spec.memory_mib), vm.id));
    vms
}

/// The number of capabilities that such a VM needs and the host lacked when its daemon started. The host may have them
/// by now and is asked before it gets the VM; until then it ranks below hosts that had them.
fn doubts(spec: &VmSpec, node: &Node) -> usize {
    let facts = &node.facts;
    let narrow = |nic: &Nic| nic.told_mtu().is_some_and(|told| facts.mtu_of(&nic.bridge).is_some_and(|has| has < told));
    let cards = spec.nics.iter().filter(|nic| !facts.bridges.contains(&nic.bridge) || narrow(nic)).count();
    let few = node.facts.processors > 0 && node.facts.processors < spec.vcpus;
    let no_firmware = spec.firmware().is_some() && facts.firmware(spec.secure_boot).is_none();
    let no_tpm = spec.tpm().is_some() && !facts.has_tpm();
    cards + usize::from(few) + usize::from(no_firmware) + usize::from(no_tpm)
}

/// True if users want the VM back when its node is lost.
fn must_survive(vm: &Vm) -> bool {
    vm.protection != crate::vm::Protection::None && vm.desired == Desired::Running
}

fn needed_mib(spec: &VmSpec) -> u64 {
    spec.memory_mib + GUEST_MIB
}

/// Memory of a host, in MiB. A host that does not report it counts as having enough.
fn capacity_mib(node: &Node) -> u64 {
    match node.facts.memory_mib {
        0 => u64::MAX / 200,
        all => all.saturating_sub(HOST_MIB),
    }
}

fn both_ways(of: &mut BTreeMap<VmId, BTreeSet<VmId>>, vm: VmId, others: &BTreeSet<VmId>) {
    for other in others {
        of.entry(vm).or_default().insert(*other);
        of.entry(*other).or_default().insert(vm);
    }
}

/// The wishes that concern `vm`, its own and others'; for a VM that is about to be created, its own.
fn wishes<'b>(
    all: &'b BTreeMap<VmId, BTreeSet<VmId>>,
    vm: Option<VmId>,
    own: &'b BTreeSet<VmId>,
) -> impl Iterator<Item = &'b VmId> {
    vm.and_then(|vm| all.get(&vm)).unwrap_or(own).iter()
}
