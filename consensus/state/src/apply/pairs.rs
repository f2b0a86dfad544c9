//! Lockstep: the owner of a VM, and the secondary that holds a copy of it as of its last output (safety rules 8 and
//! 10).
//!
//! ```text
//!             BeginPair                   Paired, generation + 1
//!   alone ---------------> copying ------------------------------> protected --- TakeOver, generation + 1 ---> alone, elsewhere
//!     ^                       |                                        |
//!     '------ EndPair --------'<----------- EndPair, generation + 1 ---'
//! ```
//! A pair that protects changes its nodes by [successors](super::successors). Where that is impossible, the owner ends the pair
//! before the VM moves, and another one is made at the target. The secondary may take over
//! only while the VM is protected. An owner that continues alone commits that first; of `EndPair` and `TakeOver`, the
//! one that is committed first wins. A secondary that has lost its copy says `EndPair`, too, if the owner does not:
//! otherwise nobody would start the VM again if the owner's host is dead. The secondary has an in-sync replica of each
//! of the VM's volumes: an entry that takes one out of the set also ends the pair (rule 12).
//!
//! A takeover is over when the new owner has committed to a lease. The previous owner keeps its paused copy of the guest
//! until then, and no pair and no move begins:
//!
//! ```text
//!   TakeOver, + 1 ---> taken ---> Leased                                              the guest runs at the secondary
//!                        '------> GiveBack ---> Continue by the previous owner, + 1   it never ran there
//! ```

use alloc::{format, string::String, vec::Vec};

use super::{About, Step};
use crate::{
    ClusterState,
    command::{Outcome, Refusal},
    failover::{FailoverKind, Outage, Silence},
    id::{Generation, Incarnation, NodeId, OpId, Owner, ReplicaId, VmId},
    level::{IN_VAIN_SINCE, SUCCESSORS_SINCE},
    limits::{HELD_BACK_PERCENT, LATENCY_MS},
    operation::OperationKind,
    text::plain,
    vm::{Desired, Pair, Part, Phase, Protection, Successor, Taken, Terms, Vm, VmSpec},
    volume::Volume,
};

impl ClusterState {
    /// Checks that this cluster can give such a VM this protection.
    ///
    /// # Errors
    /// What the cluster or the VM lacks.
    pub fn check_protection(&self, spec: &VmSpec, protection: Protection) -> Result<(), Refusal> {
        match protection {
            Protection::None => Ok(()),
            Protection::Lockstep => self.can_be_protected(spec),
            Protection::Restart => self.can_be_restarted(spec),
        }
    }

    /// Checks that a second node could hold all of such a VM.
    ///
    /// # Errors
    /// The reason why none could.
    pub fn can_be_protected(&self, spec: &VmSpec) -> Result<(), Refusal> {
        if spec.tpm().is_some() {
            let why = "lockstep cannot protect a VM with a TPM, whose state is outside of QEMU; choose the protection restart";
            return Err(Refusal::invalid("protection", why));
        }
        self.survives_a_host("lockstep")?;
        let with_all = |node: &&NodeId| self.has_replicas_on(spec, **node);
        if !spec.disks.is_empty() && self.nodes.keys().filter(with_all).count() < 2 {
            let of = |volume: &Volume| {
                let places = volume.replicas.values().map(|replica| self.place_of(replica.pool));
                format!("{} in {}", volume.name, places.collect::<Vec<_>>().join(" and "))
            };
            let volumes = spec.disks.iter().filter_map(|disk| self.volumes.get(&disk.volume));
            let why = format!(
                "lockstep needs two nodes that have a replica of each volume of the VM, and there is {}; \
                 `pollux volume replica add VOLUME NODE:POOL` makes one",
                volumes.map(of).collect::<Vec<_>>().join(", ")
            );
            return Err(Refusal::invalid("protection", why));
        }
        Ok(())
    }

    /// The first volume of such a VM without an in-sync replica on that node; the node then cannot be its secondary.
    #[must_use]
    pub fn lacks_in_sync_on(&self, spec: &VmSpec, node: NodeId) -> Option<&Volume> {
        self.lacks_replica_on(spec, node, |volume, replica| volume.set.contains(&replica))
    }

    /// True if that node has a replica of each volume of such a VM, in sync or not.
    #[must_use]
    pub fn has_replicas_on(&self, spec: &VmSpec, node: NodeId) -> bool {
        self.lacks_replica_on(spec, node, |_, _| true).is_none()
    }

    fn lacks_replica_on(
        &self,
        spec: &VmSpec,
        node: NodeId,
        will_do: impl Fn(&Volume, ReplicaId) -> bool,
    ) -> Option<&Volume> {
        let there = |volume: &Volume, id| self.node_of_replica(volume, id) == Some(node) && will_do(volume, id);
        let volumes = spec.disks.iter().filter_map(|disk| self.volumes.get(&disk.volume));
        volumes.into_iter().find(|volume| !volume.replicas.keys().any(|id| there(volume, *id)))
    }
}

impl Step<'_> {
    /// Records the protection that a user wants. The leader arranges it, and the owner undoes it.
    pub(super) fn protect(&mut self, id: VmId, protection: Protection, terms: Terms) -> Result<Outcome, Refusal> {
        let vm = self.vm(id)?;
        self.state.check_protection(&vm.spec, protection)?;
        if let Some(asked) = terms.max_latency_ms.filter(|ms| !LATENCY_MS.contains(ms)) {
            let (least, most) = (LATENCY_MS.start(), LATENCY_MS.end());
            let why = format!("what a VM in lockstep sends may wait for {least} to {most} ms at most, not {asked}");
            return Err(Refusal::invalid("max_latency_ms", why));
        }
        if let Some(asked) = terms.max_held_back_percent.filter(|part| !HELD_BACK_PERCENT.contains(part)) {
            let (least, most) = (HELD_BACK_PERCENT.start(), HELD_BACK_PERCENT.end());
            let why =
                format!("a VM in lockstep may be held back for {least} to {most} % of its time at most, not {asked} %");
            return Err(Refusal::invalid("max_held_back_percent", why));
        }
        if let Some(node) = terms.second_node {
            let there = self.host(node)?;
            if vm.phase.owner().is_some_and(|owner| owner.node == node) {
                let why = format!("VM {} runs on {}; choose another node", vm.spec.name, there.name);
                return Err(Refusal::invalid("second_node", why));
            }
            if let Some(Volume { name, .. }) = self.state.lacks_in_sync_on(&vm.spec, node) {
                let there = &there.name;
                return Err(Refusal::invalid(
                    "second_node",
                    format!(
                        "{there} has no replica of volume {name} that is in sync; `pollux volume replica add {name} {there}:POOL` makes one"
                    ),
                ));
            }
        }
        self.store_protection(id, protection, terms)
    }

    /// Sets a protection that has been validated.
    pub(super) fn store_protection(
        &mut self,
        id: VmId,
        protection: Protection,
        terms: Terms,
    ) -> Result<Outcome, Refusal> {
        let vm = self.vm(id)?;
        let (name, home, changes) = (vm.spec.name.clone(), vm.home, vm.protection != protection);
        let (at, gets_successor) = (self.proposal.at, vm.has_heir() && self.state.level >= SUCCESSORS_SINCE);
        let vm = self.vm_mut(id)?;
        (vm.protection, vm.terms, vm.protection_asked) = (protection, terms, at);
        vm.leased &= protection != Protection::None;
        let elsewhere = |pair: &&Pair| terms.second_node.is_some_and(|node| node != pair.secondary.node);
        vm.unwanted_pair = vm.pair.as_ref().filter(elsewhere).filter(|_| !gets_successor).map(|pair| pair.op);
        if changes {
            let text = match protection {
                Protection::None => format!("VM {name} is to run without protection"),
                Protection::Lockstep => format!("VM {name} is to be protected by lockstep"),
                Protection::Restart => format!("VM {name} is to be started elsewhere when its host dies"),
            };
            self.event(About { node: Some(home), vm: Some(id), ..About::default() }, text);
        }
        Ok(Outcome::Done)
    }

    /// `to` begins to copy the VM. The owner still has the right to run it alone.
    pub(super) fn begin_pair(&mut self, id: VmId, expect: Generation, to: NodeId) -> Result<Outcome, Refusal> {
        let (op, at) = (self.proposal.id, self.proposal.at);
        let vm = self.vm_at(id, expect)?;
        let Phase::Running { owner } = vm.phase else {
            return Err(Refusal::wrong_phase(vm, "only a VM that runs, and does not move, can be protected"));
        };
        if vm.protection != Protection::Lockstep || vm.wanted() != Desired::Running {
            return Err(Refusal::wrong_phase(vm, "it has no protection to establish, or is being stopped"));
        }
        let replaced = vm.rights().1.filter(|it| it.node != to && self.state.level >= SUCCESSORS_SINCE);
        if vm.pair.is_some() && replaced.is_none() {
            return Err(Refusal::wrong_phase(vm, "it has a secondary already"));
        }
        if vm.successor.is_some() {
            return Err(Refusal::wrong_phase(vm, "it is moving, or getting another secondary"));
        }
        if vm.taken.is_some() {
            let why =
                "its secondary has taken it over, and has yet to say that it runs; it is protected again after that";
            return Err(Refusal::wrong_phase(vm, why));
        }
        if self.state.departs(id) {
            return Err(Refusal::wrong_phase(vm, "it is about to move; it is protected once that is over"));
        }
        self.state.can_be_protected(&vm.spec)?;
        self.current_life(vm, owner)?;
        let secondary = self.host(to)?;
        if to == owner.node {
            return Err(Refusal::invalid("to", format!("{} runs it; choose another node", secondary.name)));
        }
        if secondary.incarnation == Incarnation::default() {
            return Err(Refusal::invalid("to", format!("the daemon of {} never started; start it", secondary.name)));
        }
        if let Some(volume) = self.state.lacks_in_sync_on(&vm.spec, to) {
            let why = format!("{} has no replica of volume {} that is in sync", secondary.name, volume.name);
            return Err(Refusal::invalid("to", why));
        }
        let secondary = Owner { node: to, incarnation: secondary.incarnation };
        if let Some(from) = replaced {
            return self.begin_succession(id, Successor { op, of: Part::Secondary, from, to: secondary });
        }
        let name = vm.spec.name.clone();
        let generation = self.pair_up(id, Some(Pair { op, secondary, protects: false, since: at }))?;
        let text = format!("{} begins to copy VM {name} for lockstep", self.node_name(to));
        self.event(About { node: Some(to), vm: Some(id), op: Some(op), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    /// The secondary has a complete epoch, and all output since then is held.
    pub(super) fn paired(&mut self, id: VmId, op: OpId, expect: Generation) -> Result<Outcome, Refusal> {
        let (by, at) = (self.proposal.by, self.proposal.at);
        let vm = self.vm_at(id, expect)?;
        let pair = paired_by(vm, op)?.clone();
        if pair.protects {
            return Err(Refusal::wrong_phase(vm, "it is protected already"));
        }
        self.is_owner(vm, by)?;
        if !self.state.lives(pair.secondary) {
            return Err(Refusal::wrong_phase(vm, "the daemon of its secondary was restarted, and the copy is gone"));
        }
        let name = vm.spec.name.clone();
        let secondary = pair.secondary.node;
        let generation = self.pair_up(id, Some(Pair { protects: true, since: at, ..pair }))?;
        // From here on the secondary's acknowledgements replace the lease.
        self.vm_mut(id)?.leased = false;
        let text = format!("VM {name} is protected by lockstep: {} can take it over", self.node_name(secondary));
        self.event(About { node: Some(secondary), vm: Some(id), op: Some(op), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    /// The secondary takes over: the owner has fallen silent, or hands the VM over.
    pub(super) fn take_over(
        &mut self,
        id: VmId,
        op: OpId,
        expect: Generation,
        incarnation: Incarnation,
        reason: &str,
    ) -> Result<Outcome, Refusal> {
        let by = self.proposal.by;
        let vm = self.vm_at(id, expect)?;
        let pair = paired_by(vm, op)?.clone();
        if !pair.protects {
            return Err(Refusal::wrong_phase(vm, "its secondary has no complete copy yet"));
        }
        let claimed = Owner { node: by, incarnation };
        if by != pair.secondary.node {
            return Err(Refusal::not_yours(
                vm,
                by,
                format!("its secondary is {}", self.node_name(pair.secondary.node)),
            ));
        }
        if claimed != pair.secondary {
            return Err(Refusal::stale(vm, claimed, pair.secondary.incarnation));
        }
        self.current_life(vm, claimed)?;
        let name = vm.spec.name.clone();
        let before = vm.phase.owner().unwrap_or(claimed);
        let vm = self.vm_mut(id)?;
        vm.home = by;
        vm.failed_starts = 0;
        let generation = self.enter(id, Phase::Running { owner: claimed })?;
        if self.state.level >= IN_VAIN_SINCE {
            let vm = self.vm_mut(id)?;
            vm.taken = Some(Taken { op, from: before, in_vain: false });
            // The new owner keeps to a lease from this entry on. It may be lost before it can say so.
            vm.leased = vm.needs_lease();
        }
        let (kind, silence) = (FailoverKind::Lockstep, Silence::default());
        self.begin_outage(id, Outage { kind, from: before.node, to: claimed, silence });
        let text = format!(
            "{} takes VM {name} over from {}: {}",
            self.node_name(by),
            self.node_name(before.node),
            plain(reason)
        );
        self.event(About { node: Some(by), vm: Some(id), op: Some(op), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    /// The secondary has taken the VM over, and the guest never ran there. Any incarnation of it may say so. It keeps the
    /// right to run the VM: if the previous owner has no copy any more, the guest boots there.
    pub(super) fn taken_in_vain(&mut self, id: VmId, taken: Taken, reason: &str) -> Result<Outcome, Refusal> {
        let by = self.proposal.by;
        let vm = self.vm(id)?;
        if vm.phase.owner().is_none_or(|owner| owner.node != by) {
            return Err(Refusal::not_yours(vm, by, "another node has taken it over"));
        }
        let vm = self.vm_mut(id)?;
        vm.taken = Some(Taken { in_vain: true, ..taken });
        let (name, generation) = (vm.spec.name.clone(), vm.generation);
        let (here, there) = (self.node_name(by), self.node_name(taken.from.node));
        let text = format!("{here} took VM {name} over in vain, and {there} may go on with it: {}", plain(reason));
        self.event(About { node: Some(by), vm: Some(id), op: Some(taken.op), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    /// The owner continues alone; or, while the first copy is still being made, either side gives up; or the secondary has
    /// lost its copy.
    pub(super) fn end_pair(
        &mut self,
        id: VmId,
        op: OpId,
        expect: Generation,
        reason: &str,
    ) -> Result<Outcome, Refusal> {
        let by = self.proposal.by;
        let vm = self.vm_at(id, expect)?;
        let pair = paired_by(vm, op)?.clone();
        let resigns = pair.protects && by == pair.secondary.node && self.state.level >= IN_VAIN_SINCE;
        // Also if the owner's daemon was restarted: that may have died, too, before it said what is left of the guest.
        if !resigns && (pair.protects || by != pair.secondary.node) {
            self.is_owner(vm, by)?;
        }
        // A successor that has become the owner may die long before it has let the guest run, and could say so.
        let (name, is_arriving) = (vm.spec.name.clone(), vm.successor != vm.waiting_successor());
        let generation = self.pair_up(id, None)?;
        if resigns || is_arriving {
            // The owner lets nothing out without the secondary's word, and after this entry without that of the log. So it
            // keeps to a lease, whether it has heard of this or not.
            let vm = self.vm_mut(id)?;
            vm.leased = vm.needs_lease();
        }
        let what = match (resigns, pair.protects) {
            (true, _) => "has no second node any more",
            (false, true) => "goes on without protection",
            (false, false) => "could not be protected",
        };
        let text = format!("VM {name} {what}: {}", plain(reason));
        self.event(About { node: Some(by), vm: Some(id), op: Some(op), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    /// Ends the pairs whose secondary no longer has every volume in sync: it could not run the VM.
    pub(super) fn end_pairs_without_disks(&mut self) {
        let lacking = |vm: &Vm| {
            let pair = vm.pair.as_ref().filter(|_| !vm.spec.disks.is_empty())?;
            let volume = self.state.lacks_in_sync_on(&vm.spec, pair.secondary.node)?;
            Some((vm.id, pair.clone(), vm.spec.name.clone(), volume.name.clone()))
        };
        let lacking: Vec<_> = self.state.vms.values().filter_map(lacking).collect();
        for (id, pair, name, volume) in lacking {
            let what = if pair.protects { "goes on without protection" } else { "could not be protected" };
            let node = pair.secondary.node;
            let text = format!("VM {name} {what}: volume {volume} is no longer in sync on {}", self.node_name(node));
            // The VM was found a moment ago.
            let _ = self.drop_pair(id, &pair, text);
        }
    }

    /// Ends a VM's `pair` although neither of its nodes has asked for that, and tells why in an event.
    pub(super) fn drop_pair(&mut self, id: VmId, pair: &Pair, text: String) -> Result<(), Refusal> {
        self.pair_up(id, None)?;
        self.event(
            About { node: Some(pair.secondary.node), vm: Some(id), op: Some(pair.op), ..About::default() },
            text,
        );
        Ok(())
    }

    /// Sets, changes or removes a VM's pair. A waiting move keeps following the VM, since it is still the same guest.
    pub(super) fn pair_up(&mut self, id: VmId, pair: Option<Pair>) -> Result<Generation, Refusal> {
        let vm = self.vm_mut(id)?;
        let before = vm.generation;
        let now = vm.pair_up(pair);
        for operation in self.state.operations.values_mut().filter(|operation| operation.waits()) {
            if let OperationKind::Migrate { vm, generation, .. } = &mut operation.kind
                && (*vm, *generation) == (id, before)
            {
                *generation = now;
            }
        }
        Ok(now)
    }

    pub(super) fn is_owner(&self, vm: &Vm, by: NodeId) -> Result<(), Refusal> {
        let owner = vm.phase.owner().filter(|owner| owner.node == by);
        let owner = owner.ok_or_else(|| Refusal::not_yours(vm, by, "another node runs it"))?;
        self.current_life(vm, owner)
    }
}

/// The pair that `op` began.
fn paired_by(vm: &Vm, op: OpId) -> Result<&Pair, Refusal> {
    vm.pair.as_ref().filter(|pair| pair.op == op).ok_or_else(|| Refusal::wrong_phase(vm, "that pair has ended"))
}
