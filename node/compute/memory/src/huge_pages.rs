//! Puts a guest's memory into transparent huge pages (ADR 0048).
//!
//! By default the kernel gives a memory file only small pages, and dirty tracking maps even huge ones in small pieces.
//! `MADV_COLLAPSE` corrects both without any host setting. It copies small pages into a huge one, or only maps an
//! existing huge page as a whole. Ranges that the guest has never touched stay holes.
//!
//! A standby gets its huge pages before their content arrives, which needs no copy.

use std::{
    io,
    ops::Range,
    os::fd::{AsFd, OwnedFd},
};

use pollux_wire::limits::PAGE_BYTES;
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, pidfd_open},
};

use crate::{
    GuestMemory, HUGE_PAGE_BYTES, PAGE, PageSet,
    proc_maps::{ProcMapsEntry, mappings_in},
    sys,
};

const HUGE: u64 = HUGE_PAGE_BYTES as u64;
/// Huge pages per step. Copying one takes 1 to 2 ms.
const STEP_PAGES: usize = 8;

/// False if the host's administrator has disabled transparent huge pages, or its kernel has none.
#[must_use]
pub fn huge_pages_enabled() -> bool {
    let setting = |name| std::fs::read_to_string(format!("/sys/kernel/mm/transparent_hugepage/{name}"));
    setting("enabled").is_ok_and(|choices| !choices.contains("[never]"))
        && setting("shmem_enabled").is_ok_and(|choices| !choices.contains("[deny]"))
}

/// The state of a pass over the memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HugePageProgress {
    /// The pass needs more steps.
    Unfinished,
    /// All memory that the guest had touched is in huge pages.
    Complete,
    /// Some of it is not, because the host has no free huge page or the range is busy. A later pass tries again.
    Incomplete,
}

/// Collapses the memory of one QEMU, in passes of short steps. It must not be used while writes are tracked.
#[derive(Debug)]
pub struct HugePageCollapser {
    pidfd: OwnedFd,
    /// QEMU's mappings of the memory that can have huge pages.
    mappings: Vec<ProcMapsEntry>,
    /// The huge pages that are done, by their number.
    collapsed: PageSet,
    /// The huge page at which the pass continues.
    next: u64,
    has_skipped: bool,
}

impl HugePageCollapser {
    /// For the process `pid`, which is the caller's child.
    ///
    /// # Errors
    /// The process has exited, or does not map the memory at a multiple of [`HUGE_PAGE_BYTES`].
    pub fn new(pid: i32, memory: &GuestMemory) -> io::Result<Self> {
        // Before reading the mappings: a process that got the same number later would not map this file.
        let pidfd = pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
        let mut mappings = mappings_in(pid, memory.fd())?;
        mappings.retain(|mapping| mapping.file_offset.is_multiple_of(HUGE) && mapping.start.is_multiple_of(HUGE));
        if mappings.is_empty() {
            return Err(io::Error::other("QEMU has no aligned mapping of the guest's memory"));
        }
        Ok(Self { pidfd, mappings, collapsed: PageSet::empty(memory.bytes() / HUGE), next: 0, has_skipped: false })
    }

    /// The address of a huge page in QEMU, if that maps all of it.
    fn address(&self, page: u64) -> Option<u64> {
        self.mappings.iter().find_map(|mapping| {
            let address = mapping.start + (page * HUGE).checked_sub(mapping.file_offset)?;
            (address + HUGE <= mapping.end).then_some(address)
        })
    }

    /// Starts over, because dirty tracking has split the mappings.
    pub fn reset(&mut self) {
        self.collapsed.clear();
        self.next = 0;
        self.has_skipped = false;
    }

    /// Collapses a few huge pages. Blocks, for longer if the kernel has to compact memory first.
    ///
    /// # Errors
    /// The process has exited, or this one lacks `CAP_SYS_NICE`.
    pub fn step(&mut self, memory: &GuestMemory) -> io::Result<HugePageProgress> {
        // Collapsing fills holes and swaps pages in, which must not push other guests out.
        if crate::HostMemory::read()?.is_short() {
            self.has_skipped = true;
            return Ok(self.end_pass());
        }
        for _ in 0..STEP_PAGES {
            let Some(page) = self.next_candidate(memory) else { return Ok(self.end_pass()) };
            self.next = page + 1;
            let Err(error) = self.collapse(page) else {
                self.collapsed.insert(page);
                continue;
            };

            self.has_skipped = true;
            match Errno::from_io_error(&error) {
                Some(Errno::AGAIN | Errno::INTR) => {}
                // The host or the VM's control group is short of memory, so the rest would fail too.
                Some(Errno::NOMEM | Errno::BUSY) => return Ok(self.end_pass()),
                _ => return Err(error),
            }
        }
        Ok(HugePageProgress::Unfinished)
    }

    /// Allocates the huge pages that cover these small ones, without changing their content. Blocks like a step.
    /// Several threads may do so at once; steps learn nothing of it.
    ///
    /// # Errors
    /// The host has no free huge page, the process has exited, or this one lacks `CAP_SYS_NICE`.
    pub fn allocate(&self, memory: &GuestMemory, pages: Range<u64>) -> io::Result<()> {
        for page in self.covering(pages) {
            // The kernel does not collapse a range that is all holes, and reading a hole fills it.
            memory.read_page(page * HUGE / PAGE, &mut [0; PAGE_BYTES]);
            match self.collapse(page) {
                // A busy page is left to the first pass after the guest has resumed.
                Err(error) if Errno::from_io_error(&error) != Some(Errno::AGAIN) => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// The numbers of the huge pages that cover these small ones.
    #[must_use]
    pub fn covering(&self, pages: Range<u64>) -> Range<u64> {
        pages.start * PAGE / HUGE..(pages.end * PAGE).div_ceil(HUGE).min(self.collapsed.pages())
    }

    /// Collapses one huge page. Also `Ok` if it can never be collapsed, so that no later pass tries again.
    fn collapse(&self, page: u64) -> io::Result<()> {
        let Some(address) = self.address(page) else { return Ok(()) };
        match sys::collapse(self.pidfd.as_fd(), address, HUGE_PAGE_BYTES) {
            // After `EINVAL` another attempt would fail too.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(()),
            result => result,
        }
    }

    fn end_pass(&mut self) -> HugePageProgress {
        self.next = 0;
        if std::mem::take(&mut self.has_skipped) { HugePageProgress::Incomplete } else { HugePageProgress::Complete }
    }

    /// The next huge page that has data and is not done.
    fn next_candidate(&self, memory: &GuestMemory) -> Option<u64> {
        let mut from = self.next;
        loop {
            let candidate = (from..self.collapsed.pages()).find(|page| !self.collapsed.contains(*page))?;
            // Skip holes: collapsing one would allocate memory that the guest has never touched.
            let first_data_page = memory.next_data(candidate * HUGE / PAGE);
            from = first_data_page * PAGE / HUGE;
            if from == candidate {
                return Some(candidate);
            }
        }
    }
}
