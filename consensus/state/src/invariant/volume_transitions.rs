//! Transition invariants of pools and volumes (safety rules 1, 4, 12, 15, 17 and 19).

use alloc::string::ToString;

use super::{
    CheckResult, ClusterStateTransition, require, snapshot_transitions::describe_change, volumes::describe_volume,
};
use crate::{
    command::{BackupCommand, Command, ImageCommand, RecycleBinCommand, VmCommand, VolumeCommand},
    feature_level::{LOCKSTEP_GROW_SINCE, LOCKSTEP_HOTPLUG_SINCE},
    id::{OpId, Owner, PoolId, ReplicaId, VolumeId},
    operation::{Operation, OperationKind, VolumeMigratingWithVm},
    vm::{DesiredVmState, Vm, VmOwnershipPhase},
    volume::{OfflineVolumeHold, Replica, StorageMigration, Volume, VolumeHoldPurpose},
};

/// Checks every pool and volume that one log entry has changed, deleted or added.
pub(super) fn check_disks(transition: ClusterStateTransition<'_>) -> CheckResult {
    let ClusterStateTransition { before, after, .. } = transition;
    transition.check_pools()?;
    // New IDs come from these counters. With a reused ID, a late message would hit the wrong object (safety rule 19).
    let ids_rise = before.last_volume_id <= after.last_volume_id && before.last_replica_id <= after.last_replica_id;
    require(ids_rise, "the last volume and replica IDs never decrease", || after.last_volume_id.to_string())?;

    for (id, old) in before.volumes.iter() {
        match after.volumes.get(id) {
            Some(new) => transition.check_volume(old, new)?,
            None => transition.check_deleted_volume(old)?,
        }
    }
    for (id, new) in after.volumes.iter().filter(|(id, _)| !before.volumes.contains_key(id)) {
        transition.check_added_volume(*id, new)?;
    }
    Ok(())
}

impl ClusterStateTransition<'_> {
    /// Checks the pools that the entry has removed, changed or added.
    fn check_pools(&self) -> CheckResult {
        let Self { before, after, proposal } = self;
        let rule = "the last pool ID never decreases";
        require(after.last_pool_id >= before.last_pool_id, rule, || after.last_pool_id.to_string())?;

        for (id, old) in before.pools.iter() {
            let name = || id.to_string();
            let Some(new) = after.pools.get(id) else {
                let requested = matches!(proposal.command, Command::RemovePool { pool } if pool == *id);
                let rule = "a pool is removed only on request, or with its node";
                require(requested || old.node.is_some_and(|node| after.is_removed(node)), rule, name)?;
                continue;
            };
            let requested =
                matches!(&proposal.command, Command::AdoptPool { pool, path } if pool == id && *path == new.path);
            // Adoption means that the storage of a dead or reinstalled host is now attached to another. Only that host
            // can check the storage, so it must be the proposer. Just the pool's node and path change.
            let keeps_identity = old.id == new.id && old.name == new.name && old.since == new.since;
            let is_adopted = requested && new.is_on(proposal.proposer) && !old.is_shared() && keeps_identity;
            let is_reported = matches!(proposal.command, Command::ReportPoolPath { pool, .. } if pool == *id)
                && *old == crate::volume::Pool { unreachable_from: old.unreachable_from.clone(), ..new.clone() };
            let is_in_grace_period = old.is_in_grace_period;
            let has_grace_report = matches!(proposal.command, Command::ReportGracePeriod { pool, .. } if pool == *id)
                && *old == crate::volume::Pool { is_in_grace_period, ..new.clone() };
            let has_split_report = matches!(proposal.command, Command::ReportServerSplit { pool, .. } if pool == *id)
                && *old == crate::volume::Pool { has_several_servers: old.has_several_servers, ..new.clone() };
            let has_new_login = matches!(proposal.command, Command::SetCephLogin { pool, .. } if pool == *id)
                && *old == crate::volume::Pool { storage: old.storage.clone(), ..new.clone() };
            let has_new_url = matches!(proposal.command, Command::SetNfsLocation { pool, .. } if pool == *id)
                && *old == crate::volume::Pool { storage: old.storage.clone(), path: old.path.clone(), ..new.clone() };
            let rule = "a pool changes only by its adoption, a host's report, a new login or a new URL";
            let is_permitted =
                is_adopted || is_reported || has_grace_report || has_split_report || has_new_login || has_new_url;
            require(old == new || is_permitted, rule, name)?;
        }

        for (id, new) in after.pools.iter().filter(|(id, _)| !before.pools.contains_key(id)) {
            let own = *id > before.last_pool_id && (new.is_on(proposal.proposer) || new.is_shared());
            require(own, "a node adds shared pools or its own, under new ids", || id.to_string())?;
        }
        Ok(())
    }

    /// Checks that a volume that is gone was meant to go, and that nobody was using it.
    fn check_deleted_volume(&self, old: &Volume) -> CheckResult {
        let command = &self.proposal.command;
        if let Command::Backup(BackupCommand::RollBackVm { vm, .. }) = command {
            let is_stopped = self.before.vms.get(vm).is_some_and(|vm| vm.phase.owner().is_none());
            let is_replaced = old.attached_vm == Some(*vm) && is_stopped && old.migration.is_none();
            return require(is_replaced, "a rollback deletes only its stopped VM's volumes", || describe_volume(old));
        }

        // An image's volumes go only with the whole image.
        let requested = if let Some(image) = &old.image {
            matches!(command, Command::Image(ImageCommand::DeleteImage { name }) if name == image)
        } else {
            // `CacheImage` keeps the volume's replica as a cached copy of an image, and drops the volume itself.
            let deletes = matches!(
                command,
                Command::Volume(VolumeCommand::DeleteVolume { .. })
                    | Command::RecycleBin(RecycleBinCommand::RecycleVolume { .. })
                    | Command::Image(ImageCommand::CacheImage { .. })
            );
            // A newer generation would mean that the volume's writer or VM has changed since the request was made.
            deletes && self.names_generation_of(old)
        };
        // It has no VM (`attached_vm`), no storage migration (`migration`), and no import, export or snapshot in
        // progress.
        let is_unused = old.attached_vm.is_none() && old.migration.is_none() && self.blocking_hold(old).is_none();
        require(requested && is_unused, "a volume is deleted only on request and when unused", || describe_volume(old))
    }

    /// The name that the proposal gives to a volume.
    pub(super) fn requested_name(&self, id: VolumeId) -> Option<&str> {
        if let Command::Backup(BackupCommand::RollBackVm { volume_names, .. }) = &self.proposal.command {
            return volume_names.iter().rfind(|(volume, _)| *volume == id).map(|(_, name)| name.as_str());
        }
        let Some(VolumeCommand::RenameVolume { volume, name }) = self.volume_command() else { return None };
        (*volume == id).then_some(name)
    }

    /// Checks a volume that was created or undeleted.
    fn check_added_volume(&self, id: VolumeId, new: &Volume) -> CheckResult {
        let what = || describe_volume(new);
        // Another volume may have taken its name while it was in the recycle bin.
        if let Some(deleted) = self.before.recycle_bin.volumes.get(&id) {
            let mut expected = Volume { name: new.name.clone(), ..deleted.object.clone() };
            // Its gateway may have left the service too. The next one must fence it.
            for (id, replica) in &mut expected.replicas {
                let gateway = new.replicas.get(id).and_then(|replica| replica.gateway);
                if gateway.zip(replica.gateway).is_some_and(|(next, former)| next.generation > former.generation) {
                    replica.gateway = gateway;
                }
            }
            return require(*new == expected, "an undeleted volume is as it was, but for its name and gateways", what);
        }

        require(id > self.before.last_volume_id, "the id of a volume is never used again", || id.to_string())?;
        // The entry only plans the replicas. Each node creates its own afterwards, and reports that.
        let is_fresh =
            new.replicas.iter().all(|(id, replica)| *id > self.before.last_replica_id && !replica.is_created);
        require(is_fresh, "a new volume's replicas are new and not yet created", what)?;
        // Nothing has been written yet, so no replica lacks a write.
        let is_unused = new.attached_vm.is_none() && new.hold.is_none() && new.in_sync.len() == new.replicas.len();
        require(is_unused, "a new volume is unused, and all its replicas are in sync", what)
    }

    /// Checks the change of a volume that exists both before and after the entry.
    fn check_volume(&self, old: &Volume, new: &Volume) -> CheckResult {
        // A rollback to a snapshot replaces all replicas at once and may shrink the volume, so it has its own rules.
        if let Some(rollback) = self.rollback_of(old) {
            return self.check_rollback(old, new, rollback);
        }

        let what = || describe_change(old, new);
        // New volumes are cloned from an image, so it is read-only.
        let is_frozen = old.image == new.image
            && old.size == new.size
            && old.import_incomplete == new.import_incomplete
            && new.attached_vm.is_none();
        require(old.image.is_none() || is_frozen, "a volume of an image never changes, and no VM has it", what)?;
        self.check_snapshot(old, new)?;
        require(old.created_at == new.created_at, "a volume's creation time never changes", what)?;

        // A snapshot is called `VOLUME@LABEL`, so it is also renamed with its volume.
        let is_renamed = self.requested_name(old.id) == Some(&new.name);
        let rule = "a volume is renamed only on request";
        require(old.name == new.name || is_renamed || self.is_parent_renamed(new), rule, what)?;
        // `may_grow` also requires that this entry asks for it.
        let is_grown = new.size > old.size && self.may_grow(old);
        require(old.size == new.size || is_grown, "a volume only grows, and not while its VM migrates", what)?;

        self.check_generation(old, new)?;
        self.check_attachment(old, new)?;
        self.check_import(old, new)?;
        self.check_new_hold(old, new)?;
        self.check_existing_replicas(old, new)?;
        self.check_added_replicas(old, new)?;
        self.check_in_sync_set(old, new)?;
        self.check_storage_migration(old, new)
    }

    /// True if the entry asks to grow this volume, and its VM, if any, is in a state that allows it.
    fn may_grow(&self, old: &Volume) -> bool {
        if !matches!(self.volume_command(), Some(&VolumeCommand::GrowVolume { volume, .. }) if volume == old.id) {
            return false;
        }
        let Some(vm) = old.attached_vm.and_then(|vm| self.before.vms.get(&vm)) else { return true };

        // Any other copy of the guest would keep a disk of the old size. That rules out a migration, and
        // `display_phase` also shows one in lockstep. A secondary resizes the disk before the guest runs there, but
        // only from this level on.
        let secondary_follows = vm.pair.is_none() || self.before.level >= LOCKSTEP_GROW_SINCE;
        secondary_follows
            && matches!(vm.display_phase(), VmOwnershipPhase::Stopped { .. } | VmOwnershipPhase::Running { .. })
    }

    /// The writer changes only with a new generation, and the generation rises only for that reason.
    fn check_generation(&self, old: &Volume, new: &Volume) -> CheckResult {
        // A hold that is taken again within one millisecond looks the same.
        let is_held_anew =
            matches!(self.volume_command(), Some(&VolumeCommand::HoldVolume { volume, .. }) if volume == old.id);
        // `attached_vm` is its VM. `hold` is a node that works on it while no VM runs with it, such as for an import.
        // Replicas reject older generations, so the new one fences the previous writer (safety rule 4).
        let has_changed = old.attached_vm != new.attached_vm
            || is_held_anew
            || old.hold != new.hold
            || self.before.writer(old) != self.after.writer(new);
        let expected = if has_changed { old.generation.next() } else { old.generation };
        let rule = "a volume's generation rises by one exactly when its writer, holder or VM changes";
        require(new.generation == expected, rule, || describe_change(old, new))
    }

    /// Checks a change of the VM that the volume is attached to (`attached_vm`): the command must be one that attaches
    /// or detaches volumes, and must be about that VM.
    fn check_attachment(&self, old: &Volume, new: &Volume) -> CheckResult {
        if old.attached_vm == new.attached_vm {
            return Ok(());
        }
        let what = || describe_change(old, new);
        let named = self.names_generation_of(old);
        let requested = match (&self.proposal.command, old.attached_vm, new.attached_vm) {
            (Command::Volume(VolumeCommand::AttachVolume { vm, .. }), None, Some(user)) => named && *vm == user,
            (Command::Volume(VolumeCommand::DetachVolume { vm, .. }), Some(user), None) => named && *vm == user,
            (Command::CreateVm { .. } | Command::Backup(BackupCommand::RestoreVm { .. }), None, Some(user)) => {
                // The VM must be the one that this entry creates.
                user > self.before.last_vm_id
            }
            (Command::Backup(BackupCommand::RollBackVm { vm, .. }), Some(user), None)
            | (Command::Backup(BackupCommand::RollBackVm { vm, .. }), None, Some(user)) => *vm == user,
            (Command::RecycleBin(RecycleBinCommand::RecycleVm { vm }), Some(user), None) => *vm == user,
            (Command::RecycleBin(RecycleBinCommand::UndeleteVm { vm, .. }), None, Some(user)) => *vm == user,
            (Command::Vm(VmCommand::ChangeVm { vm, change }), Some(user), None)
            | (Command::Vm(VmCommand::ChangeVm { vm, change }), None, Some(user)) => {
                change.disks.is_some() && *vm == user
            }
            (Command::Vm(VmCommand::DeleteVm { vm }), Some(user), None) => *vm == user,
            (Command::Image(ImageCommand::AddImage { vm, .. }), Some(user), None) => *vm == Some(user),
            (Command::Vm(VmCommand::Plug { vm, .. }), None, Some(user)) => *vm == user,
            (Command::Vm(VmCommand::Unplug { vm, .. }), Some(user), None) => *vm == user,
            _ => false,
        };
        require(requested, "a volume is attached and detached only on request", what)?;

        // Only the owner can add a disk to a running guest, or know that the guest has released one. In lockstep,
        // `is_from_owner` also requires a level at which the secondary follows such changes. A VM that this entry
        // creates or deletes counts as stopped.
        let user = old.attached_vm.or(new.attached_vm);
        let vm_before = user.and_then(|vm| self.before.vms.get(&vm));
        let vm_after = user.and_then(|vm| self.after.vms.get(&vm));
        let is_stopped = |vm: &Vm| vm.phase.owner().is_none();
        let stays_stopped = vm_before.is_none_or(is_stopped) && vm_after.is_none_or(is_stopped);
        let rule = "a volume is attached and detached while its VM is stopped, or by the VM's owner";
        require(stays_stopped || vm_before.is_some_and(|vm| self.is_from_owner(vm)), rule, what)
    }

    /// Checks that a volume stays marked `import_incomplete` while a node fills it from a file. The mark keeps VMs from
    /// using half an import.
    fn check_import(&self, old: &Volume, new: &Volume) -> CheckResult {
        let what = || describe_change(old, new);
        let rule = "an import is incomplete until its node reports it done";
        let is_import = |hold: OfflineVolumeHold| hold.purpose == VolumeHoldPurpose::Import;
        require(!new.hold.is_some_and(is_import) || new.import_incomplete, rule, what)?;

        // `ReleaseHold` ends the importing node's hold on the volume. Without `done` the import has failed, and the
        // mark stays.
        let reports_done = matches!(self.volume_command(), Some(VolumeCommand::ReleaseHold { done: true, .. }));
        let is_from_importer =
            old.hold.is_some_and(|hold| is_import(hold) && hold.owner.node == self.proposal.proposer);
        let becomes_complete = old.import_incomplete && !new.import_incomplete;
        require(!becomes_complete || (reports_done && is_from_importer), rule, what)
    }

    /// Checks a new hold: a node's right to be the writer of a volume while no VM runs with it, such as for an import
    /// or a resync.
    fn check_new_hold(&self, old: &Volume, new: &Volume) -> CheckResult {
        let Some(hold) = new.hold else { return Ok(()) };
        if old.hold == new.hold {
            return Ok(());
        }

        let what = || describe_change(old, new);
        let requested = matches!(self.volume_command(), Some(VolumeCommand::HoldVolume { .. }));
        let is_own = hold.owner.node == self.proposal.proposer && self.after.is_current_incarnation(hold.owner);
        let rule = "a node holds a volume only for itself, in its current incarnation";
        require(requested && self.names_generation_of(old) && is_own, rule, what)?;

        // The VM's owner would be a second writer, and a VM that should run may be about to get one.
        let is_stopped =
            |vm: &Vm| matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) && vm.desired != DesiredVmState::Running;
        let user = new.attached_vm.and_then(|vm| self.after.vms.get(&vm));
        require(user.is_none_or(is_stopped), "nobody holds a volume whose VM should run", what)?;
        // A resync, comparison or backup can be interrupted and started again. An import, export or snapshot cannot.
        require(self.blocking_hold(old).is_none(), "a hold that does not yield is never preempted", what)
    }

    /// True if the proposal comes from the owner of `vm`, and any secondary follows device changes (safety rule 27).
    fn is_from_owner(&self, vm: &Vm) -> bool {
        let compared = self.proposal.command.expected_generation() == Some((vm.id, vm.generation));
        let own = matches!(vm.phase, VmOwnershipPhase::Running { owner }
            if owner.node == self.proposal.proposer && self.before.is_current_incarnation(owner));
        // Below this level, devices cannot be hotplugged in lockstep.
        compared && own && (vm.pair.is_none() || self.before.level >= LOCKSTEP_HOTPLUG_SINCE)
    }

    /// Checks each replica that the volume had before the entry.
    fn check_existing_replicas(&self, old: &Volume, new: &Volume) -> CheckResult {
        let what = || describe_change(old, new);
        for (id, was) in &old.replicas {
            let Some(is) = new.replicas.get(id) else {
                require(self.may_remove(old, *id), "a replica is removed only on request, or with its node", what)?;
                continue;
            };
            require(was.pool == is.pool, "a replica stays in its pool", what)?;
            // If a lost replica were created again, an empty one would pass for one that holds acknowledged writes.
            require(is.is_created || !was.is_created, "a created replica stays created", what)?;
            // `is_filling` marks a replica that was added empty and has never been in sync. Without the mark, `volume
            // accept` could continue with a replica that lacks parts of the volume.
            let is_still_filling = was.is_filling && !new.in_sync.contains(id);
            require(is.is_filling == is_still_filling, "a new replica is filling until it joins the set", what)?;

            // The storage admits one node per generation, and never an older one (safety rule 39).
            if let (Some(former), Some(gateway)) = (was.gateway, is.gateway) {
                let is_fenced = former == gateway || gateway.generation > former.generation;
                require(is_fenced, "another gateway has a higher generation", what)?;
            }

            // These fields also change without a report from the replica's node.
            let Replica { is_filling, degraded_since, gateway, .. } = *was;
            let reported_part = Replica { is_filling, degraded_since, gateway, ..is.clone() };
            let is_adopted_again = matches!(self.proposal.command, Command::AdoptImage { .. })
                && reported_part == Replica { failure: None, ..was.clone() };
            if reported_part != *was && !is_adopted_again {
                let reported = matches!(self.volume_command(),
                    Some(&VolumeCommand::ReplicaMade { volume, replica }
                        | &VolumeCommand::ReplicaFailed { volume, replica, .. }) if volume == old.id && replica == *id);
                let own = self.before.server_of_replica(old, *id) == Some(self.proposal.proposer);
                require(reported && own, "only a replica's node reports its state", what)?;
            }
        }
        Ok(())
    }

    /// Checks each replica that the entry adds to an existing volume.
    fn check_added_replicas(&self, old: &Volume, new: &Volume) -> CheckResult {
        for (id, replica) in new.replicas.iter().filter(|(id, _)| !old.replicas.contains_key(id)) {
            // Its node has yet to create it, and it lacks the volume's data, so it cannot be in the in-sync set.
            let is_fresh = *id > self.before.last_replica_id && !replica.is_created && !new.in_sync.contains(id);
            let rule = "a replica is added on request, with a new ID, outside the set";
            require(self.requests_replica_in(old, replica.pool) && is_fresh, rule, || describe_change(old, new))?;
        }
        Ok(())
    }

    /// True if the entry asks for a replica in the pool `wanted`. It must name the volume's `set_version`, which rises
    /// with each change of the replicas or the in-sync set, so that a request based on an outdated view does not count.
    fn requests_replica_in(&self, old: &Volume, wanted: PoolId) -> bool {
        match self.volume_command() {
            Some(
                VolumeCommand::AddReplica { volume, pool, version }
                | VolumeCommand::BeginStorageMigration { volume, pool, version, .. }
                | VolumeCommand::BeginRebuild { volume, pool, version, .. },
            ) => *volume == old.id && *version == old.set_version && *pool == wanted,
            Some(VolumeCommand::SetReplicaCount { volume, pools, version }) => {
                *volume == old.id && *version == old.set_version && pools.contains(&wanted)
            }
            // A VM migration may take volumes along, and adds their replicas on the target.
            _ => self
                .migrated_with_vm(old)
                .is_some_and(|request| request.version == old.set_version && request.pool == wanted),
        }
    }

    /// The stale replica for which an operator abandoned the in-sync ones, while nobody could write to any.
    fn forced_stale_replica(&self, old: &Volume) -> Option<ReplicaId> {
        let Some(&VolumeCommand::ForceStaleReplica { volume, replica, expect, version, .. }) = self.volume_command()
        else {
            return None;
        };
        let is_up_to_date = volume == old.id && expect == old.generation && version == old.set_version;
        // A live owner of the volume's VM may still write to the in-sync replicas. A node that only holds the volume
        // for maintenance does not count: it is one that the leader cannot reach.
        let has_writer = old.hold.is_none()
            && self.before.writer(old).is_some_and(|writer| self.before.is_current_incarnation(writer));
        let is_allowed = is_up_to_date && !has_writer && old.migration.is_none() && !old.in_sync.contains(&replica);
        if is_allowed { Some(replica) } else { None }
    }

    /// True if the removal of the replica was asked for by somebody who saw the current set, or follows from another
    /// allowed step. `moving` is the storage migration in progress, which copies the replica `from` to the new replica
    /// `to`.
    fn may_remove(&self, old: &Volume, id: ReplicaId) -> bool {
        match (&self.proposal.command, &old.migration) {
            // A rebuild that ends removes either the lost replica or its replacement.
            _ if self.is_surplus_of_rebuild(old, id) => true,
            // A snapshot's replica that was not created while writes were paused may show a later moment.
            (Command::Volume(VolumeCommand::FinishSnapshot { .. }), _) => self.is_late_copy(old, id),
            // An adopted pool may be an older copy.
            (Command::AdoptPool { pool, .. }, None) => old.is_replica_in(id, &[*pool].into()),
            // An operator gives up all replicas but one stale one.
            (Command::Volume(VolumeCommand::ForceStaleReplica { .. }), _) => {
                self.forced_stale_replica(old).is_some_and(|accepted| accepted != id)
            }
            (Command::Volume(VolumeCommand::RemoveReplica { volume, replica, version }), moving) => {
                let is_migrating = moving.is_some_and(|moving| id == moving.from || id == moving.to);
                *volume == old.id && *replica == id && *version == old.set_version && !is_migrating
            }
            (Command::Volume(VolumeCommand::EndStorageMigration { volume, op, version }), Some(moving)) => {
                let is_named = *volume == old.id && *op == moving.op && *version == old.set_version;
                // A volume that migrates with its VM keeps the old replica until the VM has arrived, in case it does
                // not.
                let waits_for_vm = self.vm_migration(*op).is_some_and(|operation| operation.ended.is_none());
                is_named && id == moving.from && !waits_for_vm
            }
            // The writer's comparison may have found that the new replica differs.
            (Command::Volume(VolumeCommand::RecordComparison { op, .. }), Some(moving)) => {
                *op == moving.op && self.is_from_writer(old) && id == moving.to
            }
            (Command::Cancel { op }, Some(moving)) => *op == moving.op && id == moving.to,
            (Command::RemoveNode { node, .. }, moving) => {
                let with_node = self.after.is_removed(*node) && self.before.node_of_replica(old, id) == Some(*node);
                // The node's removal may also fail a VM migration, which then removes its unfinished replicas.
                with_node || moving.is_some_and(|moving| self.is_reverted(old, moving, id))
            }
            // Many kinds of entries can fail a VM migration, which then removes its unfinished replicas.
            (_, Some(moving)) => self.is_reverted(old, *moving, id),
            _ => false,
        }
    }

    /// True if a rebuild ends, and removes a stale replica whose counterpart has just joined the set, or its own
    /// unfinished one (rule 29). `from` is the lost replica, and `to` its replacement.
    fn is_surplus_of_rebuild(&self, old: &Volume, id: ReplicaId) -> bool {
        let Some(rebuild) = self.before.rebuild_of(old.id) else { return false };
        // A rebuild never lowers redundancy, so it removes no in-sync replica.
        if old.in_sync.contains(&id) {
            return false;
        }

        if let Some(&VolumeCommand::JoinSet { replica: joining, .. }) = self.volume_command() {
            // The lost replica's host may have returned. If that replica is still in the set, or rejoins it first, the
            // replacement goes instead.
            let old_is_in_sync = rebuild.from.is_some_and(|from| old.in_sync.contains(&from));
            let new_is_needless = id == rebuild.to && joining == rebuild.to && old_is_in_sync;
            let old_is_replaced = Some(id) == rebuild.from && joining == rebuild.to;
            let old_has_caught_up = id == rebuild.to && Some(joining) == rebuild.from;
            return new_is_needless || old_is_replaced || old_has_caught_up;
        }
        let is_aborted = matches!(self.proposal.command,
            Command::Cancel { op } | Command::Volume(VolumeCommand::AbortRebuild { op, .. }) if op == rebuild.op);
        // Its source may be the damaged one.
        let sources_differ = matches!(self.volume_command(),
            Some(VolumeCommand::ReportMismatch { volume, .. }) if *volume == old.id);
        id == rebuild.to && (is_aborted || sources_differ)
    }

    /// This volume's part in a VM migration, if the proposal requests one.
    fn migrated_with_vm(&self, old: &Volume) -> Option<&VolumeMigratingWithVm> {
        let Some(VmCommand::BeginMigration { vm, migrating_volumes, .. }) = self.vm_command() else { return None };
        migrating_volumes.iter().find(|request| request.volume == old.id && old.attached_vm == Some(*vm))
    }

    /// True if a VM migration that failed, for whatever reason, removes a replica that it created and that was not in
    /// sync.
    fn is_reverted(&self, old: &Volume, moving: StorageMigration, id: ReplicaId) -> bool {
        id == moving.to && !old.in_sync.contains(&id) && self.migration_failed(moving.op)
    }

    /// True if this transition failed a VM migration.
    fn migration_failed(&self, op: OpId) -> bool {
        let ran = self.vm_migration(op).is_some_and(|operation| operation.ended.is_none());
        ran && self.after.operations.get(&op).is_some_and(|now| now.ended.is_some() && !now.has_succeeded())
    }

    /// The operation before the transition, if it is a VM migration.
    fn vm_migration(&self, op: OpId) -> Option<&Operation> {
        self.before.operations.get(&op).filter(|operation| matches!(operation.kind, OperationKind::Migrate { .. }))
    }

    /// Checks the in-sync set, its version and the authority (safety rules 12 and 15). Entries about the set name the
    /// version, so raising it voids those that were based on an earlier set.
    fn check_in_sync_set(&self, old: &Volume, new: &Volume) -> CheckResult {
        let what = || describe_change(old, new);
        let has_changed = !old.replicas.keys().eq(new.replicas.keys()) || old.in_sync != new.in_sync;
        // `LeaveSet` raises the version even if the set stays the same, to void a pending `JoinSet`.
        let is_leave =
            matches!(self.volume_command(), Some(&VolumeCommand::LeaveSet { volume, .. }) if volume == old.id);
        // Finishing a snapshot decides which of its replicas stay, so it counts even if all do.
        let must_rise = has_changed || is_leave || self.finishes_snapshot(old);
        let expected = if must_rise { old.set_version.saturating_add(1) } else { old.set_version };
        let rule = "the version rises by one with each entry about the replicas, and only then";
        require(new.set_version == expected, rule, what)?;

        // An operator has declared the whole set lost and chosen a stale replica. The rules below do not apply to that.
        if let Some(accepted) = self.forced_stale_replica(old).filter(|accepted| new.in_sync.contains(accepted)) {
            let is_only = new.replicas.len() == 1 && new.in_sync.len() == 1 && new.authoritative_replica == accepted;
            let rule = "an accepted replica becomes the volume's only one";
            return require(is_only && is_healthy(new, accepted), rule, what);
        }

        // Only the writer knows that a replica has caught up with every acknowledged write.
        for &id in new.in_sync.difference(&old.in_sync) {
            let reported = matches!(self.volume_command(),
                Some(&VolumeCommand::JoinSet { volume, replica, version, .. })
                    if volume == old.id && replica == id && version == old.set_version);
            let rule = "only the writer adds replicas to the set, at its current version";
            require(reported && is_healthy(new, id) && self.is_from_writer(old), rule, what)?;
        }
        for &id in old.in_sync.difference(&new.in_sync) {
            let rule = "a replica leaves the set only if the writer drops it, or it is removed";
            // `may_leave_set` also allows it for a replica on the failed host of a VM that restarts elsewhere.
            require(self.may_leave_set(old, new, id), rule, what)?;
        }

        // A replica that has failed or was never created may still be in the set, so a non-empty set is not enough.
        let removes_healthy =
            old.in_sync.difference(&new.in_sync).any(|id| !new.replicas.contains_key(id) && is_healthy(old, *id));
        let keeps_healthy = new.in_sync.iter().any(|id| is_healthy(old, *id));
        require(!removes_healthy || keeps_healthy, "the last healthy replica is never removed", what)?;
        // Otherwise two starts could choose different replicas, and show the guest two versions of an unacknowledged
        // write.
        let authority = old.authoritative_replica;
        let may_change = !new.in_sync.contains(&authority) || new.outvoted.contains(&authority);
        let rule = "the authority changes only when it leaves the set or is outvoted";
        require(authority == new.authoritative_replica || may_change, rule, what)
    }

    /// True if the entry may take this replica out of the in-sync set: the writer evicts it, it is removed altogether,
    /// or it is on the failed host of a VM that restarts elsewhere.
    fn may_leave_set(&self, old: &Volume, new: &Volume, id: ReplicaId) -> bool {
        let reported = matches!(self.volume_command(), Some(&VolumeCommand::LeaveSet { volume, replica, version, .. })
            if volume == old.id && replica == id && version == old.set_version);
        // Only the current writer knows that a replica has missed a write.
        let is_evicted = reported && self.is_from_writer(old);
        let is_removed = !new.replicas.contains_key(&id) && self.may_remove(old, id);

        // Or its host stopped responding, and the VM is restarted elsewhere.
        let owner = old.attached_vm.and_then(|vm| self.before.vms.get(&vm)).and_then(|vm| vm.phase.owner());
        let is_on_owner = owner.map(|owner| owner.node) == self.before.node_of_replica(old, id);
        // The set is never emptied, so its last member stays even on a failed host.
        let is_lost = self.restarts_vm_of(old) && is_on_owner && !new.in_sync.is_empty();

        is_evicted || is_removed || is_lost
    }

    fn check_storage_migration(&self, old: &Volume, new: &Volume) -> CheckResult {
        match (old.migration, new.migration) {
            (None, None) => Ok(()),
            (None, Some(is)) => self.check_migration_start(old, new, is),
            (Some(was), Some(is)) => self.check_migration_progress(old, new, was, is),
            (Some(was), None) => self.check_migration_end(old, new, was),
        }
    }

    /// Checks that a new storage migration was requested by this entry, by itself or as part of a VM migration.
    fn check_migration_start(&self, old: &Volume, new: &Volume, moving: StorageMigration) -> CheckResult {
        let moves_alone = matches!(self.volume_command(), Some(&VolumeCommand::BeginStorageMigration { volume, from, .. })
            if volume == old.id && from == moving.from);
        let moves_with_vm = self.migrated_with_vm(old).is_some_and(|request| request.from == moving.from);
        let requested = moving.op == self.proposal.id && (moves_alone || moves_with_vm);
        // `verified` says that the new replica was compared and found equal, which cannot be true yet.
        let rule = "a storage migration starts only on request";
        require(requested && moving.verified.is_none(), rule, || describe_change(old, new))
    }

    /// Checks a storage migration that continues. It copies the replica `from` to `to`, and `verified` is set once the
    /// two were compared and found equal.
    fn check_migration_progress(
        &self,
        old: &Volume,
        new: &Volume,
        was: StorageMigration,
        is: StorageMigration,
    ) -> CheckResult {
        let what = || describe_change(old, new);
        let is_same = was.op == is.op && was.from == is.from && was.to == is.to;
        // If the VM that the volume was to follow does not arrive, an in-sync new replica may be the last good copy. So
        // it is not removed at once: the migration turns round, and ends like any other.
        let is_reversed = was.op == is.op && was.from == is.to && was.to == is.from && self.migration_failed(was.op);
        require(is_same || is_reversed, "a storage migration never changes, except to roll back", what)?;
        if is_reversed {
            let was_copied = old.in_sync.contains(&was.to) && (is.verified.is_none() || is.verified == was.verified);
            return require(was_copied, "only a fully copied storage migration is reversed", what);
        }

        // A new replica that leaves the in-sync set may miss writes, so its comparison no longer counts.
        let has_left_set = is.verified.is_none() && !new.in_sync.contains(&is.to);
        let reported = matches!(self.volume_command(), Some(&VolumeCommand::RecordComparison { volume, op, version, .. })
            if volume == old.id && op == is.op && version == old.set_version);
        let is_compared =
            reported && was.verified.is_none() && old.in_sync.contains(&was.to) && self.is_from_writer(old);
        let rule = "a copy counts as equal when its writer compared it";
        require(was.verified == is.verified || has_left_set || is_compared, rule, what)
    }

    /// Checks which replicas are left when a storage migration ends. Normally success removes the old one, and failure
    /// the new one.
    fn check_migration_end(&self, old: &Volume, new: &Volume, moving: StorageMigration) -> CheckResult {
        let what = || describe_change(old, new);
        let keeps_old = new.replicas.contains_key(&moving.from);
        let keeps_new = new.replicas.contains_key(&moving.to);

        // When a host is declared dead or its VM restarts elsewhere, no replica is removed that may be the last.
        // A user may also want to keep both.
        let is_host_lost = self.restarts_vm_of(old) || self.proposal.command.declares_dead();
        let vm_migration_is_over = self.vm_migration(moving.op).is_some_and(|operation| operation.ended.is_some());
        // After the VM's migration has ended, `Cancel` asks for that. `RecordComparison` ends it if the replicas differ
        // during a rollback: an operator then has to decide which is right.
        let abandons = matches!(self.proposal.command,
            Command::Cancel { op } | Command::Volume(VolumeCommand::RecordComparison { op, .. }) if op == moving.op);
        let is_allowed = match (keeps_old, keeps_new) {
            (true, true) => is_host_lost || (vm_migration_is_over && abandons),
            (true, false) | (false, true) => true,
            // Both may have been on the removed node.
            (false, false) => self.removes_a_node(),
        };
        require(is_allowed, "a storage migration ends with one of its replicas removed", what)?;
        // The rest guards the old replica's data. A removed node takes its replicas with it regardless.
        if keeps_old || self.removes_a_node() {
            return Ok(());
        }

        // `verified` says that the comparison found the two equal. A replica that is alone in the in-sync set has
        // nothing to be compared with.
        let new_was_alone = old.in_sync.len() == 1 && old.in_sync.contains(&moving.to);
        let rule = "the old replica is removed only after the new one was verified";
        require(moving.verified.is_some() || new_was_alone, rule, what)?;
        require(is_healthy(new, moving.to), "the old replica is removed only if the new one is usable", what)
    }

    fn restarts_vm_of(&self, volume: &Volume) -> bool {
        matches!(self.vm_command(), Some(&VmCommand::RestartElsewhere { vm, .. }) if volume.attached_vm == Some(vm))
    }

    fn names_generation_of(&self, old: &Volume) -> bool {
        self.proposal.command.expected_volume_generation() == Some((old.id, old.generation))
    }

    fn removes_a_node(&self) -> bool {
        matches!(self.proposal.command, Command::RemoveNode { .. })
    }

    /// True if the proposer has the right to write to the volume at the generation that it names.
    fn is_from_writer(&self, old: &Volume) -> bool {
        let is_proposer =
            |writer: Owner| writer.node == self.proposal.proposer && self.before.is_current_incarnation(writer);
        self.names_generation_of(old) && self.before.writer(old).is_some_and(is_proposer)
    }

    /// The hold on the volume, if it must not be interrupted.
    fn blocking_hold(&self, old: &Volume) -> Option<OfflineVolumeHold> {
        old.hold.filter(|held| self.before.is_current_incarnation(held.owner) && !held.purpose.is_preemptible())
    }
}

fn is_healthy(volume: &Volume, replica: ReplicaId) -> bool {
    volume.replicas.get(&replica).is_some_and(Replica::is_healthy)
}
