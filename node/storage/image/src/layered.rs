//! Reads a disk in any format: one file, or a chain of snapshots or backing files, each of which may be a VMDK with
//! several extents (ADR 0058).
//!
//! We find the files, and the caller decides which of them may be opened. `qemu-img` gets each as an NBD connection,
//! and a tree of block nodes that joins them, so it follows no name in an image.

mod block_nodes;
mod first_sectors;
mod probe;
mod vhdx;
mod watched_file;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use pollux_disk::BlockBackend;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::first_sectors::FirstSectors;
use self::{
    block_nodes::BlockNodes,
    probe::{Layer, Parent},
    watched_file::{GUARDED_BYTES, ReadFailure},
};
use crate::{
    convert::{ImageConvertError, ImageConvertProgress, QemuImgPass, comparison_result},
    file_slice::FileSlice,
    header::{ImageHeader, ImageRefusal, SECTOR},
    import_source::ImportSourceError,
    info_crosscheck::{self, QemuImgInfo},
    qemu_img::{QemuImg, QemuImgError},
    truncation,
};

/// Maximum number of files of one disk. Each takes four descriptors, of the usual 1,024.
const FILES_MAX: usize = 200;

/// An open file, with its path for messages and for references from it.
#[derive(Debug, Clone)]
pub struct NamedFile {
    pub path: PathBuf,
    pub data: FileSlice,
}

/// The format of a file according to a source other than its content: the user, a description, or an overlay.
///
/// A guest can write any header to its raw disk, including one that names another guest's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormatClaim {
    /// Its content is not examined.
    Raw,
    /// Its content decides, and the files that it names are opened.
    Image,
    /// Its content decides, but it may name files only if its extension is that of its format.
    Unknown,
}

/// Opens the files that an image refers to.
pub trait ReferencedFiles: Send + Sync {
    /// Opens the file that the one at `from` calls `name`. The name is untrusted. Blocks.
    ///
    /// # Errors
    /// The file is missing, or must not be read.
    fn open(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError>;

    /// The same, but it may open a file of that name from another directory. The caller checks that it is the right
    /// one.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    fn open_or_copy(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError>;
}

/// A disk with all of its files open.
#[derive(Debug)]
pub struct LayeredImage {
    tool: QemuImg,
    /// The newest first.
    layers: Vec<Layer>,
    referenced_files: Vec<NamedFile>,
    size: u64,
    failure: ReadFailure,
}

impl LayeredImage {
    /// Opens the disk whose newest layer is `file`.
    ///
    /// # Errors
    /// One of its files is missing or refused.
    pub async fn open(
        tool: &QemuImg,
        references: Arc<dyn ReferencedFiles>,
        file: NamedFile,
        claim: FormatClaim,
    ) -> Result<Self, ImageConvertError> {
        let mut image = Self {
            tool: tool.clone(),
            layers: Vec::new(),
            referenced_files: Vec::new(),
            size: 0,
            failure: ReadFailure::default(),
        };
        let mut next = file;
        let mut claim = claim;
        let mut parent_id = None;
        let mut used_paths = BTreeSet::new();
        loop {
            let files_open: usize = image.layers.iter().map(|layer| 1 + layer.extents.len()).sum();
            let files_max = FILES_MAX.saturating_sub(files_open);
            let files = references.clone();
            let failure = image.failure.clone();
            let mut layer = blocking(move || probe::open(&*files, &failure, next, claim, files_max)).await?;
            for path in layer.exclusive_paths() {
                if !used_paths.insert(path.to_owned()) {
                    return Err(ImportSourceError::at(path, ImageRefusal::RepeatedFile).into());
                }
            }
            for file in &layer.extent_files {
                image.record_reference(file);
            }
            if layer.size.is_none() {
                image.inspect(&mut layer).await?;
            }

            // The stand-in that we build for a parent grows with its size, and callers limit only that of the disk.
            if let Some(size) = layer.size
                && size > GUARDED_BYTES
                && !image.layers.is_empty()
            {
                let refusal = ImageRefusal::TooLarge { size, max: GUARDED_BYTES };
                return Err(ImportSourceError::at(&layer.file.path, refusal).into());
            }

            // A VMDK snapshot records the content ID of its parent, which changes whenever that is written.
            let is_modified = parent_id.is_some() && parent_id != layer.content_id;
            if is_modified && let Some(child) = image.layers.last() {
                return Err(ImportSourceError::at(&child.file.path, ImageRefusal::ParentModified).into());
            }

            let from = layer.file.path.clone();
            let parent = layer.parent.clone();
            let driver = layer.driver;
            let files = references.clone();
            image.layers.push(layer);
            let Some(parent) = parent else { break };
            probe::check_may_refer(&from, driver, claim)?;
            claim = parent.claim;
            parent_id = parent.content_id;
            // Only a content ID tells a copy of the parent from another file of its name.
            let open = move || match parent.content_id {
                Some(_) => files.open_or_copy(&from, &parent.name),
                None => files.open(&from, &parent.name),
            };
            next = blocking(open).await?;
            image.record_reference(&next);
        }

        image.size = image.layers[0].size.and_then(|size| size.checked_next_multiple_of(SECTOR)).unwrap_or_default();
        if image.size == 0 { Err(image.refuse(ImageRefusal::Empty)) } else { Ok(image) }
    }

    fn record_reference(&mut self, file: &NamedFile) {
        if !self.referenced_files.iter().any(|known| known.path == file.path) {
            self.referenced_files.push(file.clone());
        }
    }

    /// Its extents and backing files, each once.
    #[must_use]
    pub fn referenced_files(&self) -> &[NamedFile] {
        &self.referenced_files
    }

    /// The size of the disk, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// QEMU's name for the format of its newest file.
    #[must_use]
    pub fn format(&self) -> &'static str {
        self.layers[0].driver
    }

    /// The path of each layer, the newest first.
    pub fn layer_paths(&self) -> impl Iterator<Item = &Path> {
        self.layers.iter().map(|layer| layer.file.path.as_path())
    }

    /// True for an ISO, even if it could boot from a disk, too.
    #[must_use]
    pub fn is_iso(&self) -> bool {
        self.layers[0].is_iso
    }

    /// True if its newest file is a qcow2 with internal snapshots.
    #[must_use]
    pub fn has_internal_snapshots(&self) -> bool {
        self.layers[0].has_internal_snapshots
    }

    /// Reads its partition table.
    ///
    /// # Errors
    /// The image cannot be read.
    pub async fn first_sectors(&self) -> Result<FirstSectors, ImageConvertError> {
        let mut sectors = FirstSectors::blank(self.size);
        let nodes = BlockNodes::new(&self.layers).await?.limited_to(sectors.size());
        self.copy(nodes, &mut sectors, &watch::Sender::default()).await?;
        Ok(sectors)
    }

    /// Asks `qemu-img` for the size and the parent of a layer in one file.
    async fn inspect(&self, layer: &mut Layer) -> Result<(), ImageConvertError> {
        let output = BlockNodes::new(std::slice::from_ref(layer)).await?.inspect(&self.tool).await;
        let refuse = |refusal| ImportSourceError::at(&layer.file.path, refusal);
        let output = match output.map_err(|error| self.classify(&layer.file.path, error)) {
            Ok(output) => output,
            Err(ImageConvertError::Tool(QemuImgError::Failed { status, stderr })) if status.code() == Some(1) => {
                // The programs of the sandbox fail with this status, too.
                if !Box::pin(self.tool.can_run()).await {
                    return Err(QemuImgError::Failed { status, stderr }.into());
                }
                let message = format!("qemu-img cannot open it as {}", layer.driver);
                return Err(refuse(ImageRefusal::Unreadable { message }).into());
            }
            Err(error) => return Err(error),
        };
        let info: QemuImgInfo = serde_json::from_slice(&output)
            .map_err(|error| refuse(ImageRefusal::Unreadable { message: error.to_string() }))?;
        if info.encrypted {
            return Err(refuse(ImageRefusal::Encrypted).into());
        }
        let claim = match info.backing_filename_format.as_deref() {
            Some("raw") => FormatClaim::Raw,
            Some(_) => FormatClaim::Image,
            None => FormatClaim::Unknown,
        };
        layer.parent = info.backing_filename.map(|name| Parent { name, claim, content_id: None });
        layer.size = Some(info.virtual_size);
        Ok(())
    }

    /// Refuses a disk in one file unless `qemu-img` finds the format and the size of its `header`, and no other file.
    pub(crate) async fn crosscheck(&self, header: ImageHeader) -> Result<(), ImageConvertError> {
        let output = BlockNodes::new(&self.layers).await?.inspect(&self.tool).await;
        let output = output.map_err(|error| self.classify(&self.layers[0].file.path, error))?;
        info_crosscheck::check(&output, &header).map_err(|refusal| self.refuse(refusal))
    }

    /// Checks that no qcow2 or VMDK file is truncated. The other formats fail while they are copied.
    ///
    /// # Errors
    /// A file is cut off, or cannot be read.
    pub async fn check_complete(&self) -> Result<(), ImageConvertError> {
        let stop = CancellationToken::new();
        // Dropping this future does not end a blocking task, but the token does.
        let _guard = stop.clone().drop_guard();
        let tables: Vec<_> = self.layers.iter().flat_map(|layer| layer.tables.clone()).collect();
        for (file, header) in tables {
            let stop = stop.clone();
            let check = move || {
                truncation::check(&file.data, header, &stop).map_err(|error| ImportSourceError::at(&file.path, error))
            };
            blocking(check).await?;
        }
        Ok(())
    }

    /// Writes the data of the disk to `target`, which must be all zeros. `progress` counts the bytes that are read.
    pub(crate) async fn copy_to(
        &self,
        target: &mut impl BlockBackend,
        progress: &watch::Sender<ImageConvertProgress>,
    ) -> Result<(), ImageConvertError> {
        self.copy(BlockNodes::new(&self.layers).await?, target, progress).await
    }

    /// Reads the disk again, and compares it with `copy`, whose rest must be zeros if it is larger.
    pub(crate) async fn compare_with(
        &self,
        copy: &mut impl BlockBackend,
        progress: &watch::Sender<ImageConvertProgress>,
    ) -> Result<(), ImageConvertError> {
        let exit = BlockNodes::new(&self.layers).await?.run(&self.tool, QemuImgPass::Compare, copy, progress).await?;
        match self.failure.take() {
            Some(failure) => Err(failure.into()),
            None => comparison_result(exit),
        }
    }

    async fn copy(
        &self,
        nodes: BlockNodes,
        target: &mut impl BlockBackend,
        progress: &watch::Sender<ImageConvertProgress>,
    ) -> Result<(), ImageConvertError> {
        let copied = nodes.run(&self.tool, QemuImgPass::Convert, target, progress).await?;
        copied.into_output().map_err(|error| self.classify(&self.layers[0].file.path, error))?;
        match self.failure.take() {
            Some(failure) => Err(failure.into()),
            None => Ok(()),
        }
    }

    /// Finds the cause of an error of `qemu-img`: a failed read, damage to the image at `path`, or neither.
    fn classify(&self, path: &Path, error: QemuImgError) -> ImageConvertError {
        if let Some(failure) = self.failure.take() {
            return failure.into();
        }
        match error.image_error() {
            Some(message) => {
                ImportSourceError::at(path, ImageRefusal::Unreadable { message: message.to_owned() }).into()
            }
            None => error.into(),
        }
    }

    fn refuse(&self, refusal: ImageRefusal) -> ImageConvertError {
        ImportSourceError::at(&self.layers[0].file.path, refusal).into()
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImportSourceError> + Send + 'static,
) -> Result<T, ImageConvertError> {
    Ok(pollux_panics::spawn_blocking(work).await.map_err(ImageConvertError::io("reading the image"))??)
}
