//! The view of a simulated cluster from outside, and the [rules] that the cluster must keep.
//!
//! Shared by everything in a run. Nodes' watchers tell it every state they apply, machines every frame that leaves them. It
//! keeps the first rule that is broken, the milestones that were reached, and the last lines of what happened.

mod rules;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{DefaultHasher, Hasher},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pollux_raft::View;
use pollux_replication::GuestError;
use pollux_state::{
    ClusterState,
    id::{Generation, NodeId, Owner, VmId, VolumeId},
    operation::OperationResult,
};

use super::{
    Control, Milestone,
    remnants::Remnants,
    replicas::{Replicas, Stamp},
    troubles::{Trouble, Troubles},
};
use crate::{Milestones, Rng};

/// Lines that a failure shows.
const TAIL_LINES: usize = 120;
/// States that are kept to compare others with.
const STATES_KEPT: usize = 1_000;

/// Something that left a machine through its gate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Frame {
    pub(super) vm: VmId,
    pub(super) owner: Owner,
    pub(super) generation: Generation,
    pub(super) boot: u64,
    pub(super) counter: u64,
}

/// The counts for the outcome of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) frames: u64,
    pub(super) writes: u64,
    pub(super) boots: u64,
    pub(super) moves: u64,
    pub(super) failed: u64,
    pub(super) cancelled: u64,
    pub(super) restarts: u64,
    pub(super) takeovers: u64,
}

pub(super) struct Recorder {
    /// The defect of this run, if there is one.
    pub(super) control: Option<Control>,
    pub(super) replicas: Replicas,
    pub(super) remnants: Remnants,
    print: bool,
    calm: AtomicBool,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Simulated time, as far as the run has come.
    now: Duration,
    violation: Option<String>,
    tail: VecDeque<String>,
    trace: DefaultHasher,
    /// The state after each of the last entries, by the entry's index: the same on every node.
    states: BTreeMap<u64, Arc<ClusterState>>,
    /// The last entry that the daemon of each host, by the host's name, has applied in this life.
    applied: BTreeMap<String, u64>,
    newest: View,
    /// The owner of each generation, by the log.
    owners: BTreeMap<(VmId, Generation), Owner>,
    last: BTreeMap<VmId, (Frame, Duration)>,
    /// The longest time between two frames.
    silences: BTreeMap<VmId, Duration>,
    /// VMs whose guests may not boot anew before they are heard again.
    must_go_on: BTreeSet<VmId>,
    troubles: Troubles,
    milestones: Milestones<Milestone>,
    seen: Seen,
}

impl Recorder {
    pub(super) fn new(print: bool, control: Option<Control>) -> Self {
        Self {
            control,
            replicas: Replicas::default(),
            remnants: Remnants::default(),
            print,
            calm: AtomicBool::new(false),
            inner: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From here on nothing fails by itself.
    pub(super) fn calm_down(&self) {
        self.calm.store(true, Ordering::Release);
    }

    pub(super) fn calm(&self) -> bool {
        self.calm.load(Ordering::Acquire)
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
        u64::try_from(self.now().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn note(&self, line: String) {
        self.lock().note(self.print, line);
    }

    pub(super) fn violation(&self, what: String) {
        self.lock().broken(self.print, what);
    }

    /// A machine refuses the state of a guest, which breaks a rule.
    pub(super) fn refuse(&self, why: String) -> GuestError {
        self.violation(why.clone());
        GuestError(why)
    }

    pub(super) fn broken(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    pub(super) fn tail(&self) -> Vec<String> {
        self.lock().tail.iter().cloned().collect()
    }

    /// Of the order in which decisions were made: the same for histories that are the same.
    pub(super) fn trace_hash(&self) -> u64 {
        self.lock().trace.finish()
    }

    pub(super) fn entries(&self) -> u64 {
        self.lock().newest.applied
    }

    pub(super) fn seen(&self) -> Seen {
        let inner = self.lock();
        let mut seen = inner.seen.clone();
        for operation in inner.newest.state.operations.values() {
            match &operation.ended {
                Some((
                    _,
                    OperationResult::Succeeded(_)
                    | OperationResult::VolumeMoved(_)
                    | OperationResult::Relocated
                    | OperationResult::Emptied,
                )) => seen.moves += 1,
                Some((_, OperationResult::Failed { .. })) => seen.failed += 1,
                Some((_, OperationResult::Cancelled)) => seen.cancelled += 1,
                None => {}
            }
        }
        seen
    }

    pub(super) fn reach(&self, milestone: Milestone) {
        self.lock().milestones.reach(milestone);
    }

    pub(super) fn milestones(&self) -> Milestones<Milestone> {
        self.lock().milestones.clone()
    }

    /// A host joins the cluster.
    pub(super) fn joins(&self) {
        let mut inner = self.lock();
        if inner.troubles.keeps_a_host_away() {
            inner.milestones.reach(Milestone::JoinedAmidTrouble);
        }
    }

    /// A fault begins. The number that this returns ends it.
    pub(super) fn begin_trouble(&self, trouble: Trouble, nodes: Vec<NodeId>) -> usize {
        let mut inner = self.lock();
        // What one trouble may not cost, two may.
        if let Trouble::Fails(vm) = trouble {
            inner.must_go_on.remove(&vm);
        } else {
            inner.must_go_on.clear();
        }
        inner.troubles.begin(trouble, nodes)
    }

    pub(super) fn end_trouble(&self, number: usize) {
        let mut inner = self.lock();
        let now = inner.now();
        inner.troubles.end(number, now);
    }

    /// The cluster is well: nothing that comes is a consequence of earlier troubles.
    pub(super) fn forget_troubles(&self) {
        self.lock().troubles = Troubles::default();
    }

    /// The log of `node` is in trouble.
    pub(super) fn spoils_log(&self, node: NodeId) -> bool {
        self.lock().troubles.lasting(node) == Some(Trouble::SpoilsLog)
    }

    /// The machine of a VM in `node` fails by chance, while there are faults.
    pub(super) fn mishap(&self, vm: VmId, node: NodeId, dice: &mut Rng, permille: u64) -> bool {
        let fails = !self.calm() && dice.chance(permille);
        if fails {
            self.note(format!("the machine of {vm} in {node} fails"));
            self.end_trouble(self.begin_trouble(Trouble::Fails(vm), vec![node]));
        }
        fails
    }

    /// The newest state that any node has applied.
    pub(super) fn newest(&self) -> View {
        self.lock().newest.clone()
    }

    /// The last frame of a VM, and how long ago it was.
    pub(super) fn last_frame(&self, vm: VmId) -> Option<(Frame, Duration)> {
        let inner = self.lock();
        inner.last.get(&vm).map(|(frame, at)| (*frame, inner.now.saturating_sub(*at)))
    }

    /// The longest silence of each VM since the last call.
    pub(super) fn silences(&self) -> BTreeMap<VmId, Duration> {
        let mut inner = self.lock();
        let now = inner.now();
        let mut silences = std::mem::take(&mut inner.silences);
        for (vm, (_, at)) in &inner.last {
            let silence = silences.entry(*vm).or_default();
            *silence = (*silence).max(now.saturating_sub(*at));
        }
        silences
    }

    /// A guest starts from nothing.
    pub(super) fn new_boot(&self) -> u64 {
        let mut inner = self.lock();
        inner.seen.boots += 1;
        inner.seen.boots
    }

    /// A daemon starts, and applies what it has from the beginning.
    pub(super) fn begin_life(&self, host: &str) {
        self.lock().applied.remove(host);
    }

    /// A host's daemon has applied that much.
    pub(super) fn applied(&self, host: &str, view: &View) {
        if view.applied == 0 {
            return;
        }
        let mut inner = self.lock();
        if let Err(what) = inner.applied(self.print, host, view).and_then(|()| self.replicas.check(&inner.newest.state))
        {
            inner.broken(self.print, what);
        }
    }

    /// A guest is told that a write to its volume is done.
    pub(super) fn acknowledge(&self, volume: VolumeId, stamp: Stamp) {
        self.replicas.acknowledge(volume, stamp);
        let mut inner = self.lock();
        inner.seen.writes += 1;
        if let Err(what) = self.replicas.check(&inner.newest.state) {
            inner.broken(self.print, what);
        }
    }

    /// A frame left a machine.
    pub(super) fn frame(&self, frame: Frame) {
        let mut inner = self.lock();
        inner.seen.frames += 1;
        if let Err(what) = inner.judge(&frame) {
            inner.broken(self.print, what);
        }
        let at = inner.now();
        if let Some((_, last)) = inner.last.insert(frame.vm, (frame, at)) {
            let silence = inner.silences.entry(frame.vm).or_default();
            *silence = (*silence).max(at.saturating_sub(last));
        }
    }
}

impl Inner {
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
    fn broken(&mut self, print: bool, what: String) {
        self.note(print, format!("BROKEN: {what}"));
        self.violation.get_or_insert(what);
    }
}
