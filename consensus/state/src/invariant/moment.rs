//! Invariants of every state.

use alloc::{collections::BTreeSet, format, string::ToString};

use super::{Violation, hold};
use crate::{
    ClusterState,
    id::{Generation, Incarnation, NodeId, Owner},
    limits::{
        EVENTS_MAX, MOVES_PER_NODE_MAX, NODES_MAX, OPERATIONS_MAX, OUTCOMES_MAX, POOLS_MAX, REMOVED_MAX, TOKENS_MAX,
        VMS_MAX, VOLUMES_MAX,
    },
    operation::{Operation, OperationKind},
    vm::{Part, Phase, StopCause, Vm},
};

impl ClusterState {
    /// Checks that a cluster may be in this state.
    ///
    /// # Errors
    /// The first violated rule.
    pub fn check(&self) -> Result<(), Violation> {
        self.check_bounds()?;
        self.check_memory()?;
        self.check_nodes()?;
        self.check_witnesses()?;
        self.check_names()?;
        self.vms.values().try_for_each(|vm| self.check_vm(vm))?;
        self.check_outages()?;
        self.check_disks()?;
        self.check_operations()
    }

    fn check_bounds(&self) -> Result<(), Violation> {
        let sizes = [
            ("nodes", self.nodes.len(), NODES_MAX),
            ("removed nodes", self.removed.len(), REMOVED_MAX),
            ("tokens", self.tokens.len(), TOKENS_MAX),
            ("VMs", self.vms.len(), VMS_MAX),
            ("operations", self.operations.len(), OPERATIONS_MAX),
            ("events", self.events.len(), EVENTS_MAX),
            ("outcomes", self.outcomes.len(), OUTCOMES_MAX),
            ("pools", self.pools.len(), POOLS_MAX),
            ("volumes", self.volumes.len(), VOLUMES_MAX),
        ];
        sizes.into_iter().try_for_each(|(what, len, max)| {
            hold(len <= max, "everything is bounded", || format!("{len} {what}, at most {max}"))
        })
    }

    fn check_memory(&self) -> Result<(), Violation> {
        let order: BTreeSet<_> = self.outcome_order.iter().collect();
        let same = order.len() == self.outcome_order.len() && order.iter().copied().eq(self.outcomes.keys());
        hold(same, "each remembered outcome has one place in the order of forgetting", || {
            format!("{} outcomes, {} places", self.outcomes.len(), self.outcome_order.len())
        })?;
        let numbers = self.events.iter().rev().map(|event| event.number);
        let gapless = numbers.eq((1..=self.last_event).rev().take(self.events.len()));
        hold(gapless, "events are numbered without gaps up to the last", || format!("last is {}", self.last_event))
    }

    fn check_nodes(&self) -> Result<(), Violation> {
        if self.cluster.is_none() {
            let nobody = self.nodes.is_empty() && self.vms.is_empty() && self.tokens.is_empty();
            let nothing = self.pools.is_empty() && self.volumes.is_empty();
            return hold(nobody && nothing, "a cluster that was not founded is empty", || "it is not".to_string());
        }
        let last = self.nodes.last_key_value().map(|(id, _)| *id);
        let minted = last.is_some_and(|last| last <= self.last_node);
        hold(minted, "a cluster has a node, and none above the last minted", || self.last_node.to_string())?;
        let started = self.nodes.values().filter(|node| node.incarnation != Incarnation::default());
        for node in started {
            let understands = node.facts.level() >= self.level;
            hold(understands, "every node that takes part understands the cluster's level", || node.name.clone())?;
        }
        for (id, removed) in &self.removed {
            hold(self.is_removed(*id), "a node that was removed is no member", || removed.name.clone())?;
            let again = self.nodes.values().any(|node| node.key == removed.key);
            hold(!again, "the key of a removed node is nobody's", || removed.name.clone())?;
        }
        for (id, node) in &self.nodes {
            hold(*id == node.id && id.0 > 0, "a node is filed under its id", || node.id.to_string())?;
        }
        for token in self.tokens.values() {
            let Some((key, user)) = token.used else { continue };
            let member = self.nodes.get(&user).map(|node| (node.key, &node.name));
            let right = member.map_or_else(|| self.is_removed(user), |who| who == (key, &token.node_name));
            hold(right, "a used token names the node that used it", || token.node_name.clone())?;
        }
        Ok(())
    }

    fn check_witnesses(&self) -> Result<(), Violation> {
        self.nodes.values().filter(|node| node.witness).try_for_each(|node| {
            let has = |vm: &Vm| {
                let runs = vm.phase.owner().is_some_and(|owner| owner.node == node.id);
                vm.home == node.id || runs || vm.has_copy_on(node.id)
            };
            let free = !self.vms.values().any(has) && self.pools.values().all(|pool| pool.node != node.id);
            let what = "a witness has no VMs, no pools and not the CA's key";
            hold(free && !node.authority, what, || node.name.clone())
        })
    }

    fn check_names(&self) -> Result<(), Violation> {
        let (mut names, mut keys) = (BTreeSet::new(), BTreeSet::new());
        for node in self.nodes.values() {
            hold(names.insert(&node.name), "names of nodes are unique", || node.name.clone())?;
            hold(keys.insert(&node.key), "keys of nodes are unique", || node.name.clone())?;
        }
        let (mut names, mut macs) = (BTreeSet::new(), BTreeSet::new());
        for vm in self.vms.values() {
            hold(names.insert(&vm.spec.name), "names of VMs are unique", || vm.spec.name.clone())?;
            // A VM that waits for a new specification usually keeps most of its network cards.
            let cards = vm.spec.nics.iter().chain(vm.next.iter().flat_map(|next| &next.nics));
            for mac in cards.map(|nic| nic.mac).collect::<BTreeSet<_>>() {
                hold(macs.insert(mac), "addresses of network cards are unique", || mac.to_string())?;
            }
        }
        Ok(())
    }

    fn check_vm(&self, vm: &Vm) -> Result<(), Violation> {
        if let Some(pair) = &vm.pair {
            let runs = matches!(vm.phase, Phase::Running { owner } if owner.node != pair.secondary.node);
            hold(runs, "only a VM that runs has a secondary, on another node", || vm.spec.name.clone())?;
            hold(self.nodes.contains_key(&pair.secondary.node), "a secondary is a member", || vm.spec.name.clone())?;
            let lacks = self.lacks_in_sync_on(&vm.spec, pair.secondary.node);
            hold(lacks.is_none(), "a secondary has all of its VM's volumes", || vm.spec.name.clone())?;
        }
        let name = || format!("VM {} ({}, {})", vm.spec.name, vm.generation, vm.phase);
        self.check_successor(vm)?;
        let filed = self.vms.get(&vm.id).is_some_and(|filed| filed == vm) && vm.id.0 > 0 && vm.id <= self.last_vm;
        hold(filed, "a VM is filed under its id, which is not above the last minted", name)?;
        hold(vm.spec.validate().is_ok(), "a VM is one that could be asked for", name)?;
        if let Some(next) = &vm.next {
            let now = (&vm.spec.name, vm.spec.autostart, vm.spec.priority, &vm.spec.disks);
            let same = now == (&next.name, next.autostart, next.priority, &next.disks) && next.validate().is_ok();
            hold(
                same,
                "what a VM will be is one that could be asked for, of the same name and with the same volumes",
                name,
            )?;
        }
        let alone = matches!(vm.phase, Phase::Running { .. }) && vm.pair.is_none();
        hold(vm.taken.is_none() || alone, "no pair and no move begins before a takeover is over", name)?;
        let waits = vm.next.is_some() || vm.reboot.is_some();
        hold(!waits || vm.phase.owner().is_some(), "only a VM that runs waits for the end of that", name)?;
        hold(self.nodes.contains_key(&vm.home), "a VM's home is a member", name)?;
        let new = vm.phase == Phase::Stopped { cause: StopCause::New };
        hold(new == (vm.generation == Generation(0)), "exactly a VM that never ran is at generation 0", name)?;

        let Some(owner) = vm.phase.owner() else { return Ok(()) };
        hold(self.lived(owner), "an owner is a life that its node has had", name)?;
        let Some((op, from, to)) = vm.phase.moving() else {
            return hold(owner.node == vm.home, "a VM that runs and does not move is at home", name);
        };
        hold(from.node == vm.home, "a VM that moves has its home where it comes from", name)?;
        hold(from.node != to.node, "a move has two ends", name)?;
        hold(self.lived(from) && self.lived(to), "both ends of a move are lives that their nodes have had", name)?;
        let operation = self.operations.get(&op);
        let runs = operation.is_some_and(|operation| operation.ended.is_none());
        hold(runs, "a move's operation exists and has not ended", name)?;
        let same = operation.is_some_and(|operation| {
            matches!(operation.kind, OperationKind::Migrate { vm: moved, from: source, to: target, .. }
                if (moved, source, target) == (vm.id, from.node, to.node))
        });
        hold(same, "a move and its operation tell the same", name)
    }

    fn check_successor(&self, vm: &Vm) -> Result<(), Violation> {
        let Some(successor) = vm.successor else { return Ok(()) };
        let name = || format!("VM {}: {successor:?}", vm.spec.name);
        let runs = matches!(vm.phase, Phase::Running { .. }) && vm.taken.is_none();
        hold(runs, "only a VM that runs has a successor", name)?;
        let moves = self.operations.get(&successor.op).is_some_and(|it| it.begun.is_some() && it.ended.is_none());
        hold(moves == (successor.of == Part::Owner), "exactly the successor of an owner belongs to a move", name)?;
        if vm.waiting_successor().is_none() {
            return hold(successor.of == Part::Owner, "only the successor of an owner runs the VM", name);
        }
        let fits = |(owner, secondary): (Owner, Owner)| {
            let (first, second) = successor.regroups(owner, secondary);
            let replaced = if successor.of == Part::Owner { owner } else { secondary };
            let is_fit =
                self.lives(first) && self.lives(second) && self.lacks_in_sync_on(&vm.spec, second.node).is_none();
            successor.from == replaced && first.node != second.node && is_fit
        };
        let (owner, secondary) = vm.rights();
        hold(owner.zip(secondary).is_some_and(fits), "a successor waits only while it could take its place", name)
    }

    fn check_outages(&self) -> Result<(), Violation> {
        self.failovers.outages.iter().try_for_each(|(id, outage)| {
            let its = |vm: &Vm| vm.phase.owner().is_none_or(|owner| owner == outage.to);
            let its = self.vms.get(id).is_some_and(its);
            hold(its, "an outage ends when anybody but the new owner has the VM", || id.to_string())
        })
    }

    fn check_operations(&self) -> Result<(), Violation> {
        for (id, operation) in &self.operations {
            hold(*id == operation.id, "an operation is filed under its id", || operation.id.to_string())?;
            if operation.ended.is_none() {
                let vms =
                    self.vms.values().filter(|vm| vm.shown_phase().moving().is_some_and(|(op, ..)| op == *id)).count();
                let volumes = self.moved_by(*id).count();
                if let OperationKind::Drain { node, .. } = operation.kind {
                    let wished = self.nodes.get(&node).and_then(|node| node.drain.as_ref());
                    let its = wished.is_some_and(|drain| drain.op == *id) && (vms, volumes) == (0, 0);
                    hold(its, "a node is emptied by one operation, which moves nothing itself", || id.to_string())?;
                    continue;
                }
                let OperationKind::Migrate { vm, cold, .. } = operation.kind else {
                    let alone = operation.begun.is_some() && (vms, volumes) == (0, 1);
                    hold(alone, "a volume's move moves one volume and does not wait", || id.to_string())?;
                    continue;
                };
                let expected = usize::from(operation.begun.is_some());
                let one = "an operation moves one VM from when its turn came until it ended";
                hold(vms == expected && !(cold && vms > 0), one, || format!("{id} moves {vms}"))?;
                let waits = |other: &&Operation| {
                    other.waits() && matches!(other.kind, OperationKind::Migrate { vm: v, .. } if v == vm)
                };
                let waiting = self.operations.values().filter(waits).count();
                hold(waiting <= 1, "a VM waits for one move at a time", || format!("{vm} waits for {waiting}"))?;
            }
        }
        let copying = |node: NodeId| {
            let ends = |vm: &&Vm| match vm.shown_phase() {
                Phase::Moving { from, to, .. } => from.node == node || to.node == node,
                Phase::Stopped { .. } | Phase::Running { .. } | Phase::Arriving { .. } => false,
            };
            self.vms.values().filter(ends).count()
        };
        self.nodes.keys().try_for_each(|node| {
            let moves = copying(*node);
            hold(moves <= MOVES_PER_NODE_MAX, "a node copies few VMs at once", || format!("{node}: {moves}"))
        })
    }

    pub(super) fn lived(&self, owner: Owner) -> bool {
        let current = |node: NodeId| self.nodes.get(&node).map(|node| node.incarnation);
        owner.incarnation > Incarnation(0) && current(owner.node).is_some_and(|current| owner.incarnation <= current)
    }
}
