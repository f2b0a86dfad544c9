//! The replicated log model: one sequence that nodes apply in order but late. Proposals and reads need quorum.

use std::fmt;

use pollux_state::{
    ApplyOutcome, ClusterState, Command, Proposal, VmCommand,
    id::{OpId, VmId},
    invariant,
    vm::{DesiredVmState, VmOwnershipPhase},
};
use pollux_vm::{VmEffectTicket, VmEvent, VmReplicatedState};

use super::{
    Time,
    events::{ProtocolSimEvent, SimDaemonId, SimDaemonTask, SimInstant},
    lease::SimLeaderLeaseTable,
    world::{ProtocolSimWorld, SimPendingProposal, SimRetriedRaftRead},
};

/// Shortest and longest time that a daemon waits for an answer before it repeats its proposal or read.
const RETRY_MS: (Time, Time) = (40, 90);

/// The sequence, and the state as of its end: the truth, which no node knows.
#[derive(Default)]
pub(super) struct SimReplicatedLog {
    pub(super) entries: Vec<Proposal>,
    pub(super) state: ClusterState,
    /// There is no leader.
    pub(super) down: bool,
    /// Total length of past leaderless periods, and the start of the current one.
    down_ms: Time,
    down_since: Option<Time>,
    /// The leader's lease state.
    pub(super) leases: SimLeaderLeaseTable,
}

/// Formats an outcome for the trace.
pub(super) struct SimTraceOutcomeDisplay<'a>(pub(super) &'a ApplyOutcome);

impl fmt::Display for SimTraceOutcomeDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let ApplyOutcome::Refused(refusal) = self.0 {
            write!(f, "refused: {refusal}")
        } else {
            write!(f, "{:?}", self.0)
        }
    }
}

impl SimReplicatedLog {
    pub(super) fn index(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn lose_leader(&mut self, now: Time) {
        self.down = true;
        self.down_since.get_or_insert(now);
    }

    pub(super) fn find_leader(&mut self, now: Time) {
        self.down = false;
        self.leases.new_leader(now);
        self.down_ms += self.down_since.take().map_or(0, |since| now - since);
    }

    /// For how long there was a leader until `now`, in all.
    pub(super) fn up_ms(&self, now: Time) -> Time {
        now - self.down_ms - self.down_since.map_or(0, |since| now - since)
    }
}

impl ProtocolSimWorld {
    /// Submits a proposal of a core or the daemon, and retries until it gets a reply.
    pub(super) fn propose(&mut self, process: SimDaemonId, about: Option<(VmId, VmEffectTicket)>, command: Command) {
        let id = OpId(self.rng.bytes());
        let at = self.now;
        if let Some((vm, ticket)) = about {
            self.note_request(process, vm, ticket);
        }
        self.note_abort(process, &command);
        if let Some(daemon) = self.daemon(process) {
            daemon.proposals.insert(id, SimPendingProposal { about, at, command });
            self.send_proposal(process, id);
        }
    }

    pub(super) fn send_proposal(&mut self, process: SimDaemonId, id: OpId) {
        let proposer = self.nodes[process.node].id;
        let Some(open) = self.daemon(process).and_then(|daemon| daemon.proposals.get(&id)) else { return };
        let proposal = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id,
            proposer,
            at: open.at,
            command: open.command.clone(),
        };
        let timeout = self.random_delay(RETRY_MS.0, RETRY_MS.1);
        self.schedule_task(process, timeout, SimDaemonTask::Retry { id });
        if self.should_fail(self.profile.lose) {
            self.trace_line(format_args!("a proposal of {proposer} is lost"));
            return;
        }
        let delay = self.leader_delay();
        self.schedule(delay, ProtocolSimEvent::Append { proposal, sender: process.node, from: Some(process) });
    }

    /// Usually short, occasionally very long.
    pub(super) fn leader_delay(&mut self) -> Time {
        if self.should_fail(self.profile.delay) { self.random_delay(50, 1_500) } else { self.random_delay(1, 5) }
    }

    pub(super) fn append_arrives(&mut self, proposal: Proposal, sender: usize, from: Option<SimDaemonId>) {
        if self.log.down || !self.nodes[sender].has_quorum {
            return;
        }
        let id = proposal.id;
        if from.is_some() {
            self.note_proposal(sender);
        }
        let applied = self.append(proposal);
        let Some(process) = from.filter(|process| self.try_reply(process.node)) else { return };
        let about = self.daemon(process).and_then(|daemon| daemon.proposals.get(&id)).and_then(|open| open.about);
        if self.should_fail(self.profile.lose) {
            self.trace_line(format_args!("the reply is lost"));
        } else {
            let delay = self.random_delay(1, 5);
            self.schedule_task(process, delay, SimDaemonTask::ProposalReply { id, about, applied });
        }
    }

    /// Adds an entry to the sequence: the moment at which things are decided.
    pub(super) fn append(&mut self, proposal: Proposal) -> pollux_state::AppliedEntry {
        let index = self.log.index() + 1;
        let before = self.log.state.clone();
        let applied = self.log.state.apply_with(&self.settings.rules, index, &proposal);
        let outcome = SimTraceOutcomeDisplay(&applied.outcome);
        self.trace_line(format_args!("log {index}: {} {:?} => {outcome}", proposal.proposer, proposal.command));
        if self.settings.check_state {
            let step = invariant::check(&before, &self.log.state, &proposal, &applied.outcome);
            if let Err(violation) = step.and_then(|()| self.log.state.check()) {
                self.violate(format!("the state machine: {violation}"));
            }
            if let Some(vm) = missed_change(&before, &self.log.state) {
                self.violate(format!("the view of {vm} has changed, but a daemon would not wake its actor"));
            }
        }
        let repeated = before.outcomes.contains_key(&proposal.id);
        if !repeated && !matches!(applied.outcome, ApplyOutcome::Refused(_)) {
            self.on_committed(&before, &proposal);
            self.note_milestones(&before, &proposal.command);
            self.check_survival(&before, &proposal.command);
        }
        self.log.entries.push(proposal);
        for process in self.processes() {
            self.schedule_apply(process);
        }
        applied
    }

    /// An entry that changed something.
    fn on_committed(&mut self, before: &ClusterState, proposal: &Proposal) {
        let pair_changes = self.log.state.vms.values().filter(|vm| {
            let was = before.vms.get(&vm.id);
            was.is_some_and(|was| was.generation != vm.generation && was.phase.owner() == vm.phase.owner())
        });
        self.oracle.pair_generations.extend(pair_changes.map(|vm| (vm.id, vm.generation)));
        if matches!(proposal.command, Command::CreateVm { .. }) {
            self.schedule(1, ProtocolSimEvent::Traffic(self.log.state.last_vm_id));
        }
        let Command::Vm(command) = &proposal.command else { return };
        match command {
            VmCommand::Release { vm, cause, .. } => self.check_release(before, *vm, proposal.proposer, cause),
            VmCommand::SetDesired { vm, desired, .. } => self.oracle.note_desired(*vm, *desired),
            VmCommand::Reboot { vm, force } => self.oracle.note_desired(*vm, DesiredVmState::Stopped { force: *force }),
            VmCommand::ReportHang { vm, .. } => self.oracle.note_desired(*vm, DesiredVmState::Stopped { force: true }),
            VmCommand::CompleteMigration { .. } => self.outcome.migrations += 1,
            VmCommand::HandBack { vm, .. } => self.check_hand_back(before, *vm),
            VmCommand::ActivatePair { vm, op, .. } => self.check_copy(*vm, *op),
            VmCommand::BeginMigration { vm, .. } | VmCommand::Switchover { vm, .. } => self.target_migration(*vm),
            VmCommand::PromoteSuccessor { vm, .. } => self.check_regrouped(*vm),
            VmCommand::AbortMigration { .. } | VmCommand::AbortSuccession { .. } => self.outcome.aborted += 1,
            VmCommand::TakeBack { vm, .. } => {
                self.outcome.taken_back += 1;
                self.oracle.accept_loss(*vm);
            }
            VmCommand::ReleaseFromLostHost { vm, .. } => {
                self.outcome.released_lost += 1;
                self.oracle.note_desired(*vm, DesiredVmState::Stopped { force: false });
            }
            VmCommand::Claim { vm, .. } => {
                let restarted =
                    before.vms.get(vm).is_some_and(|vm| !matches!(vm.phase, VmOwnershipPhase::Stopped { .. }));
                self.oracle.note_claim(*vm);
                self.outcome.revived += u64::from(restarted);
            }
            VmCommand::TakeOver { vm, .. } => {
                self.outcome.taken_over += 1;
                self.target_node(*vm, self.node_index(proposal.proposer));
            }
            VmCommand::RestartElsewhere { .. } => self.outcome.restarted += 1,
            VmCommand::ResumeKeptGuest { .. } => self.outcome.kept_resumed += 1,
            VmCommand::BeginPair { .. }
            | VmCommand::EndPair { .. }
            | VmCommand::DismissSecondary { .. }
            | VmCommand::CommitToLease { .. }
            | VmCommand::SetAffinity { .. }
            | VmCommand::ChangeVm { .. }
            | VmCommand::ChangeNicGuard { .. }
            | VmCommand::EndOutage { .. }
            | VmCommand::ReportDiskPause { .. }
            | VmCommand::DeleteVm { .. }
            | VmCommand::SetProtection { .. }
            | VmCommand::Plug { .. }
            | VmCommand::Unplug { .. } => {}
        }
    }

    pub(super) fn on_proposal_reply(
        &mut self,
        process: SimDaemonId,
        id: OpId,
        about: Option<(VmId, VmEffectTicket)>,
        applied: pollux_state::AppliedEntry,
    ) {
        if !self.nodes[process.node].has_quorum {
            return;
        }
        let now = self.now;
        let Some(daemon) = self.daemon(process) else { return };
        let open = daemon.proposals.remove(&id);
        match about {
            Some((vm, ticket)) => {
                if let Some(actor) = self.actor(process, vm) {
                    actor.confirmed_at = Some(now);
                }
                let event = VmEvent::ProposalApplied { ticket, index: applied.index, outcome: applied.outcome };
                self.notify(process, vm, event);
            }
            None if open.is_some() => {
                match applied.outcome.into_result() {
                    Ok(ApplyOutcome::Incarnation(incarnation)) => self.begin_incarnation(process, incarnation),
                    // A late proposal from an earlier process landed between the read and this one.
                    Err(pollux_state::Refusal::IncarnationChanged { .. }) => self.request_incarnation(process),
                    other => self.violate(format!("a daemon could not start its incarnation: {other:?}")),
                }
            }
            None => {}
        }
    }

    pub(super) fn send_read(&mut self, process: SimDaemonId, vm: VmId, ticket: VmEffectTicket) {
        let waits = |read: &SimRetriedRaftRead| (read.vm, read.ticket, read.reached) == (vm, ticket, None);
        if !self.daemon(process).is_some_and(|daemon| daemon.reads.iter().any(waits)) {
            return;
        }
        let timeout = self.random_delay(RETRY_MS.0, RETRY_MS.1);
        self.schedule_task(process, timeout, SimDaemonTask::ReadRetry { vm, ticket });
        self.note_request(process, vm, ticket);
        if self.should_fail(self.profile.lose) {
            return;
        }
        let began = SimInstant { real: self.now, core: self.core_time(process.node) };
        let delay = self.random_delay(1, 5);
        self.schedule(delay, ProtocolSimEvent::ReadAtLeader { from: process, vm, ticket, began });
    }

    pub(super) fn read_at_leader(&mut self, from: SimDaemonId, vm: VmId, ticket: VmEffectTicket, began: SimInstant) {
        if self.log.down || !self.nodes[from.node].has_quorum || !self.try_reply(from.node) {
            return;
        }
        let delay = self.random_delay(1, 5);
        let index = self.log.index();
        self.schedule_task(from, delay, SimDaemonTask::ReadReply { vm, ticket, began, index });
    }

    pub(super) fn on_read_reply(
        &mut self,
        process: SimDaemonId,
        vm: VmId,
        ticket: VmEffectTicket,
        began: SimInstant,
        index: u64,
    ) {
        let linked = self.nodes[process.node].has_quorum;
        let now = self.now;
        let Some(daemon) = self.daemon(process).filter(|_| linked) else { return };
        let waiting = daemon.reads.iter_mut().find(|read| (read.vm, read.ticket, read.reached) == (vm, ticket, None));
        if let Some(read) = waiting {
            read.reached = Some((began, now - began.real, index));
            self.finish_reads(process);
        }
    }

    /// Notifies cores of completed reads whose index has been applied.
    pub(super) fn finish_reads(&mut self, process: SimDaemonId) {
        loop {
            let applied = self.nodes[process.node].applied;
            let Some(daemon) = self.daemon(process) else { return };
            let done = |read: &SimRetriedRaftRead| read.reached.is_some_and(|(_, _, index)| index <= applied);
            let Some(at) = daemon.reads.iter().position(done) else { return };
            let SimRetriedRaftRead { vm, ticket, reached } = daemon.reads.remove(at);
            if self.on_unpaired_reply(process, vm, ticket) {
                continue;
            }
            let (began, took, _) = reached.expect("it is done");
            if let Some(actor) = self.actor(process, vm) {
                actor.confirmed_at = actor.confirmed_at.max(Some(began.real));
            }
            let took_ms = u32::try_from(took).unwrap_or(u32::MAX);
            self.notify(process, vm, VmEvent::ViewConfirmed { ticket, began: began.core, took_ms });
        }
    }

    /// Schedules an apply if the node is behind.
    pub(super) fn schedule_apply(&mut self, process: SimDaemonId) {
        let node = &self.nodes[process.node];
        let behind = node.applied < self.log.index();
        let lazy = node.lazy && !self.faults_over;
        let Some(daemon) = self.daemon(process).filter(|daemon| behind && !daemon.applying) else { return };
        daemon.applying = true;
        let delay = if lazy { self.random_delay(20, 400) } else { self.random_delay(1, 6) };
        self.schedule_task(process, delay, SimDaemonTask::Apply);
    }
}

/// A VM that does not count as affected by an entry, although its actor would see a difference.
fn missed_change(before: &ClusterState, after: &ClusterState) -> Option<VmId> {
    let affected = after.affected_since(&before.baseline()).vms;
    let mut others = after.vms.keys().copied().filter(|vm| !affected.contains(vm));
    others.find(|vm| VmReplicatedState::from_state(before, 0, *vm) != VmReplicatedState::from_state(after, 0, *vm))
}
