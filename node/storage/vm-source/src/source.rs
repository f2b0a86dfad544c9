//! Finds the description of a VM, and the first file of each disk.

mod disk;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use pollux_image::{
    ArchiveEntry, ArchivedFiles, FileSlice, FormatClaim, HEAD_BYTES, ImageRefusal, ImportSourceError, LayeredImage,
    NamedFile, QemuImg, ReferencedFiles as _, decompress, has_any_extension, is_compressed, refers_to_other_files,
    unpacked_head, unpacked_name,
};

use self::disk::has_container_header;
pub use self::disk::{DiskSource, OpenDisk};
use crate::{
    description::{
        self, BackingChain, DESCRIPTION_BYTES_MAX, DescriptionError, DiskContent, HIBERNATED_MEMORY, SourceDisk,
        SourceVm, storage,
    },
    disk_files::{DiskFile, DiskFiles, DiskLabel},
    error::SourceError,
    file_access::FileAccess,
    file_system::{FileKind, FileSystem, LocalFiles},
    sftp::{SftpFiles, SshLocation},
};

/// The extensions of a VM's disks that `--format raw` is not meant for, when another of its disks needs that.
const CONTAINERS: [&str; 7] = ["vmdk", "qcow2", "vhd", "vhdx", "vdi", "qed", "hdd"];
const DESCRIPTIONS: [&str; 5] = ["ovf", "vmx", "vmtx", "xml", "conf"];
/// The extensions of images that can name other files.
const REFERRING_IMAGES: [&str; 4] = ["vmdk", "qcow2", "qcow", "qed"];

/// A VM of another hypervisor, or a single disk image.
pub struct VmSource {
    /// Its description. For a disk image it has only a name and that disk.
    pub vm: SourceVm,
    /// True if there is a description.
    pub is_described: bool,
    /// The user has given `--format raw`.
    all_raw: bool,
    files: Arc<SourceFiles>,
}

/// The files of a source.
struct SourceFiles {
    tool: QemuImg,
    /// The host's files, including the one that the user named.
    host: Arc<FileAccess>,
    /// The same, or the files in the archive.
    access: Arc<FileAccess>,
    /// The description, or the disk image.
    main: NamedFile,
    manifest: Option<NamedFile>,
    /// As in the description.
    running_marker: String,
    disks: DiskFiles,
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SourceError> + Send + 'static,
) -> Result<T, SourceError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

fn read_text(file: &NamedFile) -> Result<Vec<u8>, ImportSourceError> {
    file.data
        .head(DESCRIPTION_BYTES_MAX + 1)
        .map_err(|source| ImportSourceError::Read { path: file.path.clone(), source })
}

/// The file that an OVF package has split into these chunks, if there are several.
fn join_chunks(chunks: &[NamedFile]) -> NamedFile {
    if let [whole] = chunks {
        return whole.clone();
    }
    let parts = chunks.iter().map(|chunk| chunk.data.clone()).collect();
    NamedFile { path: chunks[0].path.with_extension(""), data: FileSlice::joined(parts) }
}

/// True for a local file that is of no use without others: a description, a split VMDK, or an overlay. Blocks.
#[must_use]
pub fn needs_other_files(tool: &QemuImg, path: &Path) -> bool {
    // Opening a pipe would block.
    let is_regular = LocalFiles.status(path).is_ok_and(|status| status.kind == FileKind::Regular);
    if !is_regular {
        return false;
    }
    let Ok(file) = LocalFiles.open(path) else { return false };
    if let Some(head) = unpacked_head(tool, &file, HEAD_BYTES) {
        return refers_to_other_files(&head);
    }

    let Ok(head) = file.head(DESCRIPTION_BYTES_MAX + 1) else { return false };
    match description::parse(&head, None) {
        Ok(None) => refers_to_other_files(&head),
        // It may be the error page of a download.
        Err(DescriptionError::Xml(_) | DescriptionError::UnknownXml | DescriptionError::TooLarge) => false,
        Ok(Some(_)) | Err(_) => true,
    }
}

/// Refuses a file that names others, unless its extension says so. For commands that also restore raw disks under any
/// name: a guest can write a description or an image header to its disk.
///
/// # Errors
/// The file may be a raw disk.
pub fn check_may_name_files(path: &Path) -> Result<(), SourceError> {
    let may_name_files =
        has_any_extension(path, &DESCRIPTIONS) || has_any_extension(unpacked_name(path), &REFERRING_IMAGES);
    if may_name_files { Ok(()) } else { Err(untrusted_references(path)) }
}

fn is_named_raw(path: &Path) -> bool {
    has_any_extension(unpacked_name(path), &["raw"])
}

fn untrusted_references(path: &Path) -> SourceError {
    let refused = ImageRefusal::UntrustedReferences { extensions: "the extension of its format" };
    ImportSourceError::Refused { path: path.to_owned(), refused }.into()
}

impl VmSource {
    /// Reads the description at a path or an `ssh://` URL. `system` selects one VM of an OVF that has several.
    /// `all_raw`: the user has given `--format raw`.
    ///
    /// # Errors
    /// See [`SourceError`].
    pub async fn open(
        tool: QemuImg,
        location: &str,
        system: Option<String>,
        all_raw: bool,
    ) -> Result<Self, SourceError> {
        let (files, path): (Arc<dyn FileSystem>, _) = match SshLocation::parse(location)? {
            Some(SshLocation { host, path }) => (Arc::new(SftpFiles::connect(&host).await?), path),
            None => (Arc::new(LocalFiles), PathBuf::from(location)),
        };
        blocking(move || Self::read(SourceFiles::open(tool, files, &path, all_raw)?, system.as_deref(), all_raw)).await
    }

    /// Parses the main file as a description, or else takes it for a disk image. Blocks.
    fn read(mut files: SourceFiles, system: Option<&str>, all_raw: bool) -> Result<Self, SourceError> {
        let described = description::parse(&read_text(&files.main)?, system)
            .map_err(|reason| SourceError::Description { path: files.main.path.clone(), reason })?;
        let stem = files.main.path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let is_described = described.is_some();
        if is_described && is_named_raw(&files.main.path) {
            return Err(untrusted_references(&files.main.path));
        }
        let mut vm = described.unwrap_or_else(|| SourceVm::of_disk(&files.main.path));
        if vm.name.is_empty() {
            vm.name.clone_from(&stem);
        }

        let is_ovf = files.main.path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("ovf"));
        if is_ovf && files.manifest.is_none() {
            files.manifest = files.access.open(&files.main.path, &format!("{stem}.mf")).ok();
        }
        files.running_marker.clone_from(&vm.running_marker);
        files.disks = DiskFiles::new(vm.disks.iter().filter_map(SourceDisk::file_name).collect());

        // A copy of a description says nothing about the VMs of this host.
        let has_marker = files.access.is_trusted() && !vm.hibernation_marker.is_empty();
        if has_marker && files.access.files.status(Path::new(&vm.hibernation_marker)).is_ok() {
            vm.skip(HIBERNATED_MEMORY);
        }
        Ok(Self { vm, is_described, all_raw, files: Arc::new(files) })
    }

    /// Refuses a VM that its hypervisor has marked as running.
    ///
    /// # Errors
    /// [`SourceError::Running`].
    pub async fn check_stopped(&self) -> Result<(), SourceError> {
        let files = self.files.clone();
        blocking(move || files.check_stopped()).await
    }

    /// Records the files of a disk that is skipped or replaced, so that none of them is taken for another disk. They
    /// may be missing or damaged.
    pub async fn reserve_files(&self, index: usize) {
        let files = &self.files;
        let disk = &self.vm.disks[index];
        let label = DiskLabel { number: index + 1, slot: disk.slot.clone() };
        let open = {
            let files = files.clone();
            let disk = disk.clone();
            let label = label.clone();
            move || {
                let access = Arc::new(files.access.unwatched());
                let name = files.path_of(&label, &disk)?.unwrap_or_default();
                let file = access.open(&files.main.path, &name)?;
                Ok((access, file))
            }
        };
        let Ok((access, file)) = blocking(open).await else { return };

        let mut paths = vec![file.path.clone()];
        let claim = if disk.is_raw { FormatClaim::Raw } else { FormatClaim::Image };
        if let Ok(image) = LayeredImage::open(&files.tool, access, file, claim).await {
            paths.extend(image.layer_paths().skip(1).map(Path::to_owned));
        }
        for path in paths {
            // Only a guess conflicts, and there is none yet.
            let _ = files.disks.claim(&label, &path, None);
        }
    }

    /// Finds the disk with this index; `None` if it is blank. `replacement` is a file on the same host to use instead.
    ///
    /// # Errors
    /// See [`SourceError`].
    pub async fn find_disk(
        &self,
        index: usize,
        replacement: Option<PathBuf>,
    ) -> Result<Option<DiskSource>, SourceError> {
        let files = self.files.clone();
        let disk = self.vm.disks[index].clone();
        let label = DiskLabel { number: index + 1, slot: disk.slot.clone() };
        let search = DiskSearch { files, disk, label, is_described: self.is_described, all_raw: self.all_raw };
        blocking(move || match replacement {
            Some(path) => search.open_replacement(&path).map(Some),
            None => search.open_own_file(),
        })
        .await
    }
}

/// The search for the first file of one disk. All methods block.
struct DiskSearch {
    files: Arc<SourceFiles>,
    disk: SourceDisk,
    label: DiskLabel,
    is_described: bool,
    /// The user has given `--format raw`.
    all_raw: bool,
}

impl DiskSearch {
    /// Opens the file that the description names, or the image itself if there is none. `None`: the disk is blank.
    fn open_own_file(self) -> Result<Option<DiskSource>, SourceError> {
        let files = &self.files;
        let file = if self.is_described {
            let Some(name) = files.path_of(&self.label, &self.disk)? else { return Ok(None) };
            files.disks.open(&files.access, &files.main.path, &self.label, &name)?
        } else {
            DiskFile { chunks: vec![files.main.clone()], stands_for: None }
        };
        let access = files.access.clone();
        self.into_source(access, file).map(Some)
    }

    /// Opens a file that the user has named instead. The description's size and backing files do not apply to it.
    fn open_replacement(mut self, path: &Path) -> Result<DiskSource, SourceError> {
        // A file may be an export in any format, so only a device is still taken to be raw.
        let host_files = &self.files.host.files;
        self.disk.is_raw &= host_files.status(path).is_ok_and(|status| status.kind == FileKind::BlockDevice);
        self.disk.size = None;
        self.disk.backing_chain = BackingChain::default();

        let (access, file) = FileAccess::open_named(host_files.clone(), path)?;
        self.into_source(Arc::new(access), DiskFile { chunks: vec![file], stands_for: None })
    }

    /// Claims the file for the disk, and decides how it is to be read.
    fn into_source(self, access: Arc<FileAccess>, file: DiskFile) -> Result<DiskSource, SourceError> {
        let Self { files, disk, label, is_described, all_raw } = self;
        let DiskFile { chunks, stands_for } = file;
        files.disks.claim(&label, &chunks[0].path, stands_for.as_deref())?;

        let file = join_chunks(&chunks);
        let is_container = is_described && has_any_extension(&file.path, &CONTAINERS);
        let is_raw = disk.is_raw || (all_raw && !is_container);
        if disk.is_raw && is_container && has_container_header(&file)? {
            let reason =
                format!("the description has it as raw, but {} is an image of another format", file.path.display());
            return Err(label.unavailable(reason));
        }

        let is_device = access.files.status(&file.path).is_ok_and(|status| status.kind == FileKind::BlockDevice);
        // A replacement has an access of its own. The manifest does not apply to it.
        let is_replacement = !Arc::ptr_eq(&access, &files.access);
        let listed = if is_replacement { Vec::new() } else { chunks };
        let claim = if is_raw {
            FormatClaim::Raw
        } else if is_named_raw(&file.path) {
            FormatClaim::Unknown
        } else {
            FormatClaim::Image
        };
        // The first bytes of a raw disk are the guest's. `--format raw` may also mean the content of a compressed file.
        let is_plain_raw = disk.is_raw || (all_raw && has_any_extension(&file.path, &["raw", "img"]));
        let is_compressed = !is_plain_raw && is_compressed(&file.path, &file.data)?;
        Ok(DiskSource {
            files,
            access,
            label,
            file,
            stands_for,
            backing_chain: disk.backing_chain,
            described_bytes: disk.size,
            is_device,
            listed,
            claim,
            is_compressed,
        })
    }
}

impl SourceFiles {
    fn new(tool: QemuImg, host: Arc<FileAccess>, access: Arc<FileAccess>, main: NamedFile) -> Self {
        let disks = DiskFiles::new(Vec::new());
        Self { tool, host, access, main, manifest: None, running_marker: String::new(), disks }
    }

    fn open(tool: QemuImg, files: Arc<dyn FileSystem>, path: &Path, all_raw: bool) -> Result<Self, SourceError> {
        let (host, mut main) = FileAccess::open_named(files, path)?;
        let host = Arc::new(host);
        let name = main.path.to_string_lossy().to_ascii_lowercase();
        let is_named_as_archive =
            name.contains(".ova.") || name.contains(".tar.") || name.ends_with(".tgz") || name.ends_with(".ova");
        if is_named_as_archive {
            main.data = decompress(&tool, &main.path, main.data)?;
        }
        // A guest can write an archive to its raw disk.
        let may_be_archive = is_named_as_archive || has_any_extension(&main.path, &["tar"]) || !all_raw;
        if !may_be_archive || is_named_raw(&main.path) {
            return Ok(Self::new(tool, host.clone(), host, main));
        }
        let Some(archive) = ArchivedFiles::read(&main)? else {
            return Ok(Self::new(tool, host.clone(), host, main));
        };

        let entries = archive.entries();
        let has_suffix = |entry: &ArchiveEntry, suffix: &str| entry.name.to_ascii_lowercase().ends_with(suffix);
        let descriptors: Vec<_> = entries.iter().filter(|entry| has_suffix(entry, ".ovf")).collect();
        // Some cloud images are an archive of one disk.
        let inner = match (&descriptors[..], entries) {
            ([only], _) => main.path.join(&only.name),
            ([], [only]) => main.path.join(&only.name),
            ([], _) => {
                // With only the disk, the VM would silently lose the settings of its description.
                let has_description =
                    entries.iter().any(|entry| has_any_extension(Path::new(&entry.name), &DESCRIPTIONS));
                let disk = if has_description { None } else { archive.only_disk() };
                let reason = DescriptionError::NoDescriptor;
                main.path.join(disk.ok_or_else(|| SourceError::Description { path: main.path.clone(), reason })?.name)
            }
            _ => return Err(SourceError::SeveralDescriptors(main.path)),
        };
        let mut manifest = None;
        if entries.len() > 1
            && let Some(entry) = entries.iter().find(|entry| has_suffix(entry, ".mf"))
        {
            manifest = Some(NamedFile { path: main.path.join(&entry.name), data: entry.data.clone() });
        }

        let (access, main) = FileAccess::open_named(Arc::new(archive), &inner)?;
        Ok(Self { manifest, ..Self::new(tool, host, Arc::new(access), main) })
    }

    fn check_stopped(&self) -> Result<(), SourceError> {
        let main = &self.main.path;
        // Every Proxmox node has the configurations of all, but only its own VMs' disks and pid files.
        if main.starts_with("/etc/pve/nodes")
            && let Ok(this_node) = self.access.files.resolve(Path::new("/etc/pve/local"))
            && !main.starts_with(this_node)
        {
            return Err(SourceError::OtherProxmoxNode(main.clone()));
        }

        let name = main.file_name().unwrap_or_default();
        let stem = main.file_stem().unwrap_or_default();
        let marker =
            self.running_marker.replace("{file}", &name.to_string_lossy()).replace("{stem}", &stem.to_string_lossy());
        // A copy of a description says nothing about the VMs of this host.
        let applies = !marker.is_empty() && (self.access.is_trusted() || !marker.starts_with('/'));
        let path = main.with_file_name(marker);
        if applies && self.access.files.status(&path).is_ok() { Err(SourceError::Running(path)) } else { Ok(()) }
    }

    /// The path of a disk's file, as the description or its host's storage configuration has it.
    fn path_of(&self, label: &DiskLabel, disk: &SourceDisk) -> Result<Option<String>, SourceError> {
        match &disk.content {
            DiskContent::File(path) => Ok(Some(path.clone())),
            DiskContent::Blank => Ok(None),
            DiskContent::Rbd { pool, .. } => Err(label.unavailable(format!(
                "it is on rbd; adopt it with `--adopt {pool}=POOL`, map it to a device, or export it"
            ))),
            DiskContent::Unavailable(reason) => Err(label.unavailable(reason)),
            // The storage configuration of this host does not apply to a copy of a description.
            DiskContent::Volume(volume) if !self.access.is_trusted() => Ok(Some(volume.name.clone())),
            DiskContent::Volume(volume) => {
                let file = self.access.open(&self.main.path, &storage::configuration_of(volume))?;
                let configuration = read_text(&file)?;
                storage::path_of(volume, &configuration).map(Some).map_err(|error| label.unavailable(error.to_string()))
            }
        }
    }
}
