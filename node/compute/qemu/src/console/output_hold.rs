//! Holds back the output of a guest in lockstep until its secondary has it (safety rule 9).

/// The hold for one secondary.
#[derive(Debug)]
pub(crate) struct LockstepConsoleOutputHold {
    number: u64,
    /// The last epoch that has ended, from 1, and the position of its end.
    sealed: (u64, u64),
    /// The output before this position is visible.
    visible_end: u64,
}

impl LockstepConsoleOutputHold {
    /// Holds back the output from the position `visible_end` on, for the `number`th secondary.
    pub(crate) fn new(number: u64, visible_end: u64) -> Self {
        Self { number, sealed: (0, visible_end), visible_end }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn visible_end(&self) -> u64 {
        self.visible_end
    }

    /// Ends an epoch at this position.
    pub(crate) fn seal(&mut self, position: u64) {
        self.sealed = (self.sealed.0 + 1, position);
    }

    /// The secondary has everything up to this epoch. If another has ended since, its release makes both visible.
    pub(crate) fn release(&mut self, epoch: u64) {
        let (sealed, position) = self.sealed;
        if epoch >= sealed {
            self.visible_end = position;
        }
    }
}
