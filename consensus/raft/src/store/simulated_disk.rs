//! A simulated in-memory disk that loses data like a real one.
//!
//! Simulations run the real database code on it. On power loss, unsynced data is lost, or survives page by page. A disk
//! outlives its node; each open creates a new [`SimulatedLogDiskHandle`] and invalidates the older ones.

use std::{collections::BTreeMap, fmt, io, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};

/// Unit in which data survives or is lost at a power failure, in bytes.
const PAGE: usize = 4096;

/// The disk. Share it in an `Arc` between the incarnations of one simulated node.
#[derive(Default)]
pub struct SimulatedLogDisk {
    inner: Mutex<SimulatedLogDiskState>,
}

#[derive(Default)]
struct SimulatedLogDiskState {
    /// The current content, which reads return.
    content: Vec<u8>,
    /// The old content of pages written since the last sync; empty if the page did not exist.
    undo_pages: BTreeMap<usize, Vec<u8>>,
    /// The length at the last sync.
    synced_length: usize,
    /// The attachment that may use it.
    attachment: u64,
    /// True if there is no free space.
    full: bool,
}

impl SimulatedLogDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure: the current user loses the disk, and unsynced data is lost.
    pub fn power_loss(&self) {
        self.power_loss_keeping(|_| false);
    }

    /// As [`power_loss`](Self::power_loss), but pages for which `survives` returns true were written before it
    /// happened, as a real disk may do in any order. Its argument is the number of the page, in units of 4 KiB.
    pub fn power_loss_keeping(&self, mut survives: impl FnMut(usize) -> bool) {
        let mut state = self.inner.lock();
        state.attachment += 1;
        let undo_pages = std::mem::take(&mut state.undo_pages);

        // An unsynced growth of the file survives or is lost as a whole.
        let kept_growth = state.content.len() > state.synced_length && survives(state.content.len() / PAGE);
        if !kept_growth {
            let length = state.synced_length;
            state.content.resize(length, 0);
        }

        for (page, old) in undo_pages {
            let start = page * PAGE;
            if survives(page) || start >= state.content.len() {
                continue;
            }
            let end = (start + PAGE).min(state.content.len());
            let kept = old.len().min(end - start);
            state.content[start..start + kept].copy_from_slice(&old[..kept]);
            state.content[start + kept..end].fill(0);
        }
        state.synced_length = state.content.len();
    }

    /// Refuses every write from now on, or accepts writes again.
    pub fn set_full(&self, full: bool) {
        self.inner.lock().full = full;
    }

    /// The current content, for [`restore`](Self::restore).
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        self.inner.lock().content.clone()
    }

    /// Simulates that an older copy of the disk was restored, or a copy of another host's.
    pub fn restore(&self, content: Vec<u8>) {
        let mut state = self.inner.lock();
        state.synced_length = content.len();
        state.content = content;
        state.undo_pages.clear();
    }

    /// Creates a new attachment; older ones find the disk gone.
    pub(crate) fn attach(self: &Arc<Self>) -> SimulatedLogDiskHandle {
        let mut state = self.inner.lock();
        state.attachment += 1;
        SimulatedLogDiskHandle { disk: Arc::clone(self), number: state.attachment }
    }
}

impl fmt::Debug for SimulatedLogDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.inner.lock();
        f.debug_struct("MemoryDisk")
            .field("length", &state.content.len())
            .field("unsynced_pages", &state.undo_pages.len())
            .finish()
    }
}

/// One opening of a [`SimulatedLogDisk`], as redb sees it.
#[derive(Debug)]
pub(crate) struct SimulatedLogDiskHandle {
    disk: Arc<SimulatedLogDisk>,
    number: u64,
}

impl SimulatedLogDiskHandle {
    fn state(&self) -> io::Result<MutexGuard<'_, SimulatedLogDiskState>> {
        let state = self.disk.inner.lock();
        if state.attachment == self.number { Ok(state) } else { Err(io::Error::other("the power was cut")) }
    }
}

fn range(offset: u64, length: usize, limit: usize) -> io::Result<std::ops::Range<usize>> {
    let start = usize::try_from(offset).map_err(io::Error::other)?;
    match start.checked_add(length) {
        Some(end) if end <= limit => Ok(start..end),
        Some(_) | None => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "beyond the end of the disk")),
    }
}

impl SimulatedLogDiskState {
    fn check_space(&self) -> io::Result<()> {
        if self.full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Keeps the current content of the pages in `range`, unless an older content of them is kept already.
    fn save_undo_pages(&mut self, range: &std::ops::Range<usize>) {
        if range.is_empty() {
            return;
        }
        for page in range.start / PAGE..=(range.end - 1) / PAGE {
            let Self { content, undo_pages, .. } = self;
            undo_pages.entry(page).or_insert_with(|| {
                let start = (page * PAGE).min(content.len());
                let end = (start + PAGE).min(content.len());
                content[start..end].to_vec()
            });
        }
    }
}

impl StorageBackend for SimulatedLogDiskHandle {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state()?.content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state()?;
        let range = range(offset, out.len(), state.content.len())?;
        out.copy_from_slice(&state.content[range]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.state()?;
        state.check_space()?;
        let length = usize::try_from(len).map_err(io::Error::other)?;
        if length < state.content.len() {
            let lost = length..state.content.len();
            state.save_undo_pages(&lost);
        }
        state.content.resize(length, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.state()?;
        state.undo_pages.clear();
        state.synced_length = state.content.len();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.state()?;
        state.check_space()?;
        let range = range(offset, data.len(), state.content.len())?;
        state.save_undo_pages(&range);
        state.content[range].copy_from_slice(data);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(attachment: &SimulatedLogDiskHandle, offset: u64, length: usize) -> Vec<u8> {
        let mut out = vec![0; length];
        attachment.read(offset, &mut out).unwrap();
        out
    }

    #[test]
    fn only_synced_data_survives_power_loss() {
        let disk = Arc::new(SimulatedLogDisk::new());
        let first = disk.attach();
        first.set_len(8192).unwrap();
        first.write(0, b"safe").unwrap();
        first.sync_data().unwrap();
        first.write(0, b"lost").unwrap();
        first.write(5000, b"also").unwrap();
        first.set_len(20_000).unwrap();

        disk.power_loss();

        let second = disk.attach();
        assert_eq!(second.len().unwrap(), 8192);
        assert_eq!(read(&second, 0, 4), b"safe");
        assert_eq!(read(&second, 5000, 4), [0; 4]);
    }

    #[test]
    fn pages_may_survive_one_by_one() {
        let disk = Arc::new(SimulatedLogDisk::new());
        let first = disk.attach();
        first.set_len(8192).unwrap();
        first.sync_data().unwrap();
        first.write(0, b"one").unwrap();
        first.write(4096, b"two").unwrap();

        disk.power_loss_keeping(|page| page == 1);

        let second = disk.attach();
        assert_eq!(read(&second, 0, 3), [0; 3]);
        assert_eq!(read(&second, 4096, 3), b"two");
    }

    #[test]
    fn writes_fail_after_power_loss() {
        let disk = Arc::new(SimulatedLogDisk::new());
        let first = disk.attach();
        first.set_len(4096).unwrap();

        disk.power_loss();

        assert!(first.write(0, b"late").is_err());
        assert!(first.sync_data().is_err());
    }
}
