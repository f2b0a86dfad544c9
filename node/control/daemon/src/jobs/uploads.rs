//! Files uploaded or unpacked for import. They are stored in the node's state directory, and never fill it, because the
//! Raft log lives there too.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use bytesize::ByteSize;
use futures::{StreamExt, stream::BoxStream};
use parking_lot::Mutex;
use pollux_api::{ApiError, ErrorCode, ReserveUploadRequest, UPLOAD_PREFIX, UploadedFileView};
use pollux_http::shared_limit::{Exhausted, Share, SharedLimit};
use pollux_image::UnpackSpace;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tempfile::TempDir;
use tokio::{
    io::AsyncWriteExt,
    time::{Instant, sleep, timeout},
};

/// Maximum uploads. A user with limits gets half, and a backup may consist of a year of incremental files.
const UPLOADS_MAX: u64 = 800;
/// How long an upload waits for its content, and then for its import.
const UPLOAD_TTL: Duration = Duration::from_secs(3_600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the next chunk of content.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Space that must stay free, in bytes.
const RESERVE_BYTES: u64 = 2 << 30;
/// Bytes written between syncs. More would delay the Raft log's writes.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;
/// Longest name of a file, in bytes.
const NAME_MAX: usize = 200;

/// A file, which is deleted when this is dropped.
#[derive(Debug)]
pub(crate) struct UploadedImageFile {
    dir: TempDir,
    name: String,
    size_bytes: u64,
    is_complete: bool,
    since: Instant,
    /// Its slot and its space.
    _shares: [Share; 2],
}

/// The uploads of a node, by id. One that is being filled or imported is not among them.
#[derive(Debug)]
pub(crate) struct UploadedImageStore {
    dir: PathBuf,
    waiting: Mutex<HashMap<String, UploadedImageFile>>,
    /// Held from the free space check until the allocation.
    /// Lock order: this, then `waiting`.
    allocating: Mutex<()>,
    slots: SharedLimit,
    space: SharedLimit,
}

/// The unpacked files of one import. Their space counts like that of uploads until this is dropped, which blocks.
#[derive(Debug)]
pub(crate) struct UnpackedFiles {
    store: Arc<UploadedImageStore>,
    /// The last descriptor of a file frees its blocks. Keeping one decides on which thread that happens.
    files: Vec<File>,
    shares: Vec<Share>,
    /// The part of the newest share that is not written yet.
    unused_bytes: u64,
    /// The reason why a share was refused.
    exhausted: Option<Exhausted>,
}

impl UnpackedFiles {
    pub(crate) fn new(store: Arc<UploadedImageStore>) -> Self {
        Self { store, files: Vec::new(), shares: Vec::new(), unused_bytes: 0, exhausted: None }
    }

    /// The message for a lack of space: `when_full`, unless the caller has only used up its share.
    pub(crate) fn refusal_message(&self, when_full: String) -> String {
        self.exhausted.unwrap_or(Exhausted::All).message("space for uploads", when_full)
    }
}

impl UnpackSpace for UnpackedFiles {
    fn directory(&self) -> PathBuf {
        self.store.dir.clone()
    }

    fn create_file(&mut self) -> io::Result<File> {
        fs::create_dir_all(&self.store.dir)?;
        let file = tempfile::tempfile_in(&self.store.dir)?;
        self.files.push(file.try_clone()?);
        Ok(file)
    }

    /// The size is unknown until the end, so space is claimed in steps. A sync before each keeps a backlog of unsynced
    /// data from delaying the Raft log, which is on the same file system.
    fn reserve(&mut self, file: &File, bytes: u64) -> io::Result<()> {
        while self.unused_bytes < bytes {
            file.sync_data()?;
            // An upload that has its share but not yet its blocks would count twice in the capacity.
            let _guard = self.store.allocating.lock();
            let capacity = self.store.capacity(self.store.free_bytes()?);
            let share = self.store.space.take(UNSYNCED_BYTES_MAX, capacity).map_err(|exhausted| {
                self.exhausted = Some(exhausted);
                io::ErrorKind::StorageFull
            })?;
            self.shares.push(share);
            self.unused_bytes += UNSYNCED_BYTES_MAX;
        }
        self.unused_bytes -= bytes;
        Ok(())
    }
}

impl UploadedImageFile {
    fn file(&self) -> PathBuf {
        self.dir.path().join(&self.name)
    }

    fn view(&self, id: &str) -> UploadedFileView {
        let path = format!("{UPLOAD_PREFIX}{id}/{}", self.name);
        UploadedFileView { id: id.to_owned(), path, size_bytes: self.size_bytes }
    }
}

/// Deletes on a blocking thread, since large files are slow to remove.
async fn delete(uploads: Vec<UploadedImageFile>) {
    if !uploads.is_empty() {
        // Nothing could be done about a failure.
        let _ = tokio::task::spawn_blocking(move || drop(uploads)).await;
    }
}

/// Deletes the uploads of an import that has ended with `result`.
pub(crate) async fn finish_with_uploads<T>(
    uploads: Vec<UploadedImageFile>,
    mut result: Result<T, ApiError>,
) -> Result<T, ApiError> {
    if let Err(error) = &mut result {
        // The user knows an upload by its name, not by its temporary path.
        for upload in &uploads {
            error.message = error.message.replace(&*upload.file().to_string_lossy(), &upload.name);
        }
    }
    delete(uploads).await;
    result
}

fn upload_id(path: &str) -> Option<&str> {
    path.strip_prefix(UPLOAD_PREFIX)?.split('/').next()
}

/// Formats a list of paths for display, showing uploads by file name.
pub(crate) fn display_paths(paths: &str) -> String {
    let plain = |path| {
        let id_and_name = str::strip_prefix(path, UPLOAD_PREFIX).and_then(|rest| rest.split_once('/'));
        id_and_name.map_or(path, |(_, name)| name)
    };
    paths.split(", ").map(plain).collect::<Vec<_>>().join(", ")
}

fn not_found() -> ApiError {
    let message = "this node has no such upload: it expired after an hour or with a restart, was imported, or went to \
                   another node";
    ApiError::new(ErrorCode::UploadNotFound, message).hint("send the file again")
}

/// Refuses an empty file, and a name that could lead out of the upload's directory or garble a message.
fn check_upload(name: &str, size_bytes: u64) -> Result<(), ApiError> {
    let is_forbidden = |letter: char| letter == '/' || letter.is_control();
    if ["", ".", ".."].contains(&name) || name.len() > NAME_MAX || name.contains(is_forbidden) {
        return Err(ApiError::invalid(format!(
            "give the name of a file, of at most {NAME_MAX} bytes and without a directory"
        )));
    }
    if size_bytes == 0 {
        return Err(ApiError::invalid(format!("{name} is empty")).hint("copy or download it again"));
    }
    Ok(())
}

fn store_error(error: impl std::error::Error) -> ApiError {
    ApiError::internal(format!("this node cannot store the file: {error}"))
}

impl UploadedImageStore {
    /// Deletes what an earlier daemon has left in `dir`.
    pub(crate) fn new(dir: PathBuf) -> Self {
        if let Err(error) = pollux_state_dir::dir::ignore_not_found(fs::remove_dir_all(&dir)) {
            tracing::warn!(%error, dir = %dir.display(), "earlier uploads could not be deleted");
        }
        Self {
            dir,
            waiting: Mutex::default(),
            allocating: Mutex::default(),
            slots: SharedLimit::default(),
            space: SharedLimit::default(),
        }
    }

    /// Allocates space for a file. Blocks.
    pub(crate) fn begin(&self, id: String, request: ReserveUploadRequest) -> Result<UploadedFileView, ApiError> {
        let ReserveUploadRequest { name, size_bytes } = request;
        check_upload(&name, size_bytes)?;

        // Held until the file is allocated, so that two uploads cannot both count on the same free space.
        let _guard = self.allocating.lock();
        let slot = self.slots.take(1, UPLOADS_MAX).map_err(|exhausted| {
            let message =
                exhausted.message("uploads", format!("{UPLOADS_MAX} uploads are already pending on this node"));
            ApiError::new(ErrorCode::TooManyRequests, message).hint("use another node")
        })?;
        let created = fs::create_dir_all(&self.dir).and_then(|()| TempDir::new_in(self.dir.canonicalize()?));
        // Each upload has its own directory, so it can keep its name. An early return deletes it, and frees slot and
        // space.
        let dir = created.map_err(store_error)?;
        let space = self.reserve_space(&name, size_bytes)?;

        let upload = UploadedImageFile {
            dir,
            name,
            size_bytes,
            is_complete: false,
            since: Instant::now(),
            _shares: [slot, space],
        };
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(upload.file())
            .map_err(store_error)?;
        // The blocks are allocated now, so that the next upload's check sees them as used.
        fallocate(&file, FallocateFlags::empty(), 0, size_bytes).map_err(store_error)?;

        let view = upload.view(&id);
        self.waiting.lock().insert(id, upload);
        Ok(view)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stats = statvfs(&self.dir)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// The space for all files. `RESERVE_BYTES` must stay free, because the Raft log is on the same file system.
    fn capacity(&self, free_bytes: u64) -> u64 {
        // The shares in use are allocated already, so `free_bytes` does not include them.
        free_bytes.saturating_sub(RESERVE_BYTES) + self.space.in_use()
    }

    /// Claims space for an upload.
    fn reserve_space(&self, name: &str, size_bytes: u64) -> Result<Share, ApiError> {
        let free = self.free_bytes().map_err(store_error)?;
        self.space.take(size_bytes, self.capacity(free)).map_err(|exhausted| {
            let [size, free, reserve] = [size_bytes, free, RESERVE_BYTES].map(|bytes| ByteSize(bytes).display().iec());
            let reason = format!(
                "{name} needs {size}, but this node has {free} free in {}, of which {reserve} is reserved",
                self.dir.display()
            );
            ApiError::new(ErrorCode::InsufficientSpace, exhausted.message("space for uploads", reason))
                .hint("use another node, or copy the file to a host and import it there")
        })
    }

    /// Writes its content. If that fails, or is cancelled, the upload is gone.
    pub(crate) async fn fill(
        &self,
        id: &str,
        mut content: BoxStream<'_, io::Result<Bytes>>,
    ) -> Result<UploadedFileView, ApiError> {
        // Taking the upload off the list keeps a second request and the expiry away from it. Dropping it deletes the
        // file.
        let upload = self.waiting.lock().extract_if(|key, upload| key == id && !upload.is_complete).next();
        let (_, upload) = upload.ok_or_else(not_found)?;
        let incomplete = |reason: &str| {
            ApiError::new(ErrorCode::UploadIncomplete, format!("the upload of {} failed: {reason}", upload.name))
                .hint("send the file again")
        };

        let mut file = tokio::fs::File::options().write(true).open(upload.file()).await.map_err(store_error)?;
        let mut written = 0;
        let mut synced = 0;
        let stalled = |_| incomplete("the client stopped sending");
        while let Some(chunk) = timeout(CHUNK_TIMEOUT, content.next()).await.map_err(stalled)? {
            let chunk = chunk.map_err(|error| incomplete(&error.to_string()))?;
            written += chunk.len() as u64;
            // Only the announced size was reserved on the disk.
            if written > upload.size_bytes {
                return Err(incomplete("it is larger than announced"));
            }
            file.write_all(&chunk).await.map_err(store_error)?;
            // The Raft log is on the same file system, and a large backlog of unsynced data would delay its writes.
            if written - synced >= UNSYNCED_BYTES_MAX {
                file.sync_data().await.map_err(store_error)?;
                synced = written;
            }
        }
        file.flush().await.map_err(store_error)?;
        if written < upload.size_bytes {
            return Err(incomplete("it is smaller than announced"));
        }

        let view = upload.view(id);
        // The time until it expires starts again, now for the import.
        let upload = UploadedImageFile { is_complete: true, since: Instant::now(), ..upload };
        self.waiting.lock().insert(id.to_owned(), upload);
        Ok(view)
    }

    /// The file of the upload that `path` names. `None`: it is the path of a host's file.
    pub(crate) fn file_of(&self, path: &str) -> Option<Result<PathBuf, ApiError>> {
        let id = upload_id(path)?;
        let file = self.waiting.lock().get(id).filter(|upload| upload.is_complete).map(UploadedImageFile::file);
        Some(file.ok_or_else(not_found))
    }

    /// Takes those of these paths that are uploads, for an import that begins.
    pub(crate) fn take(&self, paths: &[String]) -> Vec<UploadedImageFile> {
        paths.iter().filter_map(|path| self.waiting.lock().remove(upload_id(path)?)).collect()
    }

    /// Deletes those of these paths that are uploads, if the import that they were sent for is refused.
    pub(crate) async fn discard_on_error<T>(
        &self,
        paths: Vec<String>,
        result: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        if result.is_ok() {
            return result;
        }
        finish_with_uploads(self.take(&paths), result).await
    }

    /// Deletes expired uploads. Never returns.
    pub(crate) async fn sweep(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let is_expired = |_: &String, upload: &mut UploadedImageFile| upload.since.elapsed() >= UPLOAD_TTL;
            let old = self.waiting.lock().extract_if(is_expired).map(|(_, upload)| upload).collect();
            delete(old).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn upload_needs_full_content_and_a_plain_name() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = UploadedImageStore::new(dir.path().join("uploads"));
        let begin =
            |name: &str, size_bytes| uploads.begin("7".into(), ReserveUploadRequest { name: name.into(), size_bytes });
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
        assert!(fill(b"more").await.is_err(), "a complete upload cannot change");
        assert_eq!(fs::read(uploads.file_of(&format!("{path}/../../node.json")).unwrap().unwrap()).unwrap(), b"disc");
        drop(uploads.take(&[path]));
        assert_eq!(fs::read_dir(dir.path().join("uploads")).unwrap().count(), 0);
    }

    #[test]
    fn unpacked_files_count_against_the_space_for_uploads() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(UploadedImageStore::new(dir.path().join("uploads")));
        let mut unpacked = UnpackedFiles::new(store.clone());
        let file = unpacked.create_file().unwrap();

        unpacked.reserve(&file, 1).unwrap();
        unpacked.reserve(&file, UNSYNCED_BYTES_MAX - 1).unwrap();
        assert_eq!(store.space.in_use(), UNSYNCED_BYTES_MAX);
        unpacked.reserve(&file, 1).unwrap();
        assert_eq!(store.space.in_use(), 2 * UNSYNCED_BYTES_MAX);

        drop(unpacked);
        assert_eq!(store.space.in_use(), 0);
    }

    #[test]
    fn a_refusal_to_unpack_tells_a_full_node_from_a_used_share() {
        let dir = tempfile::tempdir().unwrap();
        let mut unpacked = UnpackedFiles::new(Arc::new(UploadedImageStore::new(dir.path().join("uploads"))));
        assert_eq!(unpacked.refusal_message("full".into()), "full");

        unpacked.exhausted = Some(Exhausted::ForCaller);
        assert!(unpacked.refusal_message("full".into()).contains("your share"));
    }
}
