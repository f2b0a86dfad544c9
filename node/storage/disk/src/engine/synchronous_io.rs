//! Executes an I/O job synchronously on the calling thread.

use std::{fs::File, io::IoSlice};

use rustix::{
    fs::{fallocate, fdatasync},
    io::{Errno, pread, pwritev, retry_on_intr},
};

use super::{FileOp, IoJob, IoJobResult, PUNCH, ZERO};

pub(crate) fn perform(file: &File, mut job: IoJob) -> IoJobResult {
    let result = match &mut job.op {
        FileOp::Read { offset, buffer } => read(file, *offset, buffer),
        FileOp::Write { offset, data } => write(file, *offset, data),
        FileOp::Punch { offset, bytes } => retry_on_intr(|| fallocate(file, PUNCH, *offset, *bytes)),
        FileOp::Zero { offset, bytes } => retry_on_intr(|| fallocate(file, ZERO, *offset, *bytes)),
        // Not repeated after an interruption: a second sync may succeed without reporting the errors of the first.
        FileOp::Sync => fdatasync(file),
    };
    job.finish(result)
}

fn read(file: &File, mut offset: u64, mut rest: &mut [u8]) -> Result<(), Errno> {
    while !rest.is_empty() {
        match retry_on_intr(|| pread(file, &mut *rest, offset))? {
            // The file has shrunk, which only outside interference can cause.
            0 => return Err(Errno::IO),
            read => {
                offset += read as u64;
                rest = &mut rest[read..];
            }
        }
    }
    Ok(())
}

fn write(file: &File, mut offset: u64, mut rest: &[u8]) -> Result<(), Errno> {
    while !rest.is_empty() {
        match retry_on_intr(|| pwritev(file, &[IoSlice::new(rest)], offset))? {
            0 => return Err(Errno::IO),
            written => {
                offset += written as u64;
                rest = &rest[written..];
            }
        }
    }
    Ok(())
}
