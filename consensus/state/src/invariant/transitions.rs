//! Invariants of every state transition.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{
    CheckResult, ClusterStateTransition, InvariantViolation, backups::check_backups, chaos_transitions::check_chaos,
    memory_budgets::check_memory_budgets, require, volume_transitions::check_disks,
};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Command, ImageCommand, Proposal, RecycleBinCommand, VmCommand, VolumeCommand},
    disk_layout::DiskBus,
    feature_level::GUARDS_SINCE,
    id::{NodeId, Owner, VmId},
    nic_guard::NicGuard,
    node::Node,
    operation::{Operation, OperationKind, OperationResult},
    vm::{
        DesiredVmState, LockstepPair, TakeoverAwaitingLease, Vm,
        VmOwnershipPhase::{Migrating, Running, Stopped, SwitchedOver},
        VmSpec, VmStopCause,
    },
};

/// Checks that `proposal`, with this outcome, may lead from `before` to `after`. Call [`ClusterState::check`] on
/// `after` too.
///
/// # Errors
/// The first violated rule.
pub fn check(
    before: &ClusterState,
    after: &ClusterState,
    proposal: &Proposal,
    outcome: &ApplyOutcome,
) -> Result<(), InvariantViolation> {
    // A proposer that gets no reply retries with the same ID. The recorded outcome answers that retry, so that the
    // proposal takes effect only once (safety rule 2).
    let rule = "an outcome is recorded as it was returned";
    let recorded = after.outcomes.get(&proposal.id).map(|applied| &applied.outcome);
    require(recorded == Some(outcome), rule, || format!("{outcome:?}"))?;

    if let Some(first) = before.outcomes.get(&proposal.id) {
        let rule = "a repeated proposal changes nothing and has the same outcome";
        return require(&first.outcome == outcome && before == after, rule, || format!("{outcome:?}"));
    }
    if let ApplyOutcome::Refused(refusal) = outcome {
        return require(same_except_outcomes(before, after), "a refusal changes nothing", || refusal.to_string());
    }

    let transition = ClusterStateTransition { before, after, proposal };
    check_nodes(transition)?;
    check_vms(transition)?;
    check_failovers(transition)?;
    check_disks(transition)?;
    check_backups(transition)?;
    check_chaos(transition)?;
    check_memory_budgets(transition)?;
    check_operations(transition)?;
    check_events(transition)
}

/// True if the states are equal, apart from the bookkeeping that even a refused proposal updates. Compares field by
/// field, because cloning the state slows the simulators.
fn same_except_outcomes(before: &ClusterState, after: &ClusterState) -> bool {
    // The pattern has no `..`, so a new field does not compile until it is listed here.
    let ClusterState {
        cluster,
        nodes,
        last_node_id,
        tokens,
        vms,
        last_vm_id,
        operations,
        events,
        last_event,
        outcomes: _,
        outcome_order: _,
        removed_nodes,
        pools,
        last_pool_id,
        volumes,
        last_volume_id,
        last_replica_id,
        level,
        ha_overrides,
        former_clusters,
        failovers,
        chaos,
        access,
        recorded_availability,
        settings,
        notifications,
        jobs,
        backups,
        recycle_bin,
        space_reservations,
        reserved_ips,
        guards_count_since,
        images,
        shutdowns,
        last_follow_ups: _,
    } = before;
    *cluster == after.cluster
        && *nodes == after.nodes
        && *last_node_id == after.last_node_id
        && *tokens == after.tokens
        && *vms == after.vms
        && *last_vm_id == after.last_vm_id
        && *operations == after.operations
        && *events == after.events
        && *last_event == after.last_event
        && *removed_nodes == after.removed_nodes
        && *pools == after.pools
        && *last_pool_id == after.last_pool_id
        && *volumes == after.volumes
        && *last_volume_id == after.last_volume_id
        && *last_replica_id == after.last_replica_id
        && *level == after.level
        && *ha_overrides == after.ha_overrides
        && *former_clusters == after.former_clusters
        && *failovers == after.failovers
        && *chaos == after.chaos
        && *access == after.access
        && *recorded_availability == after.recorded_availability
        && *settings == after.settings
        && *notifications == after.notifications
        && *jobs == after.jobs
        && *backups == after.backups
        && *recycle_bin == after.recycle_bin
        && *space_reservations == after.space_reservations
        && *reserved_ips == after.reserved_ips
        && *guards_count_since == after.guards_count_since
        && *images == after.images
        && *shutdowns == after.shutdowns
}

/// Checks how one log entry has changed the members of the cluster and its level.
fn check_nodes(ClusterStateTransition { before, after, proposal }: ClusterStateTransition<'_>) -> CheckResult {
    require(before.cluster.is_none() || before.cluster == after.cluster, "a cluster keeps its identity", || {
        format!("{:?} became {:?}", before.cluster, after.cluster)
    })?;

    for (id, old) in before.nodes.iter() {
        let Some(new) = after.nodes.get(id) else {
            check_removed(after, old, proposal)?;
            continue;
        };
        let same = old.name == new.name
            && old.key_hash == new.key_hash
            && old.joined_at == new.joined_at
            && old.witness == new.witness;
        require(same, "a node's identity never changes", || old.name.clone())?;

        // Rights belong to an incarnation, so each run of a daemon needs a number that no earlier run had.
        let started = *id == proposal.proposer && matches!(proposal.command, Command::StartIncarnation { .. });
        let expected = if started { old.incarnation.next() } else { old.incarnation };
        require(new.incarnation == expected, "incarnations are consecutive, and started by their own daemon", || {
            format!("{}: {} became {}", old.name, old.incarnation, new.incarnation)
        })?;
    }

    // Entries and messages of the current level may already be in use.
    require(after.level >= before.level, "the cluster's level never decreases", || after.level.to_string())?;
    require(after.last_node_id >= before.last_node_id, "the last node ID never decreases", || {
        after.last_node_id.to_string()
    })?;

    // With a reused ID, a late message from a removed node would pass for one from the new node (safety rule 19).
    let admitted = after.nodes.keys().filter(|id| !before.nodes.contains_key(id));
    for id in admitted.clone() {
        require(*id > before.last_node_id, "the id of a node is never used again", || id.to_string())?;
    }
    // `Bootstrap` creates the cluster with its first node. It and `Join` admit one node, all other commands none.
    let admitted_max = usize::from(matches!(proposal.command, Command::Bootstrap { .. } | Command::Join { .. }));
    let rule = "a node is admitted by bootstrap or join, one at a time";
    require(admitted.count() <= admitted_max, rule, || {
        format!("{} nodes became {}", before.nodes.len(), after.nodes.len())
    })
}

/// A node is removed only on request, in the incarnation that the user saw, when it owns nothing; and its removal is
/// recorded.
fn check_removed(after: &ClusterState, old: &Node, proposal: &Proposal) -> CheckResult {
    // If the daemon has started again since the user looked, the user's decision is out of date.
    let requested = matches!(proposal.command, Command::RemoveNode { node, expected_incarnation: incarnation, .. }
        if node == old.id && incarnation == old.incarnation);
    require(requested, "a node is removed only on request, in the expected incarnation", || old.name.clone())?;

    let free = after.vms.values().all(|vm| {
        let is_party = vm.phase.migration().is_some_and(|(_, from, to)| from.node == old.id || to.node == old.id);
        !is_party && vm.home != old.id && vm.phase.owner().is_none_or(|owner| owner.node != old.id)
    });
    require(free, "a removed node has no VMs", || old.name.clone())?;

    // The record keeps the node's key from joining again (safety rule 19).
    let kept = after.removed_nodes.get(&old.id).is_some_and(|removed| removed.key_hash == old.key_hash);
    // Records are pruned, so the ID itself must stay used up, too.
    let is_id_retired = after.is_removed(old.id);
    require(kept && is_id_retired, "a node that was removed is remembered", || old.name.clone())
}

/// Checks every VM that one log entry has changed, deleted or added.
fn check_vms(transition: ClusterStateTransition<'_>) -> CheckResult {
    let ClusterStateTransition { before, after, proposal } = transition;
    require(after.last_vm_id >= before.last_vm_id, "the last VM ID never decreases", || after.last_vm_id.to_string())?;
    for (id, old) in before.vms.iter() {
        if let Some(new) = after.vms.get(id) {
            check_vm(old, new, transition)?;
        } else {
            // A VM also leaves the table when it goes to the recycle bin, or is turned into an image.
            let requested = matches!(&proposal.command,
                Command::Vm(VmCommand::DeleteVm { vm })
                | Command::RecycleBin(RecycleBinCommand::RecycleVm { vm })
                | Command::Image(ImageCommand::AddImage { vm: Some(vm), .. }) if vm == id);
            // A stopped VM that should run may be about to start.
            let idle = matches!(old.phase, Stopped { .. }) && old.desired != DesiredVmState::Running;
            require(requested && idle, "a VM is deleted only on request and when stopped", || old.spec.name.clone())?;
        }
    }

    for (id, new) in after.vms.iter().filter(|(id, _)| !before.vms.contains_key(id)) {
        // An old ID may return only with the same VM, from the recycle bin. It keeps its generation, so that its former
        // owners stay fenced (safety rules 1 and 19).
        let deleted = before.recycle_bin.vms.get(id).map(|deleted| &deleted.object);
        let is_undeleted =
            deleted.is_some_and(|old| old.generation == new.generation && old.created_at == new.created_at);
        require(*id > before.last_vm_id || is_undeleted, "the id of a VM is never used again", || id.to_string())?;
        require(new.phase.owner().is_none(), "a new VM has no owner", || new.spec.name.clone())?;
    }
    Ok(())
}

/// Checks the change of a VM: what runs, who may run it, and where its home is.
fn check_vm(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> CheckResult {
    check_spec(old, new, transition)?;

    // The generation is the fencing token: a new one voids the late proposals of whoever could run the guest, or take
    // it over, until now (safety rule 1).
    let rights_change = old.phase.owner() != new.phase.owner() || active_secondary(old) != active_secondary(new);
    let expected = if rights_change { old.generation.next() } else { old.generation };
    let rule = "the generation rises by one when the owner or who may take over changes, and only then";
    require(new.generation == expected, rule, || describe(old, new))?;

    // `generation_id` is unrelated to that token. A device shows it to the guest, and a new value means that the disks
    // went back in time. So it changes only while the VM is stopped, or when `Claim` boots it.
    let is_start = matches!(transition.vm_command(), Some(VmCommand::Claim { .. }));
    let keeps_id = old.generation_id == new.generation_id || is_start || new.phase.owner().is_none();
    require(keeps_id, "a running VM keeps its generation ID", || describe(old, new))?;

    check_pair(old, new, transition)?;
    check_takeover(old, new, transition.proposal)?;
    check_phase(old, new, transition)?;
    check_home(old, new, transition)
}

fn describe(old: &Vm, new: &Vm) -> String {
    format!("VM {}: {} {} became {} {}", old.spec.name, old.generation, old.phase, new.generation, new.phase)
}

/// Checks that a VM's settings change only in one of three ways: as a side effect of a start, stop or attachment, by a
/// user's reconfiguration, or by hotplug. A migration target or a secondary builds its machine from these settings, so
/// they must describe the machine that runs.
fn check_spec(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> CheckResult {
    let is_allowed = new.spec == expected_spec(old, new, transition)
        || is_guard_change(old, new, transition)
        || is_reconfiguration(old, new, transition)
        || is_hotplug(old, new, transition);
    let rule = "a running VM keeps the specification that it started with";
    require(is_allowed && old.created_at == new.created_at, rule, || describe(old, new))
}

/// The specification of `new` after an entry that neither reconfigures the VM nor hotplugs a device.
fn expected_spec(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> VmSpec {
    let command = transition.vm_command();
    // `Claim` boots the VM.
    let is_start = matches!(command, Some(&VmCommand::Claim { vm, .. }) if vm == old.id);

    // `next_spec` holds the settings that a user changed while the VM ran. They take effect when that run ends: at a
    // stop, or at a boot that follows a daemon's exit without a stop in between.
    let run_is_over = is_start || new.phase.owner().is_none();
    let mut expected = match old.next_spec.as_deref() {
        Some(next) if run_is_over => next.clone(),
        Some(_) | None => old.spec.clone(),
    };

    // Attaching a volume to a stopped VM, or detaching one, may change these four fields in any way.
    let changes_volumes = matches!(transition.volume_command(),
        Some(&VolumeCommand::AttachVolume { vm, .. } | &VolumeCommand::DetachVolume { vm, .. }) if vm == old.id);
    if changes_volumes && matches!(old.phase, Stopped { .. }) && old.desired != DesiredVmState::Running {
        expected.disks = new.spec.disks.clone();
        expected.ports = new.spec.ports.clone();
        expected.sata_disks = new.spec.sata_disks;
        expected.disk_layout = new.spec.disk_layout.clone();
    }

    // Its first start gives a VM its UUID.
    if is_start && expected.uuid.is_none() {
        expected.uuid = new.spec.uuid;
    }
    expected
}

/// A user has changed any setting of a stopped VM, or one that needs no restart.
fn is_reconfiguration(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> bool {
    if matches!(transition.proposal.command, Command::Backup(crate::BackupCommand::RollBackVm { vm, .. }) if vm == old.id)
    {
        return old.phase.owner().is_none();
    }
    if !matches!(transition.vm_command(), Some(&VmCommand::ChangeVm { vm, .. }) if vm == old.id) {
        return false;
    }
    if old.phase.owner().is_none() {
        return true;
    }
    // The VM runs. Only these settings may differ, because none of them is part of the guest's hardware.
    let expected = VmSpec {
        name: new.spec.name.clone(),
        autostart: new.spec.autostart,
        priority: new.spec.priority,
        limits: new.spec.limits.clone(),
        annotations: new.spec.annotations.clone(),
        ..old.spec.clone()
    };
    without_guards(&expected) == without_guards(&new.spec)
}

/// Only guards have changed, by a user's request or because the cluster has reached their level.
fn is_guard_change(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> bool {
    let is_requested = matches!(transition.proposal.command, Command::DecideGuards { .. })
        || matches!(transition.vm_command(), Some(&VmCommand::ChangeNicGuard { vm, .. }) if vm == old.id);
    let is_upgrade = transition.before.level < GUARDS_SINCE && transition.after.level >= GUARDS_SINCE;
    (is_requested || is_upgrade) && without_guards(&expected_spec(old, new, transition)) == without_guards(&new.spec)
}

/// A guard is not part of the guest's hardware.
fn without_guards(spec: &VmSpec) -> VmSpec {
    let mut spec = spec.clone();
    for nic in &mut spec.nics {
        *nic.guard = NicGuard::default();
    }
    spec
}

/// True if only devices, vCPUs or memory have changed, while the VM is stopped or at the request of its owner (safety
/// rule 27).
fn is_hotplug(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> bool {
    let is_requested = matches!(transition.vm_command(),
        Some(&VmCommand::Plug { vm, .. } | &VmCommand::Unplug { vm, .. }) if vm == old.id);
    let is_possible = match old.phase {
        Running { owner } => {
            // A successor, or a secondary that does not protect the VM yet, is still copying the guest. Its machine
            // would keep the old devices, so the entry must have dropped it.
            let has_no_initial_copy =
                new.successor.is_none() && new.pair.as_ref().is_none_or(|pair| pair.is_protecting);
            owner.node == transition.proposal.proposer && has_no_initial_copy
        }
        // A stopped VM that should run may be about to start.
        Stopped { .. } => old.desired != DesiredVmState::Running,
        // The target of a migration needs the same devices as the source.
        Migrating { .. } | SwitchedOver { .. } => false,
    };
    if !is_requested || !is_possible {
        return false;
    }

    let expected = VmSpec {
        disks: new.spec.disks.clone(),
        nics: new.spec.nics.clone(),
        ports: new.spec.ports.clone(),
        vcpus: new.spec.vcpus,
        memory_mib: new.spec.memory_mib,
        sata_disks: new.spec.sata_disks,
        disk_layout: new.spec.disk_layout.clone(),
        ..old.spec.clone()
    };
    // SATA disks cannot be hotplugged. Their positions may shift, but a running VM must keep the same ones.
    let sata_disks = |vm: &Vm| -> Vec<_> { vm.spec.disk_buses().filter(|(_, bus)| *bus == DiskBus::Sata).collect() };
    expected == new.spec && (old.phase.owner().is_none() || sata_disks(old) == sata_disks(new))
}

/// Checks that ownership changes only by an entry that names the generation, and only as the state diagram allows.
fn check_phase(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> CheckResult {
    if old.phase == new.phase {
        return Ok(());
    }

    let details = || describe(old, new);
    let ClusterStateTransition { after, proposal, .. } = transition;
    // A queued migration may start with any entry; its generation was named when it was accepted.
    let starts_migration = is_migration_start(old, new, transition);
    let names_generation = proposal.command.expected_generation() == Some((old.id, old.generation));
    let rule = "who may run a VM changes only by an entry that names its generation";
    require(names_generation || starts_migration, rule, details)?;
    require(is_allowed(old, new, proposal) || starts_migration, "ownership follows the state diagram", details)?;

    let Some(owner) = new.phase.owner() else { return Ok(()) };
    // The rest checks a new owner. A migration's source is exempt: the target, or an operator, may return the VM to it
    // without knowing whether that daemon still runs.
    if old.phase.owner() == Some(owner) || is_handed_back(old, new) {
        return Ok(());
    }
    let current = after.nodes.get(&owner.node).map(|node| node.incarnation);
    // A node takes a VM by its own proposal, except that the owner of a lockstep VM proposes for its successor.
    let may_take = owner.node == proposal.proposer || is_successor_promotion(old, new, proposal);
    let rule = "a node takes a VM only for itself or as a successor, in its current incarnation";
    require(may_take && current == Some(owner.incarnation), rule, details)
}

/// Checks that a VM's home changes only with its owner, by a restart after a host failure, or while it is stopped.
fn check_home(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> CheckResult {
    if old.home == new.home {
        return Ok(());
    }
    let ClusterStateTransition { after, proposal, .. } = transition;
    let command = transition.vm_command();

    let resumes_on_target = matches!((&old.phase, command),
        (SwitchedOver { to, .. }, Some(VmCommand::ResumeKeptGuest { .. })) if to.node == new.home);
    // The guest has come to another node: by migration, by takeover, by a pair change, or back after a failed takeover.
    let follows_owner = matches!(command,
        Some(&VmCommand::CompleteMigration { vm, .. } | &VmCommand::TakeOver { vm, .. }) if vm == old.id)
        || is_successor_promotion(old, new, proposal)
        || is_takeover_reverted(old, new, proposal)
        || resumes_on_target;
    // `RestartElsewhere` only takes the VM from the failed host. The new home claims it in a later entry.
    let is_restart = matches!(command, Some(&VmCommand::RestartElsewhere { vm, to, .. }) if vm == old.id && to == new.home)
        && new.phase.owner().is_none();

    let is_stopped = old.phase.owner().is_none() && new.phase.owner().is_none();
    let is_requested = matches!(command, Some(&VmCommand::SetDesired { vm, .. }) if vm == old.id);
    // The removal of a node names an heir, which becomes the home of that node's stopped VMs.
    let is_inherited = matches!(proposal.command, Command::RemoveNode { node, new_home, .. }
        if node == old.home && new_home == new.home && after.is_removed(node));
    let moves_while_stopped = is_stopped && (is_requested || is_inherited || is_cold_migration(old, new, transition));

    let rule = "a VM's home changes while it is stopped or by migration";
    require(follows_owner || is_restart || moves_while_stopped, rule, || describe(old, new))
}

/// A cold migration from the old home to the new one has ended with this transition. A cold migration moves a stopped
/// VM, so only its home changes.
fn is_cold_migration(old: &Vm, new: &Vm, transition: ClusterStateTransition<'_>) -> bool {
    transition.after.operations.iter().any(|(id, operation)| {
        // An operation that did not exist before was accepted and finished by this one entry.
        let was_active = transition.before.operations.get(id).is_none_or(|earlier| earlier.ended.is_none());
        let has_relocated = matches!(operation.ended, Some((_, OperationResult::ColdMigrated)));
        let is_this_move = matches!(operation.kind, OperationKind::Migrate { vm, from, to, cold: true, .. }
            if vm == old.id && from == old.home && to == new.home);
        was_active && has_relocated && is_this_move
    })
}

/// True if this command, from this proposer, may take the VM from its old ownership phase to the new one: along an
/// arrow of the state diagram in the crate's documentation, or by a daemon's restart, a host's loss or a change in a
/// lockstep pair. The caller checks the start of a migration. `from` is a migration's source, and owns the VM while it
/// is `Migrating`. `to` is the target, and owns it while it is `SwitchedOver`.
fn is_allowed(old: &Vm, new: &Vm, proposal: &Proposal) -> bool {
    let by = proposal.proposer;
    let revived = |dead: &Owner, owner: &Owner| dead.node == owner.node && dead.incarnation < owner.incarnation;
    let own = |owner: &Owner| owner.node == by;
    let Command::Vm(command) = &proposal.command else { return false };
    match (&old.phase, &new.phase, command) {
        _ if is_takeover_reverted(old, new, proposal) || is_successor_promotion(old, new, proposal) => true,
        (Stopped { .. }, Running { owner }, VmCommand::Claim { .. }) => own(owner) && old.home == by,
        (
            // The owner's daemon has restarted. It boots the VM (`Claim`) or resumes the kept guest
            // (`ResumeKeptGuest`).
            Running { owner: dead } | Migrating { from: dead, .. },
            Running { owner },
            VmCommand::Claim { .. } | VmCommand::ResumeKeptGuest { .. },
        ) => revived(dead, owner),
        // The target's daemon has crashed, and its guest was rescued.
        (SwitchedOver { to: dead, .. }, Running { owner }, VmCommand::ResumeKeptGuest { .. }) => revived(dead, owner),
        (
            Running { owner } | Migrating { from: owner, .. } | SwitchedOver { to: owner, .. },
            Stopped { .. },
            VmCommand::Release { .. },
        ) => own(owner),
        (
            Migrating { op, from, to },
            SwitchedOver { op: new_op, from: new_from, to: new_to },
            VmCommand::Switchover { op: named, .. },
        ) => op == new_op && from == new_from && to == new_to && op == named && own(to),
        // Before the switchover either side may abort. Each step names its operation, so that a late proposal cannot
        // affect a later migration.
        (Migrating { op, from, to }, Running { owner }, VmCommand::AbortMigration { op: named, .. }) => {
            owner == from && op == named && (own(from) || own(to))
        }
        (SwitchedOver { op, to, .. }, Running { owner }, VmCommand::CompleteMigration { op: named, .. }) => {
            owner == to && op == named && own(to)
        }
        // After the switchover only the target knows whether the guest has run there, so only it may hand the VM back.
        (SwitchedOver { op, from, to }, Running { owner }, VmCommand::HandBack { op: named, .. }) => {
            owner == from && op == named && own(to)
        }
        // An operator has declared the target dead, so any node may propose this.
        (SwitchedOver { from, .. }, Running { owner }, VmCommand::TakeBack { .. }) => owner == from,
        (
            // An operator has declared the owner's host off. The VM stays stopped until a person starts it.
            Running { .. } | Migrating { .. } | SwitchedOver { .. },
            Stopped { cause: VmStopCause::HostLost(_) },
            VmCommand::ReleaseFromLostHost { .. },
        ) => new.desired != DesiredVmState::Running,
        // Only if the owner committed to a lease.
        (
            Running { owner } | Migrating { from: owner, .. } | SwitchedOver { to: owner, .. },
            Stopped { cause: VmStopCause::HostLost(_) },
            VmCommand::RestartElsewhere { .. },
        ) => {
            // Its lease has made the unresponsive owner pause the guest (safety rule 6). With a secondary that may take
            // over, it needs no lease and may still be running.
            old.committed_to_lease
                && active_secondary(old).is_none()
                && new.home != owner.node
                && new.desired == DesiredVmState::Running
        }
        // Only from a protected pair, and only by its secondary.
        (Running { .. }, Running { owner }, VmCommand::TakeOver { .. }) => {
            own(owner) && active_secondary(old) == Some(*owner)
        }
        _ => false,
    }
}

/// The owner of a protected VM has promoted the pending successor, and the VM is still protected (safety rule 25).
fn is_successor_promotion(old: &Vm, new: &Vm, proposal: &Proposal) -> bool {
    let Some(successor) = old.pending_successor() else { return false };
    let Some(owner) = old.phase.owner() else { return false };
    // Only a VM whose secondary may take over changes its pair this way.
    let Some(secondary) = active_secondary(old) else { return false };

    // The entry must name this succession, or a late proposal could promote a successor that is not ready.
    let is_requested = matches!(proposal.command, Command::Vm(VmCommand::PromoteSuccessor { vm, op, .. })
        if vm == old.id && op == successor.op);
    let (next_owner, next_secondary) = successor.resulting_pair(owner, secondary);
    let has_new_pair = new.phase.owner() == Some(next_owner) && active_secondary(new) == Some(next_secondary);
    // Only the owner knows that the guest is paused and that the successor has all of it.
    is_requested && owner.node == proposal.proposer && has_new_pair
}

/// True if a takeover failed, and the previous owner's node resumes its paused copy.
fn is_takeover_reverted(old: &Vm, new: &Vm, proposal: &Proposal) -> bool {
    let by = proposal.proposer;
    let resumed = matches!(proposal.command, Command::Vm(VmCommand::ResumeKeptGuest { vm, .. }) if vm == old.id);
    // `takeover` records the unfinished takeover. `guest_never_ran` means that the guest never ran on the secondary, so
    // the paused copy is still the latest (safety rule 17).
    let by_previous_owner = old.takeover.is_some_and(|taken| taken.guest_never_ran && taken.previous_owner.node == by);
    resumed && by_previous_owner && matches!(new.phase, Running { owner } if owner.node == by) && new.home == by
}

/// The allowed changes of a takeover that is not over yet (safety rule 17). `takeover` records such a takeover. While
/// it is set, the previous owner keeps its paused copy of the guest.
fn check_takeover(old: &Vm, new: &Vm, proposal: &Proposal) -> CheckResult {
    let details = || format!("VM {}: {:?} became {:?}", old.spec.name, old.takeover, new.takeover);
    let by = proposal.proposer;
    let allowed = match (old.takeover, new.takeover, &proposal.command) {
        (was, is, _) if was == is => true,
        // The takeover begins, and records who has the paused copy.
        (None, Some(taken), Command::Vm(VmCommand::TakeOver { op, .. })) => {
            !taken.guest_never_ran && taken.op == *op && old.phase.owner() == Some(taken.previous_owner)
        }
        // The new owner reports that the guest never ran there (`guest_never_ran`). Only it can know that.
        (Some(was), Some(is), Command::Vm(VmCommand::HandBack { op, .. })) => {
            let own = old.phase.owner().is_some_and(|owner| owner.node == by);
            own && !was.guest_never_ran && is == TakeoverAwaitingLease { guest_never_ran: true, ..was } && was.op == *op
        }
        // The new owner proposes `CommitToLease` once the guest runs, so the paused copy is no longer needed.
        (Some(_), None, Command::Vm(VmCommand::CommitToLease { .. })) => {
            new.phase.owner().is_some_and(|owner| owner.node == by)
        }
        // Any further change of owner ends the takeover too, such as a stop or the return to the previous owner.
        (Some(_), None, _) => old.phase.owner() != new.phase.owner(),
        _ => false,
    };
    require(allowed, "a copy is kept until the new owner runs the guest, and resumes only if it never did", details)
}

/// The node that may take over a VM.
fn active_secondary(vm: &Vm) -> Option<Owner> {
    vm.pair.as_ref().filter(|pair| pair.is_protecting).map(|pair| pair.secondary)
}

/// Checks a change of a VM's lockstep pair (safety rules 8 and 10). A pair is identified by `op`, the ID of the
/// proposal that began it. Its secondary may take over only once `is_protecting` is set.
fn check_pair(
    old: &Vm,
    new: &Vm,
    ClusterStateTransition { after, proposal, .. }: ClusterStateTransition<'_>,
) -> CheckResult {
    let details = || format!("VM {}: {:?} became {:?}", old.spec.name, old.pair, new.pair);
    let by = proposal.proposer;
    let by_owner = new.phase.owner().is_some_and(|owner| owner.node == by && after.is_current_incarnation(owner));
    // Any entry ends a pair whose secondary no longer has every volume in sync.
    let lacks_volume = |pair: &LockstepPair| after.unsynced_volume_on(&new.spec, pair.secondary.node).is_some();
    let without_disks = new.pair.is_none() && old.pair.as_ref().is_some_and(lacks_volume);

    let allowed = match (&old.pair, &new.pair, &proposal.command) {
        _ if old.pair == new.pair => true,
        // A new secondary has no copy yet.
        (None, Some(pair), Command::Vm(VmCommand::BeginPair { to, .. })) => {
            !pair.is_protecting
                && pair.op == proposal.id
                && pair.secondary.node == *to
                && after.is_current_incarnation(pair.secondary)
        }
        // Only the owner knows that it holds the guest's output. A secondary that has restarted has lost its copy.
        (Some(was), Some(is), Command::Vm(VmCommand::ActivatePair { op, .. })) => {
            let same = was.op == is.op && was.secondary == is.secondary && was.op == *op;
            same && !was.is_protecting && is.is_protecting && by_owner && after.is_current_incarnation(is.secondary)
        }
        // A successor replaces the owner or the secondary, which makes a new pair (safety rule 25).
        (Some(_), Some(is), Command::Vm(VmCommand::PromoteSuccessor { .. })) => {
            is_successor_promotion(old, new, proposal)
                && is.op == proposal.id
                && after.is_current_incarnation(is.secondary)
        }
        // The owner continues alone, or the secondary gives up, for example because it has lost its copy.
        (Some(was), None, Command::Vm(VmCommand::EndPair { op, .. })) => {
            was.op == *op && (by_owner || by == was.secondary.node)
        }
        (
            Some(was),
            None,
            // These may drop only a secondary that is still copying. It has no right to take over yet.
            Command::Vm(VmCommand::DismissSecondary { .. } | VmCommand::Plug { .. } | VmCommand::Unplug { .. }),
        ) => !was.is_protecting,
        // The pair ends with the right to run the VM.
        (Some(_), None, _) if old.phase.owner() != new.phase.owner() => true,
        (Some(_), None, _) => without_disks,
        _ => false,
    };

    // The generation decides the race between ending a pair and taking over: only the first entry wins. An entry that
    // evicts the secondary's last replica is about a volume, and so names no generation of the VM.
    let compared = proposal.command.expected_generation() == Some((old.id, old.generation)) || without_disks;
    let rule = "a pair changes only by an entry that names the VM's generation";
    require(old.pair == new.pair || compared, rule, details)?;
    require(allowed, "a pair begins, protects and ends only by its own entries", details)
}

/// A migration starts: the one just requested, or a queued one that was accepted for this VM, these nodes and this
/// generation.
fn is_migration_start(
    old: &Vm,
    new: &Vm,
    ClusterStateTransition { before, proposal, .. }: ClusterStateTransition<'_>,
) -> bool {
    let Running { owner } = &old.phase else { return false };
    let Migrating { op, from, to } = &new.phase else { return false };

    let requested = matches!(
        proposal.command,
        Command::Vm(VmCommand::BeginMigration { vm, expect, to: target, .. })
            if *op == proposal.id && vm == old.id && expect == old.generation && target == to.node
    );
    // A queued migration starts as a side effect of whichever entry clears its way. The generation shows that the VM's
    // owner is still the one for which it was accepted.
    let waited = before.operations.get(op).is_some_and(|operation| {
        let OperationKind::Migrate { vm, from: source, to: target, generation, cold: false, .. } = operation.kind
        else {
            return false;
        };
        let is_this_move = vm == old.id && source == from.node && target == to.node && generation == old.generation;
        operation.is_queued() && !operation.cancel_requested && is_this_move
    });
    from == owner && (requested || waited)
}

/// A failed migration returned ownership to the original incarnation of its source.
fn is_handed_back(old: &Vm, new: &Vm) -> bool {
    matches!((&old.phase, &new.phase), (SwitchedOver { from, .. }, Running { owner }) if from == owner)
}

/// Checks that only a VM's current owner records a completed failover.
fn check_failovers(ClusterStateTransition { before, after, proposal }: ClusterStateTransition<'_>) -> CheckResult {
    let old = &before.failovers;
    let new = &after.failovers;
    let proposer_owns = |vm: &VmId| {
        let owner = before.vms.get(vm).and_then(|vm| vm.phase.owner());
        owner.is_some_and(|owner| owner.node == proposal.proposer)
    };
    // The node that took the VM over or restarted it proposes `EndOutage` once it has seen output from the guest.
    let reported = matches!(&proposal.command, Command::Vm(VmCommand::EndOutage { vm, .. }) if proposer_owns(vm));
    // These are the last completed failovers of each kind. Outages in progress change with other entries too.
    let same = old.lockstep == new.lockstep && old.restart == new.restart;
    let rule = "only a VM's new owner reports a completed failover";
    require(same || reported, rule, || format!("{old:?} became {new:?}"))
}

/// Checks how one log entry has changed the operations. Users follow them by ID, so what they have seen must stay true.
fn check_operations(transition: ClusterStateTransition<'_>) -> CheckResult {
    let ClusterStateTransition { before, after, proposal } = transition;
    for (id, old) in before.operations.iter() {
        let name = || id.to_string();
        // The table is bounded, so finished operations may be dropped.
        let Some(new) = after.operations.get(id) else {
            require(old.ended.is_some(), "an operation that runs is not forgotten", name)?;
            continue;
        };
        // `expected_kind` is the old kind, except that a queued migration may follow its VM to the generation that a
        // change of the lockstep pair brings.
        let same = expected_kind(old, new, transition) == new.kind
            && old.accepted_index == new.accepted_index
            && old.accepted_at == new.accepted_at;
        require(same, "what an operation does never changes", name)?;
        // A migration's downtime may be reported after its end.
        let keeps_result = old.ended.is_none() || old == new || only_adds_downtime(old, new);
        require(keeps_result, "a finished operation never changes", name)?;
        require(
            old.dequeued_at.is_none() || old.dequeued_at == new.dequeued_at,
            "an operation starts only once",
            name,
        )?;
        require(new.cancel_requested || !old.cancel_requested, "a cancellation is never taken back", name)?;
    }

    for id in after.operations.keys().filter(|id| !before.operations.contains_key(id)) {
        let begun = *id == proposal.id
            && matches!(
                proposal.command,
                Command::Vm(VmCommand::BeginMigration { .. })
                    | Command::Volume(VolumeCommand::BeginStorageMigration { .. } | VolumeCommand::BeginRebuild { .. })
                    | Command::DrainNode { .. }
                    | Command::BeginBalance {}
            );
        require(begun, "an operation is begun by the proposal whose id it has", || id.to_string())?;
    }
    Ok(())
}

/// The kind, with its parameters, that an operation must have after this transition. It stays the same, with one
/// exception. A queued migration records its VM's generation, and fails if the VM has another. A change of the lockstep
/// pair raises the generation but leaves the migration valid, so the recorded one may follow.
fn expected_kind(
    old: &Operation,
    new: &Operation,
    ClusterStateTransition { before, after, .. }: ClusterStateTransition<'_>,
) -> OperationKind {
    let mut kind = old.kind.clone();
    if let OperationKind::Migrate { vm, generation, .. } = &mut kind
        && let Some(was) = before.vms.get(vm)
        && let Some(is) = after.vms.get(vm)
        && old.is_queued()
        && *generation == was.generation
        && was.pair != is.pair
        && matches!(new.kind, OperationKind::Migrate { generation: now, .. } if now == is.generation)
    {
        *generation = is.generation;
    }
    kind
}

/// True if a finished migration is unchanged, except that its report may have gained the downtime
/// (`network_downtime_ms`).
fn only_adds_downtime(old: &Operation, new: &Operation) -> bool {
    let mut expected = old.clone();
    if let Some((_, OperationResult::Succeeded(old_report))) = &mut expected.ended
        && let Some((_, OperationResult::Succeeded(new_report))) = &new.ended
        && old_report.network_downtime_ms.is_none()
    {
        old_report.network_downtime_ms = new_report.network_downtime_ms;
    }
    expected == *new
}

/// Checks that the events that users read are only appended to, and that every change of a VM's ownership phase or of
/// the membership adds one.
fn check_events(ClusterStateTransition { before, after, .. }: ClusterStateTransition<'_>) -> CheckResult {
    require(after.last_event >= before.last_event, "the number of the last event never decreases", || {
        format!("{} became {}", before.last_event, after.last_event)
    })?;

    // The oldest events may have been dropped, so the two lists are compared from their newest common one.
    let kept = after.events.iter().filter(|event| event.number <= before.last_event);
    let are_unchanged = kept.rev().zip(before.events.iter().rev()).all(|(new, old)| new == old);
    require(are_unchanged, "recorded events never change", || "an event changed".to_string())?;

    // The entry has added an event. The rest checks that an entry without one needed none.
    if after.last_event != before.last_event {
        return Ok(());
    }
    let has_new_phase = |(id, vm): (&VmId, &Vm)| before.vms.get(id).is_none_or(|old| old.phase != vm.phase);
    let has_joined = |id: &NodeId| !before.nodes.contains_key(id);
    let has_left = |id: &NodeId| !after.nodes.contains_key(id);
    let needs_event =
        after.vms.iter().any(has_new_phase) || after.nodes.keys().any(has_joined) || before.nodes.keys().any(has_left);
    require(!needs_event, "a change of ownership or membership has an event", || "no event".to_string())
}
