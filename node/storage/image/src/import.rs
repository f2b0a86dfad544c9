//! Imports a [`SourceImage`] into a volume, and verifies the result.

use std::sync::Arc;

use pollux_disk::{BlockBackend, DiskOp, perform};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    convert::{ImageConvertError, ImageConvertProgress, ImageConvertReport, MeteredDisk},
    header::ImageRefusal,
    layered::{LayeredImage, blocking},
    qemu_img::QemuImg,
    source_image::SourceImage,
};

/// An image that `qemu-img` can open.
#[derive(Debug, Clone)]
pub struct InspectedImage {
    source: SourceImage,
    disk: Arc<LayeredImage>,
    size: u64,
}

/// An image that is complete.
#[derive(Debug, Clone)]
pub struct UntruncatedImage {
    image: InspectedImage,
    allocated_bytes: u64,
}

impl UntruncatedImage {
    /// An estimate of the data in its disk, in bytes: the space that its file takes.
    #[must_use]
    pub fn estimated_data_bytes(&self) -> u64 {
        self.allocated_bytes
    }
}

impl InspectedImage {
    /// Runs `qemu-img info`, and compares it with the header if we parse that. The virtual size may be up to `size_max`
    /// bytes.
    ///
    /// # Errors
    /// The image is refused, with the reason.
    pub async fn inspect(tool: &QemuImg, source: SourceImage, size_max: u64) -> Result<Self, ImageConvertError> {
        let check_size = |size: u64| {
            if size > size_max {
                return Err(source.error(ImageRefusal::TooLarge { size, max: size_max }));
            }
            Ok(size)
        };
        // If the header tells the size, `qemu-img` never sees an image that is too large.
        let size_in_header = source.header().map(|header| check_size(header.size)).transpose()?;

        let disk = source.open_disk(tool).await?;
        if let Some(header) = source.header() {
            disk.crosscheck(header).await?;
        }
        let size = check_size(size_in_header.unwrap_or(disk.size()))?;
        Ok(Self { source, disk: Arc::new(disk), size })
    }

    /// Makes sure that the file does not end before data that belongs to the disk in it. Reads all of the image's
    /// tables, which takes seconds for a terabyte, and the whole image if it came with a checksum.
    ///
    /// # Errors
    /// The image is cut off, or cannot be read.
    pub async fn check_complete(self) -> Result<UntruncatedImage, ImageConvertError> {
        self.disk.check_complete().await?;

        let stop = CancellationToken::new();
        // Dropping this future does not end the blocking task, but the token does.
        let _guard = stop.clone().drop_guard();
        let source = self.source.clone();
        let disk = self.disk.clone();
        let verify = move || match source.verify_checksums(&disk, &stop) {
            Ok(()) => Ok(source.allocated_bytes()),
            Err(error) => Err(source.error(error)),
        };
        let allocated_bytes = blocking(verify).await?;
        Ok(UntruncatedImage { image: self, allocated_bytes })
    }

    /// The size of the disk in it, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// QEMU's name for its format.
    #[must_use]
    pub fn format(&self) -> &'static str {
        self.disk.format()
    }

    /// The length of the disk's first file, in bytes.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.source.bytes()
    }
}

/// Fills `volume`, all of which must be holes, with what is in an image, and compares the two. At most `data_max` bytes
/// are written.
///
/// # Errors
/// See [`ImageConvertError`].
pub async fn import<D: BlockBackend + ?Sized>(
    UntruncatedImage { image, .. }: &UntruncatedImage,
    volume: &mut D,
    data_max: u64,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<ImageConvertReport, ImageConvertError> {
    let size = image.size();
    let volume_size = volume.size();
    if volume_size < size {
        return Err(ImageConvertError::TooSmall { volume: volume_size, image: size });
    }

    let mut written = MeteredDisk::new(volume, progress, Some(data_max));
    let copied = image.disk.copy_to(&mut written, progress).await;
    // These come first, because `qemu-img` sees the limit only as a failed write, and a changed file as a damaged one.
    if written.exceeded {
        return Err(ImageConvertError::TooMuchData { max: data_max });
    }
    image.source.check_unchanged()?;
    copied?;
    let written_bytes = progress.borrow().written_bytes;
    perform(volume, DiskOp::Flush).await?;

    progress.send_modify(ImageConvertProgress::begin_comparing);
    let compared = image.disk.compare_with(&mut MeteredDisk::new(volume, progress, None), progress).await;
    image.source.check_unchanged()?;
    compared?;
    Ok(ImageConvertReport { size, written_bytes })
}
