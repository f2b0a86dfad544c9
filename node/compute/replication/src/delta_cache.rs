//! Caches pages as the secondary has them, so that frequently written pages are sent as XOR deltas.

use pollux_memory::xor_into;
use pollux_wire::limits::PAGE_BYTES;

/// Number of copies, 64 MiB in total: the pages that a busy guest writes within many epochs. Each page maps to one
/// slot, which it shares with others.
const SLOTS: usize = 16_384;
/// A page is sent as a difference if at most this many of its 8-byte words changed: half of them. Such a difference
/// compresses well.
const DELTA_WORDS_MAX: usize = PAGE_BYTES / 8 / 2;
/// Marks an empty slot.
const EMPTY_SLOT: u64 = u64::MAX;

/// The form in which a page is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageEncoding {
    /// Not at all: the secondary has it.
    Unchanged,
    /// As the difference to the secondary's copy.
    Delta,
    /// Completely.
    Full,
}

/// A direct-mapped cache of recently sent pages.
pub(crate) struct PageDeltaCache {
    /// The number of the page in each slot, or [`EMPTY_SLOT`].
    numbers: Vec<u64>,
    /// Contents of all slots, allocated lazily: the kernel provides a page of memory when a slot is first written.
    contents: Vec<u8>,
}

impl Default for PageDeltaCache {
    fn default() -> Self {
        // A flat byte vector gets untouched zero pages from the kernel; a vector of page arrays would be written in
        // full.
        Self { numbers: vec![EMPTY_SLOT; SLOTS], contents: vec![0; SLOTS * PAGE_BYTES] }
    }
}

impl PageDeltaCache {
    /// Chooses the form for a page, converts `content` to it, and records the content that the secondary will have.
    pub(crate) fn encode(&mut self, page: u64, content: &mut [u8; PAGE_BYTES]) -> PageEncoding {
        let slot = slot_index(page);
        let copy = &mut self.contents.as_chunks_mut::<PAGE_BYTES>().0[slot];
        // The slot is empty or holds another page, so the secondary's content is unknown and there is no base for a
        // delta. This page takes the slot.
        if self.numbers[slot] != page {
            self.numbers[slot] = page;
            *copy = *content;
            return PageEncoding::Full;
        }

        // A delta is the XOR with the cached content. It is as long as the page, and pays off only if few 8-byte words
        // changed: its zeros then compress well.
        let words = content.as_chunks::<8>().0.iter().zip(copy.as_chunks::<8>().0);
        match words.filter(|(new, old)| new != old).count() {
            0 => PageEncoding::Unchanged,
            1..=DELTA_WORDS_MAX => {
                // The first step leaves the delta in `content`, and the second applies it to the copy.
                xor_into(content, copy);
                xor_into(copy, content);
                PageEncoding::Delta
            }
            _ => {
                *copy = *content;
                PageEncoding::Full
            }
        }
    }

    /// Drops the copy of a page that may differ on the secondary.
    pub(crate) fn invalidate(&mut self, page: u64) {
        let number = &mut self.numbers[slot_index(page)];
        if *number == page {
            *number = EMPTY_SLOT;
        }
    }
}

fn slot_index(page: u64) -> usize {
    usize::try_from(page % SLOTS as u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory of this process that the kernel has provided, in bytes.
    fn resident() -> usize {
        let counts = std::fs::read_to_string("/proc/self/statm").unwrap();
        counts.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4_096
    }

    #[test]
    fn slots_take_memory_once_they_are_used() {
        let before = resident();
        let mut cache = PageDeltaCache::default();
        assert_eq!(cache.encode(7, &mut [1; PAGE_BYTES]), PageEncoding::Full);
        assert!(resident().saturating_sub(before) < SLOTS * PAGE_BYTES / 2, "all slots were written");
    }

    #[test]
    fn secondary_reconstructs_every_encoding() {
        let mut cache = PageDeltaCache::default();
        let mut remote = [0; PAGE_BYTES];
        let mut page = [0; PAGE_BYTES];
        let mut sent = |cache: &mut PageDeltaCache, now: &[u8; PAGE_BYTES]| {
            let mut content = *now;
            let encoding = cache.encode(7, &mut content);
            match encoding {
                PageEncoding::Unchanged => {}
                PageEncoding::Delta => remote.iter_mut().zip(content).for_each(|(byte, change)| *byte ^= change),
                PageEncoding::Full => remote = content,
            }
            assert_eq!(remote, *now, "{encoding:?}");
            encoding
        };
        assert_eq!(sent(&mut cache, &page), PageEncoding::Full, "not cached");
        assert_eq!(sent(&mut cache, &page), PageEncoding::Unchanged);
        page[100] = 1;
        assert_eq!(sent(&mut cache, &page), PageEncoding::Delta);
        page[100..].fill(3);
        assert_eq!(sent(&mut cache, &page), PageEncoding::Full, "almost all of it is new");
        page[0] = 9;
        assert_eq!(sent(&mut cache, &page), PageEncoding::Delta);

        cache.invalidate(7 + SLOTS as u64);
        assert_eq!(sent(&mut cache, &page), PageEncoding::Unchanged, "that was another page");
        cache.invalidate(7);
        assert_eq!(sent(&mut cache, &page), PageEncoding::Full);
        assert_eq!(cache.encode(7 + SLOTS as u64, &mut page), PageEncoding::Full);
        assert_eq!(sent(&mut cache, &page), PageEncoding::Full, "it was evicted");
    }
}
