//! Recognises the format of one layer of a disk, and opens its extents. Blocks.

use std::path::Path;

use super::{
    FILES_MAX, FormatClaim, NamedFile, ReferencedFiles, vhdx,
    watched_file::{GUARDED_BYTES, ReadFailure, watch},
};
use crate::{
    detect,
    file_slice::{FileSlice, ImageReadError},
    foreign_text::{decode_declared, has_any_extension},
    header::{self, DiskImageFormat, HEAD_BYTES, ImageHeader, ImageRefusal, SECTOR, be32, le64},
    import_source::ImportSourceError,
    vmdk_descriptor::{self, ExtentKind, VmdkDescriptor, VmdkExtent, malformed},
};

/// The drivers of QEMU that notice a truncation themselves, so that their files need no [guard](watch).
const NOTICE_TRUNCATION: [&str; 3] = ["vhdx", "vpc", "dmg"];
/// The disk type of a VHD that holds only the changes to its parent. QEMU would read it without the parent.
const DIFFERENCING_VHD: u32 = 4;
/// The offset of the number of internal snapshots in the header of a qcow2.
const QCOW2_SNAPSHOT_COUNT: usize = 60;

/// A snapshot, or the base of a disk.
#[derive(Debug, Clone)]
pub(super) struct Layer {
    pub(super) file: NamedFile,
    /// QEMU's name for the format.
    pub(super) driver: &'static str,
    /// In bytes. `None`: `qemu-img` has to tell this, and the parent.
    pub(super) size: Option<u64>,
    pub(super) parent: Option<Parent>,
    /// The content ID of a VMDK.
    pub(super) content_id: Option<u32>,
    /// The extents of a VMDK whose `file` is only the descriptor, or that has a parent.
    pub(super) extents: Vec<(VmdkExtent, FileSlice)>,
    /// The file of each extent as it was opened, if `file` is only the descriptor.
    pub(super) extent_files: Vec<NamedFile>,
    /// Its files whose tables we can check.
    pub(super) tables: Vec<(NamedFile, ImageHeader)>,
    pub(super) is_iso: bool,
    pub(super) has_internal_snapshots: bool,
}

/// The reference of a layer to the one below it.
#[derive(Debug, Clone)]
pub(super) struct Parent {
    pub(super) name: String,
    pub(super) claim: FormatClaim,
    pub(super) content_id: Option<u32>,
}

impl Layer {
    fn new(file: NamedFile, driver: &'static str, size: Option<u64>) -> Self {
        Self {
            file,
            driver,
            size,
            parent: None,
            content_id: None,
            extents: Vec::new(),
            extent_files: Vec::new(),
            tables: Vec::new(),
            is_iso: false,
            has_internal_snapshots: false,
        }
    }

    fn vmdk(file: NamedFile, size: u64, descriptor: &VmdkDescriptor) -> Self {
        let parent = descriptor.parent.clone().map(|(name, id)| Parent {
            name,
            claim: FormatClaim::Image,
            content_id: Some(id),
        });
        Self { parent, content_id: Some(descriptor.content_id), ..Self::new(file, "vmdk", Some(size)) }
    }

    /// The files that no other part of the disk may use. Flat extents may be ranges of one file.
    pub(super) fn exclusive_paths(&self) -> Vec<&Path> {
        let mut paths = vec![self.file.path.as_path()];
        for ((extent, _), file) in self.extents.iter().zip(&self.extent_files) {
            if !matches!(extent.kind, ExtentKind::Flat(_)) {
                paths.push(&file.path);
            }
        }
        paths
    }
}

/// Checks that the file at `path`, whose content is of the format `driver`, may name other files.
pub(super) fn check_may_refer(path: &Path, driver: &str, claim: FormatClaim) -> Result<(), ImportSourceError> {
    let (fitting, extensions): (&[&str], _) = match driver {
        "vmdk" => (&["vmdk"], ".vmdk"),
        "qed" => (&["qed"], ".qed"),
        _ => (&["qcow2", "qcow"], ".qcow2 or .qcow"),
    };
    if claim == FormatClaim::Image || has_any_extension(path, fitting) {
        return Ok(());
    }
    Err(ImportSourceError::at(path, ImageRefusal::UntrustedReferences { extensions }))
}

/// A sparse file or another host can claim any length, and the stand-in for an extent grows with it.
fn check_length(file: &FileSlice) -> Result<(), ImageRefusal> {
    if file.bytes > GUARDED_BYTES {
        return Err(ImageRefusal::TooLarge { size: file.bytes, max: GUARDED_BYTES });
    }
    Ok(())
}

/// Opens a layer of at most `files_max` files.
pub(super) fn open(
    references: &dyn ReferencedFiles,
    failure: &ReadFailure,
    file: NamedFile,
    claim: FormatClaim,
    files_max: usize,
) -> Result<Layer, ImportSourceError> {
    let path = file.path.clone();
    let refuse = |refusal| ImportSourceError::at(&path, refusal);
    let too_many = || refuse(ImageRefusal::TooManyFiles { max: FILES_MAX });
    let head = file.data.head(HEAD_BYTES).map_err(|error| ImportSourceError::at(&path, error))?;
    if files_max == 0 {
        return Err(too_many());
    }
    check_length(&file.data).map_err(refuse)?;
    if claim == FormatClaim::Raw {
        let size = file.data.bytes;
        return Ok(Layer::new(watch(file, head, false, failure), "raw", Some(size)));
    }
    if !vmdk_descriptor::is_descriptor(&head) {
        return single_file(file, head, failure).map_err(|error| ImportSourceError::at(&path, error));
    }

    check_may_refer(&path, "vmdk", claim)?;
    // A descriptor that fills the whole head may go on beyond it.
    if head.len() == HEAD_BYTES {
        return Err(refuse(malformed("its descriptor is too long")));
    }
    let descriptor = vmdk_descriptor::parse(&decode_declared(&head)).map_err(refuse)?;
    // The descriptor counts as a file, too.
    if descriptor.extents.len() >= files_max {
        return Err(too_many());
    }

    let size = descriptor.extents.iter().fold(0, |sum: u64, extent| sum.saturating_add(extent.bytes));
    let mut layer = Layer::vmdk(file, size, &descriptor);
    for extent in descriptor.extents {
        let file = references.open(&path, &extent.file)?;
        let extent_path = file.path.clone();
        add_extent(&mut layer, extent, file, failure).map_err(|error| ImportSourceError::at(&extent_path, error))?;
    }
    Ok(layer)
}

fn add_extent(
    layer: &mut Layer,
    extent: VmdkExtent,
    file: NamedFile,
    failure: &ReadFailure,
) -> Result<(), ImageReadError> {
    check_length(&file.data)?;
    let head = file.data.head(512)?;
    let bytes = file.data.bytes;
    let is_hosted = extent.kind == ExtentKind::Sparse && head.starts_with(b"KDMV");
    let capacity_differs = is_hosted && le64(&head, 12) != Some(extent.bytes / SECTOR);
    match extent.kind {
        ExtentKind::Flat(offset) if offset.saturating_add(extent.bytes) > bytes => {
            return Err(ImageRefusal::Truncated { bytes }.into());
        }
        // Without a capacity, QEMU takes it for another descriptor, and opens the files that it names.
        ExtentKind::Sparse if capacity_differs || extent.bytes == 0 => {
            return Err(malformed("its size differs from that in the descriptor").into());
        }
        ExtentKind::Sparse if !is_hosted && !head.starts_with(b"COWD") => {
            return Err(malformed("its magic number is wrong").into());
        }
        ExtentKind::Flat(_) | ExtentKind::Sparse | ExtentKind::SeSparse => {}
    }

    layer.extent_files.push(file.clone());
    // A truncation shows in the length of a flat extent, and in the tables of a hosted one. The others need a guard.
    let is_guarded = !is_hosted && !matches!(extent.kind, ExtentKind::Flat(_));
    let file = watch(file, head, is_guarded, failure);
    if is_hosted {
        layer.tables.push((file.clone(), ImageHeader { format: DiskImageFormat::Vmdk, size: extent.bytes }));
    }
    layer.extents.push((extent, file.data));
    Ok(())
}

/// Opens a layer that is not a VMDK descriptor.
fn single_file(file: NamedFile, head: Vec<u8>, failure: &ReadFailure) -> Result<Layer, ImageReadError> {
    // An uncompressed DMG begins like its disk, so only its name tells it from a raw one.
    let is_named_dmg = has_any_extension(&file.path, &["dmg"]) && detect::has_dmg_trailer(&file.data)?;
    let driver = if is_named_dmg { Some("dmg") } else { detect::other_format(&file.data, &head)? };
    let Some(driver) = driver else { return parsed_file(file, head, failure) };
    check_variant(driver, &file.data, &head)?;
    let is_guarded = !NOTICE_TRUNCATION.contains(&driver);
    Ok(Layer::new(watch(file, head, is_guarded, failure), driver, None))
}

/// Refuses the variants of VHD and VHDX that QEMU cannot read correctly.
fn check_variant(driver: &str, file: &FileSlice, head: &[u8]) -> Result<(), ImageRefusal> {
    if driver == "vpc" && be32(head, 60) == Some(DIFFERENCING_VHD) {
        let what = "a differencing VHD";
        let advice = "delete the VM's checkpoints in Hyper-V, which merges it";
        return Err(ImageRefusal::Unsupported { what, advice });
    }
    if driver == "vhdx" && vhdx::logical_sector_bytes(file) == Some(4096) {
        let what = "a VHDX with 4096-byte sectors";
        let advice = "copy the guest's files to a disk with 512-byte sectors";
        return Err(ImageRefusal::Unsupported { what, advice });
    }
    Ok(())
}

/// Opens a layer in a format that we parse ourselves: raw, qcow2 or VMDK.
fn parsed_file(mut file: NamedFile, mut head: Vec<u8>, failure: &ReadFailure) -> Result<Layer, ImageReadError> {
    let file_bytes = file.data.bytes;
    let (format, image) = detect::disk_format(file.data, &head)?;
    file.data = image;
    // Only its footer tells a VHD of fixed size from a raw disk.
    let lacks_footer = format == DiskImageFormat::Raw && file.data.bytes == file_bytes;
    if lacks_footer {
        detect::refuse_vhd_name(&file.path)?;
    }

    let has_internal_snapshots = format == DiskImageFormat::Qcow2 && be32(&head, QCOW2_SNAPSHOT_COUNT) > Some(0);
    // The head of a small VHD includes the footer, which is not part of the disk.
    head.truncate(usize::try_from(file.data.bytes).unwrap_or(usize::MAX));
    let (size, descriptor) = match format {
        DiskImageFormat::Raw => (file.data.bytes, None),
        DiskImageFormat::Qcow2 => (header::qcow2_layer(&head)?, None),
        DiskImageFormat::Vmdk => {
            let (size, text) = header::vmdk_layer(&head)?;
            (size, Some(vmdk_descriptor::parse(&decode_declared(text))?))
        }
    };
    let is_iso = format == DiskImageFormat::Raw && matches!(head.get(32_769..32_774), Some(b"CD001" | b"BEA01"));
    if is_iso {
        detect::check_iso(&file.data)?;
    }

    let file = watch(file, head, false, failure);
    let tables = vec![(file.clone(), ImageHeader { format, size })];
    let layer = match descriptor {
        Some(descriptor) if descriptor.extents.len() > 1 => return Err(ImageRefusal::ExternalFiles.into()),
        // As an extent of our own descriptor, so that QEMU does not look for the parent itself.
        Some(descriptor) if descriptor.parent.is_some() => {
            let extent = VmdkExtent { bytes: size, kind: ExtentKind::Sparse, file: String::new() };
            Layer { extents: vec![(extent, file.data.clone())], ..Layer::vmdk(file, size, &descriptor) }
        }
        Some(descriptor) => Layer::vmdk(file, size, &descriptor),
        None if format == DiskImageFormat::Raw => Layer::new(file, format.as_str(), Some(size)),
        // Without a size, `qemu-img` is asked for it, and for the backing file of the qcow2.
        None => Layer::new(file, format.as_str(), None),
    };
    Ok(Layer { tables, is_iso, has_internal_snapshots, ..layer })
}
