//! The lease model: the leader tracks its last reply to each node, and restarts a node's VMs elsewhere once that is old
//! enough (safety rules 6 and 7).

use std::collections::BTreeMap;

use pollux_state::{
    VmCommand,
    failover_history::MeasuredHaRestartDelays,
    id::{Generation, NodeId, VmId},
    vm::{DesiredVmState, Protection, Vm},
};
use pollux_vm::{VmEffectTicket, VmEvent};

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolSimEvent, SimDaemonId, SimDaemonTask},
    nic_fence_model::{FENCE_MS, REPLY_AGE_MS_MAX},
    world::ProtocolSimWorld,
};

/// This long after the leader's last reply to a node, no leased guest there can act.
const LEASE_MS: Time = REPLY_AGE_MS_MAX + FENCE_MS + 10;
/// Separates lease tickets from those of the cores and of guests that lost their secondary.
const LEASE_TICKET_BASE: u64 = 1 << 42;

/// Lease state, reset for each new leader.
#[derive(Debug, Default)]
pub(super) struct SimLeaderLeaseTable {
    term: u64,
    since: Time,
    last: BTreeMap<usize, Time>,
    /// Nodes whose VMs are being started elsewhere, and how many.
    barred: BTreeMap<usize, u32>,
}

impl SimLeaderLeaseTable {
    pub(super) fn new_leader(&mut self, now: Time) {
        *self = Self { term: self.term + 1, since: now, ..Self::default() };
    }
}

/// An entry on its way into the log.
#[derive(Debug, Clone)]
pub(super) struct SimHaRestartProposal {
    vm: VmId,
    expect: Generation,
    to: NodeId,
    from: usize,
    term: u64,
}

impl ProtocolSimWorld {
    /// A node proposes something. Until then its guests may have acted without asking the leader.
    pub(super) fn note_proposal(&mut self, node: usize) {
        self.log.leases.last.insert(node, self.now);
    }

    /// Records a reply that lets the guests of `node` act. Returns `false` if the leader must not send it.
    pub(super) fn try_reply(&mut self, node: usize) -> bool {
        let leases = &mut self.log.leases;
        if leases.barred.contains_key(&node)
            && self.settings.control != Some(ProtocolNegativeControl::AnswersWhileRestarting)
        {
            return false;
        }
        leases.last.insert(node, self.now);
        true
    }

    /// Requests a lease renewal and checks the fence.
    pub(super) fn renew_lease(&mut self, process: SimDaemonId, vm: VmId) {
        let clocks = self.clocks(process.node);
        let ticket = VmEffectTicket(LEASE_TICKET_BASE + self.serial());
        let Some(actor) = self.actor(process, vm) else { return };
        let (Some(generation), fenced) = (actor.core.gate_open_for(), actor.core.is_fenced()) else { return };
        let Some(machine) = &mut actor.machine else { return };
        machine.fence.wake(clocks);
        let passes = machine.fence.is_open(clocks);
        machine.fence.note_request(ticket, clocks);
        if !self.should_fail(self.profile.lose) {
            let delay = self.leader_delay();
            self.schedule(delay, ProtocolSimEvent::LeaseAtLeader { from: process, vm, generation, ticket });
        }
        if !passes && !fenced {
            self.notify(process, vm, VmEvent::FenceExpired);
        }
    }

    pub(super) fn lease_at_leader(
        &mut self,
        from: SimDaemonId,
        vm: VmId,
        generation: Generation,
        ticket: VmEffectTicket,
    ) {
        if self.log.down || !self.nodes[from.node].has_quorum || !self.try_reply(from.node) {
            return;
        }
        let node = self.nodes[from.node].id;
        let known = self.log.state.vms.get(&vm);
        let runs = |vm: &Vm| vm.generation == generation && vm.phase.owner().is_some_and(|owner| owner.node == node);
        if known.is_some_and(runs) {
            let delay = self.leader_delay();
            self.schedule_task(from, delay, SimDaemonTask::Leased { vm, ticket });
        }
    }

    pub(super) fn on_lease_granted(&mut self, process: SimDaemonId, vm: VmId, ticket: VmEffectTicket) {
        let clocks = self.clocks(process.node);
        if let Some(machine) = self.machine(process, vm) {
            machine.fence.unlock(ticket, clocks);
        }
    }

    /// Finds a VM whose owner's lease has expired, and stops replying to that node.
    pub(super) fn check_lost_hosts(&mut self) {
        let pause = self.random_delay(20, 80);
        self.schedule(pause, ProtocolSimEvent::CheckLostHosts);
        let to = self.pick_node();
        let term = self.log.leases.term;
        if self.log.down {
            return;
        }
        let timeout =
            if self.settings.control == Some(ProtocolNegativeControl::HastyRestart) { FENCE_MS / 2 } else { LEASE_MS };
        let lost = |vm: &&Vm| {
            let Some(owner) = vm.phase.owner() else { return false };
            let leases = &self.log.leases;
            let last = leases.last.get(&self.node_index(owner.node)).copied().unwrap_or(leases.since);
            let eligible = vm.protection != Protection::None
                && vm.committed_to_lease
                && !vm.has_synced_secondary()
                && vm.desired == DesiredVmState::Running;
            // A node that has just taken over may return and report that the guest never ran.
            let timeout = if vm.takeover.is_some() { 4 * timeout } else { timeout };
            eligible && owner.node != to && self.now - last >= timeout
        };
        let Some(vm) = self.log.state.vms.values().find(lost) else { return };
        let (vm, expect, owner) = (vm.id, vm.generation, vm.phase.owner());
        let from = owner.map_or(0, |owner| self.node_index(owner.node));
        *self.log.leases.barred.entry(from).or_default() += 1;
        // Long enough for the host to be back, or another leader to be there.
        let delay = self.random_delay(1, 600);
        self.schedule(delay, ProtocolSimEvent::Restart(SimHaRestartProposal { vm, expect, to, from, term }));
    }

    pub(super) fn restart(&mut self, restart: SimHaRestartProposal) {
        let SimHaRestartProposal { vm, expect, to, from, term } = restart;
        let current = term == self.log.leases.term
            || self.settings.control == Some(ProtocolNegativeControl::RestartOfAnEarlierTerm);
        if self.log.down || !current {
            return;
        }
        let delays = MeasuredHaRestartDelays::default();
        self.commit(VmCommand::RestartElsewhere { vm, expect, to, term: 0, delays }.into());
        let barred = &mut self.log.leases.barred;
        barred.entry(from).and_modify(|count| *count -= 1);
        barred.retain(|_, count| *count > 0);
    }
}
