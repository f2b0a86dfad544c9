//! Reads and writes of one file. Every change is durable when it returns.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use futures::future::join_all;
use pollux_disk::all_zero;

use crate::{
    error::NfsError,
    session::Session,
    wire::{
        operation::{FileHandle, Operation, StateId},
        reply::{ReadData, Reply, required},
        status::NfsStatus,
    },
};

/// The refusals after which the file can still be used. Any other means that it has to be opened again.
const HARMLESS_REFUSALS: [NfsStatus; 6] =
    [NfsStatus::NOSPC, NfsStatus::DQUOT, NfsStatus::FBIG, NfsStatus::IO, NfsStatus::NOTSUPP, NfsStatus::OP_ILLEGAL];
/// The range that is read at once to be zeroed, in bytes.
const ZEROING_STEP_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) session: Arc<Session>,
    pub(crate) name: String,
    handle: FileHandle,
    state: StateId,
    /// The most data in one request, in bytes.
    transfer_bytes: u32,
    /// False once the server is known to lack DEALLOCATE.
    may_deallocate: AtomicBool,
}

impl OpenFile {
    pub(crate) fn new(
        session: Arc<Session>,
        name: &str,
        handle: FileHandle,
        state: StateId,
        transfer_bytes: u32,
    ) -> Self {
        let may_deallocate = AtomicBool::new(session.minor_version >= 2);
        Self { session, name: name.to_owned(), handle, state, transfer_bytes, may_deallocate }
    }

    async fn call(&self, action: &str, operations: &[Operation<'_>]) -> Result<Reply, NfsError> {
        let result = self.session.call(action, operations).await;
        let is_harmless = |error: &NfsError| error.status().is_some_and(|status| HARMLESS_REFUSALS.contains(&status));
        if result.as_ref().is_err_and(|error| !is_harmless(error)) && self.state != StateId::ANONYMOUS {
            self.session.lost.cancel();
        }
        result
    }

    /// The content of a range, in order. It is shorter than `bytes` only if the file ends.
    pub(crate) async fn read(&self, offset: u64, bytes: u64) -> Result<Vec<Bytes>, NfsError> {
        let end = offset + bytes;
        let starts = (offset..end).step_by(self.transfer_bytes as usize);
        let length_at = |start: u64| u32::try_from(end - start).unwrap_or(u32::MAX).min(self.transfer_bytes);
        // All are awaited even if one fails, since abandoning a request ends the session.
        let parts = join_all(starts.map(|start| self.read_part(start, length_at(start)))).await;
        parts.into_iter().collect()
    }

    async fn read_part(&self, offset: u64, bytes: u32) -> Result<Bytes, NfsError> {
        let mut earlier = Vec::new();
        let mut missing = bytes;
        loop {
            let read = Operation::Read { state: self.state, offset: offset + earlier.len() as u64, bytes: missing };
            let reply = self.call("read", &[Operation::PutFile(&self.handle), read]).await?;
            let ReadData { data, is_at_end } = required(reply.read)?;
            let length = u32::try_from(data.len()).ok().filter(|length| *length <= missing);
            let length = length.filter(|length| *length > 0 || is_at_end);
            missing -= length.ok_or(NfsError::Protocol("a read has returned nothing, or too much"))?;

            let is_complete = missing == 0 || is_at_end;
            if is_complete && earlier.is_empty() {
                return Ok(data);
            }
            earlier.extend_from_slice(&data);
            if is_complete {
                return Ok(earlier.into());
            }
        }
    }

    pub(crate) async fn write(&self, offset: u64, data: Bytes) -> Result<(), NfsError> {
        let step = self.transfer_bytes as usize;
        let part_at = |start: usize| data.slice(start..data.len().min(start + step));
        let starts = (0..data.len()).step_by(step);
        join_all(starts.map(|start| self.write_part(offset + start as u64, part_at(start)))).await.into_iter().collect()
    }

    async fn write_part(&self, mut offset: u64, mut data: Bytes) -> Result<(), NfsError> {
        while !data.is_empty() {
            let write = Operation::Write { state: self.state, offset, data: data.clone() };
            let reply = self.call("write", &[Operation::PutFile(&self.handle), write]).await?;
            let written = required(reply.written)? as usize;
            if written == 0 || written > data.len() {
                return Err(NfsError::Protocol("a write has stored nothing, or too much"));
            }
            offset += written as u64;
            data = data.slice(written..);
        }
        Ok(())
    }

    pub(crate) fn may_deallocate(&self) -> bool {
        self.may_deallocate.load(Ordering::Relaxed)
    }

    /// Makes a range a hole. False: the server cannot do that, and the range is unchanged.
    pub(crate) async fn deallocate(&self, offset: u64, bytes: u64) -> Result<bool, NfsError> {
        if !self.may_deallocate() {
            return Ok(false);
        }
        let deallocate = Operation::Deallocate { state: self.state, offset, bytes };
        match self.call("discard data", &[Operation::PutFile(&self.handle), deallocate, Operation::Commit]).await {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.status(), Some(NfsStatus::NOTSUPP | NfsStatus::OP_ILLEGAL)) => {
                self.may_deallocate.store(false, Ordering::Relaxed);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Makes a range read as zeros, and keeps its holes.
    pub(crate) async fn zero(&self, offset: u64, bytes: u64) -> Result<(), NfsError> {
        if self.deallocate(offset, bytes).await? {
            return Ok(());
        }
        let end = offset + bytes;
        let mut at = offset;
        while at < end {
            let step_end = end.min(at + ZEROING_STEP_BYTES);
            for part in self.read(at, step_end - at).await? {
                if !all_zero(&part) {
                    self.write(at, vec![0; part.len()].into()).await?;
                }
                at += part.len() as u64;
            }
            at = step_end;
        }
        Ok(())
    }

    /// Extends the file to at least `size` bytes.
    pub(crate) async fn grow(&self, size: u64) -> Result<(), NfsError> {
        // Unlike SETATTR, a write cannot shrink the file if it comes late, and a takeover waits for it.
        let Some(last) = size.checked_sub(1) else { return Ok(()) };
        if self.read_part(last, 1).await?.is_empty() {
            self.write_part(last, Bytes::from_static(&[0])).await?;
        }
        Ok(())
    }

    /// Writes one byte again as it is. That queues behind whatever waits for the file in the server's file system.
    pub(crate) async fn rewrite_byte(&self, offset: u64) -> Result<(), NfsError> {
        self.write_part(offset, self.read_part(offset, 1).await?).await
    }

    /// Its length in bytes, and its ID if the server has such.
    pub(crate) async fn size_and_id(&self) -> Result<(u64, Option<u64>), NfsError> {
        let request = [Operation::PutFile(&self.handle), Operation::GetSizeAndId];
        let attributes = self.call("query a file's size", &request).await?.attributes;
        Ok((required(attributes.size)?, attributes.file_id))
    }

    pub(crate) async fn close(&self) -> Result<(), NfsError> {
        self.call("close a file", &[Operation::PutFile(&self.handle), Operation::Close(self.state)]).await.map(drop)
    }
}
