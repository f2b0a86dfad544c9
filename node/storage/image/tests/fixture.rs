//! Shared fixtures: a directory for images with a pool in it, and the sandboxed `qemu-img`.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use pollux_disk::{IoEngineKind, Pool, Replica};
use pollux_image::{
    DiskImageFormat, ImageConvertError, ImageRefusal, ImportSourceError, InspectedImage, QemuImg, QemuImgLimits,
    QemuImgSandboxUser, SourceImage, UnpackSpace, UntruncatedImage,
};
use tokio_util::sync::CancellationToken;

pub(crate) struct ImageFixture {
    pub(crate) dir: tempfile::TempDir,
    pool: Pool,
}

impl ImageFixture {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        fs::create_dir(dir.path().join("pool")).unwrap();
        Self { pool: Pool::open(&dir.path().join("pool")).unwrap(), dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.path(name), bytes).unwrap();
    }

    /// Runs a command in the directory, and returns its output. Spaces separate the arguments.
    pub(crate) fn run(&self, line: &str) -> String {
        let mut args = line.split(' ');
        let mut command = Command::new(args.next().unwrap());
        let output = command.args(args).current_dir(self.dir.path()).stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(crate) fn open(&self, name: &str) -> Result<SourceImage, ImportSourceError> {
        SourceImage::open(&self.path(name), None)
    }

    pub(crate) fn refused(&self, name: &str) -> ImageRefusal {
        refusal(self.open(name).expect_err(name))
    }

    /// Opens a file, and unpacks it if it is compressed.
    pub(crate) fn unpack(&self, name: &str, free_bytes: u64) -> Result<SourceImage, ImageConvertError> {
        self.unpack_with(&tool(), name, free_bytes, 1 << 40)
    }

    pub(crate) fn unpack_with(
        &self,
        tool: &QemuImg,
        name: &str,
        free_bytes: u64,
        size_max: u64,
    ) -> Result<SourceImage, ImageConvertError> {
        let mut space = LimitedSpace { dir: self.dir.path().to_owned(), free_bytes };
        self.open(name)?.unpack(tool, &mut space, size_max, &CancellationToken::new())
    }

    pub(crate) async fn volume(&self, name: &str, size: u64) -> Replica {
        self.pool.create(name, size).unwrap();
        self.pool.open_replica(name, size, IoEngineKind::default()).await.unwrap()
    }
}

struct LimitedSpace {
    dir: PathBuf,
    free_bytes: u64,
}

impl UnpackSpace for LimitedSpace {
    fn directory(&self) -> PathBuf {
        self.dir.clone()
    }

    fn create_file(&mut self) -> io::Result<File> {
        tempfile::tempfile_in(&self.dir)
    }

    fn reserve(&mut self, _file: &File, bytes: u64) -> io::Result<()> {
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        Ok(())
    }
}

pub(crate) fn tool() -> QemuImg {
    let root = rustix::process::geteuid().is_root();
    let identity = root.then_some(QemuImgSandboxUser { uid: 0x7000_0000 + 77, gid: 0x7000_0000 + 77 });
    let limits = QemuImgLimits { cpu_s: 60, memory_bytes: 2 << 30, time_ms: 60_000 };
    QemuImg { program: "/usr/bin/qemu-img".into(), identity, limits }
}

pub(crate) async fn inspect(path: &Path, format: Option<DiskImageFormat>) -> Result<InspectedImage, ImageConvertError> {
    InspectedImage::inspect(&tool(), SourceImage::open(path, format)?, 1 << 40).await
}

/// Checks an image that passes inspection for truncation and wrong checksums.
pub(crate) async fn check_complete(path: &Path) -> Result<UntruncatedImage, ImageConvertError> {
    inspect(path, None).await.unwrap().check_complete().await
}

pub(crate) fn refusal(error: impl Into<ImageConvertError>) -> ImageRefusal {
    let error: ImageConvertError = error.into();
    let ImageConvertError::Source(ImportSourceError::Refused { refused, .. }) = error else { panic!("{error:?}") };
    refused
}
