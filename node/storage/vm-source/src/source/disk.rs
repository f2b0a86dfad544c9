//! Opens the files of one disk, and checks them against its description.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use pollux_image::{
    ArchiveEntry, FormatClaim, ImageConvertError, ImageRefusal, ImportSourceError, LayeredImage, NamedFile, decompress,
    verify_with_manifest,
};

use super::{SourceFiles, blocking};
use crate::{
    description::BackingChain,
    disk_files::DiskLabel,
    error::SourceError,
    file_access::{FileAccess, LocateError},
};

/// The first bytes of images that are not raw.
const CONTAINER_HEADERS: [&[u8]; 7] =
    [b"KDMV", b"# Disk DescriptorFile", b"QFI\xfb", b"conectix", b"vhdxfile", b"<<< ", b"QED\0"];

/// A disk whose first file is open.
pub struct DiskSource {
    pub(super) files: Arc<SourceFiles>,
    pub(super) access: Arc<FileAccess>,
    pub(super) label: DiskLabel,
    pub(super) file: NamedFile,
    /// Its name in the description, if the file was not found by exactly that.
    pub stands_for: Option<String>,
    pub(super) backing_chain: BackingChain,
    /// The size in the description, in bytes.
    pub(super) described_bytes: Option<u64>,
    pub(super) is_device: bool,
    /// The files that the manifest has to list: the disk, or its chunks.
    pub(super) listed: Vec<NamedFile>,
    pub(super) claim: FormatClaim,
    /// True if it has to be unpacked before it can be read.
    pub is_compressed: bool,
}

/// A disk whose files are all open.
pub struct OpenDisk {
    pub image: LayeredImage,
    /// Things that its user should know before the copy.
    pub warnings: Vec<String>,
    /// Says if it is smaller than described.
    pub shortfall: Option<String>,
    source: Arc<DiskSource>,
}

pub(super) fn has_container_header(file: &NamedFile) -> Result<bool, ImportSourceError> {
    let head = file.data.head(512).map_err(|source| ImportSourceError::Read { path: file.path.clone(), source })?;
    Ok(CONTAINER_HEADERS.iter().any(|header| head.starts_with(header)))
}

impl DiskSource {
    /// The path of its first file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// Opens its other files, and unpacks it if it is compressed.
    ///
    /// # Errors
    /// A file is missing or refused.
    pub async fn open(self) -> Result<OpenDisk, SourceError> {
        let source = Arc::new(self);
        let tool = source.files.tool.clone();
        let mut file = source.file.clone();
        if source.is_compressed {
            let tool = tool.clone();
            let packed = file.clone();
            file.data = blocking(move || Ok(decompress(&tool, &packed.path, packed.data)?)).await?;
        }

        let image = LayeredImage::open(&tool, source.access.clone(), file, source.claim).await?;
        let backing_files: Vec<_> = image.layer_paths().skip(1).map(Path::to_owned).collect();
        for path in &backing_files {
            source.files.disks.claim(&source.label, path, None)?;
        }
        blocking(move || {
            source.check_backing_chain(&backing_files)?;
            let warnings = source.warnings(&image)?;
            Ok(OpenDisk { shortfall: source.shortfall(&image), image, warnings, source })
        })
        .await
    }

    /// Refuses an image whose `backing_files` are not those with which its hypervisor has run it.
    fn check_backing_chain(&self, backing_files: &[PathBuf]) -> Result<(), SourceError> {
        let BackingChain { paths, is_complete } = &self.backing_chain;
        let refuse = |what: String| {
            let reason = format!("{what}; correct the image with `qemu-img rebase -u`, or merge the files");
            Err(self.label.unavailable(reason))
        };
        if backing_files.len() < paths.len() {
            return refuse("the description gives it a backing file that the image does not name".to_owned());
        }
        if *is_complete && let Some(extra) = backing_files.get(paths.len()) {
            let extra = extra.display();
            return refuse(format!("the image names the backing file {extra}, but the description has none"));
        }

        for (described, named) in paths.iter().zip(backing_files) {
            // A backing store that is not named by a path cannot be compared.
            if described.is_empty() {
                continue;
            }
            let description = &self.files.main.path;
            let located = match self.access.locate(description, described) {
                Err(LocateError::Missing) => self.access.locate_copy(description, described),
                located => located,
            };
            if !located.is_ok_and(|located| located.path == *named) {
                let named = named.display();
                return refuse(format!(
                    "the description gives it the backing file {described}, but the image names {named}"
                ));
            }
        }
        Ok(())
    }

    fn shortfall(&self, image: &LayeredImage) -> Option<String> {
        let path = self.file.path.display();
        let size = image.size();
        let described = self.described_bytes.filter(|described| is_smaller(size, *described))?;
        Some(format!("{path} has {size} bytes, but {described} by its description; it may be incomplete"))
    }

    fn warnings(&self, image: &LayeredImage) -> Result<Vec<String>, SourceError> {
        let path = self.file.path.display();
        let mut warnings = Vec::new();
        // A device has no time of modification, and may be shared with other hosts.
        if self.is_device {
            warnings.push(format!("make sure that no VM writes to {path} during the import"));
        }
        if self.claim == FormatClaim::Raw && has_container_header(&self.file)? {
            warnings
                .push(format!("{path} is copied as a raw disk, although it begins like an image of another format"));
        }
        for file in image.referenced_files() {
            warnings.push(format!("{} is read as a part of {path}", file.path.display()));
        }
        warnings.extend(self.shortfall(image));
        if image.has_internal_snapshots() {
            warnings.push(format!("not carried over: the snapshots inside {path}"));
        }
        Ok(warnings)
    }
}

/// Exporters round the size of a disk up, oVirt to whole GiB.
fn is_smaller(bytes: u64, described_bytes: u64) -> bool {
    let unit = if described_bytes.is_multiple_of(1 << 30) { 1 << 30 } else { 1 << 20 };
    described_bytes.saturating_sub(bytes) >= unit
}

impl OpenDisk {
    /// Refuses a disk to which a QEMU writes. That is known only for local files and devices.
    ///
    /// # Errors
    /// [`SourceError::InUse`].
    pub async fn check_unused(&self) -> Result<(), SourceError> {
        let files = self.source.access.files.clone();
        let paths: Vec<_> = self.image.layer_paths().map(Path::to_owned).collect();
        blocking(move || match paths.into_iter().find(|path| files.is_locked_by_qemu(path)) {
            Some(path) => Err(SourceError::InUse(path)),
            None => Ok(()),
        })
        .await
    }

    /// Checks that its files are complete, and match the manifest if there is one. That reads them once.
    ///
    /// # Errors
    /// A file is in use, truncated or damaged.
    pub async fn verify(&self) -> Result<(), SourceError> {
        self.check_unused().await?;
        self.image.check_complete().await?;
        let source = self.source.clone();
        // The manifest does not apply to a replacement.
        let referenced_files =
            if source.listed.is_empty() { Vec::new() } else { self.image.referenced_files().to_vec() };
        blocking(move || {
            let Some(manifest) = &source.files.manifest else { return Ok(()) };
            let directory = manifest.path.parent().unwrap_or(&manifest.path);
            let entry = |file: &NamedFile| {
                let name = file.path.strip_prefix(directory).unwrap_or(&file.path).to_string_lossy().into_owned();
                ArchiveEntry { name, data: file.data.clone() }
            };
            // The descriptor is not compared: people edit it, and it is checked as it is parsed.
            for file in &source.listed {
                verify_with_manifest(directory, &entry(manifest), &entry(file))?;
            }
            // A manifest must list the disk, but may leave out its extents and backing files.
            for file in &referenced_files {
                match verify_with_manifest(directory, &entry(manifest), &entry(file)) {
                    Err(ImportSourceError::Refused { refused: ImageRefusal::NotInManifest { .. }, .. }) => {}
                    verified => verified?,
                }
            }
            Ok(())
        })
        .await
    }

    /// Checks that none of its files has changed since it was opened.
    ///
    /// # Errors
    /// [`ImportSourceError::Changed`].
    pub async fn check_unchanged(&self) -> Result<(), SourceError> {
        self.check_unused().await?;
        let source = self.source.clone();
        blocking(move || {
            // A device has no time of modification, so the VM must also still be stopped.
            source.files.check_stopped()?;
            source.files.host.check_unchanged().map_err(ImageConvertError::from)?;
            source.access.check_unchanged().map_err(ImageConvertError::from)?;
            Ok(())
        })
        .await
    }
}
