//! Brings a disk from an earlier state to a later one.

use bytes::Bytes;
use pollux_disk::{Disk, Operation, perform};
use tokio::sync::watch;

use super::{
    label::Digest,
    read::Changes,
    scan::{CHUNK, Digester, chunk, cluster, data, is_zero},
};
use crate::{
    convert::{ConvertError, Progress},
    header::Refused,
    qcow2::CLUSTER,
    writeback::Writeback,
};

/// Most bytes that are made zeros at once.
const ZEROS_MAX: u64 = 1 << 30;

/// Applies an image of changes to `volume`, which holds the disk that they follow: [`is_result`] tells afterwards whether it did. At most
/// `data_max` bytes are written where there was no data.
///
/// # Errors
/// See [`ConvertError`].
pub async fn apply<D: Disk + ?Sized>(
    changes: &Changes,
    volume: &mut D,
    data_max: u64,
    progress: &watch::Sender<Progress>,
) -> Result<(), ConvertError> {
    let has = volume.size();
    if changes.size() > has {
        return Err(ConvertError::TooSmall { volume: has, image: changes.size() });
    }
    let (mut left, mut zeros) = (data_max, (0, 0));
    let mut writeback = Writeback::default();
    let mut clusters = changes.clusters();
    while let Some((offset, content)) = clusters.next().await? {
        let bytes = CLUSTER.min(has - offset);
        let Some(content) = content.map(|content| cut(content, bytes)).filter(|content| !is_zero(content)) else {
            if zeros.0 + zeros.1 != offset || zeros.1 >= ZEROS_MAX {
                clear(volume, zeros).await?;
                zeros = (offset, 0);
            }
            zeros.1 += bytes;
            continue;
        };
        if data(volume, offset, bytes).await?.is_none() {
            left = left.checked_sub(bytes).ok_or(ConvertError::TooMuch { max: data_max })?;
        }
        let durable = writeback.needs_sync(&content);
        perform(volume, Operation::Write { offset, data: content, durable }).await?;
        progress.send_modify(|now| {
            now.read_bytes += bytes;
            now.written_bytes += bytes;
        });
    }
    clear(volume, zeros).await?;
    perform(volume, Operation::Flush).await?;
    Ok(changes.unchanged()?)
}

/// Makes a range read as zeros.
async fn clear<D: Disk + ?Sized>(volume: &mut D, (offset, bytes): (u64, u64)) -> Result<(), ConvertError> {
    if bytes > 0 {
        let zeros = Operation::WriteZeroes { offset, bytes, may_punch: true, fast_only: false, durable: false };
        perform(volume, zeros).await?;
    }
    Ok(())
}

fn cut(content: Bytes, bytes: u64) -> Bytes {
    content.slice(..usize::try_from(bytes).unwrap_or(usize::MAX).min(content.len()))
}

/// Compares `volume`, to which `all` were applied in this order, with the disk from which the last of them was written.
///
/// # Errors
/// It is another disk: the first of them does not belong to the image to which it was applied, or a file is damaged.
pub async fn is_result<D: Disk + ?Sized>(
    volume: &mut D,
    all: &[Changes],
    progress: &watch::Sender<Progress>,
) -> Result<(), ConvertError> {
    let (Some(first), Some(last)) = (all.first(), all.last()) else { return Ok(()) };
    progress.send_modify(|now| (now.comparing, now.read_bytes) = (true, 0));
    if digest(volume, progress).await? == *last.after() {
        Ok(())
    } else {
        Err(first.refuse(Refused::NotItsBase { since: first.since().to_owned() }))
    }
}

async fn digest<D: Disk + ?Sized>(disk: &mut D, progress: &watch::Sender<Progress>) -> Result<Digest, ConvertError> {
    let size = disk.size();
    let (mut digester, mut at) = (Digester::new(), 0);
    while at < size {
        if let Some(chunk) = chunk(disk, size, at).await? {
            // It takes some milliseconds.
            let added = tokio::task::spawn_blocking(move || {
                for index in 0..CHUNK / CLUSTER {
                    let place = usize::try_from(index).unwrap_or_default();
                    digester.add(at + index * CLUSTER, cluster(Some(&chunk), place));
                }
                digester
            });
            digester =
                added.await.map_err(|error| ConvertError::Io { what: "computing the digest", source: error.into() })?;
        }
        at += CHUNK;
        progress.send_modify(|now| now.read_bytes = at.min(size));
    }
    Ok(digester.end())
}
