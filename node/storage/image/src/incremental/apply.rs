//! Applies incremental images to a disk.

use bytes::Bytes;
use pollux_disk::{BlockBackend, DiskOp, perform};
use tokio::sync::watch;

use super::{
    disk_digest::{CHUNK, DiskHasher, cluster, is_zero, read_chunk, read_data},
    metadata::Digest,
    read::IncrementalImage,
};
use crate::{
    convert::{ImageConvertError, ImageConvertProgress},
    header::ImageRefusal,
    qcow2::CLUSTER,
    writeback_limit::WritebackLimiter,
};

/// Maximum number of bytes zeroed in one operation.
const ZEROS_MAX: u64 = 1 << 30;

/// Applies an incremental image to `volume`, which must hold its base; [`verify_restore`] checks that afterwards. At
/// most `data_max` bytes are newly allocated.
///
/// # Errors
/// See [`ImageConvertError`].
pub async fn apply<D: BlockBackend + ?Sized>(
    changes: &IncrementalImage,
    volume: &mut D,
    data_max: u64,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<(), ImageConvertError> {
    let volume_size = volume.size();
    if changes.size() > volume_size {
        return Err(ImageConvertError::TooSmall { volume: volume_size, image: changes.size() });
    }

    let mut left = data_max;
    let mut zeros = ZeroRun { offset: 0, bytes: 0 };
    let mut writeback = WritebackLimiter::default();
    let mut clusters = changes.clusters();
    while let Some((offset, content)) = clusters.next().await? {
        let bytes = CLUSTER.min(volume_size - offset);
        let content = content.map(|content| truncate(content, bytes));
        let Some(content) = content.filter(|content| !is_zero(content)) else {
            let is_adjacent = zeros.offset + zeros.bytes == offset;
            if !is_adjacent || zeros.bytes >= ZEROS_MAX {
                zero_range(volume, zeros).await?;
                zeros = ZeroRun { offset, bytes: 0 };
            }
            zeros.bytes += bytes;
            continue;
        };

        // Only a write into a hole allocates space.
        if read_data(volume, offset, bytes).await?.is_none() {
            left = left.checked_sub(bytes).ok_or(ImageConvertError::TooMuchData { max: data_max })?;
        }
        let durable = writeback.needs_sync(&content);
        perform(volume, DiskOp::Write { offset, data: content, durable }).await?;
        progress.send_modify(|now| {
            now.read_bytes += bytes;
            now.written_bytes += bytes;
        });
    }

    zero_range(volume, zeros).await?;
    perform(volume, DiskOp::Flush).await?;
    Ok(changes.check_unchanged()?)
}

/// Adjacent clusters of zeros, which are collected for one operation.
#[derive(Clone, Copy)]
struct ZeroRun {
    offset: u64,
    bytes: u64,
}

/// Makes a range read as zeros.
async fn zero_range<D: BlockBackend + ?Sized>(
    volume: &mut D,
    ZeroRun { offset, bytes }: ZeroRun,
) -> Result<(), ImageConvertError> {
    if bytes > 0 {
        let zeros = DiskOp::WriteZeroes { offset, bytes, may_punch: true, fast_only: false, durable: false };
        perform(volume, zeros).await?;
    }
    Ok(())
}

fn truncate(content: Bytes, bytes: u64) -> Bytes {
    content.slice(..usize::try_from(bytes).unwrap_or(usize::MAX).min(content.len()))
}

/// Compares `volume`, to which `all` were applied in this order, with the disk from which the last of them was written.
///
/// # Errors
/// It is another disk: the first of them does not belong to the image to which it was applied, or a file is damaged.
pub async fn verify_restore<D: BlockBackend + ?Sized>(
    volume: &mut D,
    all: &[IncrementalImage],
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<(), ImageConvertError> {
    let Some(first) = all.first() else { return Ok(()) };
    let last = all.last().unwrap_or(first);
    progress.send_modify(ImageConvertProgress::begin_comparing);
    if digest(volume, progress).await? == *last.after() {
        Ok(())
    } else {
        Err(first.refuse(ImageRefusal::WrongBase { since: first.since().to_owned() }))
    }
}

async fn digest<D: BlockBackend + ?Sized>(
    disk: &mut D,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<Digest, ImageConvertError> {
    let size = disk.size();
    let mut digester = DiskHasher::new();
    let mut at = 0;
    while at < size {
        if let Some(chunk) = read_chunk(disk, size, at).await? {
            // Hashing a chunk takes some milliseconds, which is too long for the runtime's threads.
            let added = pollux_panics::spawn_blocking(move || {
                for index in 0..CHUNK / CLUSTER {
                    let slot = usize::try_from(index).unwrap_or_default();
                    digester.add(at + index * CLUSTER, cluster(Some(&chunk), slot));
                }
                digester
            });
            digester = added.await.map_err(ImageConvertError::io("computing the digest"))?;
        }
        at += CHUNK;
        progress.send_modify(|now| now.read_bytes = at.min(size));
    }
    Ok(digester.finish())
}
