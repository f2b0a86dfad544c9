//! Invariants of every state.

use alloc::{
    collections::BTreeSet,
    format,
    string::{String, ToString},
};

use super::{CheckResult, InvariantViolation, require};
use crate::{
    ClusterState,
    id::{Generation, Incarnation, Owner},
    limits::{
        BACKUP_TASKS_MAX, EVENTS_MAX, MIGRATIONS_PER_NODE_MAX, NODES_MAX, OPERATIONS_WITH_RESERVES_MAX, OUTCOMES_MAX,
        POOLS_MAX, REMOVED_NODES_MAX, TOKENS_MAX, VMS_MAX, VOLUMES_MAX,
    },
    operation::{Operation, OperationKind},
    vm::{
        PairRole, Vm,
        VmOwnershipPhase::{Migrating, Running, Stopped, SwitchedOver},
        VmStopCause,
    },
    volume::Volume,
};

impl ClusterState {
    /// Checks that a cluster may be in this state.
    ///
    /// # Errors
    /// The first violated rule.
    pub fn check(&self) -> Result<(), InvariantViolation> {
        self.check_bounds()?;
        self.check_history()?;
        self.check_nodes()?;
        self.check_witnesses()?;
        self.check_names()?;
        for vm in self.vms.values() {
            self.check_vm(vm)?;
        }
        self.check_outages()?;
        self.check_disks()?;
        self.check_backup_state()?;
        self.check_recycle_bin()?;
        self.check_images()?;
        self.check_operations()?;
        self.check_migration_slots()
    }

    /// Checks the limit of each table. Together they ensure that the state fits in a Raft snapshot (safety rule 20).
    fn check_bounds(&self) -> CheckResult {
        // Deleted VMs and volumes count for as long as they are in the recycle bin.
        let sizes = [
            ("nodes", self.nodes.len(), NODES_MAX),
            ("removed nodes", self.removed_nodes.len(), REMOVED_NODES_MAX),
            ("tokens", self.tokens.len(), TOKENS_MAX),
            ("VMs", self.vms.len() + self.recycle_bin.vms.len(), VMS_MAX),
            ("operations", self.operations.len(), OPERATIONS_WITH_RESERVES_MAX),
            ("events", self.events.len(), EVENTS_MAX),
            ("outcomes", self.outcomes.len(), OUTCOMES_MAX),
            ("pools", self.pools.len(), POOLS_MAX),
            ("volumes", self.volumes.len() + self.recycle_bin.volumes.len(), VOLUMES_MAX),
            ("backup tasks", self.backups.tasks.len(), BACKUP_TASKS_MAX),
        ];
        for (what, len, max) in sizes {
            require(len <= max, "everything is bounded", || format!("{len} {what}, at most {max}"))?;
        }
        Ok(())
    }

    /// Checks the two bounded histories: the outcomes of proposals, which answer retries, and the events.
    fn check_history(&self) -> CheckResult {
        // Outcomes are forgotten oldest first, by `outcome_order`. One that is missing there would stay forever.
        let order: BTreeSet<_> = self.outcome_order.iter().collect();
        let same = order.len() == self.outcome_order.len() && order.iter().copied().eq(self.outcomes.keys());
        let rule = "each recorded outcome appears once in the eviction order";
        require(same, rule, || format!("{} outcomes, {} entries", self.outcomes.len(), self.outcome_order.len()))?;

        // Events count from 1 and the oldest are dropped, so the numbers are compared from the newest backwards.
        let numbers = self.events.iter().rev().map(|event| event.number);
        let gapless = numbers.eq((1..=self.last_event).rev().take(self.events.len()));
        require(gapless, "events are numbered without gaps up to the last", || format!("last is {}", self.last_event))
    }

    /// Checks the members, the removed nodes and the join tokens.
    fn check_nodes(&self) -> CheckResult {
        if self.cluster.is_none() {
            let nobody = self.nodes.is_empty() && self.vms.is_empty() && self.tokens.is_empty();
            let nothing = self.pools.is_empty() && self.volumes.is_empty();
            return require(nobody && nothing, "a cluster is empty before bootstrap", || "it is not".to_string());
        }

        // IDs count up from 1. One above the counter would be issued a second time (safety rule 19).
        let last = self.nodes.keys().next_back().copied();
        let is_issued = last.is_some_and(|last| last <= self.last_node_id);
        require(is_issued, "a cluster has a node, and no ID above the last issued", || self.last_node_id.to_string())?;

        // A node keeps the default incarnation until its daemon first starts, and has reported no level until then.
        let started = self.nodes.values().filter(|node| node.incarnation != Incarnation::default());
        for node in started {
            let understands = node.capabilities.level() >= self.level;
            require(understands, "every started node supports the cluster's level", || node.name.clone())?;
        }

        for (id, removed) in self.removed_nodes.iter() {
            require(self.is_removed(*id), "a removed node is not a member", || removed.name.clone())?;
            let is_reused = self.nodes.values().any(|node| node.key_hash == removed.key_hash);
            require(!is_reused, "the key of a removed node is never reused", || removed.name.clone())?;
        }
        for (id, node) in self.nodes.iter() {
            require(*id == node.id && id.0 > 0, "a node is keyed by its ID", || node.id.to_string())?;
        }

        // A joiner whose reply was lost may present its token again, so the token remembers the key and ID of that
        // node.
        for token in self.tokens.values() {
            let Some((key, user)) = token.used_by else { continue };
            let names_user = match self.nodes.get(&user) {
                Some(node) => node.key_hash == key && node.name == token.node_name,
                None => self.is_removed(user),
            };
            require(names_user, "a used token names the node that used it", || token.node_name.clone())?;
        }
        Ok(())
    }

    /// Checks that witnesses do nothing but vote (safety rule 21).
    fn check_witnesses(&self) -> CheckResult {
        for node in self.nodes.values().filter(|node| node.witness) {
            let is_on_node = |vm: &Vm| {
                let runs = vm.phase.owner().is_some_and(|owner| owner.node == node.id);
                vm.home == node.id || runs || vm.has_copy_on(node.id)
            };
            let has_vms = self.vms.values().any(is_on_node);
            let has_pools = self.pools.values().any(|pool| pool.is_on(node.id));
            let rule = "a witness has no VMs, no pools and not the CA's key";
            require(!has_vms && !has_pools && !node.holds_ca_key, rule, || node.name.clone())?;
        }
        Ok(())
    }

    /// Checks that nothing by which a node or a VM is identified occurs twice.
    fn check_names(&self) -> CheckResult {
        let mut names = BTreeSet::new();
        let mut keys = BTreeSet::new();
        for node in self.nodes.values() {
            require(names.insert(&node.name), "names of nodes are unique", || node.name.clone())?;
            require(keys.insert(&node.key_hash), "keys of nodes are unique", || node.name.clone())?;
        }

        let mut names = BTreeSet::new();
        let mut macs = BTreeSet::new();
        for vm in self.vms.values() {
            require(names.insert(&vm.spec.name), "names of VMs are unique", || vm.spec.name.clone())?;
            // `next_spec` holds the settings for the VM's next start. Its addresses are reserved too, and usually
            // repeat the current ones, so each VM's are collected in a set first.
            let nics = vm.spec.nics.iter().chain(vm.next_spec.iter().flat_map(|next| &next.nics));
            // A disconnected NIC, as in a restore test, is on no bridge and may share its address with another VM's.
            let own_macs: BTreeSet<_> = nics.filter(|nic| !nic.disconnected).map(|nic| nic.mac).collect();
            for mac in own_macs {
                require(macs.insert(mac), "MAC addresses are unique", || mac.to_string())?;
            }
        }
        Ok(())
    }

    /// Checks that a VM's settings, ownership and lockstep pair are consistent.
    fn check_vm(&self, vm: &Vm) -> CheckResult {
        self.check_secondary(vm)?;
        self.check_successor(vm)?;

        let name = || describe_vm(vm);
        // IDs count up from 1. One above the counter would be issued a second time (safety rule 19).
        let is_keyed = self.vms.get(&vm.id) == Some(vm) && vm.id.0 > 0 && vm.id <= self.last_vm_id;
        require(is_keyed, "a VM is keyed by its ID, which is not above the last issued", name)?;
        require(vm.spec.validate().is_ok(), "a VM has a valid specification", name)?;
        // `next_spec` replaces the specification when this run ends. These settings change at once, so both must have
        // them, or the replacement would undo the change.
        if let Some(next) = &vm.next_spec {
            let agrees = next.name == vm.spec.name
                && next.autostart == vm.spec.autostart
                && next.priority == vm.spec.priority
                && next.disks == vm.spec.disks;
            let rule = "a VM's pending specification is valid, with the same name and volumes";
            require(agrees && next.validate().is_ok(), rule, name)?;
        }

        // `takeover` is set from a takeover until the guest runs on the new owner. The VM may still go back to the
        // previous one.
        let runs_alone = matches!(vm.phase, Running { .. }) && vm.pair.is_none();
        require(
            vm.takeover.is_none() || runs_alone,
            "no pair or migration starts before a takeover is complete",
            name,
        )?;
        let has_pending = vm.next_spec.is_some() || vm.pending_reboot.is_some();
        require(!has_pending || vm.phase.owner().is_some(), "only a running VM has a pending change or reboot", name)?;
        require(self.nodes.contains_key(&vm.home), "a VM's home is a member", name)?;
        // The first start gives the VM an owner, which raises the generation.
        let never_ran = vm.phase == Stopped { cause: VmStopCause::NeverStarted };
        let rule = "a VM is at generation 0 exactly if it never ran";
        require(never_ran == (vm.generation == Generation(0)), rule, name)?;

        self.check_ownership(vm)
    }

    /// Checks that a lockstep VM's secondary could continue the guest if the owner's host failed.
    fn check_secondary(&self, vm: &Vm) -> CheckResult {
        let name = || vm.spec.name.clone();
        if let Some(node) = vm.undo_log_node() {
            let volumes = self.volumes_of(&vm.spec);
            let mut gateways =
                volumes.flat_map(|volume| volume.replicas.values()).filter_map(|replica| replica.gateway);
            require(
                gateways.all(|gateway| gateway.node == node),
                "a secondary is the gateway of its VM's volumes",
                name,
            )?;
        }

        let Some(pair) = &vm.pair else { return Ok(()) };
        let secondary = pair.secondary.node;
        let runs_elsewhere = matches!(vm.phase, Running { owner } if owner.node != secondary);
        require(runs_elsewhere, "only a VM that runs has a secondary, on another node", name)?;
        require(self.nodes.contains_key(&secondary), "a secondary is a member", name)?;
        // After a takeover the guest continues on the secondary's own in-sync replicas (safety rule 13).
        let missing = self.unsynced_volume_on(&vm.spec, secondary);
        require(missing.is_none(), "a secondary has all of its VM's volumes", name)
    }

    /// Checks a VM's owner, and its migration if it has one.
    fn check_ownership(&self, vm: &Vm) -> CheckResult {
        let name = || describe_vm(vm);
        let Some(owner) = vm.phase.owner() else { return Ok(()) };
        // A daemon that has restarted stays the owner, under its old incarnation, until an entry changes that.
        require(self.is_known_incarnation(owner), "an owner is a past or current incarnation of its node", name)?;
        let Some((op, from, to)) = vm.phase.migration() else {
            return require(owner.node == vm.home, "a running VM that is not migrating is on its home", name);
        };

        // The home follows only once the target reports that the guest runs.
        require(from.node == vm.home, "a migrating VM's home is the source", name)?;
        require(from.node != to.node, "a migration's source and target differ", name)?;
        let rule = "a migration's source and target are incarnations that have existed";
        require(self.is_known_incarnation(from) && self.is_known_incarnation(to), rule, name)?;

        let operation = self.operations.get(&op);
        let is_active = operation.is_some_and(|operation| operation.ended.is_none());
        require(is_active, "a migration's operation exists and has not ended", name)?;
        let is_same = operation.is_some_and(|operation| {
            matches!(operation.kind, OperationKind::Migrate { vm: moved, from: source, to: target, .. }
                if moved == vm.id && source == from.node && target == to.node)
        });
        require(is_same, "a migration matches its operation", name)
    }

    /// Checks the node that is to replace the owner or the secondary of a lockstep VM (safety rule 25).
    fn check_successor(&self, vm: &Vm) -> CheckResult {
        let Some(successor) = vm.successor else { return Ok(()) };
        let name = || format!("VM {}: {successor:?}", vm.spec.name);
        // A lockstep VM stays `Running` even while it migrates. `takeover` marks an unfinished takeover, which excludes
        // that.
        let runs = matches!(vm.phase, Running { .. }) && vm.takeover.is_none();
        require(runs, "only a VM that runs has a successor", name)?;
        // Replacing the owner is a migration, and has an operation. Replacing the secondary has none.
        let operation = self.operations.get(&successor.op);
        let is_migrating =
            operation.is_some_and(|operation| operation.dequeued_at.is_some() && operation.ended.is_none());
        let rule = "a successor belongs to a migration exactly if it replaces the owner";
        require(is_migrating == (successor.role == PairRole::Owner), rule, name)?;
        // It has assumed its role. A new owner stays listed until it reports that the guest runs; a new secondary does
        // not.
        if vm.pending_successor().is_none() {
            return require(successor.role == PairRole::Owner, "only the successor of an owner runs the VM", name);
        }

        let rule = "a successor is pending only while it could assume its role";
        let (Some(owner), Some(secondary)) = vm.owner_and_secondary() else { return require(false, rule, name) };
        let (next_owner, next_secondary) = successor.resulting_pair(owner, secondary);
        let replaced = if successor.role == PairRole::Owner { owner } else { secondary };
        // A daemon that has restarted has lost its copy of the guest, and a secondary needs every volume in sync.
        let is_valid_pair = next_owner.node != next_secondary.node
            && self.is_current_incarnation(next_owner)
            && self.is_current_incarnation(next_secondary)
            && self.unsynced_volume_on(&vm.spec, next_secondary.node).is_none();
        require(successor.from == replaced && is_valid_pair, rule, name)
    }

    /// Checks the outages that are still being timed: a VM has failed over to `outage.to`, but its guest has sent
    /// nothing yet.
    fn check_outages(&self) -> CheckResult {
        for (id, outage) in self.failovers.outages.iter() {
            // A VM that restarts elsewhere has no owner until that node claims it.
            let has_no_other_owner = |vm: &Vm| vm.phase.owner().is_none_or(|owner| owner == outage.to);
            let rule = "an outage ends when anybody but the new owner has the VM";
            require(self.vms.get(id).is_some_and(has_no_other_owner), rule, || id.to_string())?;
        }
        Ok(())
    }

    fn check_operations(&self) -> CheckResult {
        for (id, operation) in self.operations.iter() {
            require(*id == operation.id, "an operation is keyed by its ID", || operation.id.to_string())?;
            if operation.ended.is_none() {
                self.check_active_operation(operation)?;
            }
        }
        Ok(())
    }

    /// Checks that an unfinished operation agrees with the VMs, volumes and nodes that it works on.
    fn check_active_operation(&self, operation: &Operation) -> CheckResult {
        let id = operation.id;
        let name = || id.to_string();
        // Unlike `phase`, `display_phase` also shows a migration in lockstep.
        let is_migrated = |vm: &&Vm| vm.display_phase().migration().is_some_and(|(op, ..)| op == id);
        let vms = self.vms.values().filter(is_migrated).count();
        let volumes = self.migrating_volumes(id).count();

        match operation.kind {
            // A drain's migrations are operations of their own.
            OperationKind::Drain { node, .. } => {
                let drain = self.nodes.get(&node).and_then(|node| node.drain.as_ref());
                let is_current = drain.is_some_and(|drain| drain.op == id);
                let rule = "a node is drained by one operation, which migrates nothing itself";
                require(is_current && vms == 0 && volumes == 0, rule, name)
            }
            // `to` is the new replica. The entry by which it joins the in-sync set also ends the rebuild.
            OperationKind::Rebuild { volume, to, .. } => {
                let is_filling = |volume: &Volume| volume.replicas.contains_key(&to) && !volume.in_sync.contains(&to);
                let is_only = self.rebuilds().filter(|rebuild| rebuild.volume == volume).count() == 1;
                let rule = "a volume has one rebuild, whose replica is not in sync yet";
                require(self.volumes.get(&volume).is_some_and(is_filling) && is_only, rule, name)
            }
            OperationKind::Balance => {
                let is_only = self.active_balancing().is_some_and(|balancing| balancing.id == id);
                require(is_only, "there is one balancing operation at a time", name)
            }
            OperationKind::MigrateVolume { .. } => {
                let rule = "a storage migration covers one volume and is never queued";
                require(operation.dequeued_at.is_some() && vms == 0 && volumes == 1, rule, name)
            }
            OperationKind::Migrate { vm, cold, .. } => {
                // A migration has no `dequeued_at` while it is queued. A cold one only changes the home of a stopped
                // VM, in a single entry, so no VM is ever in the middle of it.
                let expected = usize::from(operation.dequeued_at.is_some());
                let rule = "an operation migrates one VM from its start to its end";
                require(vms == expected && !(cold && vms > 0), rule, || format!("{id} migrates {vms}"))?;

                let is_queued_for_vm = |other: &&Operation| {
                    other.is_queued() && matches!(other.kind, OperationKind::Migrate { vm: moved, .. } if moved == vm)
                };
                let queued = self.operations.values().filter(is_queued_for_vm).count();
                require(queued <= 1, "a VM has at most one queued migration", || format!("{vm} waits for {queued}"))
            }
        }
    }

    /// Checks the number of migrations from or to each node. With more, each would take longer and slow its guest down.
    fn check_migration_slots(&self) -> CheckResult {
        for &node in self.nodes.keys() {
            // Unlike `phase`, `display_phase` also shows a migration in lockstep.
            let takes_slot = |vm: &&Vm| match vm.display_phase() {
                Migrating { from, to, .. } => from.node == node || to.node == node,
                // A `SwitchedOver` VM has been copied completely, so it no longer counts.
                Stopped { .. } | Running { .. } | SwitchedOver { .. } => false,
            };
            let migrations = self.vms.values().filter(takes_slot).count();
            let rule = "concurrent migrations per node are limited";
            require(migrations <= MIGRATIONS_PER_NODE_MAX, rule, || format!("{node}: {migrations}"))?;
        }
        Ok(())
    }

    pub(super) fn is_known_incarnation(&self, owner: Owner) -> bool {
        let Some(node) = self.nodes.get(&owner.node) else { return false };
        owner.incarnation > Incarnation(0) && owner.incarnation <= node.incarnation
    }
}

fn describe_vm(vm: &Vm) -> String {
    format!("VM {} ({}, {})", vm.spec.name, vm.generation, vm.phase)
}
