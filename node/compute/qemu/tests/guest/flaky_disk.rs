//! A disk to serve to a guest over NBD.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use pollux_disk::{BlockBackend, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag, ReadSegment};
use rustix::io::Errno;

/// Offset of the part that can fail, in bytes. QEMU and the firmware read others.
const READ_AT: u64 = 8 * 512;

/// A disk of zeros, of which a part cannot be read as long as `refuses` says so.
pub struct FlakyDisk {
    pub refuses: Arc<AtomicBool>,
    pub done: Vec<DiskOpCompletion>,
}

impl BlockBackend for FlakyDisk {
    fn size(&self) -> u64 {
        1 << 20
    }

    fn fast_zeroes(&self) -> bool {
        false
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        let result = match operation {
            DiskOp::Read { offset: offset @ READ_AT, bytes } if self.refuses.load(Ordering::Relaxed) => {
                Err(DiskError::Io { action: "reading", offset, bytes: bytes.into(), source: Errno::IO })
            }
            DiskOp::Read { bytes, .. } => Ok(DiskOpOutput::Read(vec![ReadSegment::Zeroes(bytes)])),
            DiskOp::Write { .. }
            | DiskOp::WriteZeroes { .. }
            | DiskOp::Trim { .. }
            | DiskOp::Flush
            | DiskOp::BlockStatus { .. } => Ok(DiskOpOutput::Done),
        };
        self.done.push(DiskOpCompletion { tag, result });
    }

    fn poll(&mut self, _: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        done.append(&mut self.done);
        if done.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }
}
