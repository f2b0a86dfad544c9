//! The guest's memory file and this process's mapping of it.

use std::{
    io,
    ops::Range,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use pollux_wire::limits::PAGE_BYTES;
use rustix::{
    fs::{FallocateFlags, MemfdFlags, SealFlags, SeekFrom},
    io::Errno,
};

use crate::{HUGE_PAGE_BYTES, PAGE, background_release, sys::SharedMapping};

/// Shorter runs of pages are written to the file, which takes one system call instead of two.
const MAPPED_WRITE_PAGES_MIN: u64 = 64;

/// Maximum guest memory in bytes: 16 TiB. Anything larger is a configuration error.
pub const GUEST_BYTES_MAX: u64 = 16 << 40;

/// A guest's memory could not be created, read or changed.
#[derive(Debug, thiserror::Error)]
pub enum GuestMemoryError {
    /// The size is not allowed.
    #[error(
        "guest memory `{name}` of {bytes} bytes: the size must be a multiple of {PAGE_BYTES} between one page and {GUEST_BYTES_MAX}"
    )]
    Size { name: String, bytes: u64 },
    /// The kernel refused one step of the creation.
    #[error("guest memory `{name}` of {bytes} bytes: cannot {step}")]
    Create { name: String, bytes: u64, step: &'static str, source: io::Error },
    /// The inherited file does not match this guest's memory.
    #[error("guest memory `{name}` of {bytes} bytes: the kept file has {found} bytes, or its size is not sealed")]
    Mismatch { name: String, bytes: u64, found: u64 },
    /// The kernel could not say which parts of the file hold data.
    #[error("guest memory `{name}`: cannot list its populated ranges")]
    Ranges { name: String, source: io::Error },
    /// Pages could not be replaced.
    #[error("guest memory `{name}`: cannot write pages {first}..{end}")]
    Write { name: String, first: u64, end: u64, source: io::Error },
    /// Pages could not be turned back into holes.
    #[error("guest memory `{name}`: cannot discard pages {first}..{end}")]
    Discard { name: String, first: u64, end: u64, source: io::Error },
}

/// One guest's memory: a sealed memory file, mapped shared into this process.
///
/// Pages never written are holes: they cost nothing, read as zeros, and [`data_ranges`](Self::data_ranges) leaves them
/// out. The guest may write while anything here reads; a page copied meanwhile may be torn, and is reported again by
/// the next scan.
#[derive(Debug)]
pub struct GuestMemory {
    name: String,
    /// `None` only while it is dropped.
    mapped_file: Option<(SharedMapping, OwnedFd)>,
    pages: u64,
}

impl Drop for GuestMemory {
    fn drop(&mut self) {
        if let Some((mapping, file)) = self.mapped_file.take() {
            background_release::release(mapping, file);
        }
    }
}

impl GuestMemory {
    /// Creates `bytes` of guest memory, all holes.
    ///
    /// The file cannot change its size any more, whoever holds it: a hostile QEMU cannot take pages away under this
    /// process. It is readable and writable for every user that is given a descriptor or may open `/proc/self/fd/N`, so
    /// that a QEMU that runs as another user can map it.
    ///
    /// # Errors
    /// The size is no whole number of pages or beyond [`GUEST_BYTES_MAX`], or the kernel refuses.
    pub fn create(name: &str, bytes: u64) -> Result<Self, GuestMemoryError> {
        let refused = |step| {
            move |source: Errno| GuestMemoryError::Create { name: name.to_owned(), bytes, step, source: source.into() }
        };
        if bytes == 0 || !bytes.is_multiple_of(PAGE) || bytes > GUEST_BYTES_MAX || usize::try_from(bytes).is_err() {
            return Err(GuestMemoryError::Size { name: name.to_owned(), bytes });
        }

        let file = memory_file(name).map_err(refused("create the memory file"))?;
        rustix::fs::ftruncate(&file, bytes).map_err(refused("set the size of the memory file"))?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)
            .map_err(refused("seal the size of the memory file"))?;
        Self::from_fd(name, bytes, file)
    }

    /// Adopts a memory file that an earlier process created, with its contents.
    ///
    /// # Errors
    /// The file does not match, or a system call fails.
    pub fn from_fd(name: &str, bytes: u64, file: OwnedFd) -> Result<Self, GuestMemoryError> {
        let refused = |step| {
            move |source: Errno| GuestMemoryError::Create { name: name.to_owned(), bytes, step, source: source.into() }
        };
        let found = rustix::fs::fstat(&file).map_err(refused("stat the memory file"))?.st_size;
        let seals = rustix::fs::fcntl_get_seals(&file).unwrap_or(SealFlags::empty());

        let mismatch = || GuestMemoryError::Mismatch { name: name.to_owned(), bytes, found: found.unsigned_abs() };
        let has_size = bytes > 0 && u64::try_from(found) == Ok(bytes);
        // Without the seals, another holder of the file could take pages away under the mapping.
        let is_sealed = seals.contains(SealFlags::SHRINK | SealFlags::GROW);
        if !has_size || !is_sealed {
            return Err(mismatch());
        }

        let length = usize::try_from(bytes).map_err(|_| mismatch())?;
        let mapping = SharedMapping::map(file.as_fd(), 0, length).map_err(refused("map the memory file"))?;
        Ok(Self { name: name.to_owned(), mapped_file: Some((mapping, file)), pages: bytes / PAGE })
    }

    /// The name given at creation; it shows in `/proc/PID/maps`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The memory file, to be given to QEMU.
    #[must_use]
    pub fn fd(&self) -> BorrowedFd<'_> {
        let (_, file) = self.mapped_file.as_ref().expect("it has not been dropped");
        file.as_fd()
    }

    /// Number of pages that the guest has.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// Size of the guest's memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE
    }

    /// The part of it that occupies memory or swap on the host, in bytes.
    ///
    /// # Errors
    /// The system call fails.
    pub fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(rustix::fs::fstat(self.fd())?.st_blocks.unsigned_abs() * 512)
    }

    /// Takes all further pages from this NUMA node, unless it is full. The file keeps this, also for another daemon.
    ///
    /// # Errors
    /// The node does not exist, or this process may not use it.
    pub fn prefer_numa_node(&self, node: u32) -> io::Result<()> {
        self.mapping().prefer_node(node)
    }

    /// The node that [`Self::prefer_numa_node`] has set.
    #[must_use]
    pub fn numa_node(&self) -> Option<u32> {
        self.mapping().preferred_node()
    }

    /// Copies one page out.
    ///
    /// # Panics
    /// The guest has no such page.
    pub fn read_page(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
        self.mapping().copy_out(self.offset(page..page + 1), into);
    }

    /// The first page at or after this one that is no hole; the number of pages if there is none. If the kernel cannot
    /// tell, every page counts as data.
    #[must_use]
    pub fn next_data(&self, page: u64) -> u64 {
        match rustix::fs::seek(self.fd(), SeekFrom::Data(page * PAGE)) {
            Ok(offset) => offset / PAGE,
            Err(Errno::NXIO) => self.pages,
            Err(_) => page,
        }
    }

    /// The populated pages, as ascending ranges. All others read as zeros.
    ///
    /// # Errors
    /// Seeking in the file fails.
    pub fn data_ranges(&self) -> Result<Vec<Range<u64>>, GuestMemoryError> {
        let failed = |source: Errno| GuestMemoryError::Ranges { name: self.name.clone(), source: source.into() };
        let mut ranges = Vec::new();
        let mut at = 0;
        while at < self.bytes() {
            let data = match rustix::fs::seek(self.fd(), SeekFrom::Data(at)) {
                Ok(offset) => offset,
                // There is no data after this offset.
                Err(Errno::NXIO) => break,
                Err(errno) => return Err(failed(errno)),
            };
            at = rustix::fs::seek(self.fd(), SeekFrom::Hole(data)).map_err(failed)?;
            ranges.push(data / PAGE..at.div_ceil(PAGE));
        }
        Ok(ranges)
    }

    /// Replaces one page. For a sink: never while a guest runs on this memory, such a write is not tracked.
    ///
    /// # Panics
    /// The guest has no such page.
    pub fn write_page(&self, page: u64, bytes: &[u8; PAGE_BYTES]) {
        self.mapping().copy_in(self.offset(page..page + 1), bytes);
    }

    /// Replaces consecutive pages from `first`; for a sink, like [`write_page`](Self::write_page).
    ///
    /// # Errors
    /// The kernel is out of memory.
    ///
    /// # Panics
    /// The range is out of bounds, or `content` is not whole pages.
    pub fn write_pages(&self, first: u64, content: &[u8]) -> Result<(), GuestMemoryError> {
        assert!(content.len().is_multiple_of(PAGE_BYTES), "{} bytes are not whole pages", content.len());
        let end = first + (content.len() / PAGE_BYTES) as u64;
        self.assert_within(&(first..end));

        let failed =
            |errno: Errno| GuestMemoryError::Write { name: self.name.clone(), first, end, source: errno.into() };
        // Writes to the file take turns under its lock, whereas several threads can copy through the mapping. But that
        // would zero new pages first, which costs more than the copy.
        if end - first >= MAPPED_WRITE_PAGES_MIN && self.next_data(first) == first {
            let offset = self.offset(first..end);
            self.mapping().populate(offset, content.len()).map_err(failed)?;
            self.mapping().copy_in(offset, content);
            return Ok(());
        }

        let mut done = 0;
        while done < content.len() {
            match rustix::io::pwrite(self.fd(), &content[done..], first * PAGE + done as u64) {
                // Without progress, this loop would never end.
                Ok(0) => return Err(failed(Errno::NOSPC)),
                Ok(written) => done += written,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(failed(errno)),
            }
        }
        Ok(())
    }

    /// Turns consecutive pages into holes, which read as zeros. For a sink, like [`write_page`](Self::write_page).
    ///
    /// # Errors
    /// The system call fails.
    ///
    /// # Panics
    /// The range is out of bounds.
    pub fn zero_range(&self, range: Range<u64>) -> Result<(), GuestMemoryError> {
        self.assert_within(&range);
        if range.is_empty() {
            return Ok(());
        }
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let Range { start: first, end } = range;
        rustix::fs::fallocate(self.fd(), how, first * PAGE, (end - first) * PAGE)
            .map_err(|errno| GuestMemoryError::Discard { name: self.name.clone(), first, end, source: errno.into() })
    }

    /// Sets consecutive pages to zero. Unlike [`zero_range`](Self::zero_range), this overwrites a short range that has
    /// data, because a hole there would split a huge page.
    ///
    /// # Errors
    /// A system call fails.
    ///
    /// # Panics
    /// The range is out of bounds.
    pub fn write_zeros(&self, range: Range<u64>) -> Result<(), GuestMemoryError> {
        static ZEROS: [u8; HUGE_PAGE_BYTES] = [0; HUGE_PAGE_BYTES];

        self.assert_within(&range);
        let first = self.next_data(range.start).min(range.end);
        match usize::try_from((range.end - first) * PAGE) {
            Ok(bytes) if bytes < HUGE_PAGE_BYTES => self.write_pages(first, &ZEROS[..bytes]),
            _ => self.zero_range(range),
        }
    }

    fn mapping(&self) -> &SharedMapping {
        let (mapping, _) = self.mapped_file.as_ref().expect("it has not been dropped");
        mapping
    }

    /// The address of this process's mapping.
    pub(crate) fn address(&self) -> u64 {
        self.mapping().address()
    }

    /// Offset of a range of pages in the mapping, in bytes.
    fn offset(&self, range: Range<u64>) -> usize {
        self.assert_within(&range);
        usize::try_from(range.start * PAGE).expect("the whole memory is mapped")
    }

    fn assert_within(&self, range: &Range<u64>) {
        let Self { name, pages, .. } = self;
        let is_within = range.start <= range.end && range.end <= *pages;
        assert!(is_within, "pages {range:?} of guest memory `{name}`, which has {pages}");
    }
}

/// Creates a sealable memory file, non-executable where the kernel supports that (6.3).
fn memory_file(name: &str) -> Result<OwnedFd, Errno> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    match rustix::fs::memfd_create(name, flags | MemfdFlags::NOEXEC_SEAL) {
        Err(Errno::INVAL) => rustix::fs::memfd_create(name, flags),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::proc_maps::mappings_in;

    const PAGES: u64 = 64;

    fn memory() -> GuestMemory {
        GuestMemory::create("pollux-test", PAGES * PAGE).unwrap()
    }

    fn read(memory: &GuestMemory, page: u64) -> [u8; PAGE_BYTES] {
        let mut content = [0x55; PAGE_BYTES];
        memory.read_page(page, &mut content);
        content
    }

    #[test]
    fn written_pages_are_read_back() {
        let memory = memory();
        let mut page = [0; PAGE_BYTES];
        page[..3].copy_from_slice(b"abc");
        memory.write_page(7, &page);
        memory.write_page(8, &[0xff; PAGE_BYTES]);

        assert_eq!([read(&memory, 7), read(&memory, 8)], [page, [0xff; PAGE_BYTES]]);
    }

    #[test]
    fn from_fd_accepts_only_a_matching_sealed_file() {
        let before = memory();
        before.write_page(7, &[0xab; PAGE_BYTES]);
        let after = GuestMemory::from_fd("again", PAGES * PAGE, before.fd().try_clone_to_owned().unwrap()).unwrap();
        drop(before);
        assert_eq!(read(&after, 7), [0xab; PAGE_BYTES]);
        assert_eq!(after.data_ranges().unwrap(), vec![7..8]);

        let other_size = GuestMemory::from_fd("again", PAGE, after.fd().try_clone_to_owned().unwrap());
        assert!(matches!(other_size, Err(GuestMemoryError::Mismatch { .. })));
        let file = tempfile::tempfile().unwrap();
        file.set_len(PAGES * PAGE).unwrap();
        let unsealed = GuestMemory::from_fd("again", PAGES * PAGE, file.into());
        assert!(matches!(unsealed, Err(GuestMemoryError::Mismatch { .. })));
    }

    #[test]
    fn file_writes_are_visible_in_the_mapping() {
        let memory = memory();
        memory.write_page(6, &[9; PAGE_BYTES]);
        let content = [[1; PAGE_BYTES], [2; PAGE_BYTES], [3; PAGE_BYTES]].concat();
        memory.write_pages(5, &content).unwrap();
        memory.write_pages(PAGES, &[]).unwrap();
        assert_eq!(memory.data_ranges().unwrap().first(), Some(&(5..8)), "no other page is allocated");

        assert_eq!([5, 6, 7].map(|page| read(&memory, page)).concat(), content);
        assert_eq!([4, 8].map(|page| read(&memory, page)), [[0; PAGE_BYTES]; 2], "its neighbours are as they were");
    }

    #[test]
    #[should_panic(expected = "not whole pages")]
    fn writing_a_partial_page_panics() {
        let _ = memory().write_pages(0, &[0; PAGE_BYTES / 2]);
    }

    #[test]
    #[should_panic(expected = "which has 64")]
    fn writing_out_of_range_panics() {
        let _ = memory().write_pages(PAGES - 1, &[0; 2 * PAGE_BYTES]);
    }

    #[test]
    fn holes_are_preserved_and_can_be_punched() {
        let memory = memory();
        assert_eq!(memory.data_ranges().unwrap(), []);

        memory.write_page(0, &[1; PAGE_BYTES]);
        memory.write_page(10, &[1; PAGE_BYTES]);
        memory.write_page(11, &[1; PAGE_BYTES]);
        memory.write_page(PAGES - 1, &[1; PAGE_BYTES]);
        assert_eq!(memory.data_ranges().unwrap(), [0..1, 10..12, PAGES - 1..PAGES]);

        memory.zero_range(0..11).unwrap();
        memory.zero_range(20..20).unwrap();
        assert_eq!(memory.data_ranges().unwrap(), [11..12, PAGES - 1..PAGES]);
        memory.zero_range(11..12).unwrap();
        assert_eq!([11, 0, PAGES - 1].map(|page| read(&memory, page)), [0, 0, 1].map(|byte| [byte; PAGE_BYTES]));
    }

    #[test]
    fn short_runs_of_zeros_neither_make_holes_nor_fill_them() {
        let memory = GuestMemory::create("pollux-test", 1024 * PAGE).unwrap();
        memory.write_pages(10, &[1; 3 * PAGE_BYTES]).unwrap();

        memory.write_zeros(0..12).unwrap();
        memory.write_zeros(20..200).unwrap();
        assert_eq!(memory.data_ranges().unwrap(), vec![10..13]);
        assert_eq!([10, 11, 12].map(|page| read(&memory, page)), [0, 0, 1].map(|byte| [byte; PAGE_BYTES]));

        memory.write_zeros(0..1024).unwrap();
        assert_eq!(memory.data_ranges().unwrap(), []);
    }

    #[test]
    fn large_memory_is_unmapped_and_stays_intact_for_other_holders() {
        const BYTES: u64 = 1 << 30;
        let memory = GuestMemory::create("pollux-test", BYTES).unwrap();
        memory.write_page(7, &[0xab; PAGE_BYTES]);
        let file = memory.fd().try_clone_to_owned().unwrap();

        drop(memory);
        let deadline = Instant::now() + Duration::from_secs(30);
        while !mappings_in(std::process::id().cast_signed(), file.as_fd()).unwrap().is_empty() {
            assert!(Instant::now() < deadline, "it is still mapped");
            std::thread::yield_now();
        }

        assert_eq!(read(&GuestMemory::from_fd("again", BYTES, file).unwrap(), 7), [0xab; PAGE_BYTES]);
    }

    #[test]
    fn file_size_is_sealed() {
        let memory = memory();
        assert!(rustix::fs::ftruncate(memory.fd(), PAGE).is_err());
        assert!(rustix::fs::ftruncate(memory.fd(), 2 * PAGES * PAGE).is_err());
        rustix::fs::ftruncate(memory.fd(), PAGES * PAGE).expect("the same size is no change: QEMU may ask for it");
    }

    #[test]
    fn invalid_size_is_rejected() {
        for bytes in [0, 1, PAGE + 1, GUEST_BYTES_MAX + PAGE] {
            assert!(matches!(GuestMemory::create("odd", bytes), Err(GuestMemoryError::Size { .. })), "{bytes}");
        }
    }

    #[test]
    #[should_panic(expected = "which has 64")]
    fn reading_out_of_range_panics() {
        memory().read_page(PAGES, &mut [0; PAGE_BYTES]);
    }
}
