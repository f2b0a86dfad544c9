//! The gate: decides whether a frame may pass. Pure: no clock, no socket, no task; its owner asks before every frame.
//!
//! It compares two numbers. The *stamp* of a frame is the generation under which its QEMU runs. The gate's own number
//! is the committed generation. A frame passes only if the gate is open and both are equal: a QEMU that keeps running
//! after its VM has moved has an old stamp, and one that is ahead of the commit has a new one.
//!
//! ```text
//!                        open(g), g >= highest                                open(g), g > current
//!   closed ------------------------------------------------------> open at g ----------------------> open at g
//!      ^  <--- close(), record_committed_generation(h), h > g ---------'
//!      '--- open(g), g < highest: refused
//! ```
//! The gate never forgets the highest generation that it has seen, and only *committed* generations raise that (`open`,
//! `record_committed_generation`). A frame's stamp does not: it is only a claim, which may be refused but must not lock
//! out the owner.

use pollux_wire::id::Generation;

/// Passes only frames of the committed generation. One per port, owned by the port's task.
#[derive(Debug, Clone, Default)]
pub struct NicGenerationGate {
    open_at: Option<Generation>,
    highest: Generation,
    passed: u64,
    refused: u64,
}

/// The gate's decision about one frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a frame that was refused must not leave"]
pub enum FrameGateVerdict {
    /// Let it through, now: the answer holds only until the gate is next changed.
    Pass,
    /// Drop it.
    Refuse(FrameGateRefusal),
}

/// The reason why a frame does not pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameGateRefusal {
    /// The gate is closed.
    #[error("the gate is closed")]
    Closed,
    /// The frame's QEMU runs at a superseded generation.
    #[error("the frame was emitted under {stamp}, which {committed} has replaced")]
    Stale {
        /// The generation under which the frame's QEMU runs.
        stamp: Generation,
        /// The generation at which the gate is open.
        committed: Generation,
    },
    /// The QEMU that emitted the frame runs under a generation that is not committed here yet.
    #[error("the frame was emitted under {stamp}, but only {committed} is committed")]
    Ahead {
        /// The generation under which the frame's QEMU runs.
        stamp: Generation,
        /// The generation at which the gate is open.
        committed: Generation,
    },
}

/// The gate was not opened, and is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameGateOpenError {
    /// A higher generation was seen: another node has, or had, the right to act since.
    #[error("refused to open the gate at {requested}: {highest} has been seen since; read the committed state again")]
    Superseded {
        /// The generation asked for.
        requested: Generation,
        /// The highest one seen.
        highest: Generation,
    },
    /// Generation 0 means that the VM never ran, so nobody owns its frames.
    #[error("refused to open the gate at {}: a VM that never ran has no owner", Generation(0))]
    NeverRan,
}

impl NicGenerationGate {
    /// A gate that lets nothing through and has seen nothing.
    #[must_use]
    pub const fn closed() -> Self {
        Self { open_at: None, highest: Generation(0), passed: 0, refused: 0 }
    }

    /// Lets frames of the committed `generation` through, and only those. Opening again at the same one changes
    /// nothing.
    ///
    /// # Errors
    /// A higher generation was seen, or `generation` is 0. The gate is then as it was before.
    pub fn open(&mut self, generation: Generation) -> Result<(), FrameGateOpenError> {
        if generation == Generation(0) {
            return Err(FrameGateOpenError::NeverRan);
        }
        if generation < self.highest {
            return Err(FrameGateOpenError::Superseded { requested: generation, highest: self.highest });
        }
        self.highest = generation;
        self.open_at = Some(generation);
        Ok(())
    }

    /// Lets nothing through from here on.
    pub fn close(&mut self) {
        self.open_at = None;
    }

    /// Remembers that `generation` was committed, here or elsewhere. A gate open at a lower one closes.
    pub fn record_committed_generation(&mut self, generation: Generation) {
        self.highest = self.highest.max(generation);
        if self.open_at.is_some_and(|open_at| open_at < generation) {
            self.close();
        }
    }

    /// Checks one frame by the generation of its QEMU, and counts the verdict.
    pub fn check(&mut self, stamp: Generation) -> FrameGateVerdict {
        let verdict = match self.open_at {
            None => FrameGateVerdict::Refuse(FrameGateRefusal::Closed),
            Some(committed) if stamp < committed => {
                FrameGateVerdict::Refuse(FrameGateRefusal::Stale { stamp, committed })
            }
            Some(committed) if stamp > committed => {
                FrameGateVerdict::Refuse(FrameGateRefusal::Ahead { stamp, committed })
            }
            Some(_) => FrameGateVerdict::Pass,
        };
        match verdict {
            FrameGateVerdict::Pass => self.passed = self.passed.saturating_add(1),
            FrameGateVerdict::Refuse(_) => self.refused = self.refused.saturating_add(1),
        }
        verdict
    }

    /// The generation the gate is open at, if it is open.
    #[must_use]
    pub const fn open_at(&self) -> Option<Generation> {
        self.open_at
    }

    /// The highest generation this gate has been opened or fenced at.
    #[must_use]
    pub const fn highest(&self) -> Generation {
        self.highest
    }

    /// The number of frames that passed.
    #[must_use]
    pub const fn passed(&self) -> u64 {
        self.passed
    }

    /// The number of refused frames, for any reason.
    #[must_use]
    pub const fn refused(&self) -> u64 {
        self.refused
    }
}

#[cfg(test)]
#[path = "output_gate_tests.rs"]
mod tests;
