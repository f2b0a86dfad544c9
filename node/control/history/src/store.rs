//! The usage that one host keeps: the last minute in memory, and the rest in a directory of ring files.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use pollux_wire::id::{NodeId, VmId};
use serde::{Deserialize, Serialize};

use crate::{
    mean::{Resolution, UsageMean},
    ring_file,
};

/// The most files of one host: 366 MiB. Those that were written longest ago give way.
const FILES_MAX: usize = 2_048;
/// A file that has not been written for this long has nothing left to show.
const RETENTION: Duration = Duration::from_hours(31 * 24);
/// Nothing is written with less free space than this, which belongs to the Raft log on the same file system.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// The most minutes that wait in memory, which matters only while the disk hangs.
const UNSAVED_MAX: usize = 8 * FILES_MAX;

/// The owner of a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HistorySubject {
    Host(NodeId),
    Vm(VmId),
}

impl HistorySubject {
    fn file_in(self, dir: &Path) -> PathBuf {
        match self {
            Self::Host(node) => dir.join(format!("host-{}", node.0)),
            Self::Vm(vm) => dir.join(format!("vm-{}", vm.0)),
        }
    }
}

/// The usage history on one host.
#[derive(Debug)]
pub struct HistoryStore {
    /// Locked during file I/O, so that a disk that hangs costs one thread. Lock order: this, then `unsaved`.
    dir: Arc<tokio::sync::Mutex<PathBuf>>,
    /// By the start of their minute.
    unsaved: Mutex<BTreeMap<(HistorySubject, u64), UsageMean>>,
}

impl HistoryStore {
    /// The store in `dir`, which the first [`Self::save`] creates.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir: Arc::new(tokio::sync::Mutex::new(dir)), unsaved: Mutex::default() }
    }

    /// Adds samples of this host or of another, in memory.
    pub fn add(&self, samples: &[(HistorySubject, UsageMean)]) {
        let mut unsaved = self.unsaved.lock();
        for (subject, sample) in samples.iter().filter(|(_, sample)| sample.is_valid()) {
            let at = Resolution::Minute.period_of(sample.at);
            if let Some(minute) = unsaved.get_mut(&(*subject, at)) {
                minute.add(sample);
            } else if unsaved.len() < UNSAVED_MAX {
                unsaved.insert((*subject, at), UsageMean { at, ..*sample });
            }
        }
    }

    /// Moves what is in memory to the files, and deletes old ones. It does not flush them, which would delay the Raft
    /// log: other hosts have copies.
    ///
    /// # Errors
    /// The file system has failed, or is nearly full. The samples are then lost on this host.
    pub async fn save(&self) -> io::Result<()> {
        let dir = self.dir.clone().lock_owned().await;
        let mut by_subject = BTreeMap::<HistorySubject, Vec<UsageMean>>::new();
        let unsaved = std::mem::take(&mut *self.unsaved.lock());
        for ((subject, _), minute) in unsaved {
            by_subject.entry(subject).or_default().push(minute);
        }
        tokio::task::spawn_blocking(move || write_files(&dir, &by_subject)).await?
    }

    /// The periods of a VM or host that start at `since` or later, oldest first.
    ///
    /// # Errors
    /// Its file cannot be read.
    pub async fn read(
        &self,
        subject: HistorySubject,
        resolution: Resolution,
        since: u64,
    ) -> io::Result<Vec<UsageMean>> {
        let dir = self.dir.clone().lock_owned().await;
        let unsaved: Vec<UsageMean> =
            self.unsaved.lock().range((subject, 0)..=(subject, u64::MAX)).map(|(_, minute)| *minute).collect();
        let saved = tokio::task::spawn_blocking(move || ring_file::read(&subject.file_in(&dir), resolution)).await??;

        let mut periods = BTreeMap::<u64, UsageMean>::new();
        for mean in saved.into_iter().chain(unsaved) {
            let at = resolution.period_of(mean.at);
            periods.entry(at).and_modify(|period| period.add(&mean)).or_insert(UsageMean { at, ..mean });
        }
        Ok(periods.split_off(&since).into_values().collect())
    }
}

fn write_files(dir: &Path, by_subject: &BTreeMap<HistorySubject, Vec<UsageMean>>) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let written = check_free_space(dir).and_then(|()| {
        // One file that fails must not cost the others their minute.
        let results = by_subject.iter().map(|(subject, minutes)| ring_file::add(&subject.file_in(dir), minutes));
        results.fold(Ok(()), Result::and)
    });
    let deleted = delete_old_files(dir, FILES_MAX);
    written.and(deleted)
}

fn check_free_space(dir: &Path) -> io::Result<()> {
    let space = rustix::fs::statvfs(dir)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
        let message = format!("its file system has less than {} MiB free", FREE_BYTES_MIN >> 20);
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

fn delete_old_files(dir: &Path, files_max: usize) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        files.push((entry.metadata()?.modified()?, entry.path()));
    }
    files.sort_by_key(|(modified, _)| Reverse(*modified));

    for (rank, (modified, path)) in files.iter().enumerate() {
        let has_expired = modified.elapsed().is_ok_and(|age| age > RETENTION);
        if has_expired || rank >= files_max {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use pollux_api::ResourceUsageSample;

    use super::*;

    const WEB: HistorySubject = HistorySubject::Vm(VmId(1));

    fn sample(at: u64, cpu_percent: f64) -> (HistorySubject, UsageMean) {
        (WEB, UsageMean::of_sample(&ResourceUsageSample { at, cpu_percent, ..ResourceUsageSample::default() }, 5.0))
    }

    async fn cpu(store: &HistoryStore, resolution: Resolution, since: u64) -> Vec<(u64, f64)> {
        let means = store.read(WEB, resolution, since).await.unwrap();
        means.iter().map(|mean| (mean.at, mean.to_sample(0).cpu_percent)).collect()
    }

    #[tokio::test]
    async fn a_period_continues_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = HistoryStore::new(dir.path().join("history"));
        first.add(&[sample(5_000, 10.0), sample(65_000, 20.0)]);
        first.save().await.unwrap();

        let second = HistoryStore::new(dir.path().join("history"));
        second.add(&[sample(70_000, 60.0)]);
        for _before_and_after_saving in 0..2 {
            assert_eq!(cpu(&second, Resolution::Minute, 0).await, [(0, 10.0), (60_000, 40.0)]);
            assert_eq!(cpu(&second, Resolution::Minute, 1).await, [(60_000, 40.0)]);
            assert_eq!(cpu(&second, Resolution::HalfHour, 0).await, [(0, 30.0)]);
            second.save().await.unwrap();
        }
        assert_eq!(second.read(HistorySubject::Host(NodeId(1)), Resolution::Minute, 0).await.unwrap(), []);
    }

    #[test]
    fn expired_files_and_the_oldest_beyond_the_limit_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for days in [0, 1, 30, 32] {
            let file = fs::File::create(dir.path().join(days.to_string())).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_hours(days * 24)).unwrap();
        }
        let left = || ["0", "1", "30", "32"].map(|name| dir.path().join(name).exists());

        delete_old_files(dir.path(), 4).unwrap();
        assert_eq!(left(), [true, true, true, false]);
        delete_old_files(dir.path(), 2).unwrap();
        assert_eq!(left(), [true, true, false, false]);
    }
}
