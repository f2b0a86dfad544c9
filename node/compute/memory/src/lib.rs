//! Guest memory as the daemon sees it: one shared memory file per VM, and dirty page tracking.
//!
//! [`GuestMemory`] is the file and this process's mapping of it. The VM's actor creates it, passes it to QEMU and keeps
//! it while the VM has a copy on this node, so it outlives QEMU. A source reads it while the guest runs; a sink writes
//! it before the guest runs.
//!
//! [`DirtyTracker`] finds the pages that QEMU wrote since the last scan, from outside. It uses a userfaultfd in
//! asynchronous write-protect mode, opened in QEMU's address space, and the `PAGEMAP_SCAN` ioctl. It lives as long as
//! one QEMU. While nothing is tracked, [`HugePageCollapser`] puts the memory into huge pages.
//!
//! Two rules follow. *Protect first, then read*: copy a page after the scan that reported it, so that the next scan
//! reports any later write. And *never write a running guest's memory from here*: this mapping is not tracked.
//!
//! It must never depend on page transport or on QEMU: it knows only a process and a file.

mod background_release;
mod dirty_scan;
mod dirty_tracker;
mod dirty_tracking_preflight;
mod heap_release;
mod host_memory;
mod huge_pages;
mod kernel_version;
mod memfd;
mod numa;
mod page_set;
mod proc_maps;
mod scan_speed;
mod sys;
mod xor;

pub use dirty_scan::DirtyPageScanReport;
pub use dirty_tracker::{DirtyTracker, DirtyTrackingError};
pub use dirty_tracking_preflight::{DirtyTrackingUnsupported, preflight};
pub use heap_release::{HEAP_RELEASE_INTERVAL, limit_free_heap, release_free_heap};
pub use host_memory::HostMemory;
pub use huge_pages::{HugePageCollapser, HugePageProgress, huge_pages_enabled};
pub use kernel_version::KernelVersion;
pub use memfd::{GUEST_BYTES_MAX, GuestMemory, GuestMemoryError};
pub use numa::{NumaDemand, NumaNode};
pub use page_set::PageSet;
pub use scan_speed::{ScanSpeedError, scan_time_per_gib};
pub use xor::xor_into;

/// Size of a huge page, in bytes. QEMU must map the memory at a multiple of it.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Bytes in a page, as a file offset.
const PAGE: u64 = pollux_wire::limits::PAGE_BYTES as u64;
