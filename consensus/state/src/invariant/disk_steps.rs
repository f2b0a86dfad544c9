//! Invariants of every step for pools and volumes (safety rules 1, 4, 12, 15, 17 and 19).

use alloc::{collections::BTreeSet, format, string::ToString};

use super::{Between, Violation, disks::story, hold};
use crate::{
    command::{Command, VmCommand, VolumeCommand},
    id::{OpId, Owner, ReplicaId},
    operation::{Along, Operation, OperationKind},
    vm::{Desired, Phase, Vm},
    volume::{Hold, Purpose, Replica, Volume, VolumeMove},
};

pub(super) fn check_disks(between: Between<'_>) -> Result<(), Violation> {
    let Between { before, after, proposal } = between;
    between.check_pools()?;
    let minted = (before.last_volume, before.last_replica) <= (after.last_volume, after.last_replica)
        && before.last_replica <= after.last_replica;
    hold(minted, "the last volume's and the last replica's id never fall", || after.last_volume.to_string())?;
    for (id, old) in &before.volumes {
        if let Some(new) = after.volumes.get(id) {
            between.check_volume(old, new)?;
        } else {
            let asked = proposal.command.compares_volume() == Some((old.id, old.generation))
                && matches!(proposal.command, Command::Volume(VolumeCommand::DeleteVolume { .. }));
            let free = old.user.is_none() && old.moving.is_none() && between.occupier(old).is_none();
            hold(asked && free, "a volume is forgotten only when asked for and nobody's", || story(old))?;
        }
    }
    for (id, new) in after.volumes.iter().filter(|(id, _)| !before.volumes.contains_key(id)) {
        hold(*id > before.last_volume, "the id of a volume is never used again", || id.to_string())?;
        let fresh = new.replicas.iter().all(|(id, replica)| *id > before.last_replica && !replica.made);
        hold(fresh, "a new volume's replicas are new and still to be made", || story(new))?;
        let nobodys = new.user.is_none() && new.holder.is_none() && new.set.len() == new.replicas.len();
        hold(nobodys, "a new volume is nobody's, and all its replicas count", || story(new))?;
    }
    Ok(())
}

impl Between<'_> {
    fn check_pools(&self) -> Result<(), Violation> {
        let Self { before, after, proposal } = self;
        hold(after.last_pool >= before.last_pool, "the last pool id never falls", || after.last_pool.to_string())?;
        for (id, old) in &before.pools {
            match after.pools.get(id) {
                Some(new) => {
                    let same = (old.id, &old.name, old.since) == (new.id, &new.name, new.since);
                    let taken = matches!(&proposal.command, Command::AdoptPool { pool, path } if pool == id && *path == new.path)
                        && new.node == proposal.by
                        && same;
                    hold(old == new || taken, "a pool changes only its host, when that has it", || id.to_string())?;
                }
                None => {
                    let asked = matches!(proposal.command, Command::RemovePool { pool } if pool == *id);
                    let gone = after.is_removed(old.node);
                    hold(asked || gone, "a pool goes when asked for, or with its node", || id.to_string())?;
                }
            }
        }
        for (id, new) in after.pools.iter().filter(|(id, _)| !before.pools.contains_key(id)) {
            let own = *id > before.last_pool && new.node == proposal.by;
            hold(own, "a node adds pools of its own, under new ids", || id.to_string())?;
        }
        Ok(())
    }

    fn check_volume(&self, old: &Volume, new: &Volume) -> Result<(), Violation> {
        let what = || format!("{} became {}", story(old), story(new));
        let renamed = matches!(&self.proposal.command, Command::Volume(VolumeCommand::RenameVolume { volume, name }) if *volume == old.id && *name == new.name);
        if let Some(to) = self.returns(old) {
            return self.check_return(old, new, to);
        }
        self.check_moment(old, new)?;
        hold(old.created == new.created, "a volume is made once", what)?;
        let renamed = renamed || self.renamed_with(new);
        hold(old.name == new.name || renamed, "a volume is called as a user said last", what)?;
        let grown = matches!(self.proposal.command, Command::Volume(VolumeCommand::GrowVolume { volume, .. }) if volume == old.id)
            && old.user.and_then(|vm| self.before.vms.get(&vm)).is_none_or(|vm| {
                // Wherever there is a copy of the guest, there would be a disk of the old size. Only a secondary follows.
                let follows = vm.pair.is_none() || self.before.level >= crate::level::GROWS_IN_LOCKSTEP_SINCE;
                follows && matches!(vm.shown_phase(), Phase::Stopped { .. } | Phase::Running { .. })
            })
            && new.size > old.size;
        hold(old.size == new.size || grown, "a volume grows only, and while its VM is in one place", what)?;
        self.check_hands(old, new)?;
        self.check_replicas(old, new)?;
        self.check_set(old, new)?;
        self.check_move(old, new)
    }

    /// The right to write changes hands only with a new generation, and the generation rises only for that reason.
    fn check_hands(&self, old: &Volume, new: &Volume) -> Result<(), Violation> {
        let what = || format!("{} became {}", story(old), story(new));
        let (was, is) = (self.before.writer(old), self.after.writer(new));
        let changed = old.user != new.user || old.holder != new.holder || was != is;
        let expected = if changed { old.generation.next() } else { old.generation };
        hold(
            new.generation == expected,
            "a volume's generation rises by one when its hands change, and only then",
            what,
        )?;
        let named = self.proposal.command.compares_volume() == Some((old.id, old.generation));
        if old.user != new.user {
            let way = match (&self.proposal.command, old.user, new.user) {
                (Command::Volume(VolumeCommand::AttachVolume { vm, .. }), None, Some(user)) => named && *vm == user,
                (Command::Volume(VolumeCommand::DetachVolume { vm, .. }), Some(user), None) => named && *vm == user,
                (Command::CreateVm { .. }, None, Some(user)) => user > self.before.last_vm,
                (Command::Vm(VmCommand::ChangeVm { vm, change }), had, has) => {
                    change.disks.is_some() && had.or(has) == Some(*vm) && had.xor(has).is_some()
                }
                (Command::Vm(VmCommand::DeleteVm { vm }), Some(user), None) => *vm == user,
                (Command::Vm(VmCommand::Plug { vm, .. }), None, Some(user)) => *vm == user,
                (Command::Vm(VmCommand::Unplug { vm, .. }), Some(user), None) => *vm == user,
                _ => false,
            };
            hold(way, "a volume gets and loses its VM only when asked for", what)?;
            let rests = |vm: Option<&Vm>| vm.is_none_or(|vm| vm.phase.owner().is_none());
            let user = old.user.or(new.user);
            let still = rests(user.and_then(|vm| self.before.vms.get(&vm)))
                && rests(user.and_then(|vm| self.after.vms.get(&vm)));
            let owners = user.and_then(|vm| self.before.vms.get(&vm)).is_some_and(|vm| self.by_owner(vm));
            hold(
                still || owners,
                "a volume gets and loses its VM while that is stopped, or by its owner's word",
                what,
            )?;
        }
        let imports = new.holder.is_some_and(|held| held.purpose == Purpose::Import);
        hold(!imports || new.incomplete, "an import has not ended before its node says so", what)?;
        let done = matches!(self.proposal.command, Command::Volume(VolumeCommand::DropVolume { done, .. }) if done)
            && old.holder.is_some_and(|held| held.purpose == Purpose::Import && held.owner.node == self.proposal.by);
        hold(new.incomplete || !old.incomplete || done, "an import has not ended before its node says so", what)?;
        if let Some(held) = new.holder.filter(|_| old.holder != new.holder) {
            let asked = matches!(self.proposal.command, Command::Volume(VolumeCommand::HoldVolume { .. }));
            let own = held.owner.node == self.proposal.by && self.after.lives(held.owner);
            hold(asked && named && own, "a node holds a volume only for itself, in its current life", what)?;
            let rests = |vm: &Vm| matches!(vm.phase, Phase::Stopped { .. }) && vm.desired != Desired::Running;
            let user = new.user.and_then(|vm| self.after.vms.get(&vm));
            hold(user.is_none_or(rests), "nobody holds a volume whose VM is to run", what)?;
            let free = old.holder.is_none_or(|was| !self.before.lives(was.owner) || was.purpose.yields());
            hold(free, "nobody takes a volume from who works on it and does not yield", what)?;
        }
        Ok(())
    }

    /// True if the owner of `vm`, of which there is no copy, says with what it runs.
    fn by_owner(&self, vm: &Vm) -> bool {
        let compared = self.proposal.command.compares() == Some((vm.id, vm.generation));
        let own =
            matches!(vm.phase, Phase::Running { owner } if owner.node == self.proposal.by && self.before.lives(owner));
        compared && own && vm.pair.is_none()
    }

    fn check_replicas(&self, old: &Volume, new: &Volume) -> Result<(), Violation> {
        let what = || format!("{} became {}", story(old), story(new));
        for (id, was) in &old.replicas {
            let Some(is) = new.replicas.get(id) else {
                hold(self.may_go(old, *id), "a replica goes only when asked for, or with its node", what)?;
                continue;
            };
            hold(was.pool == is.pool, "a replica stays in its pool", what)?;
            hold(is.made || !was.made, "what was made was made", what)?;
            let joins = matches!(self.proposal.command, Command::Volume(VolumeCommand::JoinSet { volume, replica, .. }) if (volume, replica) == (old.id, *id));
            let (was, is) = (was.clone(), Replica { filling: was.filling && !joins, ..is.clone() });
            if (Replica { filling: is.filling, ..was }) != is {
                let told = matches!(self.proposal.command,
                    Command::Volume(VolumeCommand::ReplicaMade { volume, replica }) | Command::Volume(VolumeCommand::ReplicaFailed { volume, replica, .. })
                        if (volume, replica) == (old.id, *id));
                let own = self.before.node_of_replica(old, *id) == Some(self.proposal.by);
                hold(told && own, "how a replica is, its node tells", what)?;
            }
        }
        for (id, is) in new.replicas.iter().filter(|(id, _)| !old.replicas.contains_key(id)) {
            let asked = matches!(self.proposal.command,
                Command::Volume(VolumeCommand::AddReplica { volume, pool, version }) | Command::Volume(VolumeCommand::BeginVolumeMove { volume, pool, version, .. })
                    if (volume, pool, version) == (old.id, is.pool, old.version));
            let asked = asked || self.along(old).is_some_and(|it| (it.pool, it.version) == (is.pool, old.version));
            let fresh = *id > self.before.last_replica && !is.made && !new.set.contains(id);
            hold(asked && fresh, "a replica comes when asked for, new, and outside of the set", what)?;
        }
        Ok(())
    }

    /// An operator gave up what was in sync for this replica, which lacks something, while nobody could write to any.
    fn accepted(&self, old: &Volume) -> Option<ReplicaId> {
        let Command::Volume(VolumeCommand::AcceptReplica { volume, replica, expect, version, .. }) =
            &self.proposal.command
        else {
            return None;
        };
        let seen = (*volume, *expect, *version) == (old.id, old.generation, old.version);
        // Whoever merely holds it is on a node that the leader does not hear.
        let writes = old.holder.is_none() && self.before.writer(old).is_some_and(|writer| self.before.lives(writer));
        (seen && !writes && old.moving.is_none() && !old.set.contains(replica)).then_some(*replica)
    }

    /// True if the removal of the replica was asked for by somebody who saw the current set, or follows from another
    /// allowed step.
    fn may_go(&self, old: &Volume, id: ReplicaId) -> bool {
        match (&self.proposal.command, &old.moving) {
            (Command::Volume(VolumeCommand::KeepSnapshot { .. }), _) => self.came_late(old, id),
            (Command::Volume(VolumeCommand::AcceptReplica { .. }), _) => {
                self.accepted(old).is_some_and(|accepted| accepted != id)
            }
            (Command::Volume(VolumeCommand::RemoveReplica { volume, replica, version }), moving) => {
                let moves = moving.is_some_and(|moving| id == moving.from || id == moving.to);
                (*volume, *replica, *version) == (old.id, id, old.version) && !moves
            }
            (Command::Volume(VolumeCommand::EndVolumeMove { volume, op, version }), Some(moving)) => {
                let there = self.vms_operation(*op).is_none_or(|operation| operation.ended.is_some());
                (*volume, *op, *version) == (old.id, moving.op, old.version) && id == moving.from && there
            }
            (Command::Volume(VolumeCommand::Compared { op, .. }), Some(moving)) => {
                *op == moving.op && self.written(old) && id == moving.to
            }
            (Command::Cancel { op }, Some(moving)) => *op == moving.op && id == moving.to,
            (Command::RemoveNode { node, .. }, moving) => {
                let with_node = self.after.is_removed(*node) && self.before.node_of_replica(old, id) == Some(*node);
                with_node || moving.is_some_and(|moving| self.left_behind(old, moving, id))
            }
            (_, Some(moving)) => self.left_behind(old, *moving, id),
            _ => false,
        }
    }

    /// The part of a VM's move that concerns this volume, if the proposal asks for one.
    fn along(&self, old: &Volume) -> Option<&Along> {
        let Command::Vm(VmCommand::BeginMove { vm, along, .. }) = &self.proposal.command else { return None };
        along.iter().find(|it| it.volume == old.id && old.user == Some(*vm))
    }

    /// True if a VM's move that failed, for whatever reason, removes a replica that it created and that was not in
    /// sync.
    fn left_behind(&self, old: &Volume, moving: VolumeMove, id: ReplicaId) -> bool {
        id == moving.to && !old.set.contains(&id) && self.failed(moving.op)
    }

    /// True if this step failed a VM's move.
    fn failed(&self, op: OpId) -> bool {
        let ran = self.vms_operation(op).is_some_and(|operation| operation.ended.is_none());
        ran && self.after.operations.get(&op).is_some_and(|now| now.ended.is_some() && !now.is_done())
    }

    /// The operation before the step, if it moves a VM.
    fn vms_operation(&self, op: OpId) -> Option<&Operation> {
        self.before.operations.get(&op).filter(|it| matches!(it.kind, OperationKind::Migrate { .. }))
    }

    fn check_set(&self, old: &Volume, new: &Volume) -> Result<(), Violation> {
        let what = || format!("{} became {}", story(old), story(new));
        let about = !old.replicas.keys().eq(new.replicas.keys()) || old.set != new.set;
        let voided = matches!(self.proposal.command, Command::Volume(VolumeCommand::LeaveSet { volume, .. }) if volume == old.id);
        let expected = if about || voided || self.keeps(old) { old.version.saturating_add(1) } else { old.version };
        hold(
            new.version == expected,
            "the version rises by one with each entry about the replicas, and only then",
            what,
        )?;
        let came: BTreeSet<_> = new.set.difference(&old.set).copied().collect();
        let left: BTreeSet<_> = old.set.difference(&new.set).copied().collect();
        if let Some(accepted) = self.accepted(old).filter(|accepted| new.set.contains(accepted)) {
            let alone = new.replicas.len() == 1 && new.set.len() == 1 && new.authority == accepted;
            let sound = new.replicas.get(&accepted).is_some_and(Replica::is_sound);
            return hold(alone && sound, "a replica that is accepted is all there is of a volume", what);
        }
        for id in &came {
            let said = matches!(self.proposal.command, Command::Volume(VolumeCommand::JoinSet { volume, replica, version, .. })
                if (volume, replica, version) == (old.id, *id, old.version));
            let sound = new.replicas.get(id).is_some_and(Replica::is_sound);
            hold(
                said && sound && self.written(old),
                "only the writer says who has everything, of a set it knows",
                what,
            )?;
        }
        for id in &left {
            let said = matches!(self.proposal.command, Command::Volume(VolumeCommand::LeaveSet { volume, replica, version, .. })
                if (volume, replica, version) == (old.id, *id, old.version))
                && self.written(old);
            let went = !new.replicas.contains_key(id) && self.may_go(old, *id);
            // Or the host fell silent, and the VM is restarted elsewhere.
            let lost = matches!(self.proposal.command, Command::Vm(VmCommand::Restart { vm, .. }) if old.user == Some(vm)
                && self.before.vms.get(&vm).and_then(|vm| vm.phase.owner()).map(|owner| owner.node) == self.before.node_of_replica(old, *id));
            hold(
                said || went || (lost && !new.set.is_empty()),
                "who leaves the set is left behind by the writer, or removed",
                what,
            )?;
        }
        let sound = |id: &&ReplicaId| old.replicas.get(*id).is_some_and(Replica::is_sound);
        let went = left.iter().filter(|id| !new.replicas.contains_key(id));
        let spared = went.filter(|id| sound(id)).count() == 0 || new.set.iter().any(|id| sound(&id));
        hold(spared, "the last replica that is sound is never removed", what)?;
        let right = old.authority == new.authority || !new.set.contains(&old.authority);
        hold(right, "whose content counts changes only when it left the set", what)
    }

    fn check_move(&self, old: &Volume, new: &Volume) -> Result<(), Violation> {
        let what = || format!("{} became {}", story(old), story(new));
        match (&old.moving, &new.moving) {
            (None, None) => Ok(()),
            (None, Some(moving)) => {
                let asked = matches!(self.proposal.command, Command::Volume(VolumeCommand::BeginVolumeMove { volume, from, .. })
                        if (volume, from) == (old.id, moving.from));
                let asked = asked || self.along(old).is_some_and(|it| it.from == moving.from);
                let begun = moving.op == self.proposal.id && asked;
                hold(begun && moving.kept.is_none(), "a volume's move begins when asked for", what)
            }
            (Some(was), Some(is)) => {
                let same = (was.op, was.from, was.to) == (is.op, is.from, is.to);
                let back = (was.op, was.from, was.to) == (is.op, is.to, is.from) && self.failed(was.op);
                hold(same || back, "what moves a volume never changes, but for turning back", what)?;
                if back {
                    let whole = old.set.contains(&was.to) && (is.kept.is_none() || is.kept == was.kept);
                    return hold(whole, "what turns back is whole", what);
                }
                let fell = is.kept.is_none() && !new.set.contains(&is.to);
                let said = matches!(self.proposal.command, Command::Volume(VolumeCommand::Compared { volume, op, version, .. })
                    if (volume, op, version) == (old.id, is.op, old.version))
                    && was.kept.is_none()
                    && old.set.contains(&was.to)
                    && self.written(old);
                hold(was.kept == is.kept || fell || said, "a copy counts as equal when its writer compared it", what)
            }
            (Some(was), None) => {
                // One of the two replicas goes, never both.
                let (from, to) = (new.replicas.contains_key(&was.from), new.replicas.contains_key(&was.to));
                let alone = old.set.len() == 1 && old.set.contains(&was.to);
                let proved = was.kept.is_some() || alone || self.removes_a_node();
                // When a host is declared off, no replica goes that may be the last; and a user may want to keep both.
                let dead = self.proposal.command.declares_dead();
                let over = self.vms_operation(was.op).is_some_and(|operation| operation.ended.is_some());
                let wished = over
                    && matches!(self.proposal.command, Command::Cancel { op } | Command::Volume(VolumeCommand::Compared { op, .. }) if op == was.op);
                hold(
                    from != to || (self.removes_a_node() && !from) || (from && (dead || wished)),
                    "a move ends with one of its replicas gone",
                    what,
                )?;
                hold(from || proved, "the old replica goes only after the new one was found equal", what)?;
                let sound = new.replicas.get(&was.to).is_some_and(Replica::is_sound);
                hold(
                    from || sound || self.removes_a_node(),
                    "the old replica goes only if the new one can be used",
                    what,
                )
            }
        }
    }

    fn removes_a_node(&self) -> bool {
        matches!(self.proposal.command, Command::RemoveNode { .. })
    }

    /// True if the proposer has the right to write to the volume at the generation that it names.
    fn written(&self, old: &Volume) -> bool {
        let named = self.proposal.command.compares_volume() == Some((old.id, old.generation));
        let own = |writer: Owner| writer.node == self.proposal.by && self.before.lives(writer);
        named && self.before.writer(old).is_some_and(own)
    }

    /// The hold on the volume, if it must not be interrupted.
    fn occupier(&self, old: &Volume) -> Option<Hold> {
        old.holder.filter(|held| self.before.lives(held.owner) && !held.purpose.yields())
    }
}
