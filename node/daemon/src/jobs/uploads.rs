//! Files that clients send for an import. They wait in the node's state directory, and never take the last of its room: the log is there, too.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use bytesize::ByteSize;
use futures::{StreamExt, stream::BoxStream};
use pollux_api::{ApiError, BeginUpload, ErrorCode, UPLOAD_PREFIX, UploadView};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tempfile::TempDir;
use tokio::{
    io::AsyncWriteExt,
    time::{Instant, sleep, timeout},
};

/// Uploads that wait at the same time: a backup may be a year of files.
const UPLOADS_MAX: usize = 400;
/// Time for which one waits for its content, and then for its import; and the pause between two looks for those that have waited in vain.
const WAITS_FOR: Duration = Duration::from_secs(3_600);
const SWEEP: Duration = Duration::from_secs(60);
/// Time for the next piece of the content.
const PIECE_MAX: Duration = Duration::from_secs(60);
/// Room that stays free, in bytes.
const RESERVE_BYTES: u64 = 2 << 30;
/// So much is written before it has to be on the disk. More would keep the log's own writes waiting.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;
/// Longest name of a file, in bytes.
const NAME_MAX: usize = 200;

/// A file, which is deleted when this is dropped.
#[derive(Debug)]
pub(crate) struct Upload {
    dir: TempDir,
    name: String,
    size_bytes: u64,
    is_whole: bool,
    since: Instant,
}

/// The uploads of a node, by id. One that is being filled or imported is not among them.
#[derive(Debug)]
pub(crate) struct Uploads {
    dir: PathBuf,
    waiting: Mutex<HashMap<String, Upload>>,
    /// Locked from the look at the free room until that is taken.
    /// Lock order: this, then `waiting`.
    allocating: Mutex<()>,
}

impl Upload {
    fn file(&self) -> PathBuf {
        self.dir.path().join(&self.name)
    }

    fn view(&self, id: &str) -> UploadView {
        UploadView {
            id: id.to_owned(),
            path: format!("{UPLOAD_PREFIX}{id}/{}", self.name),
            size_bytes: self.size_bytes,
        }
    }
}

/// A large file takes a while.
async fn delete(uploads: Vec<Upload>) {
    if !uploads.is_empty() {
        // It cannot fail in a way that anybody could mend.
        let _ = tokio::task::spawn_blocking(move || drop(uploads)).await;
    }
}

fn id_in(path: &str) -> Option<&str> {
    path.strip_prefix(UPLOAD_PREFIX)?.split('/').next()
}

/// A list of paths for people, who know an upload by the name of its file.
pub(super) fn for_people(paths: &str) -> String {
    let plain = |path| str::strip_prefix(path, UPLOAD_PREFIX).and_then(|it| it.split_once('/')).map_or(path, |it| it.1);
    paths.split(", ").map(plain).collect::<Vec<_>>().join(", ")
}

fn unknown() -> ApiError {
    ApiError::new(
        ErrorCode::UploadNotFound,
        "this node has no such upload: it has waited for an hour, was imported, or went to another node",
    )
    .todo("send the file again")
}

fn not_kept(error: &io::Error) -> ApiError {
    ApiError::internal(format!("this node cannot keep the file: {error}"))
}

impl Uploads {
    /// Deletes what an earlier daemon has left in `dir`.
    pub(crate) fn new(dir: PathBuf) -> Self {
        if let Err(error) = pollux_home::dir::gone(fs::remove_dir_all(&dir)) {
            tracing::warn!(%error, dir = %dir.display(), "earlier uploads could not be deleted");
        }
        Self { dir, waiting: Mutex::default(), allocating: Mutex::default() }
    }

    fn waiting(&self) -> MutexGuard<'_, HashMap<String, Upload>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the room for a file. Blocks.
    pub(crate) fn begin(
        &self,
        id: String,
        BeginUpload { name, size_bytes }: BeginUpload,
    ) -> Result<UploadView, ApiError> {
        if ["", ".", ".."].contains(&name.as_str())
            || name.len() > NAME_MAX
            || name.contains(|it: char| it == '/' || it.is_control())
        {
            return Err(ApiError::invalid(format!(
                "give the name of a file, of at most {NAME_MAX} bytes and without a directory"
            )));
        }
        if size_bytes == 0 {
            return Err(ApiError::invalid(format!("{name} is empty")).todo("copy or download it again"));
        }
        let _alone = self.allocating.lock().unwrap_or_else(PoisonError::into_inner);
        if self.waiting().len() >= UPLOADS_MAX {
            return Err(ApiError::new(
                ErrorCode::TooManyRequests,
                format!("{UPLOADS_MAX} uploads wait on this node already"),
            )
            .todo("use another node"));
        }
        let made = fs::create_dir_all(&self.dir).and_then(|()| TempDir::new_in(self.dir.canonicalize()?));
        let dir = made.map_err(|error| not_kept(&error))?;
        let free =
            statvfs(dir.path()).map(|it| it.f_bavail.saturating_mul(it.f_frsize)).map_err(|it| not_kept(&it.into()))?;
        if free.saturating_sub(RESERVE_BYTES) < size_bytes {
            let [size, free, reserve] = [size_bytes, free, RESERVE_BYTES].map(|bytes| ByteSize(bytes).display().iec());
            let why = format!(
                "{name} has {size}, and this node has {free} free in {}, of which {reserve} stay free",
                self.dir.display()
            );
            return Err(ApiError::new(ErrorCode::InsufficientSpace, why)
                .todo("use another node, or copy the file to a host and import it there"));
        }
        let upload = Upload { dir, name, size_bytes, is_whole: false, since: Instant::now() };
        let file = File::create_new(upload.file()).map_err(|error| not_kept(&error))?;
        fallocate(&file, FallocateFlags::empty(), 0, size_bytes).map_err(|errno| not_kept(&errno.into()))?;
        let view = upload.view(&id);
        self.waiting().insert(id, upload);
        Ok(view)
    }

    /// Writes its content. If that fails, or is cancelled, the upload is gone.
    pub(crate) async fn fill(
        &self,
        id: &str,
        mut content: BoxStream<'_, io::Result<Bytes>>,
    ) -> Result<UploadView, ApiError> {
        let upload = self.waiting().extract_if(|it, upload| it == id && !upload.is_whole).next();
        let (_, upload) = upload.ok_or_else(unknown)?;
        let wrong = |why: &str| {
            ApiError::new(ErrorCode::UploadIncomplete, format!("{} did not arrive: {why}", upload.name))
                .todo("send the file again")
        };
        let mut file = tokio::fs::File::options().write(true).open(upload.file()).await.map_err(|it| not_kept(&it))?;
        let (mut written, mut synced) = (0, 0);
        while let Some(piece) = timeout(PIECE_MAX, content.next()).await.map_err(|_| wrong("its sender is silent"))? {
            let piece = piece.map_err(|error| wrong(&error.to_string()))?;
            written += piece.len() as u64;
            if written > upload.size_bytes {
                return Err(wrong("it is longer than was said"));
            }
            file.write_all(&piece).await.map_err(|error| not_kept(&error))?;
            if written - synced >= UNSYNCED_BYTES_MAX {
                synced = file.sync_data().await.map(|()| written).map_err(|error| not_kept(&error))?;
            }
        }
        file.flush().await.map_err(|error| not_kept(&error))?;
        if written < upload.size_bytes {
            return Err(wrong("it is shorter than was said"));
        }
        let view = upload.view(id);
        self.waiting().insert(id.to_owned(), Upload { is_whole: true, since: Instant::now(), ..upload });
        Ok(view)
    }

    /// The file of the upload that `path` names. `None`: it is the path of a host's file.
    pub(crate) fn file_of(&self, path: &str) -> Option<Result<PathBuf, ApiError>> {
        let id = id_in(path)?;
        Some(self.waiting().get(id).filter(|upload| upload.is_whole).map(Upload::file).ok_or_else(unknown))
    }

    /// Takes those of these paths that are uploads, for an import that begins.
    pub(crate) fn take(&self, paths: &[String]) -> Vec<Upload> {
        paths.iter().filter_map(|path| self.waiting().remove(id_in(path)?)).collect()
    }

    /// Deletes those of these paths that are uploads, if the import that they were sent for is refused.
    pub(crate) async fn unless_refused<T>(
        &self,
        paths: Vec<String>,
        begun: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let Err(mut refusal) = begun else { return begun };
        let uploads = self.take(&paths);
        for upload in &uploads {
            refusal.message = refusal.message.replace(&*upload.file().to_string_lossy(), &upload.name);
        }
        delete(uploads).await;
        Err(refusal)
    }

    /// Deletes those that wait in vain. Never returns.
    pub(crate) async fn sweep(&self) {
        loop {
            sleep(SWEEP).await;
            let old =
                self.waiting().extract_if(|_, upload| upload.since.elapsed() >= WAITS_FOR).map(|(_, it)| it).collect();
            delete(old).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn only_a_whole_file_with_a_plain_name_waits_for_its_import() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = Uploads::new(dir.path().join("uploads"));
        let begin = |name: &str, size_bytes| uploads.begin("7".into(), BeginUpload { name: name.into(), size_bytes });
        let fill = |content: &'static [u8]| uploads.fill("7", stream::iter([Ok(content.into())]).boxed());
        for (name, size) in [("../node.json", 4), ("..", 4), ("", 4), ("a\n", 4), ("empty", 0), ("huge", u64::MAX)] {
            assert!(begin(name, size).is_err(), "{name}");
        }
        for wrong in [&b"dis"[..], b"discs"] {
            let path = begin("a.iso", 4).unwrap().path;
            assert!(uploads.file_of(&path).unwrap().is_err() && fill(wrong).await.is_err());
        }

        begin("a.iso", 4).unwrap();
        let path = fill(b"disc").await.unwrap().path;
        assert!(fill(b"more").await.is_err(), "it was checked as it is");
        assert_eq!(fs::read(uploads.file_of(&format!("{path}/../../node.json")).unwrap().unwrap()).unwrap(), b"disc");
        drop(uploads.take(&[path]));
        assert_eq!(fs::read_dir(dir.path().join("uploads")).unwrap().count(), 0);
    }
}
