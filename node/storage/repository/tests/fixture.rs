//! A repository, disks to back up, and stock restic.

use std::{
    fs,
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use jiff::Timestamp;
use pollux_repository::{
    Backup, BackupId, BackupMetadata, BackupWriter, CHUNK_BYTES, RecoveryKey, Repository, RepositoryError,
    RepositoryLocation, StoreOptions,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tempfile::TempDir;

pub(crate) const CHUNK: usize = 512 << 10;
pub(crate) const DEFINITION: &[u8] = b"name = \"web\"\n";

pub(crate) struct Vault {
    pub(crate) repository: Repository,
    pub(crate) options: StoreOptions,
    pub(crate) key: RecoveryKey,
    pub(crate) directory: TempDir,
}

impl Vault {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("vault")).unwrap();
        let options = in_directory(&directory.path().join("vault"));
        Self::create(directory, options)
    }

    pub(crate) fn create(directory: TempDir, mut options: StoreOptions) -> Self {
        options.cache = Some(directory.path().join("cache"));
        let key = RecoveryKey::generate();
        Self { repository: Repository::create(&options, &key).unwrap(), options, key, directory }
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.directory.path().join("vault")
    }

    /// The repository as a host sees it that has never read it.
    pub(crate) fn uncached(&self) -> Repository {
        Repository::open(&in_directory(&self.root()), self.repository.key()).unwrap()
    }

    /// The path of a file as reports give it.
    pub(crate) fn relative(&self, file: &Path) -> String {
        file.strip_prefix(self.root()).unwrap().to_str().unwrap().to_owned()
    }

    /// The files below a directory of the repository, the largest first.
    pub(crate) fn files(&self, directory: &str) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut unread = vec![self.root().join(directory)];
        while let Some(directory) = unread.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() { &mut unread } else { &mut files }.push(path);
            }
        }
        files.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).unwrap().len()));
        files
    }

    /// Begins a backup of the disk `root`, and writes the ranges that the repository asks for, and the changed ones.
    pub(crate) fn write(&self, disk: &[u8], base: Option<&Backup>, changed: &[Range<u64>]) -> BackupWriter {
        let mut writer = self.repository.begin_backup().unwrap();
        for range in writer.add_disk("root", disk.len() as u64, base).unwrap().iter().chain(changed) {
            writer.disk("root").unwrap().write(range.start, &disk[to_usize(range.start)..to_usize(range.end)]).unwrap();
        }
        writer
    }

    pub(crate) fn back_up(&self, disk: &[u8], base: Option<&Backup>, changed: &[Range<u64>]) -> Backup {
        commit(self.write(disk, base, changed)).unwrap()
    }

    pub(crate) fn listed(&self) -> Vec<BackupId> {
        self.repository.catalog().unwrap().backups.iter().map(|backup| backup.metadata.id).collect()
    }

    /// Runs a script in which `restic` uses this repository.
    pub(crate) fn shell(&self, script: &str) -> Output {
        let mut shell = Command::new("bash");
        shell.args(["-euo", "pipefail", "-c", script]).current_dir(self.directory.path());
        shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", self.directory.path());
        shell.env("RESTIC_REPOSITORY", self.options.location.to_string()).env("RESTIC_PASSWORD", self.key.expose());
        // Without credentials restic would ask a cloud's metadata service.
        shell.env("AWS_ACCESS_KEY_ID", crate::s3::KEY_ID).env("AWS_SECRET_ACCESS_KEY", crate::s3::SECRET);
        shell.output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run(&self, script: &str) {
        let output = self.shell(script);
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
    }
}

/// The path of a program that `deploy/tool` installs.
pub(crate) fn tool(name: &str) -> String {
    let installer =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/tool")).arg(name).output().unwrap();
    assert!(installer.status.success(), "{}", String::from_utf8_lossy(&installer.stderr));
    String::from_utf8(installer.stdout).unwrap().trim().to_owned()
}

pub(crate) fn in_directory(path: &Path) -> StoreOptions {
    StoreOptions { location: RepositoryLocation::Directory(path.into()), s3: None, cache: None }
}

pub(crate) fn commit(writer: BackupWriter) -> Result<Backup, RepositoryError> {
    let id = BackupId(rand::random());
    let vm = "web".into();
    let vm_uuid = "uuid".into();
    let job = Some("nightly".into());
    let time = Timestamp::now();
    writer.commit(BackupMetadata { id, vm, vm_uuid, job, time, quiesced: true }, DEFINITION)
}

/// The whole disk `root`.
pub(crate) fn restore(repository: &Repository, backup: &Backup) -> Result<Vec<u8>, RepositoryError> {
    let reader = repository.open_backup(backup)?;
    let (_, size) = reader.disks().find(|(name, _)| *name == "root").unwrap();
    Ok(reader.disk("root")?.read(0..size)?.concat())
}

#[track_caller]
pub(crate) fn assert_restores(repository: &Repository, backup: &Backup, disk: &[u8]) {
    assert!(restore(repository, backup).unwrap() == disk, "the restored disk differs");
}

/// Data that does not compress.
pub(crate) fn random(seed: u64, bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    StdRng::seed_from_u64(seed).fill_bytes(&mut data);
    data
}

/// The bytes of these chunks, as a list of one range.
pub(crate) fn chunks(numbers: Range<u64>) -> Vec<Range<u64>> {
    std::iter::once(numbers.start * CHUNK_BYTES..numbers.end * CHUNK_BYTES).collect()
}

pub(crate) fn to_usize(bytes: u64) -> usize {
    bytes.try_into().unwrap()
}

pub(crate) fn flip_bit(path: &Path, at: u64) {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}
