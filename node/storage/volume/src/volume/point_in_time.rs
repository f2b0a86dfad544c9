//! The content of a volume at one moment, for a backup or a clone, while the guest goes on writing (safety rules 31
//! and 32).
//!
//! A write to a chunk that the backup has not read waits at a [barrier](super::barrier) until a read of the old data is
//! queued. That data goes to a local scratch file, so the guest never waits for the backup's destination.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pollux_disk::ReadSegment;
use pollux_mirror::{ChangeId, MirrorInput, VolumeChunkSet};
use tokio::sync::watch;

use super::{
    Volume, VolumeHandle,
    barrier::{BarrierError, BarrierHandle, BarrierPurpose, InstalledBarrier, QueuedIo},
    handle::VolumeControlRequest,
};

/// Reads of old data that may be on their way to the scratch file. Each has 1 MiB at most.
const SAVES_MAX: usize = 32;

/// The parameters of a [`PointInTime`].
#[derive(Debug, Clone)]
pub struct PointInTimeRequest {
    /// The name under which later changes are tracked. The target's other bitmaps are dropped, but for `base`.
    pub id: ChangeId,
    /// The earlier moment that the target has.
    pub base: Option<ChangeId>,
    /// All targets that exist. The bitmaps of others are dropped.
    pub targets: BTreeSet<u64>,
    /// Changes are widened to units of this many bytes.
    pub unit_bytes: u64,
    /// The chunks that will be read even if they have not changed.
    pub extra_chunks: VolumeChunkSet,
}

/// A place for the old data of one volume.
#[derive(Debug)]
pub struct ScratchFile {
    /// `None` only while it is dropped.
    file: Option<File>,
    room: Arc<AtomicU64>,
}

impl ScratchFile {
    /// `file` is empty, sparse and of the volume's size. `room` is the number of bytes that may still be written, to
    /// this file and others.
    #[must_use]
    pub fn new(file: File, room: Arc<AtomicU64>) -> Self {
        Self { file: Some(file), room }
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("it is not dropped")
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        // Closing it frees its blocks, which can take seconds.
        let file = self.file.take();
        // If no thread can be started, the closure is dropped and the file is closed here.
        let _ = std::thread::Builder::new().name("close-scratch".into()).spawn(move || drop(file));
    }
}

/// The changed part of a volume as it was. Dropping it frees the guest's writes.
#[derive(Debug)]
pub struct PointInTime {
    barrier: BarrierHandle,
    changed: VolumeChunkSet,
    scratch: Arc<ScratchFile>,
    saved: watch::Sender<VolumeChunkSet>,
}

/// The reason why the old content of a volume cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum PointInTimeError {
    #[error(transparent)]
    Barrier(#[from] BarrierError),
    #[error("the data that the guest overwrites during the backup does not fit into the host's pools")]
    ScratchFull,
    #[error("cannot save the data that the guest overwrites during the backup")]
    Scratch(#[from] io::Error),
}

impl VolumeHandle {
    /// Fixes the volume's present content. Every node must have level 7. `None`: the volume is no longer in use, is
    /// being handed over, or is being restored.
    pub async fn point_in_time(&self, request: PointInTimeRequest, scratch: ScratchFile) -> Option<PointInTime> {
        self.request_point_in_time(Some(Box::new(request)), scratch).await
    }

    /// Fixes all of the volume's present content, without affecting its changed block bitmaps. `None`: as above, or a
    /// backup or another clone is reading the volume. A backup that begins later ends it.
    pub async fn full_point_in_time(&self, scratch: ScratchFile) -> Option<PointInTime> {
        self.request_point_in_time(None, scratch).await
    }

    async fn request_point_in_time(
        &self,
        request: Option<Box<PointInTimeRequest>>,
        scratch: ScratchFile,
    ) -> Option<PointInTime> {
        let (changed, barrier) = self.call(|reply| VolumeControlRequest::PointInTime { request, reply }).await??;
        let barrier = BarrierHandle::new(self.clone(), barrier);
        let saved = watch::Sender::default();
        Some(PointInTime { barrier, changed, scratch: Arc::new(scratch), saved })
    }
}

impl PointInTime {
    /// The chunks that may have changed since the base: all of them if that is not tracked.
    #[must_use]
    pub fn changed(&self) -> &VolumeChunkSet {
        &self.changed
    }

    /// Saves old data for the guest's writes. It has to run for as long as anything is read, and returns only an
    /// error.
    pub async fn preserve(&self) -> PointInTimeError {
        let mut blocked = self.barrier.blocked();
        let mut saves = FuturesUnordered::new();
        loop {
            let next = blocked.borrow_and_update().first().map(|request| request.first_closed.clone());
            if let Some(range) = next
                && saves.len() < SAVES_MAX
            {
                // Queueing the read opens the range, so the write continues before the old data is saved.
                match self.barrier.queue_read(range.clone()).await {
                    Ok(read) => saves.push(self.save(range.start, read)),
                    Err(error) => return error.into(),
                }
                continue;
            }

            tokio::select! {
                Some(saved) = saves.next() => if let Err(error) = saved { return error },
                changed = blocked.changed() => if changed.is_err() { return self.barrier.end_reason().await.into() },
            }
        }
    }

    async fn save(&self, mut offset: u64, read: QueuedIo) -> Result<(), PointInTimeError> {
        // Only these chunks have their old content, but the rest was read before and is never used again.
        let chunks = read.was_closed.clone();
        let segments = read.finish().await?;

        let bytes = ReadSegment::data_bytes(&segments);
        let take = |room: u64| room.checked_sub(bytes);
        if self.scratch.room.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
            return Err(PointInTimeError::ScratchFull);
        }

        // Holes need no write: the scratch file is sparse.
        if bytes > 0 {
            let scratch = self.scratch.clone();
            blocking(move || {
                for segment in segments {
                    if let ReadSegment::Data(data) = &segment {
                        scratch.file().write_all_at(data, offset)?;
                    }
                    offset += u64::from(segment.bytes());
                }
                Ok(())
            })
            .await?;
        }
        self.saved.send_modify(|saved| saved.union(&chunks));
        Ok(())
    }

    /// Reads chunks that have changed, or were requested in addition. Each can be read once.
    ///
    /// # Errors
    /// See [`PointInTimeError`]. The content is then lost.
    pub async fn read(&self, range: Range<u64>) -> Result<Vec<ReadSegment>, PointInTimeError> {
        let read = self.barrier.queue_read(range.clone()).await?;
        // Chunks that were already open have been read by `preserve`, and the guest may have overwritten them.
        let overwritten = VolumeChunkSet::covering(&range).without(&read.was_closed);
        let segments = read.finish().await?;
        if overwritten.is_empty() {
            return Ok(segments);
        }

        // Their old data may still be on its way to the scratch file. The wait cannot fail: `self` has the sender.
        let _ = self.saved.subscribe().wait_for(|saved| overwritten.without(saved).is_empty()).await;
        let scratch = self.scratch.clone();
        let content = blocking(move || {
            let mut content = ReadSegment::concat(&segments);
            let index = |at: u64| usize::try_from(at.min(range.end) - range.start).map_err(io::Error::other);
            for run in overwritten.runs(range.end - range.start) {
                scratch.file().read_exact_at(&mut content[index(run.start)?..index(run.end)?], run.start)?;
            }
            Ok(content)
        });
        Ok(vec![ReadSegment::Data(content.await?.into())])
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

impl Volume {
    /// Closes all chunks to writes, unless that would take the barrier from somebody else.
    pub(super) fn begin_full_point_in_time(&mut self) -> Option<(VolumeChunkSet, InstalledBarrier)> {
        if self.is_closed_to_new_work() || self.is_restoring() || self.is_being_backed_up() {
            return None;
        }
        let all = VolumeChunkSet::covering(&(0..self.size));
        self.tick_soon();
        Some((all.clone(), self.install_barrier(BarrierPurpose::Backup, all)))
    }

    /// Starts a new bitmap, and closes the chunks that the backup will read to writes. Returns the changes since the
    /// base.
    pub(super) fn begin_point_in_time(
        &mut self,
        PointInTimeRequest { id, base, targets, unit_bytes, mut extra_chunks }: PointInTimeRequest,
    ) -> Option<(VolumeChunkSet, InstalledBarrier)> {
        // A volume has one barrier. Replacing that of a restore would expose missing data (safety rule 33).
        if self.is_closed_to_new_work() || self.is_restoring() {
            return None;
        }

        // This target needs only the bitmap of its base. Other targets keep theirs for as long as they exist.
        let is_kept = |tracked: &ChangeId| {
            Some(*tracked) == base || (tracked.target != id.target && targets.contains(&tracked.target))
        };
        let kept = self.mirror.changes().iter().map(|(tracked, _)| tracked).filter(is_kept).collect();
        self.apply(MirrorInput::RetainChanges(kept));
        self.apply(MirrorInput::TrackChanges(id));

        let mut changed = match base.and_then(|base| self.mirror.changes().since(base)) {
            Some(chunks) => chunks.aligned(unit_bytes),
            // Without a bitmap, the whole volume is read (safety rule 31).
            None => VolumeChunkSet::covering(&(0..self.size)),
        };
        changed.clip(self.size);

        // Only a tick notices a replica that does not answer.
        self.tick_soon();
        extra_chunks.union(&changed);
        let barrier = self.install_barrier(BarrierPurpose::Backup, extra_chunks);
        Some((changed, barrier))
    }
}
