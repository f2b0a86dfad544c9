//! Holds back the output of a guest in lockstep until its secondary has it (safety rule 9).

/// The time with one secondary.
#[derive(Debug)]
pub(crate) struct Held {
    number: u64,
    /// The last epoch that has ended, from 1, and the position of its end.
    sealed: (u64, u64),
    /// The output before this position is visible.
    open: u64,
}

impl Held {
    /// Holds back the output from the position `open` on, for the `number`th secondary.
    pub(crate) fn new(number: u64, open: u64) -> Self {
        Self { number, sealed: (0, open), open }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn open(&self) -> u64 {
        self.open
    }

    /// Ends an epoch at this position.
    pub(crate) fn seal(&mut self, place: u64) {
        self.sealed = (self.sealed.0 + 1, place);
    }

    /// The secondary has everything up to this epoch. If another has ended since, its release makes both visible.
    pub(crate) fn release(&mut self, epoch: u64) {
        let (sealed, place) = self.sealed;
        if epoch >= sealed {
            self.open = place;
        }
    }
}
