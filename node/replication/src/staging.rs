//! A copy of a guest's memory that changes only by whole epochs.
//!
//! Until epochs begin, pages are written to the memory directly. From then on they are staged, and applied together
//! once the epoch is complete: a node that takes over in the middle of an epoch has the memory of the previous one.

use std::{
    mem,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

use pollux_wire::limits::PAGE_BYTES;

use super::{GuestError, Memory};

/// Maximum size of the staged pages of one epoch, in bytes. An owner sends less, and waits for the acknowledgement
/// before the next epoch; of epochs that it merges it sends few pages.
pub(crate) const STAGED_BYTES_MAX: usize = 1 << 30;

/// See the module's text.
pub(crate) struct Staging {
    memory: Arc<dyn Memory>,
    /// `None`: pages are written directly.
    staged: Mutex<Option<Epoch>>,
    /// True once the memory may belong to another session. Locked for reading while that is written.
    is_shut: RwLock<bool>,
}

/// Changes of memory, in the order in which they arrived.
#[derive(Default)]
pub(crate) struct Epoch {
    changes: Vec<Change>,
    bytes: usize,
}

enum Change {
    Write(u64, Vec<u8>),
    Amend(u64, Vec<u8>),
    Zero(Range<u64>),
}

impl Epoch {
    /// Size of its pages, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Staging {
    pub(crate) fn new(memory: Arc<dyn Memory>) -> Self {
        Self { memory, staged: Mutex::new(None), is_shut: RwLock::new(false) }
    }

    fn staged(&self) -> MutexGuard<'_, Option<Epoch>> {
        self.staged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stages pages from here on.
    pub(crate) fn begin_epochs(&self) {
        self.staged().get_or_insert_default();
    }

    /// Takes the staged pages; later ones belong to the next epoch.
    pub(crate) fn take(&self) -> Epoch {
        self.staged().as_mut().map(mem::take).unwrap_or_default()
    }

    /// Applies an epoch to the memory.
    pub(crate) fn apply(&self, epoch: Epoch) -> Result<(), GuestError> {
        epoch.changes.into_iter().try_for_each(|change| {
            self.unless_shut(|memory| match change {
                Change::Write(page, content) => memory.write(page, &content),
                Change::Amend(page, difference) => memory.amend(page, &difference),
                Change::Zero(pages) => memory.zero(pages),
            })
        })
    }

    /// When this returns, nothing is written to the memory any more.
    pub(crate) fn shut(&self) {
        *self.is_shut.write().unwrap_or_else(PoisonError::into_inner) = true;
    }

    fn unless_shut(&self, write: impl FnOnce(&dyn Memory) -> Result<(), GuestError>) -> Result<(), GuestError> {
        let is_shut = self.is_shut.read().unwrap_or_else(PoisonError::into_inner);
        if *is_shut { Err(GuestError("the session has ended".into())) } else { write(&*self.memory) }
    }

    fn change(&self, bytes: usize, change: impl FnOnce() -> Change) -> Result<bool, GuestError> {
        let mut staged = self.staged();
        let Some(epoch) = staged.as_mut() else { return Ok(false) };
        epoch.bytes += bytes;
        if epoch.bytes > STAGED_BYTES_MAX {
            return Err(GuestError(format!("an epoch has more than {STAGED_BYTES_MAX} bytes of pages")));
        }
        epoch.changes.push(change());
        Ok(true)
    }
}

impl Memory for Staging {
    fn pages(&self) -> u64 {
        self.memory.pages()
    }

    fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
        self.memory.read(page, into);
    }

    fn next_data(&self, page: u64) -> u64 {
        self.memory.next_data(page)
    }

    fn write(&self, page: u64, content: &[u8]) -> Result<(), GuestError> {
        let staged = self.change(content.len(), || Change::Write(page, content.to_vec()))?;
        if staged { Ok(()) } else { self.unless_shut(|memory| memory.write(page, content)) }
    }

    fn amend(&self, page: u64, difference: &[u8]) -> Result<(), GuestError> {
        let staged = self.change(difference.len(), || Change::Amend(page, difference.to_vec()))?;
        if staged { Ok(()) } else { self.unless_shut(|memory| memory.amend(page, difference)) }
    }

    fn zero(&self, pages: Range<u64>) -> Result<(), GuestError> {
        let staged = self.change(0, || Change::Zero(pages.clone()))?;
        if staged { Ok(()) } else { self.unless_shut(|memory| memory.zero(pages)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Eight pages of one value each.
    #[derive(Default)]
    struct Few(Mutex<[u8; 8]>);

    impl Memory for Few {
        fn pages(&self) -> u64 {
            8
        }

        fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
            into.fill(self.0.lock().unwrap()[usize::try_from(page).unwrap()]);
        }

        fn write(&self, page: u64, content: &[u8]) -> Result<(), GuestError> {
            let first = usize::try_from(page).unwrap();
            let values = content.chunks(PAGE_BYTES).map(|page| page[0]);
            self.0.lock().unwrap()[first..].iter_mut().zip(values).for_each(|(here, value)| *here = value);
            Ok(())
        }

        fn zero(&self, pages: Range<u64>) -> Result<(), GuestError> {
            pages.into_iter().for_each(|page| self.0.lock().unwrap()[usize::try_from(page).unwrap()] = 0);
            Ok(())
        }
    }

    #[test]
    fn memory_changes_by_whole_epochs() {
        let few = Arc::new(Few::default());
        let staging = Staging::new(few.clone());
        let now = || *few.0.lock().unwrap();
        staging.write(0, &[1; 2 * PAGE_BYTES]).unwrap();
        assert_eq!(now(), [1, 1, 0, 0, 0, 0, 0, 0], "the first copy goes where it belongs");

        staging.begin_epochs();
        staging.write(1, &[2; PAGE_BYTES]).unwrap();
        staging.write(5, &[2; PAGE_BYTES]).unwrap();
        staging.zero(5..6).unwrap();
        let first = staging.take();
        staging.amend(0, &[2; PAGE_BYTES]).unwrap();
        assert_eq!(now(), [1, 1, 0, 0, 0, 0, 0, 0]);

        staging.apply(first).unwrap();
        assert_eq!(now(), [1, 2, 0, 0, 0, 0, 0, 0], "in order, and nothing of the next");
        staging.apply(staging.take()).unwrap();
        assert_eq!(now(), [3, 2, 0, 0, 0, 0, 0, 0], "by the difference to what was there");

        staging.write(7, &[4; PAGE_BYTES]).unwrap();
        staging.shut();
        assert!(staging.apply(staging.take()).is_err());
        assert_eq!(now()[7], 0, "the next session may have the memory");
    }
}
