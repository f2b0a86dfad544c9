//! Finds out how much space replicas share with each other, as snapshots do with their volumes.
//!
//! Each file counts all of its blocks as its own. So the sum over all files counts a shared block once for each of them.

use std::{
    fs::File,
    ops::{ControlFlow, Range},
    time::Instant,
};

use super::{allocated, home::Home, pool::Pool};

/// Maximum number of shared extents to compare: 16 MB of memory.
const EXTENTS_MAX: usize = 1 << 20;

impl Pool {
    /// The number of bytes that the sizes of these replicas ([`Found::allocated`](super::Found::allocated)) count more than
    /// once. `None`: that is not known by `until`. Takes time in proportion to the number of extents, and reads no data.
    #[must_use]
    pub fn counted_again<'a>(&self, names: impl IntoIterator<Item = &'a str>, until: Instant) -> Option<u64> {
        let mut shared = Vec::new();
        for name in names {
            let home = Home { pool: self.clone(), name: name.into() };
            // One that was removed meanwhile shares nothing any more.
            let Ok((data, stat)) = home.directory().and_then(|directory| home.data(&directory)) else { continue };
            let size = u64::try_from(stat.st_size).ok()?;
            let mut whole = true;
            let walked = allocated::each(&File::from(data), 0..size, |extent| {
                if extent.shared {
                    shared.push(extent.physical);
                }
                whole = shared.len() < EXTENTS_MAX && Instant::now() < until;
                if whole { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if walked.is_err() || !whole {
                return None;
            }
        }
        Some(again(shared))
    }
}

/// The bytes in these ranges, less those that they cover.
fn again(mut ranges: Vec<Range<u64>>) -> u64 {
    ranges.sort_unstable_by_key(|range| range.start);
    let (mut again, mut end) = (0, 0);
    for range in ranges {
        again += range.end.min(end).saturating_sub(range.start);
        end = end.max(range.end);
    }
    again
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_several_have_counts_once() {
        assert_eq!(again(vec![0..8, 16..24]), 0);
        assert_eq!(again(vec![0..8, 0..8, 0..8]), 16);
        assert_eq!(again(vec![4..8, 0..8, 6..10, 20..21]), 6);
    }
}
