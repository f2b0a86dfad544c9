//! The actor's Raft requests: linearizable reads, and proposals, which are retried until answered or withdrawn.

use std::time::Duration;

use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_state::{
    ApplyOutcome, Command, Proposal, UnixMs, VmCommand,
    feature_level::FAILOVERS_SINCE,
    id::{NodeId, OpId},
    limits::CONFIRMATION_AGE_MS,
};
use pollux_vm::{VmEffectTicket, VmEvent, VmReplicatedState, VmTimeouts};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{super::outage_timer::OutageAwaitingTraffic, VmActor, VmActorMessage};

/// Maximum time for one attempt to propose or to read, in milliseconds. The next follows with the same id.
const ATTEMPT_MS: u64 = 1_000;
// A response that took a full attempt is still fresh enough to act on ...
const _: () = assert!(ATTEMPT_MS < VmTimeouts::DEFAULT.confirmation_ttl_ms);
// ... and the kernel accepts every answer on which a core may act.
const _: () = assert!(VmTimeouts::DEFAULT.confirmation_ttl_ms < CONFIRMATION_AGE_MS);
/// Delay between attempts, in milliseconds.
const RETRY_MS: u64 = 100;
/// How long to wait for the guest's first frame after a migration.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for recording a completed failover in the log.
const FAILOVER_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

impl VmActor {
    /// Proposes a command for the core, until the log has decided or the core withdraws the `ticket`.
    pub(super) fn propose(&mut self, ticket: VmEffectTicket, mut command: Command) {
        if let Command::Vm(VmCommand::CompleteMigration { op, report, .. }) = &mut command {
            report.pause_breakdown = self.pause_timer.parts();
            self.arrival = Some((ticket, *op));
        }
        let proposal = own_proposal(self.shared.next_id(), self.me.node, self.shared.wall_clock.now(), command);
        let cancel = CancellationToken::new();
        self.proposals.insert(ticket, cancel.clone());

        // The kernel timestamps the request before it is sent. The response's age counts from here.
        if let Some(guest) = self.guest() {
            guest.stamp_request(ticket);
        }
        if self.primary.is_some() && matches!(proposal.command, Command::Vm(VmCommand::EndPair { .. })) {
            self.read_beside_end_pair(ticket);
        }

        let log = self.shared.log.clone();
        let sender = self.sender.clone();
        self.shared.spawn(cancel.run_until_cancelled_owned(async move {
            if let Some(failpoint) = failpoint_before(&proposal.command) {
                failpoints::at(failpoint).await;
            }
            let applied = log.propose_until_decided(proposal.clone()).await;
            if let ApplyOutcome::Refused(why) = &applied.outcome {
                tracing::info!(command = ?proposal.command, %why, "proposal rejected");
            }

            let answer = VmEvent::ProposalApplied { ticket, index: applied.index, outcome: applied.outcome };
            // If the actor is gone, it needs no answer.
            let _ = sender.send(VmActorMessage::Event(answer)).await;
        }));
    }

    /// Records the guest's first frame after a migration in the log. Informational, so not retried.
    pub(super) fn report_downtime(&self, op: OpId) {
        let Some(guest) = self.guest() else { return };
        let Some(downtime) = self.pause_timer.downtime() else { return };
        let log = self.shared.log.clone();
        let id = self.shared.next_id();
        let by = self.me.node;
        let wall = self.shared.wall_clock.clone();
        self.shared.spawn(self.ended.clone().run_until_cancelled_owned(async move {
            let Ok(first_frame) = timeout(FIRST_FRAME_TIMEOUT, guest.first_frame()).await else { return };
            let command = Command::RecordDowntime { op, network_downtime_ms: downtime.until_ms(first_frame) };
            let proposal = own_proposal(id, by, wall.now(), command);
            // Nobody waits for it, so there is a single attempt.
            if timeout(Duration::from_millis(ATTEMPT_MS), log.propose_until_decided(proposal)).await.is_err() {
                tracing::debug!(%op, "the time of the guest's first frame may be missing in the log");
            }
        }));
    }

    /// Records the phases of an outage in the log, once the guest has sent a frame.
    pub(super) fn report_outage(&self, pending: OutageAwaitingTraffic) {
        let Some(guest) = self.guest() else { return };
        if self.applied.borrow().state.level < FAILOVERS_SINCE {
            return;
        }

        let has_nic = self.spec.as_ref().is_some_and(|spec| spec.connected_nics().next().is_some());
        let log = self.shared.log.clone();
        let vm = self.vm;
        let mut machine = self.guest.subscribe();
        let id = self.shared.next_id();
        let by = self.me.node;
        let wall = self.shared.wall_clock.clone();
        self.shared.spawn(self.ended.clone().run_until_cancelled_owned(async move {
            let heard = tokio::select! {
                heard = pending.wait_for_end(&*guest, has_nic) => heard,
                // The machine has stopped; do not keep it alive.
                _ = machine.changed() => return,
            };
            drop(guest);

            let Some(parts) = heard else {
                tracing::warn!("the guest was restarted after a host failure, but has sent no traffic since");
                return;
            };
            tracing::info!(%parts, "outage ended");

            let proposal = own_proposal(id, by, wall.now(), VmCommand::EndOutage { vm, breakdown: parts }.into());
            // Another host may have died, and with it the leader.
            if timeout(FAILOVER_REPORT_TIMEOUT, log.propose_until_decided(proposal)).await.is_err() {
                tracing::warn!("this failover may not have been recorded");
            }
        }));
    }

    /// Reads the log linearizably until that succeeds, so that the core may act on the state (safety rule 3).
    pub(super) fn confirm(&mut self, ticket: VmEffectTicket) {
        self.pending_read.cancel();
        self.pending_read = CancellationToken::new();

        let reading = self.pending_read.clone();
        let log = self.shared.log.clone();
        let sender = self.sender.clone();
        let vm = self.vm;
        let applied = self.applied.clone();
        let clock = self.shared.clock;
        let guest = self.guest.subscribe();
        self.shared.spawn(reading.run_until_cancelled_owned(async move {
            loop {
                // Each attempt is timestamped afresh: the age of its response counts from here.
                let current = guest.borrow().clone();
                if let Some(guest) = current {
                    guest.stamp_request(ticket);
                }
                let asked = Instant::now();
                let began = clock.now();
                match log.catch_up(Duration::from_millis(ATTEMPT_MS)).await {
                    Ok(_) => {
                        let took_ms = u32::try_from(asked.elapsed().as_millis()).unwrap_or(u32::MAX);
                        let view = {
                            let applied = applied.borrow();
                            VmReplicatedState::from_state(&applied.state, applied.applied, vm)
                        };
                        // The core must see the state that was read before it learns that this is current.
                        if sender.send(VmActorMessage::Event(VmEvent::ViewUpdated(view))).await.is_ok() {
                            let confirmed = VmEvent::ViewConfirmed { ticket, began, took_ms };
                            let _ = sender.send(VmActorMessage::Event(confirmed)).await;
                        }
                        return;
                    }
                    Err(error) => tracing::debug!(%error, "cannot read the cluster state; retrying"),
                }
                tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
            }
        }));
    }
}

/// A proposal that a node makes on behalf of no user.
fn own_proposal(id: OpId, proposer: NodeId, at: UnixMs, command: Command) -> Proposal {
    Proposal { user: None, scope: None, automatic_reason: None, id, proposer, at, command }
}

/// The failpoint that precedes the proposal of this command, if any.
fn failpoint_before(command: &Command) -> Option<Failpoint> {
    if matches!(command, Command::Vm(VmCommand::Switchover { .. })) {
        Some(Failpoint::Switchover)
    } else if matches!(command, Command::Vm(VmCommand::CompleteMigration { .. })) {
        Some(Failpoint::Arrived)
    } else if matches!(command, Command::Vm(VmCommand::TakeOver { .. })) {
        Some(Failpoint::TakeOver)
    } else {
        None
    }
}
