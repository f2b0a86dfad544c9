//! A port's guard: applies [`pollux_guard`] to the guest's frames, and records what it drops.
//!
//! The port's task and the VM's actor share it, so a new policy needs no message and holds from the next frame on.

use std::{mem::discriminant, sync::Arc};

use parking_lot::Mutex;
use pollux_guard::{GuardPolicy, Offloads, Violation};
use tokio::time::Instant;

use crate::offload_header::{ethernet, offloads};

/// The number of different violations of one kind that are recorded. A flood of one kind cannot hide another.
const RECORDS_PER_KIND_MAX: usize = 4;

/// How a port treats the frames that its policy forbids.
#[derive(Debug, Clone)]
pub enum GuardRules {
    /// It drops them.
    Enforce(GuardPolicy),
    /// It records them, and lets them pass.
    Count(GuardPolicy),
    /// It has no policy.
    Off,
}

/// The frames with one violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ViolationRecord {
    pub violation: Violation,
    /// Their number.
    pub frames: u64,
    /// The time of the last one.
    pub last: Instant,
    /// False if they were only counted.
    pub is_dropped: bool,
}

/// The guard of one port. Clones share it.
#[derive(Debug, Clone)]
pub struct PortGuard(Arc<Mutex<GuardState>>);

#[derive(Debug)]
struct GuardState {
    rules: GuardRules,
    records: Vec<ViolationRecord>,
}

impl PortGuard {
    /// A guard that has recorded nothing.
    #[must_use]
    pub fn new(rules: GuardRules) -> Self {
        Self(Arc::new(Mutex::new(GuardState { rules, records: Vec::new() })))
    }

    /// Replaces the rules, and forgets the violations that they permit.
    pub fn set_rules(&self, rules: GuardRules) {
        let mut state = self.0.lock();
        state.records.retain(|record| match &rules {
            GuardRules::Enforce(policy) => record.is_dropped && policy.forbids(record.violation),
            GuardRules::Count(policy) => !record.is_dropped && policy.forbids(record.violation),
            GuardRules::Off => false,
        });
        state.rules = rules;
    }

    /// The latest violations of each kind.
    #[must_use]
    pub fn records(&self) -> Vec<ViolationRecord> {
        self.0.lock().records.clone()
    }

    /// True if a frame, which has its offload header, may leave.
    pub(crate) fn admit(&self, frame: &[u8]) -> bool {
        let mut state = self.0.lock();
        let (policy, is_dropped) = match &state.rules {
            GuardRules::Enforce(policy) => (policy, true),
            GuardRules::Count(policy) => (policy, false),
            GuardRules::Off => return true,
        };
        let Err(violation) = pollux_guard::check(policy, ethernet(frame), offloads(frame)) else { return true };
        state.record(violation, is_dropped);
        !is_dropped
    }

    /// True if the guard would drop a frame of the port's own making, which has no offload header. Records nothing.
    pub(crate) fn would_drop(&self, frame: &[u8]) -> bool {
        let state = self.0.lock();
        let GuardRules::Enforce(policy) = &state.rules else { return false };
        pollux_guard::check(policy, frame, Offloads::default()).is_err()
    }
}

impl GuardState {
    fn record(&mut self, violation: Violation, is_dropped: bool) {
        let last = Instant::now();
        if let Some(record) = self.records.iter_mut().find(|record| record.violation == violation) {
            record.frames += 1;
            record.last = last;
            return;
        }

        let new = ViolationRecord { violation, frames: 1, last, is_dropped };
        let is_of_kind = |record: &ViolationRecord| discriminant(&record.violation) == discriminant(&violation);
        if self.records.iter().filter(|record| is_of_kind(record)).count() < RECORDS_PER_KIND_MAX {
            self.records.push(new);
        } else if let Some(oldest) = self.records.iter_mut().filter(|old| is_of_kind(old)).min_by_key(|old| old.last) {
            *oldest = new;
        }
    }
}
