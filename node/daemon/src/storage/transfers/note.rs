//! Notes on disk of what this daemon makes for new VMs. By them the next daemon of this node deletes what this one could not finish.
//!
//! A volume is written down before it is proposed, with the time in the proposal: no other volume has both its name and that time.
//! Long after that somebody may have used it, and its data is theirs: the next daemon deletes only what no VM can have written to.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use pollux_api::ApiError;
use pollux_home::dir::{self, Dir, DirError};
use pollux_state::{
    UnixMs,
    id::{Generation, OpId, VolumeId},
    volume::Volume,
};
use serde::{Deserialize, Serialize};

use super::{super::forget, blocking};
use crate::daemon::Daemon;

/// Ending of the names of notes.
const ENDING: &str = "json";
/// Generation of a new volume after its import: it was held, and released. A VM that runs with a volume raises it further, whether or not there
/// was an import.
const IMPORTED: Generation = Generation(2);

/// A new VM in the making.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Making {
    vm: String,
    /// Its new volumes, each with the time in the proposal that creates it.
    volumes: BTreeMap<String, UnixMs>,
}

/// A note about one new VM.
#[derive(Debug)]
pub(crate) struct Note {
    path: PathBuf,
    making: Making,
}

impl Note {
    /// Begins a note about a new VM. Nothing is on disk before something is [added](Self::add).
    pub(super) fn new(dir: &Dir, id: OpId, vm: &str) -> Self {
        let path = dir.making().join(id.to_string()).with_extension(ENDING);
        Self { path, making: Making { vm: vm.to_owned(), volumes: BTreeMap::new() } }
    }

    /// Writes down a volume that is about to be proposed.
    pub(super) async fn add(&mut self, volume: &str, proposed: UnixMs) -> Result<(), ApiError> {
        self.making.volumes.insert(volume.to_owned(), proposed);
        let (path, making) = (self.path.clone(), self.making.clone());
        blocking(move || write(&path, &making)).await?.map_err(|error| {
            ApiError::internal(format!("the node's state directory cannot be written: {error}"))
                .todo("make room there, and repeat the command")
        })
    }

    /// Deletes the volumes that were made, except for those that a VM has. `false`: some are left.
    pub(super) async fn undo(&self, daemon: &Daemon) -> bool {
        self.delete(daemon, |_| true).await
    }

    /// Deletes those of the volumes that `may_go` and that no VM has. `false`: some of them are left.
    async fn delete(&self, daemon: &Daemon, may_go: fn(&Volume) -> bool) -> bool {
        let state = daemon.applied();
        let made = state.volumes.values().filter(|it| self.is_about(it) && may_go(it));
        let made: Vec<VolumeId> = made.map(|it| it.id).collect();
        forget(daemon, &made).await.is_empty()
    }

    /// Deletes the note: nothing is left to be done.
    pub(super) fn end(self) {
        if let Err(error) = dir::gone(pollux_qemu::in_place(|| fs::remove_file(&self.path))) {
            tracing::warn!(path = %self.path.display(), %error, "a note about a new VM cannot be deleted");
        }
    }

    fn is_about(&self, volume: &Volume) -> bool {
        self.making.volumes.get(&volume.name) == Some(&volume.created)
    }
}

/// True if no VM can have written to a volume that was made for a new VM.
fn is_untouched(volume: &Volume) -> bool {
    volume.incomplete || volume.generation <= IMPORTED
}

fn write(path: &Path, making: &Making) -> Result<(), DirError> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(|source| dir::at(dir, source))?;
    }
    dir::write_json(path, making)
}

/// Reads the notes that earlier daemons of this node left. This has to happen before this one makes anything.
pub(crate) fn left(dir: &Dir) -> Vec<Note> {
    let found = match fs::read_dir(dir.making()) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            tracing::warn!(%error, "what an earlier daemon was making for new VMs cannot be read");
            return Vec::new();
        }
    };
    let notes = found.flatten().map(|file| file.path()).filter(|path| path.extension().is_some_and(|it| it == ENDING));
    let read = |path: PathBuf| match dir::read_json(&path) {
        Ok(making) => Some(Note { path, making }),
        Err(error) => {
            tracing::warn!(%error, "a note about a new VM cannot be read, so its volumes may be left");
            None
        }
    };
    notes.filter_map(read).collect()
}

/// Deletes what earlier daemons of this node made for VMs that they did not come to create. The applied state must be current.
pub(crate) async fn clear(daemon: &Daemon, notes: Vec<Note>) {
    for note in notes {
        let vm = &note.making.vm;
        if note.delete(daemon, is_untouched).await {
            tracing::info!(
                vm,
                "the last daemon ended while it created a VM; the volumes that nobody has used are deleted"
            );
            note.end();
        } else {
            tracing::warn!(vm, "volumes are left of a VM that was never created; the next start tries again");
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_examples::state::volume;

    use super::*;

    #[tokio::test]
    async fn the_next_daemon_knows_what_was_made_and_nothing_else() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = Dir::make(&temporary.path().join("state")).unwrap();
        assert!(left(&dir).is_empty(), "nothing was ever made");

        let mut note = Note::new(&dir, OpId([7; 16]), "web");
        assert!(left(&dir).is_empty(), "nothing is being made");
        note.add("web", 1000).await.unwrap();
        note.add("web-seed", 1001).await.unwrap();
        fs::write(dir.making().join("half.new"), "{").unwrap();

        let found = left(&dir);
        let [found] = &found[..] else { panic!("{found:?}") };
        let made = |name: &str, created| found.is_about(&Volume { name: name.into(), created, ..volume(&[1], &[1]) });
        assert!(made("web", 1000) && made("web-seed", 1001));
        assert!(!made("web", 1001), "somebody else's, of the same name");
        assert!(!made("data", 1000));

        note.end();
        assert!(left(&dir).is_empty());
    }

    #[test]
    fn data_of_a_vm_is_never_taken_for_a_remainder() {
        let at =
            |generation, incomplete| Volume { generation: Generation(generation), incomplete, ..volume(&[1], &[1]) };
        assert!(is_untouched(&at(0, false)), "created");
        assert!(is_untouched(&at(1, true)), "half an import");
        assert!(is_untouched(&at(2, false)), "imported");
        // The VM came to be after all, ran, and was deleted without its volumes.
        assert!(!is_untouched(&at(3, false)));
    }
}
