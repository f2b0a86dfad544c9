//! The end of a run: faults are over, and the cluster must come to rest.

use std::time::Duration;

use pollux_raft::{View, voters_of};
use pollux_state::vm::{Phase, Protection, Vm};

use super::{
    node::{Life, Place},
    operator::Operator,
    user::User,
    world::World,
};

/// The cluster must come to rest within this time after the last fault. The leader waits for up to a minute before it tries another pair.
pub const CALM_MAX: Duration = Duration::from_secs(150);
/// At rest it must stay for this long.
const REST: Duration = Duration::from_secs(2);
/// Interval between looks at it.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A guest that runs has sent a frame within this time.
const SERVED: Duration = Duration::from_millis(300);

impl World<'_> {
    /// Waits until the cluster rests, for at most that long; how long it took, in milliseconds.
    pub(super) fn come_to_rest(
        &mut self,
        user: &mut User,
        operator: &mut Operator,
        most: Duration,
    ) -> Result<u64, String> {
        let began = self.now();
        let (mut rest, mut look) = (began, began);
        loop {
            self.step()?;
            user.listen(&self.places);
            operator.act(self, user);
            let now = self.now();
            if now < look {
                continue;
            }
            look = now + LOOK_EVERY;
            let unrest = if operator.is_done() { self.unrest(user) } else { Some("a host joins or leaves".into()) };
            if unrest.is_some() {
                rest = now;
            }
            if now - rest >= REST {
                return Ok(u64::try_from((rest - began).as_millis()).unwrap_or(u64::MAX));
            }
            if now - began > most
                && let Some(what) = unrest
            {
                return Err(format!("the cluster does not converge: {what}"));
            }
        }
    }

    /// The reason why the cluster has not come to rest, if it has not.
    fn unrest(&self, user: &User) -> Option<String> {
        let newest = self.recorder.newest();
        for (id, applied) in &user.acknowledged {
            if newest.state.outcomes.get(id) != Some(applied) {
                return Some(format!("what {id} did is not in the state, though it was acknowledged: {applied:?}"));
            }
        }
        // With a dead host fewer may vote, and it may have a vote itself.
        let all_vote = self.places.iter().all(|place| !place.is_lost()).then(|| voters_of(newest.state.nodes.len()));
        let alive = self.places.iter().filter(|place| !place.is_lost());
        let unrest = alive.filter_map(|place| unrest_of(place, &newest, all_vote)).next();
        if unrest.is_some() {
            return unrest;
        }
        if newest.state.vms.is_empty() {
            return Some("the VMs are gone".into());
        }
        newest.state.vms.values().find_map(|vm| self.unrest_of_vm(vm))
    }

    fn unrest_of_vm(&self, vm: &Vm) -> Option<String> {
        let lost: Vec<_> = self.places.iter().filter(|place| place.is_lost()).map(|place| place.id).collect();
        let host = vm.phase.owner().map_or(vm.home, |owner| owner.node);
        if vm.protection == Protection::None && lost.contains(&host) {
            // It waits for its host, or for a person.
            return None;
        }
        match vm.phase {
            Phase::Running { owner } if !lost.contains(&owner.node) => {}
            Phase::Running { .. } | Phase::Stopped { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => {
                return Some(format!("{} is {}", vm.id, vm.phase));
            }
        }
        if vm.is_at_risk() {
            return Some(format!("{} is not protected", vm.id));
        }
        let state = self.recorder.newest().state;
        for volume in vm.spec.disks.iter().filter_map(|disk| state.volumes.get(&disk.volume)) {
            let is_on = |node| volume.set.iter().any(|replica| state.node_of_replica(volume, *replica) == Some(node));
            if let Some(node) = state.nodes.keys().find(|node| !lost.contains(node) && !is_on(**node)) {
                return Some(format!("{} is not in sync on {node}", volume.id));
            }
        }
        match self.recorder.last_frame(vm.id) {
            Some((frame, ago)) if ago < SERVED && frame.generation == vm.generation => None,
            last => Some(format!("{} does not answer: {last:?}", vm.id)),
        }
    }
}

/// `voters`: their number, if it is certain.
fn unrest_of(place: &Place, newest: &View, voters: Option<usize>) -> Option<String> {
    let daemon = place.daemon();
    if newest.state.is_removed(place.id) {
        return daemon.map(|_| format!("{} was removed, and its daemon goes on", place.name));
    }
    let Some(daemon) = daemon else { return Some(format!("{} has no daemon", place.name)) };
    let status = daemon.consensus.status();
    let count = status.voters.len();
    let are_enough = !count.is_multiple_of(2) && voters.is_none_or(|voters| voters == count);
    if !are_enough || status.voters.iter().any(|id| !newest.state.nodes.contains_key(id)) {
        return Some(format!("the voters are {:?}", status.voters));
    }
    if let Some(failure) = status.failure {
        return Some(format!("the consensus of {} has failed: {failure}", place.name));
    }
    let view = daemon.consensus.watch().borrow().clone();
    // The recorder has compared their states.
    if view.applied != newest.applied {
        return Some(format!("{} is at entry {} of {}", place.name, view.applied, newest.applied));
    }
    let Some(Life { me, vms, .. }) = daemon.life else {
        return Some(format!("{} has not begun its life; {:?} leads", place.name, status.leader));
    };
    for vm in newest.state.vms.values() {
        let shown = vms.status(vm.id).unwrap_or_default();
        let owner = matches!(vm.phase, Phase::Running { owner } if owner == me);
        let expected = owner.then_some(vm.generation);
        if shown.gate != expected {
            let phase = &vm.phase;
            return Some(format!("{} is {phase}, and in {me} {} ({:?})", vm.id, shown.doing, shown.gate));
        }
    }
    None
}
