//! Models of the kernel fence on a machine's NICs and of a host's clocks (docs/adr/0012).
//!
//! The fence is in the kernel, so grants expire even while the daemon is frozen. Each command is one transaction.
//!
//! Unlike the real fence, which counts in `CLOCK_BOOTTIME`, the model's clock stops while the host is suspended. It
//! locks at the first renewal after a resume instead, which always precedes the guest's next frame.

use std::collections::BTreeMap;

use pollux_state::id::VmId;
use pollux_vm::{VmEffectTicket, VmEvent};

use super::{
    ProtocolNegativeControl, Time,
    events::{SimDaemonId, SimDaemonTask},
    world::ProtocolSimWorld,
};

/// Duration of a grant: the real value scaled to simulated time, like [`LIMITS`](super::daemon::LIMITS).
pub(super) const FENCE_MS: Time = 200;
/// A reply unlocks the fence only if its request is younger than this.
pub(super) const REPLY_AGE_MS_MAX: Time = 110;
/// Renewal interval while a guest may run.
const RENEW_MS: Time = 40;
/// An operator may declare a host lost once it has been unresponsive this long.
pub(super) const LOST_AFTER_MS: Time = 2 * FENCE_MS + RENEW_MS;

/// The clocks of a host's kernel: for how long it has run, without and with the times in which it was suspended.
#[derive(Debug, Clone, Copy)]
pub(super) struct SimKernelClocks {
    /// `CLOCK_MONOTONIC`.
    pub(super) monotonic: Time,
    /// `CLOCK_BOOTTIME`.
    pub(super) boottime: Time,
}

impl SimKernelClocks {
    fn suspended(self) -> Time {
        self.boottime - self.monotonic
    }
}

/// The fence of one machine. Starts locked.
#[derive(Debug)]
pub(super) struct SimNicFence {
    /// Frames pass until then, by the monotonic clock.
    open_until: Option<Time>,
    /// Pending requests, each with the deadline for its reply.
    requests: BTreeMap<VmEffectTicket, Time>,
    /// For how long the host had been suspended when the log was last asked.
    suspended: Time,
    /// Duration of each grant.
    time: Time,
    defect: Option<ProtocolNegativeControl>,
}

impl SimNicFence {
    pub(super) fn locked(clocks: SimKernelClocks, defect: Option<ProtocolNegativeControl>) -> Self {
        Self { open_until: None, requests: BTreeMap::new(), suspended: clocks.suspended(), time: FENCE_MS, defect }
    }

    /// Applies to future grants.
    pub(super) fn set_grant_time(&mut self, time: Time) {
        self.time = time;
    }

    pub(super) fn note_request(&mut self, request: VmEffectTicket, clocks: SimKernelClocks) {
        if self.was_suspended(clocks) {
            self.requests.clear();
            self.open_until = None;
            self.suspended = clocks.suspended();
        }
        self.requests.insert(request, clocks.monotonic + self.time.min(REPLY_AGE_MS_MAX));
    }

    /// Returns `false` if the request is too old.
    pub(super) fn unlock(&mut self, request: VmEffectTicket, clocks: SimKernelClocks) -> bool {
        let fresh = self.requests.remove(&request).is_some_and(|until| clocks.monotonic < until);
        let granted = fresh && !self.was_suspended(clocks);
        if granted {
            self.open_until = Some(clocks.monotonic + self.time);
        }
        granted
    }

    /// `false`: it is locked, and only an answer of the log unlocks it.
    fn renew(&mut self, clocks: SimKernelClocks) -> bool {
        let renewed = self.is_open(clocks) && !self.was_suspended(clocks);
        self.open_until = renewed.then_some(clocks.monotonic + self.time);
        renewed
    }

    /// A host suspend invalidates the current grant.
    pub(super) fn wake(&mut self, clocks: SimKernelClocks) {
        if self.was_suspended(clocks) {
            self.open_until = None;
        }
    }

    /// For negative controls: opens without a confirmation.
    pub(super) fn force_open(&mut self, clocks: SimKernelClocks) {
        self.open_until = Some(clocks.monotonic + FENCE_MS);
    }

    pub(super) fn lock(&mut self) {
        self.open_until = None;
    }

    pub(super) fn is_open(&self, clocks: SimKernelClocks) -> bool {
        self.defect == Some(ProtocolNegativeControl::NoFence)
            || self.open_until.is_some_and(|until| clocks.monotonic < until)
    }

    fn was_suspended(&self, clocks: SimKernelClocks) -> bool {
        self.defect != Some(ProtocolNegativeControl::FenceSleepsToo) && self.suspended != clocks.suspended()
    }
}

impl ProtocolSimWorld {
    pub(super) fn clocks(&self, node: usize) -> SimKernelClocks {
        let host = &self.nodes[node];
        let suspended = host.suspended + host.suspended_since.map_or(0, |since| self.now - since);
        SimKernelClocks { monotonic: self.now - suspended, boottime: self.now }
    }

    /// The time for the cores of a node.
    pub(super) fn core_time(&self, node: usize) -> Time {
        let clocks = self.clocks(node);
        let stops_in_suspend = self.settings.control == Some(ProtocolNegativeControl::CoresClockStandsStill);
        if stops_in_suspend { clocks.monotonic } else { clocks.boottime }
    }

    /// The log is about to be asked.
    pub(super) fn note_request(&mut self, process: SimDaemonId, vm: VmId, request: VmEffectTicket) {
        let clocks = self.clocks(process.node);
        if let Some(machine) = self.machine(process, vm) {
            machine.fence.note_request(request, clocks);
        }
    }

    /// Unlocks the fence with the reply that confirmed the core's ownership.
    pub(super) fn unlock(&mut self, process: SimDaemonId, vm: VmId) {
        let clocks = self.clocks(process.node);
        let Some(actor) = self.actor(process, vm) else { return };
        if let (Some(machine), Some(proof)) = (&mut actor.machine, actor.core.confirming_ticket()) {
            machine.fence.unlock(proof, clocks);
        }
    }

    /// Starts or stops renewals to match the core's gate. `resumed`: the guest has just been resumed.
    pub(super) fn start_or_end_renewal(&mut self, process: SimDaemonId, vm: VmId, resumed: bool) {
        let serial = self.serial();
        let Some(actor) = self.actor(process, vm) else { return };
        match actor.core.gate_open_for() {
            Some(_) if resumed => {
                actor.renewal = Some(serial);
                self.schedule_task(process, 0, SimDaemonTask::RenewFence { vm, renewal: serial });
            }
            Some(_) => {}
            None => actor.renewal = None,
        }
    }

    pub(super) fn on_renewal_due(&mut self, process: SimDaemonId, vm: VmId, renewal: u64) {
        if self.actor(process, vm).is_some_and(|actor| actor.renewal == Some(renewal)) {
            self.schedule_task(process, RENEW_MS, SimDaemonTask::RenewFence { vm, renewal });
            self.renew_fence(process, vm);
        }
    }

    pub(super) fn renew_fence(&mut self, process: SimDaemonId, vm: VmId) {
        let clocks = self.clocks(process.node);
        let unasked = self.settings.control == Some(ProtocolNegativeControl::LeaseUnasked);
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.core.gate_open_for().is_some()) else { return };
        if actor.core.needs_lease() && !unasked {
            return self.renew_lease(process, vm);
        }
        if actor.core.is_protected() {
            // The secondary's acknowledgements renew the fence instead; only check for a suspend.
            return actor.machine.iter_mut().for_each(|machine| machine.fence.wake(clocks));
        }
        let renewed = actor.machine.as_mut().is_none_or(|machine| machine.fence.renew(clocks));
        if !renewed && !actor.core.is_fenced() {
            self.notify(process, vm, VmEvent::FenceExpired);
        }
    }
}
