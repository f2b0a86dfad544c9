//! Finds zeros in a guest's writes: whole blocks of zeros need no space. Pure.

use std::ops::Range;

use crate::block_backend::BLOCK_BYTES;

const BLOCK: usize = BLOCK_BYTES as usize;
/// Number of bytes that are examined before an early exit: wide enough for the processor's widest instructions.
const STRIDE: usize = 256;

/// A part of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ZeroOrDataRun {
    /// The range in the data.
    pub(crate) range: Range<usize>,
    /// True for whole blocks of zeros.
    pub(crate) zero: bool,
}

/// Splits `data`, to be written at `offset`, into alternating runs of zero blocks and other data.
pub(crate) fn runs(offset: u64, data: &[u8]) -> impl Iterator<Item = ZeroOrDataRun> {
    let into_block = usize::try_from(offset % u64::from(BLOCK_BYTES)).expect("less than a block");
    // The blocks are those of the disk, so an unaligned write begins with a partial one.
    let to_block_boundary = (BLOCK - into_block) % BLOCK;
    let (head, rest) = data.split_at(data.len().min(to_block_boundary));
    let blocks = head.chunks(BLOCK).chain(rest.chunks(BLOCK));
    let mut blocks = blocks.map(|block| (block.len(), block.len() == BLOCK && all_zero(block))).peekable();
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end;
        let &(_, zero) = blocks.peek()?;
        while let Some((bytes, _)) = blocks.next_if(|(_, is_zero)| *is_zero == zero) {
            end += bytes;
        }
        Some(ZeroOrDataRun { range: start..end, zero })
    })
}

/// True if no byte is set.
#[must_use]
pub fn all_zero(block: &[u8]) -> bool {
    // A block with data usually has a nonzero byte near its start, so that is checked first.
    let (head, _) = block.split_at(block.len().min(16));
    head.iter().all(|byte| *byte == 0)
        && block.chunks(STRIDE).all(|stride| stride.iter().fold(0, |all, byte| all | byte) == 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_single_byte_anywhere_makes_a_block_data() {
        let mut block = vec![0; BLOCK];
        assert!(all_zero(&block));
        for at in 0..BLOCK {
            block[at] = 1;
            assert!(!all_zero(&block), "byte {at} was overlooked");
            block[at] = 0;
        }
    }

    #[test]
    fn only_whole_blocks_count_wherever_the_write_begins() {
        let data = vec![0; 3 * BLOCK];
        assert_eq!(runs(8192, &data).collect::<Vec<_>>(), [ZeroOrDataRun { range: 0..3 * BLOCK, zero: true }]);

        let cut: Vec<_> = runs(512, &data).collect();

        let head = BLOCK - 512;
        let tail = 3 * BLOCK - 512;
        assert_eq!(cut[0], ZeroOrDataRun { range: 0..head, zero: false });
        assert_eq!(cut[1], ZeroOrDataRun { range: head..tail, zero: true });
        assert_eq!(cut[2], ZeroOrDataRun { range: tail..3 * BLOCK, zero: false });
    }

    proptest! {
        #[test]
        fn runs_cover_everything_once_and_zero_runs_are_zero(
            sector in 0u64..16,
            sectors in 1usize..64,
            marks in prop::collection::vec(0usize..64 * 512, 0..6),
        ) {
            let mut data = vec![0; sectors * 512];
            let bytes = data.len();
            for mark in marks {
                data[mark % bytes] = 1;
            }
            let mut at = 0;
            let mut last = None;
            for run in runs(sector * 512, &data) {
                prop_assert_eq!(run.range.start, at);
                prop_assert!(!run.range.is_empty());
                prop_assert!(last != Some(run.zero), "neighbours differ");
                if run.zero {
                    prop_assert!(data[run.range.clone()].iter().all(|byte| *byte == 0));
                    prop_assert_eq!(run.range.len() % BLOCK, 0);
                    prop_assert_eq!((sector * 512 + run.range.start as u64) % u64::from(BLOCK_BYTES), 0);
                }
                at = run.range.end;
                last = Some(run.zero);
            }
            prop_assert_eq!(at, bytes);
        }
    }
}
