//! Executes an I/O job synchronously on the calling thread.

use std::{fs::File, io::IoSlice};

use rustix::{
    fs::{fallocate, fdatasync},
    io::{Errno, pread, pwritev},
};

use super::{FileOp, IoJob, IoJobResult, PUNCH, ZERO};

/// Performs a job.
pub(crate) fn perform(file: &File, job: IoJob) -> IoJobResult {
    let IoJob { id, op } = job;
    match op {
        FileOp::Read { offset, mut buffer } => {
            IoJobResult { id, result: read(file, offset, &mut buffer), buffer: Some(buffer) }
        }
        FileOp::Write { offset, data } => IoJobResult { id, result: write(file, offset, &data), buffer: None },
        FileOp::Punch { offset, bytes } => {
            IoJobResult { id, result: retry_eintr(|| fallocate(file, PUNCH, offset, bytes)), buffer: None }
        }
        FileOp::Zero { offset, bytes } => {
            IoJobResult { id, result: retry_eintr(|| fallocate(file, ZERO, offset, bytes)), buffer: None }
        }
        // Not repeated after an interruption: a second sync may succeed without reporting the errors of the first.
        FileOp::Sync => IoJobResult { id, result: fdatasync(file), buffer: None },
    }
}

fn read(file: &File, mut offset: u64, mut rest: &mut [u8]) -> Result<(), Errno> {
    while !rest.is_empty() {
        match retry_eintr(|| pread(file, &mut *rest, offset))? {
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
        match retry_eintr(|| pwritev(file, &[IoSlice::new(rest)], offset))? {
            0 => return Err(Errno::IO),
            written => {
                offset += written as u64;
                rest = &rest[written..];
            }
        }
    }
    Ok(())
}

fn retry_eintr<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            other => return other,
        }
    }
}
