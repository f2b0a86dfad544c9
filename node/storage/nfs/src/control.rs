//! Everything about an open replica other than the reads and writes of its data.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pollux_disk::SidecarKind;
use tokio::{sync::Mutex, time::sleep};

use crate::{
    error::NfsError,
    metadata::{Extent, HEADER_OFFSETS, Header, KnownFiles, SIDECAR_BYTES_MAX},
    open_file::OpenFile,
    wire::status::NfsStatus,
};

/// The refusals of a release that meets the next gateway's takeover.
const SUPERSEDED: [NfsStatus; 5] = [
    NfsStatus::BADSESSION,
    NfsStatus::STALE_CLIENTID,
    NfsStatus::CLIENTID_BUSY,
    NfsStatus::EXPIRED,
    NfsStatus::BAD_STATEID,
];

/// The sidecars, the size and the session of an open replica. Dropping the future of a request ends the session.
#[derive(Debug)]
pub struct NfsControl {
    pub(crate) data: Arc<OpenFile>,
    pub(crate) size: Arc<AtomicU64>,
    pub(crate) metadata: OpenFile,
    /// It stays locked during each request about a sidecar.
    pub(crate) header: Mutex<Header>,
    pub(crate) lease: Duration,
}

impl NfsControl {
    /// Renews the session's lease, and returns once the session is lost. Poll it for as long as the replica is open.
    pub async fn keep_alive(&self) {
        let session = &self.data.session;
        while session.lost.run_until_cancelled(sleep(self.lease / 3)).await.is_some() {
            if session.call("renew the lease", &[]).await.is_err() {
                session.lost.cancel();
            }
        }
    }

    /// Ends the session here, so that all requests fail, also those that wait for the server.
    pub fn abort(&self) {
        self.data.session.lost.cancel();
    }

    /// Extends the replica to at least `size` bytes.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn grow(&self, size: u64) -> Result<(), NfsError> {
        if size > self.size.load(Ordering::Relaxed) {
            self.data.grow(size).await?;
            let mut header = self.header.lock().await;
            if let Some(files) = header.files.filter(|files| files.data_bytes < size) {
                let changed = Header { files: Some(KnownFiles { data_bytes: size, ..files }), ..*header };
                self.replace_header(&mut header, changed).await?;
            }
            self.size.fetch_max(size, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The whole content of a sidecar; `None` if it does not exist.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn read_sidecar(&self, sidecar: SidecarKind) -> Result<Option<Vec<u8>>, NfsError> {
        let header = self.header.lock().await;
        let Some(Extent { offset, bytes }) = header.extent(sidecar) else { return Ok(None) };
        let content = self.metadata.read(offset, bytes).await?.concat();
        if content.len() as u64 != bytes {
            return Err(self.damaged());
        }
        Ok(Some(content))
    }

    /// Overwrites a part of a sidecar durably. A crash may tear the write.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn write_sidecar(&self, sidecar: SidecarKind, offset: usize, data: Bytes) -> Result<(), NfsError> {
        let header = self.header.lock().await;
        let extent = header.extent(sidecar).filter(|extent| (offset + data.len()) as u64 <= extent.bytes);
        self.metadata.write(extent.ok_or_else(|| self.damaged())?.offset + offset as u64, data).await
    }

    /// Creates or replaces a sidecar durably. After a crash, either the old or the new one is complete.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn replace_sidecar(&self, sidecar: SidecarKind, data: Bytes) -> Result<(), NfsError> {
        if data.len() as u64 > SIDECAR_BYTES_MAX {
            return Err(NfsError::refused("store a sidecar", NfsStatus::FBIG));
        }
        let mut header = self.header.lock().await;
        let extent = header.free_extent(data.len() as u64);
        self.metadata.write(extent.offset, data).await?;
        self.set_extent(&mut header, sidecar, Some(extent)).await
    }

    /// Removes a sidecar, if it exists.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn remove_sidecar(&self, sidecar: SidecarKind) -> Result<(), NfsError> {
        let mut header = self.header.lock().await;
        let Some(Extent { offset, bytes }) = header.extent(sidecar) else { return Ok(()) };
        self.set_extent(&mut header, sidecar, None).await?;
        if bytes > 0 {
            // Its space is reused otherwise.
            let _ = self.metadata.deallocate(offset, bytes).await;
        }
        Ok(())
    }

    async fn set_extent(
        &self,
        header: &mut Header,
        sidecar: SidecarKind,
        extent: Option<Extent>,
    ) -> Result<(), NfsError> {
        let changed = header.with_extent(sidecar, extent);
        self.replace_header(header, changed).await
    }

    async fn replace_header(&self, header: &mut Header, changed: Header) -> Result<(), NfsError> {
        // After a failure nobody knows which header is stored, so no place is known to be free.
        let ends_session = self.data.session.lost.drop_guard_ref();
        write_header(&self.metadata, &changed).await?;
        ends_session.disarm();
        *header = changed;
        Ok(())
    }

    /// Closes the replica, so that other programs can write to its file at once. The next gateway does not need that.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn release(&self) -> Result<(), NfsError> {
        let _ends_session = self.data.session.lost.drop_guard_ref();
        let releasing = async {
            self.data.close().await?;
            self.metadata.close().await?;
            self.data.session.destroy().await
        };
        // The next gateway does not wait for this, and may have ended the session already.
        let is_over = |error: &NfsError| {
            *error == NfsError::SessionLost || error.status().is_some_and(|status| SUPERSEDED.contains(&status))
        };
        releasing.await.or_else(|error| if is_over(&error) { Ok(()) } else { Err(error) })
    }

    fn damaged(&self) -> NfsError {
        NfsError::Damaged(self.metadata.name.clone())
    }
}

pub(crate) async fn write_header(metadata: &OpenFile, header: &Header) -> Result<(), NfsError> {
    let block = Bytes::from(header.encode());
    for offset in HEADER_OFFSETS {
        metadata.write(offset, block.clone()).await?;
    }
    Ok(())
}
