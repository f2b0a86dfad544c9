//! Observes a simulated cluster from outside and checks the safety rules.
//!
//! Shared by the entire run: nodes report every state they apply, and machines every frame they send. It records the
//! first violation, the milestones reached and the tail of the trace.

mod safety_rules;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{DefaultHasher, Hasher},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use pollux_raft::AppliedState;
use pollux_replication::ReplicatedGuestError;
use pollux_state::{
    ClusterState,
    id::{Generation, NodeId, Owner, VmId, VolumeId},
    operation::OperationResult,
    whole_ms,
};

use super::{
    ClusterSimMilestone, ClusterSimNegativeControl, ClusterSimOutcome,
    disruption_history::{SimDisruptionHistory, SimDisruptionKind},
    replicas::{SimReplicas, SimVolumeWriteStamp},
    simulated_retained_memory::SimRetainedMemory,
};
use crate::SeededSimRng;

/// Lines that a failure shows.
const TAIL_LINES: usize = 120;
/// States that are kept to compare others with.
const STATES_KEPT: usize = 1_000;

/// A frame that passed a machine's gate.
#[derive(Debug, Clone, Copy)]
pub(super) struct SimReleasedNicFrame {
    pub(super) vm: VmId,
    pub(super) owner: Owner,
    pub(super) generation: Generation,
    pub(super) boot: u64,
    pub(super) counter: u64,
}

#[derive(Default)]
pub(super) struct SafetyRecorder {
    /// The defect of this run, if there is one.
    pub(super) control: Option<ClusterSimNegativeControl>,
    pub(super) replicas: SimReplicas,
    pub(super) retained: SimRetainedMemory,
    print: bool,
    faults_over: AtomicBool,
    inner: Mutex<SafetyRecorderState>,
}

#[derive(Default)]
struct SafetyRecorderState {
    /// Simulated time, as far as the run has come.
    now: Duration,
    violation: Option<String>,
    tail: VecDeque<String>,
    trace: DefaultHasher,
    /// The state after each of the last entries, by the entry's index: the same on every node.
    states: BTreeMap<u64, Arc<ClusterState>>,
    /// By host name, the last entry that its current incarnation has applied.
    applied: BTreeMap<String, u64>,
    newest: AppliedState,
    /// The owner of each generation, by the log.
    owners: BTreeMap<(VmId, Generation), Owner>,
    last: BTreeMap<VmId, (SimReleasedNicFrame, Duration)>,
    /// The longest time between two frames.
    outages: BTreeMap<VmId, Duration>,
    /// VMs whose guests must not reboot before their next frame.
    must_survive: BTreeSet<VmId>,
    disruptions: SimDisruptionHistory,
    outcome: ClusterSimOutcome,
}

impl SafetyRecorder {
    pub(super) fn new(print: bool, control: Option<ClusterSimNegativeControl>) -> Self {
        Self { control, print, ..Self::default() }
    }

    fn lock(&self) -> MutexGuard<'_, SafetyRecorderState> {
        self.inner.lock()
    }

    /// Disables random failures.
    pub(super) fn end_faults(&self) {
        self.faults_over.store(true, Ordering::Release);
    }

    pub(super) fn faults_over(&self) -> bool {
        self.faults_over.load(Ordering::Acquire)
    }

    pub(super) fn set_now(&self, now: Duration) {
        self.lock().now = now;
    }

    /// The simulated time.
    pub(super) fn now(&self) -> Duration {
        self.lock().now()
    }

    /// The same, in milliseconds.
    pub(super) fn now_ms(&self) -> u64 {
        whole_ms(self.now())
    }

    pub(super) fn note(&self, line: String) {
        self.lock().note(self.print, line);
    }

    pub(super) fn violation(&self, what: String) {
        self.lock().record_violation(self.print, what);
    }

    /// A machine refuses the state of a guest, which breaks a rule.
    pub(super) fn refuse(&self, reason: String) -> ReplicatedGuestError {
        self.violation(reason.clone());
        ReplicatedGuestError(reason)
    }

    pub(super) fn first_violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    pub(super) fn tail(&self) -> Vec<String> {
        self.lock().tail.iter().cloned().collect()
    }

    /// The outcome of the run, as far as it can be observed from outside.
    pub(super) fn outcome(&self) -> ClusterSimOutcome {
        use OperationResult::{Balanced, Cancelled, ColdMigrated, Drained, Failed, Rebuilt, Succeeded, VolumeMoved};
        let inner = self.lock();
        let mut outcome = inner.outcome.clone();
        for (_, result) in inner.newest.state.operations.values().filter_map(|operation| operation.ended.as_ref()) {
            match result {
                Succeeded(_) | VolumeMoved(_) | ColdMigrated | Drained | Rebuilt | Balanced => outcome.migrations += 1,
                Failed { .. } => outcome.failed += 1,
                Cancelled => outcome.cancelled += 1,
            }
        }
        ClusterSimOutcome { trace_hash: inner.trace.finish(), entries: inner.newest.applied, ..outcome }
    }

    pub(super) fn reach(&self, milestone: ClusterSimMilestone) {
        self.lock().outcome.milestones.reach(milestone);
    }

    /// A host joins the cluster.
    pub(super) fn note_join(&self) {
        let mut inner = self.lock();
        if inner.disruptions.any_host_unreachable() {
            inner.outcome.milestones.reach(ClusterSimMilestone::JoinedAmidTrouble);
        }
    }

    /// Records the start of a fault. Returns the index with which to end it.
    pub(super) fn begin_disruption(&self, disruption: SimDisruptionKind, nodes: Vec<NodeId>) -> usize {
        let mut inner = self.lock();
        // A guest must survive one disruption, but not necessarily two.
        if let SimDisruptionKind::VmFailure(vm) = disruption {
            inner.must_survive.remove(&vm);
        } else {
            inner.must_survive.clear();
        }
        inner.disruptions.begin(disruption, nodes)
    }

    pub(super) fn end_disruption(&self, number: usize) {
        let mut inner = self.lock();
        let now = inner.now();
        inner.disruptions.end(number, now);
    }

    /// Call when the cluster is healthy: earlier disruptions no longer excuse anything.
    pub(super) fn clear_disruptions(&self) {
        self.lock().disruptions = SimDisruptionHistory::default();
    }

    /// True if the log of `node` has a fault.
    pub(super) fn has_log_fault(&self, node: NodeId) -> bool {
        self.lock().disruptions.current(node) == Some(SimDisruptionKind::LogFault)
    }

    /// Decides randomly whether a VM's machine on `node` fails. Never true after faults end.
    pub(super) fn random_failure(&self, vm: VmId, node: NodeId, rng: &mut SeededSimRng, permille: u64) -> bool {
        let fails = !self.faults_over() && rng.chance(permille);
        if fails {
            self.note(format!("the machine of {vm} in {node} fails"));
            self.end_disruption(self.begin_disruption(SimDisruptionKind::VmFailure(vm), vec![node]));
        }
        fails
    }

    /// The newest state that any node has applied.
    pub(super) fn newest(&self) -> AppliedState {
        self.lock().newest.clone()
    }

    /// The last frame of a VM, and how long ago it was.
    pub(super) fn last_frame(&self, vm: VmId) -> Option<(SimReleasedNicFrame, Duration)> {
        let inner = self.lock();
        inner.last.get(&vm).map(|(frame, at)| (*frame, inner.now.saturating_sub(*at)))
    }

    /// The longest outage of each VM since the last call.
    pub(super) fn outages(&self) -> BTreeMap<VmId, Duration> {
        let mut inner = self.lock();
        let now = inner.now();
        let mut outages = std::mem::take(&mut inner.outages);
        for (vm, (_, at)) in &inner.last {
            let outage = outages.entry(*vm).or_default();
            *outage = (*outage).max(now.saturating_sub(*at));
        }
        outages
    }

    /// Allocates the number of a new guest boot.
    pub(super) fn new_boot(&self) -> u64 {
        let mut inner = self.lock();
        inner.outcome.boots += 1;
        inner.outcome.boots
    }

    /// A daemon starts, and applies what it has from the beginning.
    pub(super) fn begin_incarnation(&self, host: &str) {
        self.lock().applied.remove(host);
    }

    /// A host's daemon has applied that much.
    pub(super) fn applied(&self, host: &str, view: &AppliedState) {
        if view.applied == 0 {
            return;
        }
        let mut inner = self.lock();
        if let Err(what) = inner.applied(self.print, host, view).and_then(|()| self.replicas.check(&inner.newest.state))
        {
            inner.record_violation(self.print, what);
        }
    }

    /// Records a volume write that was acknowledged to the guest.
    pub(super) fn acknowledge(&self, volume: VolumeId, stamp: SimVolumeWriteStamp) {
        self.replicas.acknowledge(volume, stamp);
        let mut inner = self.lock();
        inner.outcome.writes += 1;
        if let Err(what) = self.replicas.check(&inner.newest.state) {
            inner.record_violation(self.print, what);
        }
    }

    /// A frame left a machine.
    pub(super) fn frame(&self, frame: SimReleasedNicFrame) {
        let mut inner = self.lock();
        inner.outcome.frames += 1;
        if let Err(what) = inner.check_frame(&frame) {
            inner.record_violation(self.print, what);
        }
        let at = inner.now();
        if let Some((_, last)) = inner.last.insert(frame.vm, (frame, at)) {
            let outage = inner.outages.entry(frame.vm).or_default();
            *outage = (*outage).max(at.saturating_sub(last));
        }
    }
}

impl SafetyRecorderState {
    fn now(&self) -> Duration {
        turmoil::sim_elapsed().unwrap_or(self.now)
    }

    fn note(&mut self, print: bool, line: String) {
        let line = format!("{:>9.3} {line}", self.now().as_secs_f64());
        if print {
            println!("{line}");
        }
        if self.tail.len() >= TAIL_LINES {
            self.tail.pop_front();
        }
        self.tail.push_back(line);
    }

    /// The first rule that is broken counts.
    fn record_violation(&mut self, print: bool, what: String) {
        self.note(print, format!("BROKEN: {what}"));
        self.violation.get_or_insert(what);
    }
}
