//! Stores a replica's sidecars in RADOS objects.
//!
//! A sidecar may be larger than Ceph writes atomically. So its content lies in chunks, in one of two slots, and a small
//! head names the slot and the length. A replacement fills the other slot, and takes effect with the head.
//!
//! ```text
//!   PREFIX.log                        head
//!   PREFIX.log.0.0, PREFIX.log.0.1    chunks of slot 0, without gaps
//! ```

use pollux_disk::SidecarKind;
use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use serde::{Deserialize, Serialize};

use crate::{
    control_protocol::SIDECAR_BYTES_MAX,
    error::{CephContext as _, RbdError},
    sys::RadosPool,
};

const CHUNK_BYTES: usize = 4 << 20;
const HEAD_BYTES_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SidecarHead {
    slot: u8,
    bytes: usize,
}

/// The objects of one sidecar. Only the gateway changes them.
pub(super) struct SidecarObjects {
    pool: RadosPool,
    head_object: String,
    /// Once it has been read, so that a write takes one request.
    cached_head: Option<SidecarHead>,
}

impl SidecarObjects {
    pub(super) fn new(pool: RadosPool, prefix: &str, sidecar: SidecarKind) -> Self {
        let name = match sidecar {
            SidecarKind::ActivityLog => "log",
            SidecarKind::UndoJournal => "undo",
        };
        Self { pool, head_object: format!("{prefix}.{name}"), cached_head: None }
    }

    pub(super) fn read(&mut self) -> Result<Option<Vec<u8>>, RbdError> {
        let Some(head) = self.head()? else { return Ok(None) };
        let mut content = vec![0; head.bytes];
        for (index, chunk) in content.chunks_mut(CHUNK_BYTES).enumerate() {
            let object = self.chunk_object(head.slot, index);
            if self.pool.read(&object, chunk).context("read a sidecar")? != Some(chunk.len()) {
                return Err(RbdError::Damaged(object));
            }
        }
        Ok(Some(content))
    }

    pub(super) fn write_at(&mut self, mut offset: usize, mut data: &[u8]) -> Result<(), RbdError> {
        let head = self.head()?.filter(|head| offset.saturating_add(data.len()) <= head.bytes);
        let head = head.ok_or_else(|| RbdError::invalid_request("the write is outside its sidecar"))?;
        while !data.is_empty() {
            let start = offset % CHUNK_BYTES;
            let (part, rest) = data.split_at(data.len().min(CHUNK_BYTES - start));
            let object = self.chunk_object(head.slot, offset / CHUNK_BYTES);
            self.pool.write_at(&object, start as u64, part).context("write a sidecar")?;
            offset += part.len();
            data = rest;
        }
        Ok(())
    }

    pub(super) fn replace(&mut self, content: &[u8]) -> Result<(), RbdError> {
        let old_slot = self.head()?.map_or(1, |head| head.slot);
        let head = SidecarHead { slot: 1 - old_slot, bytes: content.len() };
        // An earlier gateway may have died here.
        self.clear_slot(head.slot)?;
        for (index, chunk) in content.chunks(CHUNK_BYTES).enumerate() {
            self.pool.replace(&self.chunk_object(head.slot, index), chunk).context("write a sidecar")?;
        }

        self.cached_head = None;
        let encoded = cbor_record::encode(&head, EncodedSizeLimit::Small).expect("numbers fit");
        self.pool.replace(&self.head_object, &encoded).context("write a sidecar")?;
        self.clear_slot(old_slot)
    }

    pub(super) fn remove(&mut self) -> Result<(), RbdError> {
        self.cached_head = None;
        self.pool.remove(&self.head_object).context("remove a sidecar")?;
        self.clear_slot(0)?;
        self.clear_slot(1)
    }

    fn head(&mut self) -> Result<Option<SidecarHead>, RbdError> {
        if self.cached_head.is_some() {
            return Ok(self.cached_head);
        }
        let mut buffer = [0; HEAD_BYTES_MAX];
        let Some(length) = self.pool.read(&self.head_object, &mut buffer).context("read a sidecar")? else {
            return Ok(None);
        };

        match cbor_record::decode::<SidecarHead>(&buffer[..length], EncodedSizeLimit::Small) {
            Ok(head) if head.slot <= 1 && head.bytes <= SIDECAR_BYTES_MAX => self.cached_head = Some(head),
            Ok(_) | Err(_) => return Err(RbdError::Damaged(self.head_object.clone())),
        }
        Ok(self.cached_head)
    }

    fn clear_slot(&self, slot: u8) -> Result<(), RbdError> {
        let mut chunks = 0;
        while self.pool.read(&self.chunk_object(slot, chunks), &mut [0]).context("read a sidecar")?.is_some() {
            chunks += 1;
        }
        // From the end, so that a crash leaves no gap, behind which chunks would never be found.
        for index in (0..chunks).rev() {
            self.pool.remove(&self.chunk_object(slot, index)).context("remove a sidecar")?;
        }
        Ok(())
    }

    fn chunk_object(&self, slot: u8, index: usize) -> String {
        format!("{}.{slot}.{index}", self.head_object)
    }
}
