//! A volume whose data is still arriving from a backup (safety rule 33).

use alloc::{string::String, vec, vec::Vec};
use core::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{
    backup::{BackupTaskId, RepositoryId},
    limits::RESTORE_UNITS_MAX,
};

/// The smallest unit, in bytes: a chunk of a repository.
pub const RESTORE_CHUNK_BYTES: u64 = 512 << 10;
const WORD_BITS: u64 = u64::BITS as u64;

/// The source of a volume's data, and the progress of the restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRestore {
    pub repository: RepositoryId,
    /// The backup's ID.
    pub backup: u64,
    /// The disk's name in the backup.
    pub disk: String,
    /// The parts that are yet to be restored. Nobody else writes to them.
    pub missing: MissingUnits,
    /// The restore test that it belongs to. Such a volume fetches only what its guest uses.
    #[serde(rename = "test")]
    pub restore_test: Option<BackupTaskId>,
    /// The reason why the restore makes no progress.
    pub failure: Option<String>,
    /// True once a quorum recovery has made `missing` unreliable: it may list units to which the guest has written.
    /// Nothing is restored any more, and no VM starts with the volume.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_halted: bool,
}

/// A bitmap whose units grow with the volume, so that its size is bounded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingUnits {
    unit_bytes: u64,
    words: Vec<u64>,
}

impl MissingUnits {
    /// The units of a volume of `size` bytes that overlap these ranges.
    #[must_use]
    pub fn covering(size: u64, ranges: impl IntoIterator<Item = Range<u64>>) -> Self {
        let unit_bytes = Self::unit_for(size);
        let word_count = size.div_ceil(unit_bytes * WORD_BITS);
        let mut words = vec![0; usize::try_from(word_count).unwrap_or_default()];
        for range in ranges.into_iter().filter(|range| !range.is_empty()) {
            let first_unit = range.start / unit_bytes;
            let end_unit = range.end.min(size).div_ceil(unit_bytes);
            for unit in first_unit..end_unit {
                let word = usize::try_from(unit / WORD_BITS).unwrap_or_default();
                words[word] |= 1 << (unit % WORD_BITS);
            }
        }
        Self { unit_bytes, words }
    }

    fn unit_for(size: u64) -> u64 {
        size.div_ceil(RESTORE_UNITS_MAX).next_power_of_two().max(RESTORE_CHUNK_BYTES)
    }

    /// True if it has the shape that [`Self::covering`] gives it, and no unit beyond the volume's end.
    pub(crate) fn is_valid_for_size(&self, size: u64) -> bool {
        let all = Self::covering(size, core::iter::once(0..size));
        self.words.len() == all.words.len() && self.is_subset(&all)
    }

    /// The size of a unit, in bytes.
    #[must_use]
    pub const fn unit_bytes(&self) -> u64 {
        self.unit_bytes
    }

    /// The ranges of the units, in order. The last may reach beyond the volume's end.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        let words = (0..).zip(&self.words).filter(|(_, word)| **word != 0);
        let units = words.flat_map(|(index, word): (u64, &u64)| {
            let set_bits = (0..WORD_BITS).filter(move |bit| (word >> bit) & 1 == 1);
            set_bits.map(move |bit| index * WORD_BITS + bit)
        });
        units.map(|unit| unit * self.unit_bytes..(unit + 1) * self.unit_bytes)
    }

    /// The total size of the units, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.count_ones())).sum::<u64>() * self.unit_bytes
    }

    /// True if every unit of this one is also in `other`.
    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        self.unit_bytes == other.unit_bytes && self.words.iter().zip(&other.words).all(|(own, other)| own & !other == 0)
    }

    /// Removes the unit with this number.
    pub(crate) fn remove(&mut self, unit: u32) {
        if let Some(word) = self.words.get_mut((unit / u64::BITS) as usize) {
            *word &= !(1 << (unit % u64::BITS));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::VOLUME_BYTES;

    #[test]
    fn units_grow_with_the_volume() {
        let unit = |size| MissingUnits::covering(size, []).unit_bytes();
        assert_eq!([1 << 20, 32 << 30, (32 << 30) + 512, 1 << 40].map(unit), [512 << 10, 512 << 10, 1 << 20, 16 << 20]);
        assert_eq!(MissingUnits::covering(*VOLUME_BYTES.end(), []).words.len() as u64, RESTORE_UNITS_MAX / WORD_BITS);
    }

    #[test]
    fn partly_covered_units_are_missing_until_removed() {
        let unit = RESTORE_CHUNK_BYTES;
        let size = 70 * RESTORE_CHUNK_BYTES + 512;
        let mut missing = MissingUnits::covering(size, [unit - 1..unit + 1, 5..5, size - 1..size + 9 * unit]);
        missing.remove(0);
        missing.remove(u32::MAX);
        assert_eq!(missing.ranges().collect::<Vec<_>>(), [unit..2 * unit, 70 * unit..71 * unit]);
        assert_eq!(missing.bytes(), 2 * unit);
        assert!(
            missing.is_valid_for_size(size)
                && !missing.is_valid_for_size(size - 512)
                && !missing.is_valid_for_size(2 * size)
        );
    }
}
