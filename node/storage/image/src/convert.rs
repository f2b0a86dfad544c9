//! Lets `qemu-img` copy and compare disks, and exports a volume as an image.

use std::{
    fs::File,
    io,
    os::fd::{OwnedFd, RawFd},
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use pollux_disk::{
    BlockBackend, DataOrHoleExtent, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag, ReadSegment,
    nbd::{NbdServeOptions, serve},
    perform,
};
use serde_json::{Value, json};
use tokio::{net::UnixStream, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::{
    empty_qcow2,
    file_export_to_qemu_img::FileDisk,
    file_slice::FileSlice,
    header::DiskImageFormat,
    import_source::ImportSourceError,
    qcow2::CLUSTER,
    qemu_img::{QemuImg, QemuImgError, QemuImgExit, QemuImgInput},
    writeback_limit::WritebackLimiter,
};

/// Bytes per read of a volume that is exported.
const CHUNK_BYTES: u32 = 4 << 20;

/// The progress of an import or an export.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ImageConvertProgress {
    /// `false` while the content is copied, `true` while it is compared.
    pub comparing: bool,
    /// Bytes read from the source in this phase. They may exceed the size of the image, or fall short of it if that is
    /// compressed.
    pub read_bytes: u64,
    /// Bytes written, without zeros and holes.
    pub written_bytes: u64,
}

impl ImageConvertProgress {
    pub(crate) fn begin_comparing(&mut self) {
        self.comparing = true;
        self.read_bytes = 0;
    }
}

/// The result of an import or an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageConvertReport {
    /// Bytes of the disk in the image.
    pub size: u64,
    /// Bytes that were written; the rest are holes.
    pub written_bytes: u64,
}

/// A format for exports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageExportFormat {
    /// A sparse raw file.
    Raw,
    /// A qcow2 without a backing file.
    Qcow2,
}

/// The import or export failed. The data written so far remains.
#[derive(Debug, thiserror::Error)]
pub enum ImageConvertError {
    /// The file.
    #[error(transparent)]
    Source(#[from] ImportSourceError),
    /// The program.
    #[error(transparent)]
    Tool(#[from] QemuImgError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The volume is smaller than the disk in the image.
    #[error("the volume has {volume} bytes, but the image needs {image}; make it at least that large")]
    TooSmall {
        /// The volume's size.
        volume: u64,
        /// The image's.
        image: u64,
    },
    /// The image has more data than the limit allows.
    #[error("the image holds more than the allowed {max} bytes of data; choose pools with more free space")]
    TooMuchData { max: u64 },
    /// A compressed image does not fit into the temporary directory.
    #[error(
        "{} does not fit into {} when it is unpacked; set TMPDIR to a directory with more free space",
        .path.display(), .directory.display()
    )]
    NoSpaceToUnpack {
        /// The image.
        path: std::path::PathBuf,
        directory: std::path::PathBuf,
    },
    /// The copy differs from the original.
    #[error("the copy does not match the source: do not use it, and check the hosts' memory and storage")]
    Mismatch,
    /// An operation on the sockets or the file failed.
    #[error("{what} failed")]
    Io {
        /// The operation.
        what: &'static str,
        source: io::Error,
    },
}

impl ImageConvertError {
    pub(crate) fn io<E: Into<io::Error>>(what: &'static str) -> impl Fn(E) -> Self {
        move |source| Self::Io { what, source: source.into() }
    }
}

/// A run of `qemu-img` over two disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QemuImgPass {
    /// Copies the first to the second, which is all holes.
    Convert,
    /// Only reads both.
    Compare,
}

impl QemuImgPass {
    /// The arguments before the two disks. `target` is the format of the second.
    pub(crate) fn arguments<'a>(self, target: DiskImageFormat) -> Vec<&'a str> {
        match self {
            Self::Convert => vec!["convert", "-n", "--target-is-zero", "-O", target.as_str()],
            Self::Compare => vec!["compare", "-q"],
        }
    }
}

pub(crate) fn comparison_result(exit: QemuImgExit) -> Result<(), ImageConvertError> {
    match exit.status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(ImageConvertError::Mismatch),
        _ => Err(exit.into_error().into()),
    }
}

/// A disk, and the format of its content.
type FormattedDisk<'a, D> = (&'a mut D, DiskImageFormat);

async fn run_on_disks(
    tool: &QemuImg,
    pass: QemuImgPass,
    (from, from_format): FormattedDisk<'_, impl BlockBackend>,
    (to, to_format): FormattedDisk<'_, impl BlockBackend>,
) -> Result<QemuImgExit, ImageConvertError> {
    let (from_ours, from_theirs) = socket_pair()?;
    let (to_ours, to_theirs) = socket_pair()?;
    let stop = CancellationToken::new();
    let from_options = serve_options(true);
    let to_options = serve_options(pass == QemuImgPass::Compare);
    let nodes = [block_node(from_format, 0), block_node(to_format, 1)];
    let mut args = pass.arguments(to_format);
    args.extend(nodes.iter().map(String::as_str));

    let work = async {
        let input = QemuImgInput { first: from_theirs, others: Vec::new() };
        let exit = tool.run(tool.limits, &args, input, to_theirs).await;
        stop.cancel();
        exit
    };
    let serving_from = serve(from_ours, from, &from_options, &stop);
    let serving_to = serve(to_ours, to, &to_options, &stop);
    let (exit, _, _) = tokio::join!(work, serving_from, serving_to);
    Ok(exit?)
}

/// Reads the first `size` bytes of `volume` into a new, empty file in the given format, puts that on stable storage and
/// compares the two.
///
/// # Errors
/// See [`ImageConvertError`].
pub async fn export<D: BlockBackend + ?Sized>(
    tool: &QemuImg,
    volume: &mut D,
    size: u64,
    (file, kind): (Arc<File>, ImageExportFormat),
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<ImageConvertReport, ImageConvertError> {
    let mut volume = MeteredDisk::new(volume, progress, None);
    volume.size = size;
    match kind {
        ImageExportFormat::Raw => export_raw(&mut volume, file, progress).await,
        ImageExportFormat::Qcow2 => export_qcow2(tool, volume, file, progress).await,
    }
}

async fn export_qcow2<D: BlockBackend + ?Sized>(
    tool: &QemuImg,
    mut volume: MeteredDisk<'_, D>,
    file: Arc<File>,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<ImageConvertReport, ImageConvertError> {
    let size = volume.size;
    volume.counts_reads = true;
    let image = FileSlice { file: file.clone(), start: 0, bytes: empty_qcow2::bytes_max(size) };
    let mut target = FileDisk::new(image);
    let data = Bytes::from(empty_qcow2::qcow2(size));
    perform(&mut target, DiskOp::Write { offset: 0, data, durable: false }).await?;

    let mut written = MeteredDisk::new(&mut target, progress, None);
    let source = (&mut volume, DiskImageFormat::Raw);
    run_on_disks(tool, QemuImgPass::Convert, source, (&mut written, DiskImageFormat::Qcow2)).await?.into_output()?;
    // A cluster whose end is zeros may have been written in part only.
    let sized = file.metadata().and_then(|meta| file.set_len(meta.len().next_multiple_of(CLUSTER)));
    sized.map_err(ImageConvertError::io("sizing the file"))?;
    perform(&mut target, DiskOp::Flush).await?;
    let written_bytes = progress.borrow().written_bytes;

    progress.send_modify(ImageConvertProgress::begin_comparing);
    let source = (&mut volume, DiskImageFormat::Raw);
    comparison_result(run_on_disks(tool, QemuImgPass::Compare, source, (&mut target, DiskImageFormat::Qcow2)).await?)?;
    Ok(ImageConvertReport { size, written_bytes })
}

/// Copies the bytes of `volume`, holes staying holes.
async fn export_raw<D: BlockBackend>(
    volume: &mut D,
    file: Arc<File>,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<ImageConvertReport, ImageConvertError> {
    let size = volume.size();
    file.set_len(size).map_err(ImageConvertError::io("sizing the file"))?;
    let mut target = FileDisk::new(FileSlice { file, start: 0, bytes: size });

    let mut writeback = WritebackLimiter::default();
    let mut at = 0;
    while at < size {
        let (bytes, pieces) = read_next_extent(volume, at).await?;
        for (offset, data) in pieces {
            progress.send_modify(|now| now.written_bytes += data.len() as u64);
            let durable = writeback.needs_sync(&data);
            perform(&mut target, DiskOp::Write { offset, data, durable }).await?;
        }
        progress.send_modify(|now| now.read_bytes += bytes);
        at += bytes;
    }
    perform(&mut target, DiskOp::Flush).await?;
    let written_bytes = progress.borrow().written_bytes;

    progress.send_modify(ImageConvertProgress::begin_comparing);
    let mut at = 0;
    while at < size {
        let (bytes, pieces) = read_next_extent(volume, at).await?;
        for (offset, data) in pieces {
            let length = u32::try_from(data.len()).unwrap_or(CHUNK_BYTES);
            if pollux_disk::read(&mut target, offset, length).await? != [ReadSegment::Data(data)] {
                return Err(ImageConvertError::Mismatch);
            }
        }
        progress.send_modify(|now| now.read_bytes += bytes);
        at += bytes;
    }
    Ok(ImageConvertReport { size, written_bytes })
}

/// Examines a disk from `at` on: returns the number of bytes covered, and the data among them, each piece with its
/// offset.
pub(crate) async fn read_next_extent(
    disk: &mut impl BlockBackend,
    at: u64,
) -> Result<(u64, Vec<(u64, Bytes)>), ImageConvertError> {
    let left = disk.size() - at;
    let status = DiskOp::BlockStatus { offset: at, bytes: left, extents_max: 1 };
    let DiskOpOutput::Extents(extents) = perform(disk, status).await? else {
        unreachable!("block status returns extents");
    };
    let extent = extents.first().copied().unwrap_or(DataOrHoleExtent { bytes: left, data: true });
    if !extent.data {
        return Ok((extent.bytes.min(left), Vec::new()));
    }

    let bytes = extent.bytes.min(left).min(u64::from(CHUNK_BYTES));
    let pieces = pollux_disk::read(disk, at, u32::try_from(bytes).unwrap_or(CHUNK_BYTES)).await?;
    Ok((bytes, data_pieces(at, pieces)))
}

/// The data among the pieces that were read from `offset` on, each with its own offset.
#[must_use]
pub fn data_pieces(mut offset: u64, pieces: Vec<ReadSegment>) -> Vec<(u64, Bytes)> {
    let mut found = Vec::new();
    for piece in pieces {
        let length = u64::from(piece.bytes());
        if let ReadSegment::Data(data) = piece {
            found.push((offset, data));
        }
        offset += length;
    }
    found
}

/// Makes a connection: our end, and the end that becomes a descriptor of the child.
pub(crate) fn socket_pair<T: From<OwnedFd>>() -> Result<(UnixStream, T), ImageConvertError> {
    let failed = |source| ImageConvertError::Io { what: "creating a socket pair", source };
    let (ours, theirs) = UnixStream::pair().map_err(failed)?;
    let theirs = theirs.into_std().map_err(failed)?;
    theirs.set_nonblocking(false).map_err(failed)?;
    Ok((ours, OwnedFd::from(theirs).into()))
}

pub(crate) fn serve_options(read_only: bool) -> NbdServeOptions {
    NbdServeOptions { name: String::new(), read_only }
}

/// Describes to `qemu-img` the image behind its descriptor `descriptor`: with the format that we found, so that it does
/// not guess, and without the backing file that the image may name.
pub(crate) fn block_node(format: DiskImageFormat, descriptor: RawFd) -> String {
    let mut node = json!({ "driver": format.as_str(), "file": nbd_node(descriptor) });
    if format != DiskImageFormat::Raw {
        node["backing"] = Value::Null;
    }
    format!("json:{node}")
}

pub(crate) fn nbd_node(descriptor: RawFd) -> Value {
    json!({ "driver": "nbd", "server": { "type": "fd", "str": descriptor.to_string() } })
}

/// Counts the traffic of a disk, syncs it at intervals, and refuses writes beyond a limit.
pub(crate) struct MeteredDisk<'a, D: ?Sized> {
    disk: &'a mut D,
    /// Size that the client sees, in bytes.
    size: u64,
    progress: &'a watch::Sender<ImageConvertProgress>,
    counts_reads: bool,
    /// Bytes that may still be written; `None` without a limit.
    left: Option<u64>,
    /// The completions of writes beyond the limit, until the next poll.
    refused: Vec<DiskOpCompletion>,
    pub(crate) exceeded: bool,
    writeback: WritebackLimiter,
}

impl<'a, D: BlockBackend + ?Sized> MeteredDisk<'a, D> {
    pub(crate) fn new(disk: &'a mut D, progress: &'a watch::Sender<ImageConvertProgress>, left: Option<u64>) -> Self {
        let size = disk.size();
        let writeback = WritebackLimiter::default();
        Self { disk, size, progress, counts_reads: false, left, refused: Vec::new(), exceeded: false, writeback }
    }

    pub(crate) fn counting_reads(disk: &'a mut D, progress: &'a watch::Sender<ImageConvertProgress>) -> Self {
        Self { counts_reads: true, ..Self::new(disk, progress, None) }
    }
}

impl<D: BlockBackend + ?Sized> BlockBackend for MeteredDisk<'_, D> {
    fn size(&self) -> u64 {
        self.size
    }

    fn fast_zeroes(&self) -> bool {
        self.disk.fast_zeroes()
    }

    fn submit(&mut self, tag: DiskOpTag, mut operation: DiskOp) {
        match &mut operation {
            DiskOp::Read { bytes, .. } if self.counts_reads => {
                self.progress.send_modify(|now| now.read_bytes += u64::from(*bytes));
            }
            DiskOp::Write { offset, data, durable } => {
                let offset = *offset;
                let bytes = data.len() as u64;
                if let Some(left) = &mut self.left {
                    let Some(after) = left.checked_sub(bytes) else {
                        self.exceeded = true;
                        self.refused.push(DiskOpCompletion { tag, result: Err(DiskError::NoSpace { offset, bytes }) });
                        return;
                    };
                    *left = after;
                }
                *durable |= self.writeback.needs_sync(data);
                self.progress.send_modify(|now| now.written_bytes += bytes);
            }
            DiskOp::Read { .. }
            | DiskOp::WriteZeroes { .. }
            | DiskOp::Trim { .. }
            | DiskOp::Flush
            | DiskOp::BlockStatus { .. } => {}
        }
        self.disk.submit(tag, operation);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        if self.refused.is_empty() {
            return self.disk.poll(cx, done);
        }
        done.append(&mut self.refused);
        // Add other completions too, but do not wait for any.
        let _ = self.disk.poll(cx, done);
        Poll::Ready(())
    }
}
