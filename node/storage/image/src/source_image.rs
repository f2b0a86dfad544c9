//! Finds the disk in a file that the daemon is given, and confines the reader to that file.
//!
//! ```text
//!   file -> unpack it -> find the disk in an archive -> unpack that -> check its header
//! ```
//!
//! Each step applies only if the content calls for it. The daemon is root, so it opens no file that an image names: a
//! disk of several files has to come in an archive.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tokio_util::sync::CancellationToken;

use crate::{
    archive::{self, ArchivedDisk},
    convert::ImageConvertError,
    decompress::{UnpackSpace, decompress_into},
    detect::{self, DetectedImage},
    file_slice::{FileSlice, ImageReadError},
    foreign_text::has_any_extension,
    header::{self, DiskImageFormat, HEAD_BYTES, ImageHeader, ImageRefusal, SECTOR},
    import_source::{ImportSourceError, ImportSourceFile},
    layered::{FormatClaim, LayeredImage, NamedFile, ReferencedFiles},
    qemu_img::QemuImg,
    references::{Reference, references},
};

/// How often a disk may be compressed: with its archive, and in it.
const COMPRESSIONS_MAX: usize = 2;
/// An unpacked file may exceed the largest disk by this fraction and these bytes, for tables and an archive's other
/// files.
const MARGIN_DIVISOR: u64 = 8;
const MARGIN_BYTES: u64 = 64 << 20;

/// An open file that holds a whole disk.
#[derive(Debug, Clone)]
pub struct SourceImage {
    opened: ImportSourceFile,
    pub(crate) disk: FoundDisk,
}

/// The first file of a disk.
#[derive(Debug, Clone)]
pub(crate) struct FoundDisk {
    pub(crate) data: FileSlice,
    content: Content,
    /// True if it was detected as a raw disk, and has no footer of a VHD.
    lacks_footer: bool,
    archive: Option<ArchivedDisk>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Compressed,
    /// A raw, qcow2 or VMDK image that needs no other file.
    Parsed(ImageHeader),
    /// Its size is known only when it is opened as a [`LayeredImage`].
    Unparsed,
}

/// Refuses every file that an image names.
struct NoOtherFiles;

impl ReferencedFiles for NoOtherFiles {
    fn open(&self, from: &Path, _name: &str) -> Result<NamedFile, ImportSourceError> {
        Err(ImportSourceError::at(from, ImageRefusal::ExternalFiles))
    }

    fn open_or_copy(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError> {
        self.open(from, name)
    }
}

impl FoundDisk {
    /// A file whose format the user has given. It is neither unpacked nor searched.
    fn in_format(data: FileSlice, format: DiskImageFormat) -> Result<Self, ImageReadError> {
        let head = data.head(HEAD_BYTES)?;
        let header = header::read(format, &head, data.bytes)?;
        // The first bytes of a raw disk are the guest's.
        if format != DiskImageFormat::Raw {
            refuse_references(&head)?;
        }
        Ok(Self { data, content: Content::Parsed(header), lacks_footer: false, archive: None })
    }

    /// The disk in a file of unknown content.
    pub(crate) fn detect(file: FileSlice) -> Result<Self, ImageReadError> {
        let head = file.head(HEAD_BYTES)?;
        if !detect::is_tar(&head) {
            refuse_references(&head)?;
            let detected = detect::recognise(&file, &head)?;
            return Self::new(file, &head, detected, None);
        }
        let archive = archive::find_disk(&file)?;
        Self::in_archive(archive.file.data.clone(), archive)
    }

    /// `data` is the disk of `archive`, as it is stored or unpacked.
    fn in_archive(data: FileSlice, archive: ArchivedDisk) -> Result<Self, ImageReadError> {
        let head = data.head(HEAD_BYTES)?;
        let name = archive.file.name.clone();
        let in_archive = |reason| ImageRefusal::ArchivedDisk { name, reason: Box::new(reason) };
        let detected = detect::recognise(&data, &head).map_err(|error| wrap_refusal(error, in_archive))?;
        Self::new(data, &head, detected, Some(archive))
    }

    fn new(
        file: FileSlice,
        head: &[u8],
        detected: DetectedImage,
        archive: Option<ArchivedDisk>,
    ) -> Result<Self, ImageReadError> {
        let lacks_footer =
            matches!(&detected, DetectedImage::Parsed(DiskImageFormat::Raw, disk) if disk.bytes == file.bytes);
        let (data, content) = match detected {
            DetectedImage::Compressed => (file, Content::Compressed),
            DetectedImage::Parsed(format, image) if references(head).is_empty() => {
                let header = header::read(format, head, image.bytes)?;
                (image, Content::Parsed(header))
            }
            DetectedImage::Parsed(..) | DetectedImage::Other => (file, Content::Unparsed),
        };
        Ok(Self { data, content, lacks_footer, archive })
    }

    pub(crate) fn header(&self) -> Option<ImageHeader> {
        match self.content {
            Content::Parsed(header) => Some(header),
            Content::Compressed | Content::Unparsed => None,
        }
    }

    /// Compares it and its OVF descriptor with the manifest, if it has one, until `stop`. Blocks.
    pub(crate) fn verify_checksums(&self, stop: &CancellationToken) -> Result<(), ImageReadError> {
        let Some(archive) = &self.archive else { return Ok(()) };
        archive.checksums.iter().try_for_each(|checksum| checksum.verify(stop))
    }
}

impl SourceImage {
    /// Opens a file and finds its disk. Without a `format` the content decides. Blocks.
    ///
    /// # Errors
    /// See [`ImportSourceError`].
    pub fn open(path: &Path, format: Option<DiskImageFormat>) -> Result<Self, ImportSourceError> {
        Self::open_as(path, |file| match format {
            Some(format) => FoundDisk::in_format(file, format),
            None => {
                let may_be_raw = has_any_extension(path, &["raw", "img"]) && file.bytes.is_multiple_of(SECTOR);
                let disk = FoundDisk::detect(file)?;
                // A guest may have written a compressed stream or a foreign image to its whole disk.
                if may_be_raw && disk.header().is_none() {
                    return Err(ImageRefusal::AmbiguousFormat.into());
                }
                Ok(disk)
            }
        })
    }

    /// The same for an ISO image. It may be behind a symbolic link, like `virtio-win.iso`: its content is always
    /// checked, so a link cannot expose other kinds of files.
    ///
    /// # Errors
    /// See [`ImportSourceError`].
    pub fn open_iso(path: &Path) -> Result<Self, ImportSourceError> {
        let target = path.canonicalize().map_err(|source| ImportSourceError::Open { path: path.to_owned(), source })?;
        Self::open_as(&target, |file| {
            detect::check_iso(&file)?;
            FoundDisk::in_format(file, DiskImageFormat::Raw)
        })
    }

    fn open_as(
        path: &Path,
        find_disk: impl FnOnce(FileSlice) -> Result<FoundDisk, ImageReadError>,
    ) -> Result<Self, ImportSourceError> {
        let opened = ImportSourceFile::open(path)?;
        let disk = find_disk(opened.full_slice()).map_err(|error| opened.source_error(error))?;
        let image = Self { opened, disk };
        image.check_name()?;
        Ok(image)
    }

    /// Refuses a truncated VHD, which passes for a raw disk but for its name.
    fn check_name(&self) -> Result<(), ImportSourceError> {
        if !self.disk.lacks_footer {
            return Ok(());
        }
        let path = self.disk_path();
        detect::refuse_vhd_name(&path).map_err(|refusal| ImportSourceError::at(&path, refusal))
    }

    /// True if it has to be [unpacked](Self::unpack) before it can be inspected.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.disk.content == Content::Compressed
    }

    /// Unpacks it into `space`, in the sandbox of `tool`. Its disk may have up to `size_max` bytes. Gives up at `stop`.
    /// Blocks.
    ///
    /// # Errors
    /// It is damaged, does not fit, or has a content that is refused.
    pub fn unpack(
        mut self,
        tool: &QemuImg,
        space: &mut dyn UnpackSpace,
        size_max: u64,
        stop: &CancellationToken,
    ) -> Result<Self, ImageConvertError> {
        let bytes_max = size_max.saturating_add(size_max / MARGIN_DIVISOR).saturating_add(MARGIN_BYTES);
        for _ in 0..COMPRESSIONS_MAX {
            if !self.is_compressed() {
                break;
            }
            let unpacked = decompress_into(tool, &self.disk_path(), self.disk.data.clone(), space, bytes_max, stop)?;
            let found = match self.disk.archive.take() {
                Some(archive) => FoundDisk::in_archive(unpacked, archive),
                None => FoundDisk::detect(unpacked),
            };
            let found = found.map_err(|error| wrap_refusal(error, refusal_of_compressed));
            self.disk = found.map_err(|error| self.opened.source_error(error))?;
            self.check_name()?;
        }
        Ok(self)
    }

    /// The format and size of a raw, qcow2 or VMDK image in one file.
    #[must_use]
    pub fn header(&self) -> Option<ImageHeader> {
        self.disk.header()
    }

    /// The length of the disk's first file, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.disk.data.bytes
    }

    /// The same without the holes of a sparse file. Blocks.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        let metadata = self.disk.data.file.as_local().and_then(|file| file.metadata().ok());
        metadata.map_or(u64::MAX, |file| std::os::unix::fs::MetadataExt::blocks(&file) * 512).min(self.bytes())
    }

    /// Opens its disk for reading.
    pub(crate) async fn open_disk(&self, tool: &QemuImg) -> Result<LayeredImage, ImageConvertError> {
        let other_files: Arc<dyn ReferencedFiles> = match &self.disk.archive {
            Some(archive) => Arc::new(archive.siblings(self.opened.path())),
            None => Arc::new(NoOtherFiles),
        };
        let file = NamedFile { path: self.disk_path(), data: self.disk.data.clone() };
        let is_raw = self.header().is_some_and(|header| header.format == DiskImageFormat::Raw);
        // No name leads out of this file, so its extension does not matter.
        let claim = if is_raw { FormatClaim::Raw } else { FormatClaim::Image };
        LayeredImage::open(tool, other_files, file, claim).await
    }

    /// Verifies the first file of `disk`, and each of its other files that a manifest lists, until `stop`. Blocks.
    pub(crate) fn verify_checksums(&self, disk: &LayeredImage, stop: &CancellationToken) -> Result<(), ImageReadError> {
        self.disk.verify_checksums(stop)?;
        let Some(archive) = &self.disk.archive else { return Ok(()) };
        for file in disk.referenced_files() {
            if let Some(checksum) = archive.checksum_of(self.opened.path(), &file.path) {
                checksum.verify(stop)?;
            }
        }
        Ok(())
    }

    fn disk_path(&self) -> PathBuf {
        match &self.disk.archive {
            Some(archive) => self.opened.path().join(&archive.file.name),
            None => self.opened.path().to_owned(),
        }
    }

    /// Checks that nobody has written to it since it was opened, according to the kernel.
    pub(crate) fn check_unchanged(&self) -> Result<(), ImportSourceError> {
        self.opened.check_unchanged()
    }

    pub(crate) fn error(&self, error: impl Into<ImageReadError>) -> ImportSourceError {
        self.opened.source_error(error.into())
    }
}

/// Refuses an image that needs other files, with better advice than [`NoOtherFiles`] can give.
fn refuse_references(head: &[u8]) -> Result<(), ImageRefusal> {
    match references(head).first() {
        Some(Reference::Parent(_)) => Err(ImageRefusal::BackingFile),
        Some(Reference::Extent(_)) => Err(ImageRefusal::SeparateExtents),
        None => Ok(()),
    }
}

/// The refusal of a compressed file whose content is refused for `reason`. The advice for the content would fail on the
/// file: `--format raw` takes it without unpacking, and an upload lacks the other files.
fn refusal_of_compressed(reason: ImageRefusal) -> ImageRefusal {
    const UNPACK_ALL: &str = "unpack it by hand next to its other files; then import the unpacked file with `pollux \
                              volume import`, or pack them all into one archive (`tar -cf DISK.tar FILE...`)";
    if reason == ImageRefusal::NoSignature {
        let what = "compressed, and its content has no partition table, boot sector or file system";
        let advice =
            "if that really is a raw disk, unpack it by hand first, and import the unpacked file with `--format raw`";
        return ImageRefusal::Unsupported { what, advice };
    }
    if reason == ImageRefusal::BackingFile {
        return ImageRefusal::Unsupported { what: "compressed, and it depends on a backing file", advice: UNPACK_ALL };
    }
    if reason == ImageRefusal::SeparateExtents {
        return ImageRefusal::Unsupported {
            what: "a compressed VMDK whose data is in other files",
            advice: UNPACK_ALL,
        };
    }
    ImageRefusal::Unpacked { reason: Box::new(reason) }
}

fn wrap_refusal(error: ImageReadError, wrap: impl FnOnce(ImageRefusal) -> ImageRefusal) -> ImageReadError {
    match error {
        ImageReadError::Refused(reason) => wrap(reason).into(),
        ImageReadError::Read(_) => error,
    }
}
