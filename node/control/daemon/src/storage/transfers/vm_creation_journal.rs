//! An on-disk journal of the volumes created for imports and new VMs, so that the next daemon can clean up unfinished
//! work.
//!
//! A volume is recorded before it is proposed, with the proposal's timestamp; name and timestamp identify it uniquely.
//! It may have been used since, so the next daemon deletes for good only volumes that no VM can have written to.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use pollux_api::{ApiError, ErrorKind};
use pollux_state::{
    UnixMs,
    id::{Generation, OpId, VolumeId},
    volume::Volume,
};
use pollux_state_dir::dir::{self, StateDir, StateDirError};
use serde::{Deserialize, Serialize};

use super::blocking;
use crate::{cluster_handle::ClusterHandle, deletion::Deletion, storage::delete_volumes};

/// File extension of journals.
const EXTENSION: &str = "json";
/// Generation of a new volume after its import: it was held, and released. A VM that runs with a volume raises it
/// further, whether or not there was an import.
const IMPORTED: Generation = Generation(2);

/// A VM that is being created, or a volume that is being imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct UnfinishedVmCreation {
    vm: String,
    /// Its new volumes, each with the time in the proposal that creates it.
    volumes: BTreeMap<String, UnixMs>,
    /// They have temporary names, and are of no use if the work is not finished.
    #[serde(default)]
    is_staged: bool,
}

/// The journal of one new VM, or of one import.
#[derive(Debug)]
pub(crate) struct VmCreationJournal {
    path: PathBuf,
    pending: UnfinishedVmCreation,
}

impl VmCreationJournal {
    /// Starts a journal. Nothing is written until a volume is [added](Self::add).
    pub(crate) fn new(dir: &StateDir, id: OpId, vm: &str) -> Self {
        let path = dir.creation_journals().join(id.to_string()).with_extension(EXTENSION);
        Self { path, pending: UnfinishedVmCreation { vm: vm.to_owned(), volumes: BTreeMap::new(), is_staged: false } }
    }

    /// Marks the volumes as staged: the next daemon moves them to the recycle bin, if they may have been used.
    pub(crate) fn staged(mut self) -> Self {
        self.pending.is_staged = true;
        self
    }

    /// Records a volume that is about to be proposed.
    pub(in crate::storage) async fn add(&mut self, volume: &str, proposed: UnixMs) -> Result<(), ApiError> {
        self.pending.volumes.insert(volume.to_owned(), proposed);
        let path = self.path.clone();
        let pending = self.pending.clone();
        blocking(move || write(&path, &pending)).await?.map_err(|error| {
            ApiError::internal(format!("the node's state directory cannot be written: {error}"))
                .hint("free space there, and repeat the command")
        })
    }

    /// Ends the journal with the result of its job. A failure deletes the created volumes, unless attached to a VM.
    pub(crate) async fn close<T>(self, cluster: &ClusterHandle, result: Result<T, ApiError>) -> Result<T, ApiError> {
        let is_done = match result.as_ref().err() {
            None => true,
            // After an unknown outcome a volume may still appear, so the next daemon checks again.
            Some(error) => {
                let all_deleted = self.delete(cluster, |_| Some(Deletion::Permanent)).await;
                all_deleted && error.kind != ErrorKind::Unknown
            }
        };
        if is_done {
            self.remove();
        }
        result
    }

    /// Deletes the unattached volumes for which `how` returns a deletion. `false`: some of these remain.
    async fn delete(&self, cluster: &ClusterHandle, how: impl Fn(&Volume) -> Option<Deletion>) -> bool {
        let state = cluster.applied();
        // A volume that has become part of an image is a finished result, although no VM has it.
        let is_leftover = |volume: &&Volume| self.covers(volume) && volume.image.is_none();
        let leftovers = state.volumes.values().filter(is_leftover);
        let deletions = Vec::from_iter(leftovers.filter_map(|volume| Some((volume.id, how(volume)?))));
        let mut all_deleted = true;
        for (volume, deletion) in deletions {
            all_deleted &= delete_volumes(cluster, &[volume], deletion).await.is_empty();
        }
        all_deleted
    }

    /// Deletes the journal once nothing is left to do.
    fn remove(self) {
        if let Err(error) = dir::ignore_not_found(pollux_qemu::in_place(|| fs::remove_file(&self.path))) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete a VM creation journal");
        }
    }

    /// The volumes that were created so far.
    pub(crate) fn volumes(&self, state: &pollux_state::ClusterState) -> Vec<VolumeId> {
        let named = self.pending.volumes.keys().filter_map(|name| state.volume_named(name));
        named.filter(|volume| self.covers(volume)).map(|volume| volume.id).collect()
    }

    /// The name alone is not enough: somebody else may have created a volume of that name since.
    fn covers(&self, volume: &Volume) -> bool {
        self.pending.volumes.get(&volume.name) == Some(&volume.created_at)
    }

    /// How the next daemon deletes a volume, which somebody may have used since the crash. `None`: it stays.
    fn deletion_after_crash(&self, volume: &Volume) -> Option<Deletion> {
        if volume.import_incomplete || volume.generation <= IMPORTED {
            return Some(Deletion::Permanent);
        }
        self.pending.is_staged.then_some(Deletion::Recycled)
    }
}

fn write(path: &Path, pending: &UnfinishedVmCreation) -> Result<(), StateDirError> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(|source| dir::io_error(dir, source))?;
    }
    dir::write_json(path, pending)
}

/// Reads the journals of earlier daemons. Must run before this one creates anything.
pub(crate) fn load_leftovers(dir: &StateDir) -> Vec<VmCreationJournal> {
    let found = match fs::read_dir(dir.creation_journals()) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            tracing::warn!(%error, "cannot list the VM creation journals of an earlier daemon");
            return Vec::new();
        }
    };

    let journals = found
        .flatten()
        .map(|file| file.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION));
    let read = |path: PathBuf| match dir::read_json(&path) {
        Ok(pending) => Some(VmCreationJournal { path, pending }),
        Err(error) => {
            tracing::warn!(%error, "cannot read a VM creation journal, so its volumes may be left behind");
            None
        }
    };
    journals.filter_map(read).collect()
}

/// Deletes the volumes of VMs that earlier daemons did not finish creating. The applied state must be current.
pub(crate) async fn clean_up(cluster: &ClusterHandle, journals: Vec<VmCreationJournal>) {
    for journal in journals {
        let vm = &journal.pending.vm;
        if journal.delete(cluster, |volume| journal.deletion_after_crash(volume)).await {
            tracing::info!(name = vm, "the previous daemon exited while it created volumes; unused ones are deleted");
            journal.remove();
        } else {
            tracing::warn!(name = vm, "volumes remain from work that was never finished; retrying at the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;

    use super::*;

    #[tokio::test]
    async fn journal_covers_only_its_own_volumes() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = StateDir::create(&temporary.path().join("state")).unwrap();
        assert!(load_leftovers(&dir).is_empty(), "nothing was ever made");

        let mut journal = VmCreationJournal::new(&dir, OpId([7; 16]), "web");
        assert!(load_leftovers(&dir).is_empty(), "nothing is being made");
        journal.add("web", 1000).await.unwrap();
        journal.add("web-seed", 1001).await.unwrap();
        fs::write(dir.creation_journals().join("half.new"), "{").unwrap();

        let found = load_leftovers(&dir);
        let [found] = &found[..] else { panic!("{found:?}") };
        let made =
            |name: &str, created_at| found.covers(&Volume { name: name.into(), created_at, ..volume(&[1], &[1]) });
        assert!(made("web", 1000) && made("web-seed", 1001));
        assert!(!made("web", 1001), "somebody else's, of the same name");
        assert!(!made("data", 1000));

        journal.remove();
        assert!(load_leftovers(&dir).is_empty());
    }

    #[test]
    fn used_volume_is_never_deleted_for_good() {
        let temporary = tempfile::tempdir().unwrap();
        let journal = VmCreationJournal::new(&StateDir::open(temporary.path()), OpId([7; 16]), "web");
        let at = |generation, import_incomplete| Volume {
            generation: Generation(generation),
            import_incomplete,
            ..volume(&[1], &[1])
        };
        assert_eq!(journal.deletion_after_crash(&at(0, false)), Some(Deletion::Permanent), "created");
        assert_eq!(journal.deletion_after_crash(&at(1, true)), Some(Deletion::Permanent), "half an import");
        assert_eq!(journal.deletion_after_crash(&at(2, false)), Some(Deletion::Permanent), "imported");
        // The VM was created after all, ran, and was deleted without its volumes.
        assert_eq!(journal.deletion_after_crash(&at(3, false)), None);
        assert_eq!(journal.staged().deletion_after_crash(&at(3, false)), Some(Deletion::Recycled));
    }
}
