//! The user: has a VM for each kind of protection, moves them round and round, cancels now and then, asks again when no answer comes.
//!
//! Asks through any node whose daemon runs, and believes what that node says. Every acknowledgement is kept, for the end.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pollux_state::{
    Applied, Command, Proposal, VmCommand,
    id::{NodeId, OpId, VmId, VolumeId},
    vm::{Desired, Disk, DiskRole, Phase, Protection, Terms, VmSpec},
};

use super::{leading::begin_move, node::Place, recorder::Recorder};
use crate::{Rng, small_vm};

/// Number of times, at most, that a proposal whose outcome is unknown is made again.
const TRIES_MAX: u32 = 4;
/// A user does something this often, in milliseconds.
const DEED_MS: (u64, u64) = (100, 1_000);

/// The VMs, named as those of a lab.
pub(super) const VMS: [(&str, Protection); 3] =
    [("c-none1", Protection::None), ("c-restart1", Protection::Restart), ("c-lockstep", Protection::Lockstep)];

pub(super) struct User {
    dice: Rng,
    next: Duration,
    /// Proposals without an answer, with the number of tries.
    open: BTreeMap<OpId, u32>,
    /// The outcomes that the cluster has acknowledged.
    pub(super) acknowledged: BTreeMap<OpId, Applied>,
    recorder: Arc<Recorder>,
}

impl User {
    pub(super) fn new(dice: Rng, recorder: Arc<Recorder>) -> Self {
        Self { dice, next: Duration::ZERO, open: BTreeMap::new(), acknowledged: BTreeMap::new(), recorder }
    }

    /// Asks for `command` through `place`.
    pub(super) fn ask(&mut self, place: &Place, command: Command) -> OpId {
        let id = OpId(self.dice.bytes());
        let proposal = Proposal { user: None, id, by: place.id, at: place.wall_ms(), command };
        self.recorder.note(format!("the user asks {} for {:?}", place.name, proposal.command));
        self.open.insert(id, 1);
        // A daemon that is not there is asked in vain.
        place.ask(proposal);
        id
    }

    /// Reads the answers.
    pub(super) fn listen(&mut self, places: &[Arc<Place>]) {
        for place in places {
            for (proposal, result) in place.answers() {
                match result {
                    Ok(applied) => {
                        self.recorder.note(format!("the user hears {:?}", applied.outcome));
                        self.open.remove(&proposal.id);
                        let first = self.acknowledged.entry(proposal.id).or_insert_with(|| applied.clone());
                        if *first != applied {
                            self.recorder.violation(format!("{} was answered twice: {applied:?}", proposal.id));
                        }
                    }
                    Err(why) => {
                        self.recorder.note(format!("the user hears nothing: {why}"));
                        self.ask_again(places, proposal);
                    }
                }
            }
        }
    }

    /// The same proposal, through the same node: it speaks for that one.
    fn ask_again(&mut self, places: &[Arc<Place>], proposal: Proposal) {
        let Some(tries) = self.open.get_mut(&proposal.id) else { return };
        *tries += 1;
        let place = places.iter().find(|place| place.id == proposal.by);
        if *tries > TRIES_MAX || !place.is_some_and(|place| place.ask(proposal.clone())) {
            self.open.remove(&proposal.id);
        }
    }

    /// Does something, when it is time.
    pub(super) fn act(&mut self, now: Duration, places: &[Arc<Place>]) {
        if now < self.next {
            return;
        }
        self.next = now + Duration::from_millis(self.dice.between(DEED_MS.0, DEED_MS.1));
        let place = &places[self.dice.index(places.len())];
        let Some(daemon) = place.daemon() else { return };
        let state = daemon.consensus.watch().borrow().state.clone();
        let vms: Vec<_> = state.vms.values().collect();
        let Some(vm) = (!vms.is_empty()).then(|| self.dice.pick(&vms)) else { return };
        let command = match (&vm.phase, self.dice.below(100)) {
            (Phase::Running { owner }, chance) if chance < moves_percent(vm.protection) => {
                let others: Vec<NodeId> = state.nodes.keys().copied().filter(|node| *node != owner.node).collect();
                begin_move(vm, self.dice.pick(&others))
            }
            (Phase::Moving { op, .. } | Phase::Arriving { op, .. }, 0..20) => Command::Cancel { op: *op },
            _ => return,
        };
        self.ask(place, command);
    }
}

/// Chance of a move, if the user thinks of such a VM. One that moves all the time meets no other fate.
fn moves_percent(protection: Protection) -> u64 {
    match protection {
        Protection::None => 90,
        Protection::Restart => 40,
        Protection::Lockstep => 15,
    }
}

/// The user's wish for a VM.
pub(super) fn create(name: &str, home: NodeId, volume: Option<VolumeId>) -> Command {
    let disks = volume.into_iter().map(|volume| Disk { volume, role: DiskRole::Data }).collect();
    Command::CreateVm { spec: VmSpec { disks, ..small_vm(name) }, home, desired: Desired::Running }
}

/// The user's wish for its protection.
pub(super) fn protect(vm: VmId, protection: Protection) -> Command {
    VmCommand::Protect { vm, protection, terms: Terms::default() }.into()
}
