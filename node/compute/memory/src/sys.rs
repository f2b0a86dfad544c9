//! The unsafe part: a shared mapping copied by value only, the ioctls of userfaultfd and pagemap, and
//! the system calls that rustix lacks.
//!
//! Layouts and request numbers are those of the kernel's `linux/userfaultfd.h` and `linux/fs.h` (Linux 6.7).
#![allow(unsafe_code)]

use core::ffi::c_void;
use std::{
    mem::offset_of,
    os::fd::{AsRawFd, BorrowedFd},
    ptr::NonNull,
};

use nix::libc;
use rustix::{
    io::Errno,
    ioctl::{Ioctl, IoctlOutput, Opcode, Updater, ioctl, opcode},
    mm::{Advice, MapFlags, ProtFlags},
};

/// A set of NUMA nodes, one bit for each that a kernel can have.
type NodeMask = [u64; 16];
/// The kernel takes one more than the number of bits.
const NODE_MASK_LIMIT: libc::c_ulong = 16 * 64 + 1;

/// A shared mapping of a file. Others write it at any time, so no reference into it is ever formed: bytes are copied.
#[derive(Debug)]
pub(crate) struct SharedMapping {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: the mapping belongs to no thread, and all access is by copying through raw pointers.
unsafe impl Send for SharedMapping {}
// SAFETY: as above; concurrent copies can tear bytes, as they can by the guest, and no type is ever read from them.
unsafe impl Sync for SharedMapping {}

impl SharedMapping {
    /// Maps `length` bytes of a file from `offset` on, readable and writable, without reserving memory and in no core
    /// dump.
    pub(crate) fn map(file: BorrowedFd<'_>, offset: u64, length: usize) -> Result<Self, Errno> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: the kernel chooses the place, so nothing that exists is replaced.
        let start = unsafe { rustix::mm::mmap(std::ptr::null_mut(), length, protection, flags, file, offset) }?;
        let start = NonNull::new(start.cast()).ok_or(Errno::NOMEM)?;
        // From here on, an error unmaps it.
        let mapping = Self { start, length };
        // SAFETY: the range is the mapping just made, and this advice changes no byte of it.
        unsafe { rustix::mm::madvise(start.as_ptr().cast(), length, Advice::LinuxDontDump) }?;
        Ok(mapping)
    }

    /// The address of the first byte.
    pub(crate) fn address(&self) -> u64 {
        self.start.as_ptr() as u64
    }

    /// The size, in bytes.
    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// Unmaps it from the end, `step` bytes at a time, which must be whole pages.
    pub(crate) fn unmap_in_steps(mut self, step: usize) {
        while self.length > step {
            let rest = self.length - step;
            // SAFETY: the range is the end of this mapping, which nobody else can reach, and which shrinks by as much.
            if unsafe { rustix::mm::munmap(self.start.as_ptr().add(rest).cast(), step) }.is_err() {
                return;
            }
            self.length = rest;
        }
    }

    /// Makes the kernel take new pages of the file from this NUMA node while that has room, whoever causes them.
    pub(crate) fn prefer_node(&self, node: u32) -> std::io::Result<()> {
        let mut nodes = NodeMask::default();
        *nodes.get_mut(node as usize / 64).ok_or(Errno::INVAL)? = 1 << (node % 64);
        let mode = libc::c_long::from(libc::MPOL_PREFERRED);
        let flags: libc::c_ulong = 0;
        // SAFETY: the range is this mapping, of which no byte changes, and the kernel reads no more than the mask.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mbind,
                self.start.as_ptr(),
                self.length,
                mode,
                nodes.as_ptr(),
                NODE_MASK_LIMIT,
                flags,
            )
        };
        if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    }

    /// The node that [`Self::prefer_node`] has set for the file, in this process or another.
    pub(crate) fn preferred_node(&self) -> Option<u32> {
        const MPOL_F_ADDR: libc::c_ulong = 2;
        let mut mode: libc::c_int = 0;
        let mut nodes = NodeMask::default();
        // SAFETY: the kernel writes only `mode` and the mask, and only looks up the address.
        let result = unsafe {
            let address = self.start.as_ptr();
            libc::syscall(
                libc::SYS_get_mempolicy,
                &raw mut mode,
                nodes.as_mut_ptr(),
                NODE_MASK_LIMIT,
                address,
                MPOL_F_ADDR,
            )
        };
        if result != 0 || mode != libc::MPOL_PREFERRED {
            return None;
        }
        nodes.iter().zip(0..).find(|(bits, _)| **bits != 0).map(|(bits, word)| word * 64 + bits.trailing_zeros())
    }

    /// Copies bytes out.
    pub(crate) fn copy_out(&self, offset: usize, into: &mut [u8]) {
        assert!(offset <= self.length && into.len() <= self.length - offset, "a copy beyond the mapping");
        // SAFETY: source and length were checked above; `into` is ours alone and no Rust object overlaps the mapping. A
        // concurrent writer can make the copy a mixture of old and new bytes, all of which are valid `u8`.
        unsafe { std::ptr::copy_nonoverlapping(self.start.as_ptr().add(offset), into.as_mut_ptr(), into.len()) }
    }

    /// Maps the pages of a range for writing, all at once instead of by a fault for each.
    pub(crate) fn populate(&self, offset: usize, bytes: usize) -> Result<(), Errno> {
        assert!(offset <= self.length && bytes <= self.length - offset, "a range beyond the mapping");
        // SAFETY: the range is within this mapping, and this advice changes no byte of it.
        unsafe { rustix::mm::madvise(self.start.as_ptr().add(offset).cast(), bytes, Advice::LinuxPopulateWrite) }
    }

    /// Copies bytes in.
    pub(crate) fn copy_in(&self, offset: usize, from: &[u8]) {
        assert!(offset <= self.length && from.len() <= self.length - offset, "a copy beyond the mapping");
        // SAFETY: as in `copy_out`, the other way round.
        unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), self.start.as_ptr().add(offset), from.len()) }
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: this mapping was made by `map`, is unmapped once, and no reference into it exists.
        let unmapped = unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), self.length) };
        debug_assert!(unmapped.is_ok(), "a whole mapping can be unmapped");
    }
}

/// `UFFD_API`: the protocol version, unchanged since the first.
const UFFD_API: u64 = 0xaa;
const UFFD_FEATURE_WP_HUGETLBFS_SHMEM: u64 = 1 << 12;
const UFFD_FEATURE_WP_UNPOPULATED: u64 = 1 << 13;
const UFFD_FEATURE_WP_ASYNC: u64 = 1 << 15;
const UFFDIO_REGISTER_MODE_WP: u64 = 1 << 1;
const UFFDIO_WRITEPROTECT_MODE_WP: u64 = 1;
/// A page written since it was last protected.
const PAGE_IS_WRITTEN: u64 = 1 << 1;
const PM_SCAN_WP_MATCHING: u64 = 1;
const PM_SCAN_CHECK_WPASYNC: u64 = 1 << 1;

#[repr(C)]
struct UffdApi {
    api: u64,
    features: u64,
    ioctls: u64,
}

#[repr(C)]
struct UffdRange {
    start: u64,
    length: u64,
}

#[repr(C)]
struct UffdRegister {
    range: UffdRange,
    mode: u64,
    ioctls: u64,
}

#[repr(C)]
struct UffdWriteProtect {
    range: UffdRange,
    mode: u64,
}

/// One run of pages with the same categories, by address.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PagemapScanRegion {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) categories: u64,
}

#[repr(C)]
#[derive(Debug)]
struct PagemapScanArg {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

const UFFDIO_API: Opcode = opcode::read_write::<UffdApi>(0xaa, 0x3f);
const UFFDIO_REGISTER: Opcode = opcode::read_write::<UffdRegister>(0xaa, 0x00);
const UFFDIO_UNREGISTER: Opcode = opcode::read::<UffdRange>(0xaa, 0x01);
const UFFDIO_WRITEPROTECT: Opcode = opcode::read_write::<UffdWriteProtect>(0xaa, 0x06);
const PAGEMAP_SCAN: Opcode = opcode::read_write::<PagemapScanArg>(b'f', 16);

// The kernel's layouts, and with them the sizes encoded in the request numbers.
const _: () = {
    assert!(size_of::<UffdApi>() == 24 && align_of::<UffdApi>() == 8);
    assert!(size_of::<UffdRange>() == 16);
    assert!(size_of::<UffdRegister>() == 32 && offset_of!(UffdRegister, mode) == 16);
    assert!(size_of::<UffdWriteProtect>() == 24 && offset_of!(UffdWriteProtect, mode) == 16);
    assert!(size_of::<PagemapScanRegion>() == 24 && offset_of!(PagemapScanRegion, categories) == 16);
    assert!(size_of::<PagemapScanArg>() == 96 && offset_of!(PagemapScanArg, walk_end) == 32);
    assert!(offset_of!(PagemapScanArg, vec) == 40 && offset_of!(PagemapScanArg, max_pages) == 56);
    assert!(offset_of!(PagemapScanArg, category_mask) == 72 && offset_of!(PagemapScanArg, return_mask) == 88);
    assert!(UFFDIO_API == 0xc018_aa3f && UFFDIO_REGISTER == 0xc020_aa00 && UFFDIO_UNREGISTER == 0x8010_aa01);
    assert!(UFFDIO_WRITEPROTECT == 0xc018_aa06 && PAGEMAP_SCAN == 0xc060_6610);
};

/// Agrees on asynchronous write-protection with a fresh userfaultfd. `EINVAL` when the kernel does not offer it.
pub(crate) fn uffd_handshake(uffd: BorrowedFd<'_>) -> Result<(), Errno> {
    let features = UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED | UFFD_FEATURE_WP_HUGETLBFS_SHMEM;
    let mut argument = UffdApi { api: UFFD_API, features, ioctls: 0 };
    // SAFETY: the request and its argument belong together, as asserted above; the kernel writes inside the argument.
    unsafe { ioctl(uffd, Updater::<UFFDIO_API, _>::new(&mut argument)) }
}

/// Puts a range of the userfaultfd's own address space under write-protect tracking.
pub(crate) fn uffd_register(uffd: BorrowedFd<'_>, start: u64, length: u64) -> Result<(), Errno> {
    let range = UffdRange { start, length };
    let mut argument = UffdRegister { range, mode: UFFDIO_REGISTER_MODE_WP, ioctls: 0 };
    // SAFETY: as above. Registering changes no byte of the other process; in asynchronous mode no thread of it waits.
    unsafe { ioctl(uffd, Updater::<UFFDIO_REGISTER, _>::new(&mut argument)) }
}

/// Ends the tracking of a range, and removes its write protection.
pub(crate) fn uffd_unregister(uffd: BorrowedFd<'_>, start: u64, length: u64) -> Result<(), Errno> {
    // SAFETY: as above.
    unsafe { ioctl(uffd, Updater::<UFFDIO_UNREGISTER, _>::new(&mut UffdRange { start, length })) }
}

/// Has the kernel move a range of another process into huge pages (`MADV_COLLAPSE`, Linux 6.1).
pub(crate) fn collapse(pidfd: BorrowedFd<'_>, start: u64, length: usize) -> std::io::Result<()> {
    const MADV_COLLAPSE: libc::c_long = 25;
    let range = libc::iovec { iov_base: start as *mut c_void, iov_len: length };
    let pidfd: libc::c_long = pidfd.as_raw_fd().into();
    let count: libc::c_long = 1;
    let flags: libc::c_long = 0;
    // SAFETY: the kernel only reads the one `iovec`, and this advice changes no byte of the range.
    let result =
        unsafe { libc::syscall(libc::SYS_process_madvise, pidfd, &raw const range, count, MADV_COLLAPSE, flags) };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Protects every page of a registered range, so that the first write to each is noted.
pub(crate) fn uffd_protect(uffd: BorrowedFd<'_>, start: u64, length: u64) -> Result<(), Errno> {
    let range = UffdRange { start, length };
    let mut argument = UffdWriteProtect { range, mode: UFFDIO_WRITEPROTECT_MODE_WP };
    // SAFETY: as above.
    unsafe { ioctl(uffd, Updater::<UFFDIO_WRITEPROTECT, _>::new(&mut argument)) }
}

/// The treatment of the pages that a scan finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PagemapScanAction {
    /// Only reports them.
    Report,
    /// Protects them again, each atomically.
    Protect,
}

/// Finds the pages of `start..end` written since they were protected.
///
/// Returns how many entries of `regions` were filled and where the walk ended: before `end` when they ran out.
pub(crate) fn scan_written(
    pagemap: BorrowedFd<'_>,
    (start, end): (u64, u64),
    action: PagemapScanAction,
    regions: &mut [PagemapScanRegion],
) -> Result<(usize, u64), Errno> {
    let protect = if action == PagemapScanAction::Protect { PM_SCAN_WP_MATCHING } else { 0 };
    let argument = PagemapScanArg {
        size: size_of::<PagemapScanArg>() as u64,
        flags: protect | PM_SCAN_CHECK_WPASYNC,
        start,
        end,
        walk_end: start,
        vec: regions.as_mut_ptr() as u64,
        vec_len: regions.len() as u64,
        max_pages: 0,
        category_inverted: 0,
        category_mask: PAGE_IS_WRITTEN,
        category_anyof_mask: 0,
        return_mask: PAGE_IS_WRITTEN,
    };
    // SAFETY: the request and its argument belong together, and the argument's vector is `regions`, borrowed mutably
    // for the whole call with its true length.
    let (count, walk_end) = unsafe { ioctl(pagemap, PagemapScanIoctl { argument }) }?;
    assert!(count <= regions.len(), "the kernel filled more regions than it was given");
    Ok((count, walk_end))
}

/// `PAGEMAP_SCAN` has two outputs: the region count as its result, and `walk_end` in its argument.
struct PagemapScanIoctl {
    argument: PagemapScanArg,
}

// SAFETY: request and argument type belong together, as asserted above; the kernel writes `walk_end` and the vector,
// whose validity the caller of `ioctl` answers for.
unsafe impl Ioctl for PagemapScanIoctl {
    type Output = (usize, u64);
    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        PAGEMAP_SCAN
    }

    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::from_mut(&mut self.argument).cast()
    }

    unsafe fn output_from_ptr(count: IoctlOutput, argument: *mut c_void) -> rustix::io::Result<Self::Output> {
        // SAFETY: `argument` is what `as_ptr` returned, still alive and initialised.
        let walk_end = unsafe { (*argument.cast::<PagemapScanArg>()).walk_end };
        Ok((usize::try_from(count).map_err(|_| Errno::OVERFLOW)?, walk_end))
    }
}

/// A userfaultfd of this process, for the preflight and the tests. It sees writes by user code only, which is all that
/// needs no privilege.
pub(crate) fn own_userfaultfd() -> Result<std::os::fd::OwnedFd, Errno> {
    use rustix::mm::UserfaultfdFlags;
    /// `UFFD_USER_MODE_ONLY`.
    const USER_MODE_ONLY: u32 = 1;
    let flags = UserfaultfdFlags::CLOEXEC | UserfaultfdFlags::NONBLOCK;
    // SAFETY: the descriptor does nothing until a range is registered with it; the ranges registered here are mappings
    // of a `SharedMapping`, in asynchronous mode, in which no access ever waits for an answer.
    unsafe { rustix::mm::userfaultfd(flags | UserfaultfdFlags::from_bits_retain(USER_MODE_ONLY)) }
}

/// Has glibc's allocator release the free pages of all its arenas.
pub(crate) fn trim_heap() {
    // SAFETY: it takes the allocator's own locks, and touches only memory that is free.
    unsafe { libc::malloc_trim(0) };
}

/// Fixes two thresholds that glibc's allocator otherwise raises as it goes: the free bytes at the end of an arena that
/// it keeps, and the size from which an allocation gets a mapping of its own.
pub(crate) fn set_heap_thresholds(kept_bytes: libc::c_int, mapped_from_bytes: libc::c_int) {
    for (parameter, value) in [(libc::M_TRIM_THRESHOLD, kept_bytes), (libc::M_MMAP_THRESHOLD, mapped_from_bytes)] {
        // SAFETY: it takes the allocator's own lock, and every value of these thresholds is valid for every arena.
        unsafe { libc::mallopt(parameter, value) };
    }
}
