//! The file from which an image is added, or a disk is imported that the client reads.

use pollux_api::{AddImage, ApiError, ErrorCode, ImportImage};
use pollux_vm_source::{DiskSource, OpenDisk, VmSource, description::SourceVm};

use crate::disk_upload::{image_tool, source_error};

/// A file that has one disk or an ISO.
pub struct ImageSource {
    location: String,
    /// The VM that it describes, as an OVA does.
    pub described: Option<SourceVm>,
    disk: DiskSource,
}

impl ImageSource {
    /// Finds the disk, without reading its data. `is_raw` accepts any content.
    ///
    /// # Errors
    /// The file is refused.
    pub async fn find(location: &str, is_raw: bool) -> Result<Self, ApiError> {
        let source = Box::pin(VmSource::open(image_tool(), location, None, is_raw)).await.map_err(source_error)?;
        let mut disk = None;
        if source.vm.disks.len() == 1 {
            disk = Box::pin(source.find_disk(0, None)).await.map_err(source_error)?;
        }
        let disk = disk.ok_or_else(|| {
            ApiError::new(ErrorCode::InvalidImage, format!("{location} does not have exactly one disk")).hint(
                "import it with `pollux vm import`, and make that VM a template with `pollux image add NAME --vm VM`",
            )
        })?;
        Ok(Self { location: location.to_owned(), described: source.is_described.then_some(source.vm), disk })
    }

    /// Checks the format of the disk, unless it would have to be unpacked for that.
    pub(crate) async fn check(self) -> Result<(), ApiError> {
        if self.disk.is_compressed {
            return Ok(());
        }
        Box::pin(self.disk.open()).await.map(drop).map_err(source_error)
    }

    /// `image` with the firmware that the file describes.
    #[must_use]
    pub fn with_firmware(&self, image: AddImage) -> AddImage {
        let Some(vm) = self.described.as_ref().filter(|vm| vm.uefi) else { return image };
        AddImage { uefi: true, secure_boot: image.secure_boot || vm.secure_boot, ..image }
    }

    /// Opens and verifies the disk.
    ///
    /// # Errors
    /// The disk is damaged, or cannot be read.
    pub async fn open_disk(self) -> Result<OpenDisk, ApiError> {
        let path = self.disk.path().to_owned();
        let mut disk = Box::pin(self.disk.open()).await.map_err(source_error)?;
        // The disk of an OVA is inside it.
        if self.described.is_some() && !path.starts_with(&self.location) {
            disk.warnings.insert(0, format!("{} is read as the disk of {}", path.display(), self.location));
        }
        Box::pin(disk.verify()).await.map_err(source_error)?;
        Ok(disk)
    }

    /// Opens and verifies the disk. Returns it with the request that begins its import.
    ///
    /// # Errors
    /// The disk is damaged, or cannot be read.
    pub async fn open(self, image: AddImage, pools: Vec<String>) -> Result<(ImportImage, OpenDisk), ApiError> {
        let source = self.location.clone();
        let disk = self.open_disk().await?;
        let image = AddImage { iso: image.iso || disk.image.is_iso(), ..image };
        Ok((ImportImage { image, size_bytes: disk.image.size(), pools, source }, disk))
    }
}
