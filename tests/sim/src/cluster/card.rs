//! The network card of a model machine: the product's own gate and its hold for output in lockstep, and a model of the [kernel's fence](super::fence).
//!
//! ```text
//!   guest -> gate -> held until the secondary has its epoch -> gate -> fence -> recorder, which is the world outside
//! ```

use std::{sync::Arc, time::Duration};

use pollux_net::{Gate, Hold, OpenRefused, Verdict};
use pollux_state::id::{Generation, Owner, VmId};
use tokio::sync::watch;

use super::{
    Control,
    fence::Fence,
    guest::word,
    recorder::{Frame, Recorder},
};

/// Length of a guest's word in a frame.
const WORD_BYTES: u64 = 16;

/// One sentence of a guest: its start from nothing, and all that it has counted since.
#[derive(Debug, Clone, Copy)]
pub(super) struct Word {
    pub(super) boot: u64,
    pub(super) counter: u64,
}

impl Word {
    fn frame(self) -> Vec<u8> {
        [self.boot, self.counter].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    fn of(frame: &[u8]) -> Self {
        Self { boot: word(frame, 0), counter: word(frame, 8) }
    }
}

pub(super) struct Card {
    vm: VmId,
    me: Owner,
    recorder: Arc<Recorder>,
    gate: Gate,
    /// The generation under which the guest runs.
    runs_under: Generation,
    pub(super) fence: Fence,
    hold: Option<Hold>,
    /// Number of the secondary for which output is held.
    held_for: u64,
    /// Number of words that wait.
    held: watch::Sender<u64>,
}

impl Card {
    pub(super) fn new(vm: VmId, me: Owner, recorder: Arc<Recorder>) -> Self {
        Self {
            vm,
            me,
            recorder,
            gate: Gate::closed(),
            runs_under: Generation::default(),
            fence: Fence::raise(),
            hold: None,
            held_for: 0,
            held: watch::Sender::new(0),
        }
    }

    /// The guest sends something.
    pub(super) fn send(&mut self, word: Word) {
        if self.gate.check(self.runs_under) != Verdict::Pass {
            return;
        }
        match &mut self.hold {
            Some(hold) => {
                if !hold.push(&word.frame()) {
                    self.recorder.violation(format!("{} sends more than can wait", self.vm));
                }
                if self.leaks() {
                    self.put(word);
                }
            }
            None => self.put(word),
        }
        self.count();
    }

    /// By a defect: what is held has left already.
    fn leaks(&self) -> bool {
        self.recorder.control == Some(Control::OutputNotHeld)
    }

    fn put(&mut self, Word { boot, counter }: Word) {
        if self.gate.check(self.runs_under) == Verdict::Pass && self.fence.passes() {
            let Self { vm, me: owner, runs_under: generation, .. } = *self;
            self.recorder.frame(Frame { vm, owner, generation, boot, counter });
        }
    }

    /// The guest is about to run under `generation`, which is committed.
    pub(super) fn open(&mut self, generation: Generation) -> Result<(), OpenRefused> {
        self.gate.open(generation)?;
        self.runs_under = generation;
        Ok(())
    }

    /// The right to run the guest goes on under `generation`. From here on the kernel grants what it grants for `time`.
    pub(super) fn advance(&mut self, generation: Generation, time: Duration) -> Result<(), OpenRefused> {
        self.open(generation)?;
        self.fence.begin_anew(time);
        Ok(())
    }

    pub(super) fn close(&mut self) {
        self.gate.close();
        self.fence.lock();
    }

    /// Nothing opens it again.
    pub(super) fn close_for_good(&mut self) {
        self.gate.fence(Generation(u64::MAX));
        self.fence.lock();
    }

    /// Output waits from here on, for the `number`th secondary.
    pub(super) fn hold(&mut self, number: u64) {
        self.held_for = number;
        match &mut self.hold {
            Some(hold) => hold.begin_anew(1),
            None => self.hold = Some(Hold::new()),
        }
    }

    /// Ends an epoch of a guest that stands still.
    pub(super) fn seal(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.seal();
        }
    }

    /// Lets out what waits of the epochs up to `epoch`.
    pub(super) fn let_out(&mut self, epoch: u64) {
        while let Some(frame) = self.hold.as_mut().and_then(|hold| hold.next_of(epoch)) {
            if !self.leaks() {
                self.put(Word::of(&frame.bytes));
            }
        }
        self.count();
    }

    /// Lets everything out and holds nothing any more, unless it is held for a later secondary than the `number`th by now.
    pub(super) fn let_go(&mut self, number: u64) {
        if self.held_for <= number {
            self.let_out(u64::MAX);
            self.hold = None;
        }
    }

    /// Number of words that wait, as it changes.
    pub(super) fn held(&self) -> watch::Receiver<u64> {
        self.held.subscribe()
    }

    fn count(&self) {
        let waiting = self.hold.as_ref().map_or(0, Hold::bytes) / WORD_BYTES;
        self.held.send_if_modified(|known| std::mem::replace(known, waiting) != waiting);
    }
}
