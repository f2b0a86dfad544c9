//! The liveness phase: after faults end, the cluster must converge.

use std::time::Duration;

use pollux_raft::{AppliedState, voter_count};
use pollux_state::{
    vm::{Protection, Vm, VmOwnershipPhase},
    whole_ms,
};

use super::{
    host::{SimDaemonIncarnation, SimHost},
    migrating_user::SimMigratingUser,
    node_join_remove::SimMembershipOperator,
    world::SimCluster,
};

/// Time allowed to converge after the last fault. The leader backs off for up to a minute before trying another pair.
pub const CONVERGE_TIMEOUT: Duration = Duration::from_secs(150);
/// How long the cluster must stay converged.
const STABLE_TIME: Duration = Duration::from_secs(2);
/// Interval between convergence checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A guest that runs has sent a frame within this time.
const FRAME_AGE_MAX: Duration = Duration::from_millis(300);

impl SimCluster<'_> {
    /// Runs until the cluster converges or times out. Returns the time taken in milliseconds.
    pub(super) fn converge(
        &mut self,
        user: &mut SimMigratingUser,
        operator: &mut SimMembershipOperator,
        timeout: Duration,
    ) -> Result<u64, String> {
        let began = self.now();
        let mut stable_since = began;
        let mut next_poll = began;
        loop {
            self.step()?;
            user.poll_replies(&self.hosts);
            operator.tick(self, user);
            let now = self.now();
            if now < next_poll {
                continue;
            }
            next_poll = now + POLL_INTERVAL;
            let reason =
                if operator.is_done() { self.unconverged(user) } else { Some("a host joins or leaves".into()) };
            if reason.is_some() {
                stable_since = now;
            }
            if now - stable_since >= STABLE_TIME {
                return Ok(whole_ms(stable_since - began));
            }
            if now - began > timeout
                && let Some(what) = reason
            {
                return Err(format!("the cluster does not converge: {what}"));
            }
        }
    }

    /// Why the cluster has not converged, if it has not.
    fn unconverged(&self, user: &SimMigratingUser) -> Option<String> {
        let newest = self.recorder.newest();
        for (id, applied) in &user.acknowledged {
            if newest.state.outcomes.get(id) != Some(applied) {
                return Some(format!("what {id} did is not in the state, though it was acknowledged: {applied:?}"));
            }
        }
        // With a dead host fewer may vote, and it may have a vote itself.
        let all_vote = self.hosts.iter().all(|host| !host.is_lost()).then(|| voter_count(newest.state.nodes.len()));
        let mut alive = self.hosts.iter().filter(|host| !host.is_lost());
        if let Some(reason) = alive.find_map(|host| unconverged_host(host, &newest, all_vote)) {
            return Some(reason);
        }
        if newest.state.vms.is_empty() {
            return Some("the VMs are gone".into());
        }
        newest.state.vms.values().find_map(|vm| self.unconverged_vm(vm))
    }

    fn unconverged_vm(&self, vm: &Vm) -> Option<String> {
        let lost: Vec<_> = self.hosts.iter().filter(|place| place.is_lost()).map(|place| place.id).collect();
        let host = vm.phase.owner().map_or(vm.home, |owner| owner.node);
        if vm.protection == Protection::None && lost.contains(&host) {
            // It waits for its host or an operator.
            return None;
        }
        if !matches!(vm.phase, VmOwnershipPhase::Running { owner } if !lost.contains(&owner.node)) {
            return Some(format!("{} is {}", vm.id, vm.phase));
        }
        if vm.is_at_risk() {
            return Some(format!("{} is not protected", vm.id));
        }
        let state = self.recorder.newest().state;
        for volume in state.volumes_of(&vm.spec) {
            let is_on =
                |node| volume.in_sync.iter().any(|replica| state.node_of_replica(volume, *replica) == Some(node));
            if let Some(node) = state.nodes.keys().find(|node| !lost.contains(node) && !is_on(**node)) {
                return Some(format!("{} is not in sync on {node}", volume.id));
            }
        }
        match self.recorder.last_frame(vm.id) {
            Some((frame, ago)) if ago < FRAME_AGE_MAX && frame.generation == vm.generation => None,
            last => Some(format!("{} does not answer: {last:?}", vm.id)),
        }
    }
}

/// `voters`: their number, if it is certain.
fn unconverged_host(host: &SimHost, newest: &AppliedState, voters: Option<usize>) -> Option<String> {
    let daemon = host.daemon();
    if newest.state.is_removed(host.id) {
        return daemon.map(|_| format!("{} was removed, but its daemon is still running", host.name));
    }
    let Some(daemon) = daemon else { return Some(format!("{} has no daemon", host.name)) };
    let status = daemon.consensus.status();
    let count = status.voters.len();
    let are_enough = !count.is_multiple_of(2) && voters.is_none_or(|voters| voters == count);
    if !are_enough || status.voters.iter().any(|id| !newest.state.nodes.contains_key(id)) {
        return Some(format!("the voters are {:?}", status.voters));
    }
    if let Some(failure) = status.failure {
        return Some(format!("the consensus of {} has failed: {failure}", host.name));
    }
    let view = daemon.consensus.watch().borrow().clone();
    // The recorder has compared their states.
    if view.applied != newest.applied {
        return Some(format!("{} is at entry {} of {}", host.name, view.applied, newest.applied));
    }
    let Some(SimDaemonIncarnation { me, vms, .. }) = daemon.incarnation else {
        return Some(format!("{} has not committed its incarnation; the leader is {:?}", host.name, status.leader));
    };
    for vm in newest.state.vms.values() {
        let shown = vms.status(vm.id).unwrap_or_default();
        let owner = matches!(vm.phase, VmOwnershipPhase::Running { owner } if owner == me);
        let expected = owner.then_some(vm.generation);
        if shown.gate_open_for != expected {
            let phase = &vm.phase;
            return Some(format!("{} is {phase}, and in {me} {} ({:?})", vm.id, shown.activity, shown.gate_open_for));
        }
    }
    None
}
