//! Finds the pages that a QEMU wrote since the last scan.

use std::{
    fs::File,
    io,
    ops::Range,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use rustix::io::Errno;

use crate::{
    DirtyTrackingUnsupported, GuestMemory, PAGE, PageSet,
    proc_maps::{ProcMapsEntry, mappings_in},
    sys::{self, PagemapScanAction, PagemapScanRegion},
};

/// Regions the kernel reports per call; more written regions than this take further calls. 96 KiB of buffer.
const REGIONS_MAX: usize = 4096;

/// Dirty pages at most this many bytes apart are protected with one call, which costs about as much as the extra faults
/// between them.
const GAP_BYTES_MAX: u64 = 64 * PAGE;

/// Maximum number of protect calls; beyond it, adjacent spans are merged.
const SPANS_MAX: usize = 512;

/// Mappings of one guest's memory in one process. QEMU has one; more than this is not QEMU.
const MAPPINGS_MAX: usize = 64;

/// Memory that is unregistered with one call. The guest's page faults wait for each call, about 3 ms at this size.
const UNREGISTER_BYTES: usize = 256 << 20;

/// The tracking of a QEMU's writes failed.
#[derive(Debug, thiserror::Error)]
pub enum DirtyTrackingError {
    /// The kernel cannot do it.
    #[error("process {pid}: its writes cannot be tracked")]
    Unsupported { pid: i32, source: DirtyTrackingUnsupported },
    /// A file below `/proc/PID` could not be read.
    #[error("process {pid}: cannot read its `{file}`; has it exited, or is /proc mounted with hidepid?")]
    Proc { pid: i32, file: &'static str, source: io::Error },
    /// The process has exited; its memory holds all it ever wrote, but what was written since the last scan is not
    /// known.
    #[error("process {pid} has exited")]
    Exited { pid: i32 },
    /// The process does not map this guest memory, or in more places than a QEMU would.
    #[error(
        "process {pid} maps guest memory `{memory}` in {count} places, expected 1 to {MAPPINGS_MAX}; was it started with this memory, and is its machine initialised?"
    )]
    Mappings { pid: i32, memory: String, count: usize },
    /// A mapping is out of bounds or not page-aligned.
    #[error(
        "process {pid} maps `{memory}` at {start:#x}..{end:#x} from file offset {file_offset:#x}, beyond its {pages} pages"
    )]
    OutOfBounds { pid: i32, memory: String, start: u64, end: u64, file_offset: u64, pages: u64 },
    /// The kernel refused an operation on a mapping.
    #[error("process {pid}: cannot {step} the guest memory mapped at {start:#x}..{end:#x}")]
    Kernel { pid: i32, step: &'static str, start: u64, end: u64, source: io::Error },
}

/// The result and the cost of one scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DirtyPageScanReport {
    /// Pages written since the scan before. One mapped twice and written through both counts twice.
    pub pages: u64,
    /// Runs of such pages.
    pub regions: u64,
    /// Number of system calls.
    pub calls: u64,
    /// The time it took.
    pub took: Duration,
}

/// Tracks the writes of one process to one guest memory, from [`attach`](Self::attach) until it is stopped or
/// dropped. Dropping it closes the userfaultfd, which cannot be obtained again.
#[derive(Debug)]
pub struct DirtyTracker {
    pid: i32,
    pidfd: OwnedFd,
    uffd: OwnedFd,
    pagemap: File,
    mappings: Vec<ProcMapsEntry>,
    regions: Vec<PagemapScanRegion>,
    pages: u64,
}

impl DirtyTracker {
    /// Starts tracking: finds every mapping of `memory` in the process and protects it.
    ///
    /// `pidfd` refers to process `pid`, which is the caller's child and not yet reaped, and `uffd` is a userfaultfd
    /// that was opened inside that process and has not been used. A write that happened before this returns may not be
    /// reported, so everything must be taken as written at this point.
    ///
    /// # Errors
    /// The kernel does not offer this kind of tracking, or the process has exited or does not map the memory.
    pub fn attach(pid: i32, pidfd: OwnedFd, uffd: OwnedFd, memory: &GuestMemory) -> Result<Self, DirtyTrackingError> {
        sys::uffd_handshake(uffd.as_fd())
            .map_err(DirtyTrackingUnsupported::AsyncWriteProtect)
            .map_err(|source| DirtyTrackingError::Unsupported { pid, source })?;
        let proc = |file| move |source| DirtyTrackingError::Proc { pid, file, source };
        let pagemap = File::open(format!("/proc/{pid}/pagemap")).map_err(proc("pagemap"))?;
        let mappings = mappings_in(pid, memory.fd()).map_err(proc("maps"))?;
        // While the process is not reaped its number is not reused, so both files above were its own.
        if has_exited(pidfd.as_fd()) {
            return Err(DirtyTrackingError::Exited { pid });
        }

        check_mappings(pid, &mappings, memory)?;

        let regions = vec![PagemapScanRegion::default(); REGIONS_MAX];
        let tracker = Self { pid, pidfd, uffd, pagemap, mappings, regions, pages: memory.pages() };
        tracker.restart()?;
        Ok(tracker)
    }

    /// Stops tracking, so that the memory can be mapped in huge pages again. Scans fail until [`Self::restart`].
    ///
    /// # Errors
    /// The process has exited or a system call fails. Some of the memory may then still be tracked.
    pub fn stop(&self) -> Result<(), DirtyTrackingError> {
        for mapping in &self.mappings {
            for start in (mapping.start..mapping.end).step_by(UNREGISTER_BYTES) {
                let length = (mapping.end - start).min(UNREGISTER_BYTES as u64);
                sys::uffd_unregister(self.uffd.as_fd(), start, length)
                    .map_err(|errno| self.kernel_error("unregister", mapping, errno))?;
            }
        }
        Ok(())
    }

    /// Tracks again after [`Self::stop`]. As after [`Self::attach`], everything must be taken as written.
    ///
    /// # Errors
    /// The process has exited or a system call fails.
    pub fn restart(&self) -> Result<(), DirtyTrackingError> {
        self.mappings.iter().try_for_each(|mapping| self.protect(mapping))
    }

    /// Also tracks the process's own memory at `address`, and reports writes there as writes to `pages`, which it does
    /// not map. The caller copies them.
    ///
    /// # Errors
    /// The process has exited or a system call fails.
    ///
    /// # Panics
    /// The pages are out of bounds.
    pub fn also_track(&mut self, address: u64, pages: Range<u64>) -> Result<(), DirtyTrackingError> {
        assert!(pages.start < pages.end && pages.end <= self.pages, "pages {pages:?} of {}", self.pages);
        let end = address.saturating_add((pages.end - pages.start) * PAGE);
        let mapping = ProcMapsEntry { start: address, end, file_offset: pages.start * PAGE };
        self.protect(&mapping)?;
        if !self.mappings.contains(&mapping) {
            self.mappings.push(mapping);
        }
        Ok(())
    }

    fn protect(&self, mapping: &ProcMapsEntry) -> Result<(), DirtyTrackingError> {
        let uffd = self.uffd.as_fd();
        let start = mapping.start;
        let length = mapping.end - mapping.start;
        sys::uffd_register(uffd, start, length).map_err(|errno| self.kernel_error("register", mapping, errno))?;
        sys::uffd_protect(uffd, start, length).map_err(|errno| self.kernel_error("protect", mapping, errno))
    }

    /// Adds every page written since the last scan to `dirty`, and write-protects those pages again.
    ///
    /// A read-only pass comes first, and only spans with dirty pages are protected: KVM drops its mappings for *all* of
    /// a protected range, so the guest would fault on every page it next touches, even to read.
    ///
    /// Each page is tested and protected atomically, so this scan or the next reports a write. Read a page only *after*
    /// the scan that reported it. After an error `dirty` holds what was found so far; those dirty bits are cleared, so
    /// keep the set and scan again.
    ///
    /// # Errors
    /// The process has exited or a system call fails.
    ///
    /// # Panics
    /// `dirty` has a different bound.
    pub fn scan(&mut self, dirty: &mut PageSet) -> Result<DirtyPageScanReport, DirtyTrackingError> {
        assert_eq!(dirty.pages(), self.pages, "a set over another guest's pages");
        let begin = Instant::now();
        let mut report = DirtyPageScanReport::default();
        let mut spans = Vec::new();
        for mapping in &self.mappings {
            spans.clear();
            let pagemap = self.pagemap.as_fd();
            let whole = (mapping.start, mapping.end);

            // Find the spans that have dirty pages, without protecting anything.
            let scanned = scan(pagemap, whole, PagemapScanAction::Report, &mut self.regions, |region| {
                extend_spans(&mut spans, region)
            });
            report.calls += scanned.map_err(|errno| self.kernel_error("inspect", mapping, errno))?;
            limit_spans(&mut spans);

            // Only this pass fills `dirty`: it reports exactly the pages that it protects, even ones written meanwhile.
            for span in &spans {
                let take = |region: &PagemapScanRegion| {
                    let first = (region.start - mapping.start + mapping.file_offset) / PAGE;
                    let pages = (region.end - region.start) / PAGE;
                    dirty.insert_range(first..first + pages);
                    report.pages += pages;
                    report.regions += 1;
                };
                let protected = scan(pagemap, *span, PagemapScanAction::Protect, &mut self.regions, take);
                report.calls += protected.map_err(|errno| self.kernel_error("scan", mapping, errno))?;
            }
        }

        // An exited process has no pages: it would look like one that writes nothing.
        if has_exited(self.pidfd.as_fd()) {
            return Err(DirtyTrackingError::Exited { pid: self.pid });
        }
        report.took = begin.elapsed();
        Ok(report)
    }

    /// Number of mappings of the memory in the process.
    #[must_use]
    pub fn mappings(&self) -> usize {
        self.mappings.len()
    }

    /// The error for a failed system call. If the process has exited, that is reported instead.
    fn kernel_error(&self, step: &'static str, mapping: &ProcMapsEntry, errno: Errno) -> DirtyTrackingError {
        if has_exited(self.pidfd.as_fd()) {
            return DirtyTrackingError::Exited { pid: self.pid };
        }
        DirtyTrackingError::Kernel { pid: self.pid, step, start: mapping.start, end: mapping.end, source: errno.into() }
    }
}

/// Checks that the process maps the memory as a QEMU does. Scans rely on it to turn addresses into page numbers.
fn check_mappings(pid: i32, mappings: &[ProcMapsEntry], memory: &GuestMemory) -> Result<(), DirtyTrackingError> {
    if mappings.is_empty() || mappings.len() > MAPPINGS_MAX {
        return Err(DirtyTrackingError::Mappings { pid, memory: memory.name().to_owned(), count: mappings.len() });
    }
    for &ProcMapsEntry { start, end, file_offset } in mappings {
        let is_within = file_offset.checked_add(end - start).is_some_and(|file_end| file_end <= memory.bytes());
        let is_aligned = start.is_multiple_of(PAGE) && file_offset.is_multiple_of(PAGE);
        if !is_within || !is_aligned {
            let name = memory.name().to_owned();
            let pages = memory.pages();
            return Err(DirtyTrackingError::OutOfBounds { pid, memory: name, start, end, file_offset, pages });
        }
    }
    Ok(())
}

/// Scans a range to its end and hands on every run of written pages. Returns the number of kernel calls.
fn scan(
    pagemap: BorrowedFd<'_>,
    (start, end): (u64, u64),
    action: PagemapScanAction,
    regions: &mut [PagemapScanRegion],
    mut each: impl FnMut(&PagemapScanRegion),
) -> Result<u64, Errno> {
    let mut at = start;
    let mut calls = 0;
    while at < end {
        let (count, walk_end) = sys::scan_written(pagemap, (at, end), action, regions)?;
        for region in &regions[..count] {
            let within = start <= region.start && region.start < region.end && region.end <= end;
            assert!(within, "the kernel reported {region:x?} of {start:x}..{end:x}");
            each(region);
        }
        calls += 1;
        // A walk that does not advance would turn this into an endless loop.
        assert!(at < walk_end && walk_end <= end, "a scan from {at:#x} ended at {walk_end:#x}");
        at = walk_end;
    }
    Ok(calls)
}

/// Adds a run of pages to the last span if it is near, or starts a new one: each span costs a call. The kernel may
/// repeat a run in its next result if its buffer filled up.
fn extend_spans(spans: &mut Vec<(u64, u64)>, region: &PagemapScanRegion) {
    match spans.last_mut() {
        Some((_, end)) if region.start.saturating_sub(*end) <= GAP_BYTES_MAX => *end = region.end.max(*end),
        _ => spans.push((region.start, region.end)),
    }
}

/// Merges neighbouring spans in pairs until at most [`SPANS_MAX`] are left.
fn limit_spans(spans: &mut Vec<(u64, u64)>) {
    let merge = |pair: &[(u64, u64)]| {
        let (start, _) = pair[0];
        let (_, end) = pair[pair.len() - 1];
        (start, end)
    };
    while spans.len() > SPANS_MAX {
        *spans = spans.chunks(2).map(merge).collect();
    }
}

/// Has this child exited, reaped or not?
fn has_exited(pidfd: BorrowedFd<'_>) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let mut watched = [PollFd::new(&pidfd, PollFlags::IN)];
    loop {
        match poll(&mut watched, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) {
            Ok(ready) => return ready > 0,
            Err(Errno::INTR) => {}
            Err(_) => return true,
        }
    }
}
