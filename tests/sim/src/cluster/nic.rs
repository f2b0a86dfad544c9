//! A model machine's NIC: the real gate and lockstep output hold, and a model of the [kernel fence](super::nic_fence).
//!
//! ```text
//!   guest -> gate -> held until the secondary has its epoch -> gate -> fence -> recorder (the outside world)
//! ```

use std::{sync::Arc, time::Duration};

use pollux_net::{FrameGateOpenError, FrameGateVerdict, NicGenerationGate, OutputHoldBuffer};
use pollux_state::id::{Generation, Owner, VmId};
use tokio::sync::watch;

use super::{
    ClusterSimNegativeControl,
    guest::read_u64,
    nic_fence::SimKernelNicFence,
    safety_recorder::{SafetyRecorder, SimReleasedNicFrame},
};

/// Size of an encoded guest packet.
const PACKET_BYTES: u64 = 16;

/// A guest's packet: its boot number and its counter.
#[derive(Debug, Clone, Copy)]
pub(super) struct SimGuestPacket {
    pub(super) boot: u64,
    pub(super) counter: u64,
}

impl SimGuestPacket {
    fn encode(self) -> Vec<u8> {
        [self.boot, self.counter].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    fn decode(frame: &[u8]) -> Self {
        Self { boot: read_u64(frame, 0), counter: read_u64(frame, 8) }
    }
}

pub(super) struct SimNic {
    vm: VmId,
    me: Owner,
    recorder: Arc<SafetyRecorder>,
    gate: NicGenerationGate,
    /// The generation under which the guest runs.
    runs_under: Generation,
    pub(super) fence: SimKernelNicFence,
    hold: Option<OutputHoldBuffer>,
    /// Number of the secondary for which output is held.
    held_for: u64,
    /// Number of held packets.
    held: watch::Sender<u64>,
}

impl SimNic {
    pub(super) fn new(vm: VmId, me: Owner, recorder: Arc<SafetyRecorder>) -> Self {
        Self {
            vm,
            me,
            recorder,
            gate: NicGenerationGate::closed(),
            runs_under: Generation::default(),
            fence: SimKernelNicFence::locked(),
            hold: None,
            held_for: 0,
            held: watch::Sender::new(0),
        }
    }

    /// The guest sends something.
    pub(super) fn send(&mut self, packet: SimGuestPacket) {
        if self.gate.check(self.runs_under) != FrameGateVerdict::Pass {
            return;
        }
        match &mut self.hold {
            Some(hold) => {
                if !hold.push(&packet.encode()) {
                    self.recorder.violation(format!("{} overflowed the output hold", self.vm));
                }
                if self.leaks() {
                    self.emit(packet);
                }
            }
            None => self.emit(packet),
        }
        self.update_held();
    }

    /// Negative control: held output has already been sent.
    fn leaks(&self) -> bool {
        self.recorder.control == Some(ClusterSimNegativeControl::OutputNotHeld)
    }

    fn emit(&mut self, SimGuestPacket { boot, counter }: SimGuestPacket) {
        if self.gate.check(self.runs_under) == FrameGateVerdict::Pass && self.fence.is_open() {
            let Self { vm, me: owner, runs_under: generation, .. } = *self;
            self.recorder.frame(SimReleasedNicFrame { vm, owner, generation, boot, counter });
        }
    }

    /// The guest is about to run under `generation`, which is committed.
    pub(super) fn open(&mut self, generation: Generation) -> Result<(), FrameGateOpenError> {
        self.gate.open(generation)?;
        self.runs_under = generation;
        Ok(())
    }

    /// Continues under `generation`. From now on each fence grant lasts for `time`.
    pub(super) fn advance(
        &mut self,
        generation: Generation,
        time: Duration,
        keep: Option<u64>,
    ) -> Result<(), FrameGateOpenError> {
        self.open(generation)?;
        self.fence.reset(time, keep);
        Ok(())
    }

    pub(super) fn close(&mut self) {
        self.gate.close();
        self.fence.lock();
    }

    /// Nothing opens it again.
    pub(super) fn close_permanently(&mut self) {
        self.gate.record_committed_generation(Generation(u64::MAX));
        self.fence.lock();
    }

    /// Output waits from here on, for the `number`th secondary.
    pub(super) fn hold(&mut self, number: u64) {
        self.held_for = number;
        match &mut self.hold {
            Some(hold) => hold.restart(1),
            None => self.hold = Some(OutputHoldBuffer::new()),
        }
    }

    /// Ends an epoch while the guest is paused.
    pub(super) fn seal(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.end_epoch();
        }
    }

    /// Releases the held output of epochs up to `epoch`.
    pub(super) fn release(&mut self, epoch: u64) {
        while let Some(frame) = self.hold.as_mut().and_then(|hold| hold.pop_up_to(epoch)) {
            if !self.leaks() {
                self.emit(SimGuestPacket::decode(&frame.bytes));
            }
        }
        self.update_held();
    }

    /// Releases everything and stops holding, unless output is now held for a secondary later than the `number`th.
    pub(super) fn stop_holding(&mut self, number: u64) {
        if self.held_for <= number {
            self.release(u64::MAX);
            self.hold = None;
        }
    }

    /// Watches the number of held packets.
    pub(super) fn held(&self) -> watch::Receiver<u64> {
        self.held.subscribe()
    }

    fn update_held(&self) {
        let waiting = self.hold.as_ref().map_or(0, OutputHoldBuffer::bytes) / PACKET_BYTES;
        self.held.send_if_modified(|known| std::mem::replace(known, waiting) != waiting);
    }
}
