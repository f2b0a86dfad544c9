//! Injects one fault into a lab, and ends it.

use std::time::{Duration, Instant};

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    cluster_status::inventory::ClusterInventory,
    inject::{
        careless_operator,
        daemon_injector::FaultInjectionApiClient,
        injector::{ChaosFaultInjector, LabInjector},
    },
    judge::pre_fault::PreFaultGuestState,
    lab::lab_setup::RunningLabTestbed,
    observe::durability_workload::STEP_INTERVAL,
    scenario::fault::Fault,
};

/// Timeout for finding the QEMU of a guest that may be between two machines.
const FIND_QEMU_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A secondary takes over within this time of the last poll before the fault.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(5);

/// The outcome of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultOutcome {
    /// It took effect and has ended.
    Completed,
    /// It did not take effect.
    Missed(String),
    /// It took effect, and its target does not come back.
    Stuck(String),
}

/// An injected fault.
#[derive(Clone, Debug)]
pub struct ActiveLabFault {
    pub outcome: FaultOutcome,
    /// Each guest right before it, in their order.
    pub pre_fault: Vec<PreFaultGuestState>,
    /// The window in which other actions may have changed its effect on a guest, relative to the start of the run.
    pub window: (Duration, Duration),
}

/// Records the guests' state, injects the fault, waits for its duration and ends it.
#[must_use]
pub fn inject(testbed: &RunningLabTestbed, fault: &Fault, before: &ClusterInventory) -> ActiveLabFault {
    let RunningLabTestbed { journal, interrupt, .. } = testbed;
    burst_writes(testbed, fault, before);
    let started = Instant::now();
    loop {
        let from = journal.now();
        let vms = testbed.nodes.vms().unwrap_or_else(|| before.vms.clone());
        journal.note(&format!("{} begins", fault.text()));
        let lab = LabInjector { testbed, vms: &vms };
        let daemons = FaultInjectionApiClient { lab };
        // Daemons take a moment to agree on a fault. One from outside comes in the middle of an operator's work.
        let from_outside = (testbed.is_busy || testbed.is_careless) && !matches!(fault, Fault::Internal { .. });
        let injector: &dyn ChaosFaultInjector = if from_outside { &lab } else { &daemons };
        let check = || if testbed.is_careless { careless_operator::check_survivors(testbed) } else { Vec::new() };
        let outcome = apply_fault(injector, fault, interrupt, check);
        journal.note(&format!("{} ended: {outcome:?}", fault.text()));

        // A guest that is between two machines has no QEMU to kill for a moment.
        let retry = matches!((fault, &outcome), (Fault::KillVm { .. }, FaultOutcome::Missed(_)));
        if !retry || started.elapsed() > FIND_QEMU_TIMEOUT || interrupt.is_set() {
            // A dead host affects only the guests that it had; an unresponsive one may still receive a migration.
            let until = if fault.isolates_node() { journal.now() } else { from + TAKEOVER_WINDOW };
            let pre_fault = PreFaultGuestState::all(testbed.guests, &vms);
            return ActiveLabFault { outcome, pre_fault, window: (from, until) };
        }
        interrupt.sleep(RETRY_INTERVAL);
    }
}

/// Starts a write burst in the targeted guests. Only writes in flight can be torn or lost, and normally there are few.
fn burst_writes(testbed: &RunningLabTestbed, fault: &Fault, before: &ClusterInventory) {
    let states = PreFaultGuestState::all(testbed.guests, &before.vms);
    for (guest, (state, monitor)) in states.iter().zip(&testbed.monitors).enumerate() {
        if fault.hits(guest, &state.node) {
            monitor.burst_writes();
        }
    }
    testbed.interrupt.sleep(STEP_INTERVAL);
}

/// Starts a fault, and ends it after its duration or on interrupt. `check` gives the findings before that end.
fn apply_fault(
    injector: &dyn ChaosFaultInjector,
    fault: &Fault,
    interrupt: &ChaosRunCancellationFlag,
    check: impl FnOnce() -> Vec<String>,
) -> FaultOutcome {
    if let Err(error) = injector.begin(fault) {
        return FaultOutcome::Missed(error.to_string());
    }
    if let Err(error) = injector.wait_for_full_effect(fault) {
        return FaultOutcome::Stuck(error.to_string());
    }
    interrupt.sleep(fault.duration());
    let findings = check();
    match injector.end(fault) {
        Ok(()) if findings.is_empty() => FaultOutcome::Completed,
        Ok(()) => FaultOutcome::Stuck(findings.join("; ")),
        Err(error) => FaultOutcome::Stuck(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::inject::injector::FaultInjectionError;

    /// Records its calls.
    struct MockInjector {
        calls: RefCell<Vec<&'static str>>,
        fails_at: Option<&'static str>,
    }

    impl MockInjector {
        fn note(&self, what: &'static str) -> Result<(), FaultInjectionError> {
            self.calls.borrow_mut().push(what);
            let fails = self.fails_at == Some(what);
            if fails { Err(std::io::Error::other(format!("it does not {what}")).into()) } else { Ok(()) }
        }
    }

    impl ChaosFaultInjector for MockInjector {
        fn begin(&self, _: &Fault) -> Result<(), FaultInjectionError> {
            self.note("begin")
        }

        fn wait_for_full_effect(&self, _: &Fault) -> Result<(), FaultInjectionError> {
            self.note("spread")
        }

        fn end(&self, _: &Fault) -> Result<(), FaultInjectionError> {
            self.note("end")
        }
    }

    #[test]
    fn fault_is_ended_only_after_its_full_effect() {
        let fault = Fault::Kill { node: 1, duration: Duration::ZERO };
        let inflicted = |fails_at| {
            let injector = MockInjector { calls: RefCell::default(), fails_at };
            let outcome = apply_fault(&injector, &fault, &ChaosRunCancellationFlag::default(), Vec::new);
            (outcome, injector.calls.into_inner())
        };
        assert_eq!(inflicted(None), (FaultOutcome::Completed, vec!["begin", "spread", "end"]));
        let missed = FaultOutcome::Missed("it does not begin".into());
        assert_eq!(inflicted(Some("begin")), (missed, vec!["begin"]));
        let halfway = FaultOutcome::Stuck("it does not spread".into());
        assert_eq!(inflicted(Some("spread")), (halfway, vec!["begin", "spread"]));
        let stuck = FaultOutcome::Stuck("it does not end".into());
        assert_eq!(inflicted(Some("end")), (stuck, vec!["begin", "spread", "end"]));
    }
}
