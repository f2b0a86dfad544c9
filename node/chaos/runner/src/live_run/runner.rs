//! Runs a scenario on real hosts, fault by fault. Every wait has a timeout and can be interrupted.

use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

use pollux_api::{AbortChaosRequest, ApiError, ErrorKind, EventView, InjectFault};
use pollux_http::client::ApiClient;
use pollux_state::whole_ms;

use super::{
    RealHostChaosRun,
    canaries::CanaryVms,
    cluster_snapshot::ChaosClusterObservation,
    error::{ChaosRunStopReason, FaultBlocker},
    fault_requests::{ResolvedFault, resolve_fault},
    operator_command::{ChaosOperatorCommandResult, run_concurrently},
    post_fault_observations::{PostFaultObservations, reason_to_stop},
    user_vm_impact::VmInFaultRound,
    vm_outage_monitor::ChaosVmOutageMonitor,
};
use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    inject::{cli_outcome::CliRunOutcome, daemon_injector::OPERATOR},
    judge::{
        operator_actions::{OperatorAction, OperatorImpact},
        pre_fault::PreFaultGuestState,
        record::{ChaosRunRecord, FaultEffectOnVm, FaultRoundRecord, PostFaultRecoveryResult},
        recorder::ChaosRunRecorder,
    },
    scenario::schedule::{NextFaultRound, ScenarioPlayback},
};

/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a user is told what is waited for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(5);
/// Grace period after a fault's duration: its daemon must start and report to the log.
const FAULT_END_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest time without a response from any daemon. A new leader is elected within seconds.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Shortest fault that the other nodes have to notice, in milliseconds.
const DETECTABLE_MS_MIN: u64 = 10_000;
/// Gap in milliseconds up to which a VM counts as responsive.
const RESPONSIVE_MS: u64 = 1_000;

/// The result of a fault. The inner error means that it did not take effect.
type InjectResult = Result<Result<(), ApiError>, ChaosRunStopReason>;

/// A run under way.
pub(super) struct RealHostChaosRunner<'a> {
    run: RealHostChaosRun,
    canaries: CanaryVms,
    monitor: ChaosVmOutageMonitor,
    log: ChaosRunRecorder<'a>,
    interrupt: &'a ChaosRunCancellationFlag,
}

impl<'a> RealHostChaosRunner<'a> {
    /// Watches the VMs from now on.
    ///
    /// # Errors
    /// The watcher cannot be started.
    pub(super) fn start(
        run: RealHostChaosRun,
        print: &'a dyn Fn(&str),
        interrupt: &'a ChaosRunCancellationFlag,
    ) -> io::Result<Self> {
        let record = ChaosRunRecord {
            place: format!("the cluster of {}", run.nodes.join(", ")),
            seed: run.script.resolved().seed.unwrap_or_default(),
            limits: run.file.within,
            nodes: run.nodes.clone(),
            vms: run.vms.clone(),
            users_own: true,
            unseen: run.skipped_checks(),
            ..ChaosRunRecord::default()
        };
        let log = ChaosRunRecorder::start(record, print);
        let monitor = ChaosVmOutageMonitor::start(&run.file, run.vms.clone(), log.started)?;
        Ok(Self { run, canaries: CanaryVms::default(), monitor, log, interrupt })
    }

    /// Creates the scenario's canaries and removes those of earlier runs.
    ///
    /// # Errors
    /// One cannot be created. None is left behind.
    pub(super) fn create_canaries(&mut self) -> Result<(), ApiError> {
        let RealHostChaosRun { endpoints, file, guest, .. } = &mut self.run;
        if !file.canaries.is_empty() {
            (self.log.print)("creating the canaries");
        }
        self.canaries.create(endpoints, &file.canaries, guest, self.interrupt)
    }

    /// Runs until the scenario ends, time is up or a stop condition occurs.
    pub(super) fn run_scenario(mut self, out: &Path, time: Option<Duration>) -> (ChaosRunRecord, ScenarioPlayback) {
        while time.is_none_or(|time| self.log.started.elapsed() < time) {
            match self.run_next(out) {
                Ok(true) => {}
                Ok(false) => break,
                Err(reason) => {
                    self.log.progress(&format!("stopping the run: {reason}"));
                    self.log.record.stopped = Some(reason.to_string());
                    break;
                }
            }
        }
        self.finish_canaries();
        (self.log.close(self.run.script.remaining()), self.run.script)
    }

    /// Verifies everything that the canaries acknowledged, unless the run was stopped, and removes them.
    fn finish_canaries(&mut self) {
        let lost = if self.log.record.stopped.is_none() { self.canaries.read_back() } else { Vec::new() };
        self.log.add_violations(lost);
        if let Err(reason) = self.canaries.remove_all(&mut self.run.endpoints) {
            self.log.progress(&reason.to_string());
        }
    }

    /// Plays the next fault; false: there is none.
    fn run_next(&mut self, out: &Path) -> Result<bool, ChaosRunStopReason> {
        self.check_interrupt()?;
        self.run.endpoints.reconnect(self.interrupt);
        let snapshot = self.snapshot(None)?;
        if remaining_faults(&snapshot)? == 0 {
            return Ok(false);
        }
        let constraints = &self.run.constraints;
        let next = self.run.script.next(|number, entry| resolve_fault(number, entry, &snapshot, constraints));
        self.log.save(out, Some(&self.run.script));
        match next {
            NextFaultRound::Finished => return Ok(false),
            NextFaultRound::Missed(round) => self.log.skip_round(*round, self.interrupt),
            NextFaultRound::Play(resolved) => self.run_round(&resolved)?,
        }
        Ok(true)
    }

    /// Injects one fault, waits for recovery and records both.
    fn run_round(&mut self, wanted: &ResolvedFault) -> Result<(), ChaosRunStopReason> {
        let round = wanted.entry.round_record(wanted.number);
        let (resolved, before) = match self.wait_for_start(wanted) {
            Ok(ready) => ready,
            Err(reason) => {
                self.check_interrupt()?;
                let at_ms = self.log.now_ms();
                let missed = Some(reason.to_string());
                self.log.add(FaultRoundRecord { at_ms, missed, ..round });
                return Err(ChaosRunStopReason::NotReady(reason));
            }
        };

        // Ctrl-C ends the wait before the fault, too.
        self.check_interrupt()?;
        let cursor = self.run.endpoints.events(None).map(|response| response.cursor).ok();
        self.monitor.clear_finished();
        let from = self.log.started.elapsed();
        let at_ms = self.log.now_ms();
        let victims = resolved.victims.clone();
        let leader = before.cluster.leader.clone();
        let mut round = FaultRoundRecord { victims, leader, at_ms, ..round };
        let mut history = PostFaultObservations::new(at_ms, &before);
        let (injected, command) = self.inject_with_command(&resolved, &mut history);
        let until = self.log.started.elapsed();

        let stop = self.finish_fault(injected, &resolved, &mut history, &mut round);

        let actions = match command {
            Some(command) => self.operator_actions(command, (from, until), &mut round),
            None => Vec::new(),
        };
        let events = cursor.and_then(|cursor| self.all_events_after(cursor));
        if events.is_none() {
            round.open.push("no node reported all events, so it is unknown which VMs rebooted".to_owned());
        }
        let impact = |vm| OperatorImpact::from_actions(vm, &actions, (from, until));
        round.effects = self.effects(&resolved, &before, &history, &events.unwrap_or_default(), impact);
        self.log.add(round);

        match stop {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    /// Waits until the fault may start, and then for its delay.
    fn wait_for_start(&self, wanted: &ResolvedFault) -> Result<(ResolvedFault, ChaosClusterObservation), FaultBlocker> {
        self.wait_ready(wanted)?;
        self.interrupt.sleep(wanted.entry.after.unwrap_or_default());
        // The cluster may have changed during the delay.
        self.wait_ready(wanted)
    }

    /// Injects the fault, and runs its operator command at the same time if it has one.
    fn inject_with_command(
        &self,
        resolved: &ResolvedFault,
        history: &mut PostFaultObservations,
    ) -> (InjectResult, Option<ChaosOperatorCommandResult>) {
        let Some(work) = &resolved.work else { return (self.inject(resolved, history), None) };
        let client = match self.run.endpoints.responsive_client(resolved.unreliable_node()) {
            Ok(client) => client,
            Err(error) => return (Ok(Err(error)), None),
        };
        let inject = || self.inject(resolved, history);
        let (injected, command) = run_concurrently(&self.run.program, client.socket(), work, inject);
        (injected, Some(command))
    }

    /// The events after `cursor`; `None` if no daemon responds, or some events are missing.
    fn all_events_after(&self, cursor: u64) -> Option<Vec<EventView>> {
        let response = self.run.endpoints.events(Some(cursor)).ok()?;
        if response.missed == 0 { Some(response.events) } else { None }
    }

    /// Waits for recovery from a fault that took effect, or aborts the fault if the run is stopping. Returns the reason
    /// to stop, if any.
    fn finish_fault(
        &self,
        injected: InjectResult,
        resolved: &ResolvedFault,
        history: &mut PostFaultObservations,
        round: &mut FaultRoundRecord,
    ) -> Option<ChaosRunStopReason> {
        if !matches!(injected, Ok(Err(_))) {
            round.lasted_ms = self.log.now_ms() - round.at_ms;
        }
        match injected {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => {
                round.missed = Some(reason.to_string());
                return None;
            }
            Err(reason) => {
                self.abort(resolved);
                return Some(reason);
            }
        }

        round.again = match self.recover(resolved, history) {
            Ok(again) => again,
            Err(reason) => return Some(reason),
        };

        // If no other node has noticed a long isolation, nothing shows that it took effect.
        let must_be_noticed = resolved.isolates_node() && resolved.request.for_ms >= DETECTABLE_MS_MIN;
        if must_be_noticed && !history.is_detected {
            round.missed = Some("no other node noticed it".to_owned());
        }

        let PostFaultRecoveryResult::Never(reason) = &round.again else { return None };
        Some(ChaosRunStopReason::NotRecovered { finding: reason.clone() })
    }

    /// Waits until the fault may start, and resolves it against the cluster at that time.
    ///
    /// # Errors
    /// It is still blocked after its blocker's timeout, or the run is interrupted.
    fn wait_ready(&self, wanted: &ResolvedFault) -> Result<(ResolvedFault, ChaosClusterObservation), FaultBlocker> {
        let since = Instant::now();
        let mut reported = false;
        loop {
            let reason = match self.check_ready(wanted) {
                Ok(ready) => return Ok(ready),
                Err(reason) => reason,
            };
            if self.interrupt.is_set() || since.elapsed() > reason.timeout() {
                return Err(reason);
            }
            if !reported && since.elapsed() > REPORT_WAIT_AFTER {
                reported = true;
                self.log.progress(&format!("waiting: {reason}"));
            }
            self.interrupt.sleep(POLL_INTERVAL);
        }
    }

    fn check_ready(&self, wanted: &ResolvedFault) -> Result<(ResolvedFault, ChaosClusterObservation), FaultBlocker> {
        let snapshot = self.run.endpoints.snapshot(None)?;
        let resolved = resolve_fault(wanted.number, &wanted.entry, &snapshot, &self.run.constraints)?;
        match self.find_blocker(&resolved.request, &snapshot) {
            Some(blocker) => Err(blocker),
            None => Ok((resolved, snapshot)),
        }
    }

    /// The first condition that currently blocks this fault.
    fn find_blocker(&self, request: &InjectFault, snapshot: &ChaosClusterObservation) -> Option<FaultBlocker> {
        if let Some(fault) = &snapshot.chaos.fault {
            return Some(FaultBlocker::FaultActive { node: fault.node.clone(), fault: fault.text.clone() });
        }
        if let Some(outage) = self.monitor.ongoing_outages(false).into_iter().find(|outage| outage.ms > RESPONSIVE_MS) {
            return Some(FaultBlocker::VmUnresponsive(outage.vm.to_owned()));
        }
        match self.run.endpoints.forecast(request) {
            Ok(forecast) => FaultBlocker::in_forecast(forecast),
            Err(error) => Some(error.into()),
        }
    }

    /// Requests the fault, and polls until its node reports that it has ended.
    fn inject(&self, resolved: &ResolvedFault, history: &mut PostFaultObservations) -> InjectResult {
        let node = resolved.unreliable_node();
        let begun =
            self.run.endpoints.send_once(node, async |client: &ApiClient| client.inject_fault(&resolved.request).await);
        if let Err(error) = begun {
            // If the outcome of the request is unknown, the cluster's state tells whether the fault has begun.
            let may_have_begun = error.kind == ErrorKind::Unknown;
            if !may_have_begun || self.snapshot(node)?.chaos.fault.is_none() {
                return Ok(Err(error));
            }
        }

        let limit = Duration::from_millis(resolved.request.for_ms) + FAULT_END_TIMEOUT;
        let since = Instant::now();
        loop {
            self.interrupt.sleep(POLL_INTERVAL);
            self.check_interrupt()?;
            let snapshot = self.snapshot(node)?;
            history.add(self.log.now_ms(), &snapshot, &resolved.victims);
            // A revoked permission or an aborted fault ends the run.
            remaining_faults(&snapshot)?;
            self.check_damage(&snapshot, resolved)?;
            if snapshot.chaos.fault.is_none() {
                return Ok(Ok(()));
            }
            if since.elapsed() > limit {
                return Err(ChaosRunStopReason::NodeTimeout(resolved.node.clone(), FAULT_END_TIMEOUT.as_secs()));
            }
        }
    }

    /// Waits until the same fault could begin again.
    fn recover(
        &self,
        resolved: &ResolvedFault,
        history: &mut PostFaultObservations,
    ) -> Result<PostFaultRecoveryResult, ChaosRunStopReason> {
        let since = Instant::now();
        loop {
            self.check_interrupt()?;
            let snapshot = self.snapshot(None)?;
            history.add(self.log.now_ms(), &snapshot, &[]);
            self.check_damage(&snapshot, resolved)?;
            let took_ms = whole_ms(since.elapsed());
            match self.find_blocker(&resolved.request, &snapshot) {
                None => return Ok(PostFaultRecoveryResult::After(took_ms)),
                Some(reason) if took_ms > self.log.record.limits.again_ms => {
                    return Ok(PostFaultRecoveryResult::Never(reason.to_string()));
                }
                Some(_) => self.interrupt.sleep(POLL_INTERVAL),
            }
        }
    }

    /// Ends the fault of a node before its time, and withdraws the permission.
    fn abort(&self, resolved: &ResolvedFault) {
        let node = &resolved.node;
        let request = AbortChaosRequest { operator: OPERATOR.to_owned() };
        let abort = async |client: &ApiClient| client.abort_faults(&request).await;
        // Try the node itself first: it may be cut off from the others.
        let aborted = match self.run.endpoints.send_to(node, abort) {
            Some(response) => Ok(response),
            None => self.run.endpoints.send_once(resolved.unreliable_node(), abort),
        };
        let message = match aborted {
            Ok(_) => format!("aborting the fault on {node}; the permission is withdrawn"),
            Err(error) => format!("the fault on {node} will last until it expires: {}", error.message),
        };
        self.log.progress(&message);
    }

    /// The effects on each VM that is watched.
    fn effects(
        &mut self,
        resolved: &ResolvedFault,
        before: &ChaosClusterObservation,
        history: &PostFaultObservations,
        events: &[EventView],
        impact: impl Fn(usize) -> OperatorImpact,
    ) -> Vec<FaultEffectOnVm> {
        let record = &self.log.record;
        let mut effects = Vec::new();
        for (number, vm) in record.vms.iter().enumerate() {
            let Some(vm_before) = before.vm(&vm.name) else { continue };
            let pre_fault = PreFaultGuestState::from_vm(vm_before);
            let impact = impact(number);
            let (protection, _) = pre_fault.effective_protection(impact);
            let silence = self.monitor.worst_outage(&vm.name, record.limits.outage_ms(protection));
            let case = VmInFaultRound { vm: &vm.name, pre_fault, impact, history, events, silence };
            effects.push(case.effect(resolved, self.canaries.take_report(&vm.name)));
        }
        effects
    }

    /// Converts an operator command to actions that may explain effects on a VM, and records its violations.
    fn operator_actions(
        &self,
        result: ChaosOperatorCommandResult,
        (from, until): (Duration, Duration),
        round: &mut FaultRoundRecord,
    ) -> Vec<OperatorAction> {
        let ChaosOperatorCommandResult { kind, command, outcome } = result;
        let outcome = match outcome {
            Ok((outcome, reason)) => {
                if outcome != CliRunOutcome::Done {
                    round.open.push(format!("`pollux {command}` ended as {}: {reason}", outcome.name()));
                }
                outcome
            }
            Err(reason) => {
                round.broken.push(format!("`pollux {command}`: {reason}"));
                return Vec::new();
            }
        };
        let is_named = |name: &String| command.split_whitespace().any(|word| word == name);
        let vms = || self.log.record.vms.iter().enumerate();
        // A command about a volume may concern any of them.
        let is_about_one = vms().any(|(_, vm)| is_named(&vm.name));
        let concerned = vms().filter(|(_, vm)| !is_about_one || is_named(&vm.name));
        concerned.map(|(guest, _)| OperatorAction { kind, guest, from, until, outcome }).collect()
    }

    /// The cluster state, from any node other than `except`.
    fn snapshot(&self, except: Option<&str>) -> Result<ChaosClusterObservation, ChaosRunStopReason> {
        let since = Instant::now();
        loop {
            match self.run.endpoints.snapshot(except) {
                Ok(snapshot) => return Ok(snapshot),
                Err(error) if since.elapsed() > UNREACHABLE_TIMEOUT => {
                    return Err(ChaosRunStopReason::Unreachable(error));
                }
                Err(_) => {
                    self.check_interrupt()?;
                    self.interrupt.sleep(POLL_INTERVAL);
                }
            }
        }
    }

    /// Stops the run if more is down than the fault explains.
    fn check_damage(
        &self,
        snapshot: &ChaosClusterObservation,
        resolved: &ResolvedFault,
    ) -> Result<(), ChaosRunStopReason> {
        let outages = self.monitor.ongoing_outages(resolved.work.is_some());
        match reason_to_stop(snapshot, &resolved.victims, outages) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    fn check_interrupt(&self) -> Result<(), ChaosRunStopReason> {
        if self.interrupt.is_set() { Err(ChaosRunStopReason::Interrupted) } else { Ok(()) }
    }
}

/// Number of faults still allowed.
///
/// # Errors
/// The permission was revoked or has expired.
fn remaining_faults(snapshot: &ChaosClusterObservation) -> Result<u32, ChaosRunStopReason> {
    let is_aborted = snapshot.chaos.fault.as_ref().is_some_and(|fault| fault.aborted);
    match &snapshot.chaos.permission {
        Some(permission) if !is_aborted => Ok(permission.left),
        _ => Err(ChaosRunStopReason::NotPermitted),
    }
}
