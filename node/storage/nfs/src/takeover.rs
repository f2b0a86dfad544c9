//! NFS's side of a takeover (safety rule 39).

use std::sync::{Arc, atomic::AtomicU64};

use pollux_gateway::{GatewayClaim, SessionStorage, SessionTakeoverError, take_over_session};

use crate::{
    client::{NfsClient, data_file, metadata_file},
    control::{NfsControl, write_header},
    directory::Directory,
    error::NfsError,
    metadata::{Header, KnownFiles, SIDECARS_OFFSET, StoredHeader},
    open_file::OpenFile,
    replica::NfsReplica,
    wire::operation::Deny,
};

/// The replica that a gateway opens.
#[derive(Debug, Clone, Copy)]
pub struct NfsOpenRequest<'a> {
    /// The name of its files without their extensions, and of its client. No other replica on the server may have it.
    pub name: &'a str,
    pub claim: GatewayClaim,
    /// Its file is extended to this size, in bytes.
    pub size: u64,
    /// True if the file is to be created in case it is missing.
    pub creates: bool,
}

struct ReplicaTakeover<'a> {
    client: &'a NfsClient,
    /// In this host's session.
    directory: Directory,
    request: NfsOpenRequest<'a>,
}

/// The files in the replica's session.
struct ReplicaFiles {
    data: OpenFile,
    metadata: OpenFile,
    found: KnownFiles,
    header: Header,
    /// True if the file has two copies of `header`.
    is_stored: bool,
}

impl NfsClient {
    /// Becomes the gateway of a replica. No earlier gateway can change what is read or written from here on.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn open(&self, request: NfsOpenRequest<'_>) -> Result<(NfsReplica, NfsControl), NfsError> {
        let takeover = ReplicaTakeover { client: self, directory: self.directory().await?, request };
        let files = take_over_session(&takeover, request.claim).await.map_err(|error| match error {
            SessionTakeoverError::Superseded(claim) => NfsError::Superseded(claim),
            SessionTakeoverError::Storage(error) => error,
        })?;

        let control = NfsControl {
            data: Arc::new(files.data),
            size: Arc::new(AtomicU64::new(0)),
            metadata: files.metadata,
            header: files.header.into(),
            lease: takeover.directory.lease,
        };
        control.grow(request.size).await?;
        // NFS-Ganesha before version 5 ends a session without waiting for its DEALLOCATE in progress (ADR 0081).
        if let Err(error) = control.data.rewrite_byte(request.size.saturating_sub(1)).await
            && !error.is_pool_full()
        {
            return Err(error);
        }
        Ok((NfsReplica::new(Arc::clone(&control.data), Arc::clone(&control.size)), control))
    }
}

impl SessionStorage for ReplicaTakeover<'_> {
    type Session = ReplicaFiles;
    type Error = NfsError;

    async fn peek_claim(&self) -> Option<GatewayClaim> {
        let metadata = self.directory.peek(&metadata_file(self.request.name)).await.ok()?;
        let StoredHeader::Present { header, .. } = read_header(&metadata).await.ok()? else { return None };
        Some(header.claim)
    }

    async fn replace_session(&self) -> Result<ReplicaFiles, NfsError> {
        let NfsOpenRequest { name, claim, creates, .. } = self.request;
        let directory = self.directory.in_session(self.client.replica_session(name).await?);
        // This keeps other programs out. Gateways do not rely on it, since it ends with a lease.
        let deny = if self.client.access.is_unfenced { Deny::Nothing } else { Deny::Writing };
        let data_name = data_file(name);
        let metadata_name = metadata_file(name);

        let data = directory.reclaim(&data_name, deny).await;
        let metadata = if data.is_some() { directory.reclaim(&metadata_name, deny).await } else { None };
        directory.session.finish_reclaiming().await?;
        let data = match data {
            Some(reclaimed) => reclaimed,
            None => directory.open(&data_name, creates, deny).await?,
        };
        let metadata = match metadata {
            Some(reclaimed) => reclaimed,
            None => directory.open(&metadata_name, true, deny).await?,
        };
        let (of_data, of_metadata) = tokio::join!(data.size_and_id(), metadata.size_and_id());
        let (data_bytes, data_id) = of_data?;
        let (_, metadata_id) = of_metadata?;
        let found = KnownFiles { data_bytes, data_id, metadata_id };
        Ok(ReplicaFiles { data, metadata, found, header: Header::new(claim), is_stored: false })
    }

    async fn read_claim(&self, files: &mut ReplicaFiles) -> Result<Option<GatewayClaim>, NfsError> {
        match read_header(&files.metadata).await? {
            StoredHeader::Missing => Ok(None),
            StoredHeader::Damaged => Err(NfsError::Damaged(files.metadata.name.clone())),
            StoredHeader::Present { header, has_equal_copy } => {
                files.header = header;
                files.is_stored = has_equal_copy;
                Ok(Some(header.claim))
            }
        }
    }

    async fn write_claim(&self, files: &mut ReplicaFiles, claim: GatewayClaim) -> Result<(), NfsError> {
        if let Some(change) = files.header.files.and_then(|known| known.change_to(files.found)) {
            return Err(NfsError::ForeignChange { replica: self.request.name.to_owned(), change });
        }
        let header = Header { claim, files: Some(files.found), ..files.header };
        // A full server may refuse even to overwrite a block, and a gateway should be able to reconnect to it.
        if files.is_stored && files.header == header {
            return Ok(());
        }
        files.header = header;
        write_header(&files.metadata, &files.header).await
    }
}

async fn read_header(metadata: &OpenFile) -> Result<StoredHeader, NfsError> {
    Ok(StoredHeader::decode(&metadata.read(0, SIDECARS_OFFSET).await?.concat()))
}
