//! The memories of guests in lockstep and of their copies, kept for a while after their machines have ended, and after this daemon has:
//! the next standby of the VM begins with that, and gets only what has changed (safety rule 26).
//!
//! A remnant gives no right, and no guest goes on with it. Its note lies in a file in memory, like the pages, so the two end together with
//! the host. A [`Watcher`] keeps both open.

use std::{
    collections::HashMap,
    fs::File,
    io,
    ops::Range,
    os::{fd::OwnedFd, unix::fs::FileExt},
    sync::{Arc, Mutex as StdMutex},
    time::Duration,
};

use pollux_cgroup::{Groups, Watcher};
use pollux_memory::{GuestMemory, PageSet};
use pollux_replication::{GuestError, Remnant};
use pollux_state::id::{OpId, VmId};
use pollux_wire::{limits::Limit, record};
use rustix::fs::MemfdFlags;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::{drives::locked, failed};

/// Time for which a remnant is kept.
const KEPT: Duration = Duration::from_secs(60);
/// Prefix of their names among the files that are kept open; the VM follows.
const PREFIX: &str = "remnant-vm-";

/// The remnants of one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Remnants(Arc<Inner>);

struct Inner {
    groups: Groups,
    tasks: TaskTracker,
    entries: StdMutex<HashMap<VmId, Entry>>,
    /// Each with the note that it keeps open. Locked while one is started or ended.
    /// Lock order: this, then `entries`.
    watchers: StdMutex<HashMap<VmId, (Arc<File>, Watcher)>>,
}

#[derive(Clone)]
struct Entry {
    memory: Arc<GuestMemory>,
    note: Arc<File>,
    /// The end of the last machine with this memory. `None`: it has one.
    since: Option<Instant>,
}

/// [`Remnant::of`] in its file. One that is empty or cut off says nothing.
#[derive(Serialize, Deserialize)]
struct Note {
    pair: OpId,
    written: Vec<Range<u64>>,
}

impl Entry {
    fn read(&self) -> Option<(OpId, PageSet)> {
        let mut bytes = vec![0; usize::try_from(self.note.metadata().ok()?.len()).ok()?];
        self.note.read_exact_at(&mut bytes, 0).ok()?;
        let Note { pair, written } = record::decode(&bytes, Limit::State).ok()?;
        let mut pages = PageSet::empty(self.memory.pages());
        pages.insert_runs(written).then_some((pair, pages))
    }

    fn write(&self, note: Option<Note>) -> io::Result<()> {
        self.note.set_len(0)?;
        let bytes = note.map(|note| record::encode(&note, Limit::State)).transpose().map_err(io::Error::other)?;
        self.note.write_all_at(&bytes.unwrap_or_default(), 0)
    }

    /// The memory that it takes, in bytes.
    fn bytes(&self) -> u64 {
        rustix::fs::fstat(self.memory.fd()).map_or(0, |file| u64::try_from(file.st_blocks).unwrap_or_default() * 512)
    }
}

impl Remnants {
    /// Takes over those of an earlier daemon. Blocks.
    pub(super) fn open(groups: Groups, tasks: TaskTracker) -> Self {
        let remnants =
            Self(Arc::new(Inner { groups, tasks, entries: StdMutex::default(), watchers: StdMutex::default() }));
        let groups = &remnants.0.groups;
        for name in groups.all_held() {
            let Some(vm) = name.strip_prefix(PREFIX).and_then(|number| number.parse().ok()).map(VmId) else { continue };
            match adopt(groups, &name) {
                Ok(entry) => drop(locked(&remnants.0.entries).insert(vm, entry)),
                Err(why) => tracing::debug!(%vm, %why, "a remnant is gone"),
            }
            if let Err(error) = groups.let_go(&name) {
                tracing::warn!(%vm, %error, "cannot end the process that kept a remnant");
            }
            remnants.watch(vm);
        }
        remnants
    }

    /// The machine of `vm` has this memory, which is to outlive it. `of`: see [`Remnant::of`]; without pages, none were written.
    pub(super) fn keep(&self, vm: VmId, memory: &Arc<GuestMemory>, of: Option<(OpId, Option<&PageSet>)>) {
        let note = of.map(|(pair, pages)| Note { pair, written: pages.into_iter().flat_map(PageSet::runs).collect() });
        let mut entries = locked(&self.0.entries);
        let known = entries.remove(&vm).filter(|entry| Arc::ptr_eq(&entry.memory, memory));
        // A session may be so late that the machine has ended.
        let (is_new, since) = (known.is_none(), known.as_ref().and_then(|known| known.since));
        let noted = || {
            let made = || rustix::fs::memfd_create("note", MemfdFlags::CLOEXEC).map(|file| Arc::new(file.into()));
            let file = known.map_or_else(made, |known| Ok(known.note))?;
            let entry = Entry { memory: memory.clone(), note: file, since };
            entry.write(note).map(|()| entry)
        };
        match noted() {
            Ok(entry) => drop(entries.insert(vm, entry)),
            Err(error) => tracing::warn!(%vm, %error, "cannot keep its memory beyond its machine"),
        }
        let is_kept = entries.contains_key(&vm);
        drop(entries);
        if is_new || !is_kept {
            self.watch_soon(vm);
        }
    }

    /// The state of the memory of `vm`, if that is kept.
    pub(super) fn of(&self, vm: VmId) -> Option<Remnant> {
        locked(&self.0.entries).get(&vm).map(|entry| Remnant { of: entry.read() })
    }

    pub(super) fn has(&self, vm: VmId) -> bool {
        locked(&self.0.entries).contains_key(&vm)
    }

    /// The machine of `vm` has ended. `false`: its memory is not kept.
    pub(super) fn release(&self, vm: VmId) -> bool {
        locked(&self.0.entries).get_mut(&vm).map(|entry| entry.since = Some(Instant::now())).is_some()
    }

    /// The remnant of `vm` for its next machine, if it has this size.
    pub(super) fn take(&self, vm: VmId, bytes: u64) -> Option<Arc<GuestMemory>> {
        let mut entries = locked(&self.0.entries);
        let entry = entries.get_mut(&vm).filter(|entry| entry.memory.bytes() == bytes)?;
        entry.since = None;
        Some(entry.memory.clone())
    }

    /// Lets go of the memory of `vm`. Its pages are not touched: a guest that was left to the next daemon may have them.
    pub(super) fn forget(&self, vm: VmId) {
        self.retain(|of, _| of != vm);
    }

    /// Lets go of the remnants without a machine that are old, or not `wanted`.
    pub(super) fn sweep(&self, wanted: impl Fn(VmId) -> bool) {
        self.retain(|vm, entry| entry.since.is_none_or(|since| since.elapsed() < KEPT && wanted(vm)));
    }

    /// The memory that remnants without a machine take, in bytes. It is free for whoever needs it.
    pub(super) fn spare_bytes(&self) -> u64 {
        locked(&self.0.entries).values().filter(|entry| entry.since.is_some()).map(Entry::bytes).sum()
    }

    /// Lets go of all, and waits until no process keeps one. Blocks.
    pub(super) fn end(&self) {
        locked(&self.0.entries).clear();
        let watched: Vec<VmId> = locked(&self.0.watchers).keys().copied().collect();
        watched.into_iter().for_each(|vm| self.watch(vm));
    }

    fn retain(&self, stays: impl Fn(VmId, &Entry) -> bool) {
        let gone: Vec<_> = locked(&self.0.entries).extract_if(|vm, entry| !stays(*vm, entry)).collect();
        for (vm, entry) in gone {
            let remnants = self.clone();
            // Freeing much memory takes time.
            self.0.tasks.spawn_blocking(move || {
                remnants.watch(vm);
                drop(entry);
            });
        }
    }

    fn watch_soon(&self, vm: VmId) {
        let remnants = self.clone();
        self.0.tasks.spawn_blocking(move || remnants.watch(vm));
    }

    /// Starts, replaces or ends the watcher of `vm`, as its entry is now. Blocks.
    fn watch(&self, vm: VmId) {
        let mut watchers = locked(&self.0.watchers);
        let entry = locked(&self.0.entries).get(&vm).cloned();
        if watchers.get(&vm).zip(entry.as_ref()).is_some_and(|((note, _), entry)| Arc::ptr_eq(note, &entry.note)) {
            return;
        }
        let watched = || {
            watchers.remove(&vm).map_or(Ok(()), |(_, old)| old.end()).map_err(failed("the last one"))?;
            let Some(Entry { memory, note, .. }) = entry else { return Ok(()) };
            let files = memory.fd().try_clone_to_owned().and_then(|memory| Ok((memory, note.try_clone()?)));
            let (memory, file) = files.map_err(failed("its files"))?;
            let watcher = self.0.groups.watch(&format!("{PREFIX}{}", vm.0), memory, file.into(), KEPT);
            watchers.insert(vm, (note, watcher.map_err(failed("its process"))?));
            Ok::<_, GuestError>(())
        };
        if let Err(error) = { watched }() {
            tracing::warn!(%vm, %error, "its memory would not outlive this daemon");
        }
    }
}

/// The remnant that the watcher of an earlier daemon keeps under that name.
fn adopt(groups: &Groups, name: &str) -> Result<Entry, GuestError> {
    let (memory, note) = groups.watched(name).map_err(failed("its files"))?;
    let bytes = memory.metadata().map_err(failed("its memory"))?.len();
    let memory = GuestMemory::of(name, bytes, OwnedFd::from(memory)).map_err(failed("its memory"))?;
    Ok(Entry { memory: Arc::new(memory), note: Arc::new(note), since: Some(Instant::now()) })
}

#[cfg(test)]
mod tests {
    use pollux_wire::limits::PAGE_BYTES;

    use super::*;

    const WEB: VmId = VmId(7);
    const PAIR: OpId = OpId([3; 16]);
    const BYTES: u64 = 1 << 20;

    async fn settled(tasks: &TaskTracker) {
        tasks.close();
        tasks.wait().await;
    }

    #[tokio::test]
    async fn a_remnant_outlives_its_daemon_with_its_note_and_goes_when_it_is_not_wanted() {
        let Ok(groups) = Groups::open(&format!("pollux-test-remnants-{}", std::process::id())) else { return };
        let (tasks, memory) = (TaskTracker::new(), Arc::new(GuestMemory::create("web", BYTES).unwrap()));
        memory.write_page(5, &[9; PAGE_BYTES]);
        let mut written = PageSet::empty(memory.pages());
        written.insert_range(4..8);

        let first = Remnants::open(groups.clone(), tasks.clone());
        first.keep(WEB, &memory, Some((PAIR, Some(&written))));
        first.sweep(|_| false);
        assert_eq!((first.has(WEB), first.spare_bytes()), (true, 0), "its machine has it");
        settled(&tasks).await;
        while groups.watched("remnant-vm-7").is_err() {
            tokio::task::yield_now().await;
        }
        drop((first, memory));

        let next = Remnants::open(groups.clone(), tasks.clone());
        assert_eq!(next.of(WEB), Some(Remnant { of: Some((PAIR, written)) }));
        assert!(next.spare_bytes() >= PAGE_BYTES as u64);
        assert!(next.take(WEB, 2 * BYTES).is_none(), "the VM has another size now");
        let (memory, mut page) = (next.take(WEB, BYTES).unwrap(), [0; PAGE_BYTES]);
        memory.read_page(5, &mut page);
        assert_eq!(page, [9; PAGE_BYTES]);
        next.keep(WEB, &memory, None);
        assert_eq!(next.of(WEB), Some(Remnant::default()));

        assert!(next.release(WEB));
        next.keep(WEB, &memory, None);
        next.sweep(|_| true);
        assert!(next.has(WEB));
        next.sweep(|_| false);
        settled(&tasks).await;
        assert!(!next.has(WEB) && groups.all_held().is_empty());
        groups.close();
    }
}
