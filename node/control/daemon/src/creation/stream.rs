//! Fills new volumes with the disks that a client reads and sends (ADR 0058).
//!
//! ```text
//!   await the client's stream -> for each disk: create and hold a volume, write -> read all back -> release them
//! ```

use std::time::Duration;

use futures::TryFutureExt as _;
use pollux_api::{ApiError, ErrorCode};
use pollux_image::{DiskDigest, DiskStreamError, ImageConvertProgress, receive_disk, verify_received};
use pollux_pools::HeldIdleVolume;
use tokio::{sync::watch, time::timeout};
use tokio_util::io::StreamReader;

use super::{CreationJob, NewVolume};
use crate::{
    api_errors::hold_error,
    jobs::ContentStream,
    services::CreationService,
    storage::{
        transfers::{COPYING, convert_error},
        vm_creation_journal::VmCreationJournal,
    },
};

/// Time for the client to begin sending.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

impl CreationJob {
    /// Waits for the request in which the client sends its disks.
    pub(super) async fn wait_for_content(&mut self) -> Result<ContentStream, ApiError> {
        let no_disks = || ApiError::new(ErrorCode::UploadIncomplete, "the client sent no disks");
        let request = self.content.take().ok_or_else(no_disks)?;
        let Ok(Ok(content)) = timeout(CONNECT_TIMEOUT, request).await else { return Err(no_disks()) };
        Ok(content)
    }
}

impl CreationService {
    /// Creates a volume for each disk in the client's stream, writes it, and verifies it by reading it back. Each of
    /// `volumes` comes with the size of its disk.
    pub(super) async fn receive_disks(
        &self,
        (content, response): ContentStream,
        volumes: &[(&NewVolume, u64)],
        job: &CreationJob,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        let mut stream = StreamReader::new(content);
        let mut held = Vec::<(HeldIdleVolume, DiskDigest)>::new();
        let progress = watch::Sender::new(ImageConvertProgress::default());
        let writing = async {
            for &(volume, disk_bytes) in volumes {
                let id = self.create_empty(volume, journal).await?;
                // The client does not know how much of a thin disk is data, so nothing can be reserved.
                let data_max = self.volumes.data_max(id).await;
                let mut hold = self.hold_new_volume(id).await?;
                let receiving = receive_disk(&mut stream, (hold.disk(), disk_bytes), data_max, &progress);
                let digest = self.volumes.while_room_lasts(id, receiving.map_err(stream_error)).await;
                // The volume must be released even if its transfer has failed.
                held.push((hold, digest.as_ref().copied().unwrap_or_default()));
                digest?;
            }
            Ok(())
        };
        let mut result = job.report(&progress, COPYING, writing).await;
        // The client may be gone.
        let _ = response.send(result.clone());

        // Each volume is read back and compared with the digest of what was received.
        progress.send_modify(|now| {
            now.comparing = true;
            now.read_bytes = 0;
        });
        for (mut hold, digest) in held {
            if result.is_ok() {
                let verifying = verify_received(hold.disk(), digest, &progress);
                result = job.report(&progress, COPYING, verifying).await.map_err(convert_error);
            }
            // After a failure, the release leaves the volume marked as incomplete, so that no VM gets it.
            let released = hold.release(result.is_ok()).await.map_err(hold_error);
            result = result.and(released);
        }
        result
    }
}

fn stream_error(error: DiskStreamError) -> ApiError {
    match error {
        DiskStreamError::Interrupted(_) => {
            ApiError::new(ErrorCode::UploadIncomplete, error.to_string()).hint("import it again")
        }
        DiskStreamError::Malformed => ApiError::invalid(error.to_string()),
        DiskStreamError::Volume(error) => convert_error(error),
    }
}
