//! Fills a volume from an image, or writes one from a volume, and compares the result.

use std::{
    fs::File,
    io,
    process::Stdio,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use pollux_disk::{
    Completion, Disk, DiskError, Extent, Operation, Outcome, Piece, Tag,
    nbd::{ServeOptions, serve},
    perform,
};
use serde_json::{Value, json};
use tokio::{net::UnixStream, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::{
    blank,
    file::FileDisk,
    header::{Format, Refused},
    info,
    part::Part,
    qcow2::CLUSTER,
    source::{Source, SourceError},
    tool::{Ended, Tool, ToolError},
    writeback::Writeback,
};

/// Bytes per read of a volume that is exported.
const CHUNK_BYTES: u32 = 4 << 20;

/// The progress of an import or an export.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// `false` while the content is copied, `true` while it is compared.
    pub comparing: bool,
    /// Bytes read from the source in this phase. They may exceed the size of the image, or fall short of it if that is
    /// compressed.
    pub read_bytes: u64,
    /// Bytes written, without zeros and holes.
    pub written_bytes: u64,
}

/// The result of an import or an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// Bytes of the disk in the image.
    pub size: u64,
    /// Bytes that were written; the rest are holes.
    pub written_bytes: u64,
}

/// A format for exports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    /// The disk's bytes, holes being holes of the file.
    Raw,
    /// QEMU's, without a backing file.
    Qcow2,
}

/// The import or export failed. The data written so far remains.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// The file.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The program.
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// A disk.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The volume is smaller than the disk in the image.
    #[error("the volume has {volume} bytes, and the image {image}; make it at least that large")]
    TooSmall {
        /// The volume's size.
        volume: u64,
        /// The image's.
        image: u64,
    },
    /// The image has more data than the limit allows.
    #[error(
        "the image holds more than {max} bytes of data, which is more than is allowed here: it may be made to fill pools"
    )]
    TooMuch {
        /// The limit.
        max: u64,
    },
    /// The copy differs from the original.
    #[error(
        "what was written is not what was read: do not use it, and look for the cause in the hosts' memory and storage"
    )]
    Differs,
    /// An operation on the sockets or the file failed.
    #[error("{what} failed")]
    Io {
        /// The operation.
        what: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// An image whose header agrees with `qemu-img`.
#[derive(Debug, Clone)]
pub struct Inspected(Source);

impl Inspected {
    /// Lets `qemu-img` look at an image, and compares. The disk in it may have up to `size_max` bytes.
    ///
    /// # Errors
    /// The image is refused, with the reason.
    pub async fn inspect(tool: &Tool, source: Source, size_max: u64) -> Result<Self, ConvertError> {
        let header = source.header();
        if header.size > size_max {
            return Err(source.refuse(Refused::TooLarge { size: header.size, max: size_max }).into());
        }
        let (ours, theirs) = connection()?;
        let mut disk = FileDisk::new(source.image.clone());
        let (stop, options) = (CancellationToken::new(), offered(true));
        let node = node(header.format, 0);
        let look = async {
            let told = tool.look(&["info", "--output=json", &node], theirs).await;
            stop.cancel();
            told
        };
        let (told, _) = tokio::join!(look, serve(ours, &mut disk, &options, &stop));
        let told = told.map_err(|error| failed(&source, error))?;
        info::check(&told, &header).map_err(|refused| source.refuse(refused))?;
        Ok(Self(source))
    }

    /// Makes sure that the file does not end before data that belongs to the disk in it. Reads all of the image's tables, which
    /// takes seconds for a terabyte.
    ///
    /// # Errors
    /// The image is cut off, or cannot be read.
    pub async fn complete(self) -> Result<Complete, ConvertError> {
        let stop = CancellationToken::new();
        let (source, stopped, _guard) = (self.0.clone(), stop.clone(), stop.drop_guard());
        let looked = tokio::task::spawn_blocking(move || source.complete(&stopped)).await;
        looked.map_err(|error| ConvertError::Io { what: "reading the image's tables", source: error.into() })??;
        Ok(Complete(self))
    }

    /// The size of the disk in it, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.0.header().size
    }

    /// The format.
    #[must_use]
    pub fn format(&self) -> Format {
        self.0.header().format
    }

    /// The length of the file, in bytes.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.0.bytes()
    }
}

/// An image that is complete.
#[derive(Debug, Clone)]
pub struct Complete(Inspected);

/// Fills `volume`, all of which must be holes, with what is in an image, and compares the two. At most `data_max` bytes are written.
///
/// # Errors
/// See [`ConvertError`].
pub async fn import<D: Disk + ?Sized>(
    tool: &Tool,
    Complete(image): &Complete,
    volume: &mut D,
    data_max: u64,
    progress: &watch::Sender<Progress>,
) -> Result<Report, ConvertError> {
    let (size, has) = (image.size(), volume.size());
    if has < size {
        return Err(ConvertError::TooSmall { volume: has, image: size });
    }
    let mut file = FileDisk::new(image.0.image.clone());
    let mut source = Metered::new(&mut file, progress, None);
    source.counts_reads = true;
    let mut written = Metered::new(volume, progress, Some(data_max));
    let converted = convert(tool, (&mut source, image.format()), (&mut written, Format::Raw)).await?;
    if written.exceeded {
        return Err(ConvertError::TooMuch { max: data_max });
    }
    converted.well().map_err(|error| failed(&image.0, error))?;
    let written_bytes = progress.borrow().written_bytes;
    perform(volume, Operation::Flush).await?;
    image.0.unchanged()?;

    progress.send_modify(|now| (now.comparing, now.read_bytes) = (true, 0));
    let mut compared = Metered::new(volume, progress, None);
    compare(tool, (&mut source, image.format()), (&mut compared, Format::Raw)).await?;
    image.0.unchanged()?;
    Ok(Report { size, written_bytes })
}

/// Turns an error of `qemu-img` into a refusal of the image, if the image is the cause.
fn failed(source: &Source, error: ToolError) -> ConvertError {
    match error.about_image() {
        Some(why) => source.refuse(Refused::Unreadable { words: why.to_owned() }).into(),
        None => error.into(),
    }
}

/// A disk, and the format of its content.
type Formatted<'a, D> = (&'a mut D, Format);

/// Lets `qemu-img` copy a disk to another that is all holes.
async fn convert(
    tool: &Tool,
    from: Formatted<'_, impl Disk>,
    to: Formatted<'_, impl Disk>,
) -> Result<Ended, ConvertError> {
    both(tool, &["convert", "-n", "--target-is-zero", "-O", to.1.word()], from, to, false).await
}

/// Lets `qemu-img` compare two disks.
async fn compare(
    tool: &Tool,
    one: Formatted<'_, impl Disk>,
    other: Formatted<'_, impl Disk>,
) -> Result<(), ConvertError> {
    let ended = both(tool, &["compare", "-q"], one, other, true).await?;
    match ended.status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(ConvertError::Differs),
        _ => Err(ended.failed().into()),
    }
}

/// Lets `qemu-img` work on two disks; it only reads the first.
async fn both(
    tool: &Tool,
    words: &[&str],
    (from, from_format): Formatted<'_, impl Disk>,
    (to, to_format): Formatted<'_, impl Disk>,
    read_only: bool,
) -> Result<Ended, ConvertError> {
    let (from_ours, from_theirs) = connection()?;
    let (to_ours, to_theirs) = connection()?;
    let (stop, from_options, to_options) = (CancellationToken::new(), offered(true), offered(read_only));
    let nodes = [node(from_format, 0), node(to_format, 1)];
    let words: Vec<&str> = words.iter().copied().chain(nodes.iter().map(String::as_str)).collect();
    let work = async {
        let ended = tool.work(&words, (from_theirs, to_theirs)).await;
        stop.cancel();
        ended
    };
    let serving = serve(from_ours, from, &from_options, &stop);
    let (ended, _, _) = tokio::join!(work, serving, serve(to_ours, to, &to_options, &stop));
    Ok(ended?)
}

/// Reads the first `size` bytes of `volume` into a new, empty file in the given format, puts that on stable storage and compares the two.
///
/// # Errors
/// See [`ConvertError`].
pub async fn export<D: Disk + ?Sized>(
    tool: &Tool,
    volume: &mut D,
    size: u64,
    (file, kind): (Arc<File>, Written),
    progress: &watch::Sender<Progress>,
) -> Result<Report, ConvertError> {
    let mut volume = Metered::new(volume, progress, None);
    volume.size = size;
    match kind {
        Written::Raw => export_raw(&mut volume, file, progress).await,
        Written::Qcow2 => export_qcow2(tool, volume, file, progress).await,
    }
}

async fn export_qcow2<D: Disk + ?Sized>(
    tool: &Tool,
    mut volume: Metered<'_, D>,
    file: Arc<File>,
    progress: &watch::Sender<Progress>,
) -> Result<Report, ConvertError> {
    let size = volume.size;
    volume.counts_reads = true;
    let image = Part { file: Arc::clone(&file), start: 0, bytes: blank::bytes_max(size) };
    let mut target = FileDisk::new(image);
    let data = Bytes::from(blank::qcow2(size));
    perform(&mut target, Operation::Write { offset: 0, data, durable: false }).await?;
    let mut written = Metered::new(&mut target, progress, None);
    convert(tool, (&mut volume, Format::Raw), (&mut written, Format::Qcow2)).await?.well()?;
    // A cluster whose end is zeros may have been written in part only.
    let sized = file.metadata().and_then(|meta| file.set_len(meta.len().next_multiple_of(CLUSTER)));
    sized.map_err(|source| ConvertError::Io { what: "sizing the file", source })?;
    perform(&mut target, Operation::Flush).await?;
    let written_bytes = progress.borrow().written_bytes;

    progress.send_modify(|now| (now.comparing, now.read_bytes) = (true, 0));
    compare(tool, (&mut volume, Format::Raw), (&mut target, Format::Qcow2)).await?;
    Ok(Report { size, written_bytes })
}

/// Copies the bytes of `volume`, holes staying holes.
async fn export_raw<D: Disk>(
    volume: &mut D,
    file: Arc<File>,
    progress: &watch::Sender<Progress>,
) -> Result<Report, ConvertError> {
    let size = volume.size();
    let failed = |what: &'static str| move |source| ConvertError::Io { what, source };
    file.set_len(size).map_err(failed("sizing the file"))?;
    let mut target = FileDisk::new(Part { file, start: 0, bytes: size });
    let mut writeback = Writeback::default();
    let mut at = 0;
    while at < size {
        let (bytes, pieces) = step(volume, at).await?;
        for (offset, data) in pieces {
            progress.send_modify(|now| now.written_bytes += data.len() as u64);
            let durable = writeback.needs_sync(&data);
            perform(&mut target, Operation::Write { offset, data, durable }).await?;
        }
        progress.send_modify(|now| now.read_bytes += bytes);
        at += bytes;
    }
    perform(&mut target, Operation::Flush).await?;
    let written_bytes = progress.borrow().written_bytes;

    progress.send_modify(|now| (now.comparing, now.read_bytes) = (true, 0));
    let mut at = 0;
    while at < size {
        let (bytes, pieces) = step(volume, at).await?;
        for (offset, data) in pieces {
            let length = u32::try_from(data.len()).unwrap_or(CHUNK_BYTES);
            match perform(&mut target, Operation::Read { offset, bytes: length }).await? {
                Outcome::Read(pieces) if pieces == [Piece::Data(data)] => {}
                Outcome::Read(_) | Outcome::Done | Outcome::Extents(_) => return Err(ConvertError::Differs),
            }
        }
        progress.send_modify(|now| now.read_bytes += bytes);
        at += bytes;
    }
    Ok(Report { size, written_bytes })
}

/// Examines a disk from `at` on: returns the number of bytes covered, and the data among them, each piece with its
/// offset.
async fn step<D: Disk + ?Sized>(disk: &mut D, at: u64) -> Result<(u64, Vec<(u64, Bytes)>), ConvertError> {
    let left = disk.size() - at;
    let status = Operation::BlockStatus { offset: at, bytes: left, extents_max: 1 };
    let Outcome::Extents(extents) = perform(disk, status).await? else {
        unreachable!("what is and what is not data was asked for");
    };
    let extent = extents.first().copied().unwrap_or(Extent { bytes: left, data: true });
    if !extent.data {
        return Ok((extent.bytes.min(left), Vec::new()));
    }
    let bytes = extent.bytes.min(left).min(u64::from(CHUNK_BYTES));
    let read = Operation::Read { offset: at, bytes: u32::try_from(bytes).unwrap_or(CHUNK_BYTES) };
    let Outcome::Read(pieces) = perform(disk, read).await? else { unreachable!("it was read") };
    let (mut offset, mut found) = (at, Vec::new());
    for piece in pieces {
        let length = u64::from(piece.bytes());
        if let Piece::Data(data) = piece {
            found.push((offset, data));
        }
        offset += length;
    }
    Ok((bytes, found))
}

/// Makes a connection: our end, and the end that becomes a descriptor of the child.
fn connection() -> Result<(UnixStream, Stdio), ConvertError> {
    let failed = |source| ConvertError::Io { what: "making a pair of sockets", source };
    let (ours, theirs) = UnixStream::pair().map_err(failed)?;
    let theirs = theirs.into_std().map_err(failed)?;
    theirs.set_nonblocking(false).map_err(failed)?;
    Ok((ours, Stdio::from(std::os::fd::OwnedFd::from(theirs))))
}

fn offered(read_only: bool) -> ServeOptions {
    ServeOptions { name: String::new(), read_only }
}

/// Describes to `qemu-img` the image behind its descriptor `descriptor`: with the format that we found, so that it does
/// not guess, and without the backing file that the image may name.
fn node(format: Format, descriptor: u32) -> String {
    let connection = json!({
        "driver": "nbd", "server": { "type": "fd", "str": descriptor.to_string() },
    });
    let mut node = json!({ "driver": format.word(), "file": connection });
    if format != Format::Raw {
        node["backing"] = Value::Null;
    }
    format!("json:{node}")
}

/// Counts the traffic of a disk, syncs it at intervals, and refuses writes beyond a limit.
struct Metered<'a, D: ?Sized> {
    disk: &'a mut D,
    /// Size that the client sees, in bytes.
    size: u64,
    progress: &'a watch::Sender<Progress>,
    counts_reads: bool,
    left: Option<u64>,
    refused: Vec<Completion>,
    exceeded: bool,
    writeback: Writeback,
}

impl<'a, D: Disk + ?Sized> Metered<'a, D> {
    fn new(disk: &'a mut D, progress: &'a watch::Sender<Progress>, left: Option<u64>) -> Self {
        let (size, writeback) = (disk.size(), Writeback::default());
        Self { disk, size, progress, counts_reads: false, left, refused: Vec::new(), exceeded: false, writeback }
    }
}

impl<D: Disk + ?Sized> Disk for Metered<'_, D> {
    fn size(&self) -> u64 {
        self.size
    }

    fn fast_zeroes(&self) -> bool {
        self.disk.fast_zeroes()
    }

    fn submit(&mut self, tag: Tag, mut operation: Operation) {
        match &mut operation {
            Operation::Read { bytes, .. } if self.counts_reads => {
                self.progress.send_modify(|now| now.read_bytes += u64::from(*bytes));
            }
            Operation::Write { offset, data, durable } => {
                let (offset, bytes) = (*offset, data.len() as u64);
                if let Some(left) = &mut self.left {
                    let Some(after) = left.checked_sub(bytes) else {
                        self.exceeded = true;
                        self.refused.push(Completion { tag, result: Err(DiskError::NoSpace { offset, bytes }) });
                        return;
                    };
                    *left = after;
                }
                *durable |= self.writeback.needs_sync(data);
                self.progress.send_modify(|now| now.written_bytes += bytes);
            }
            Operation::Read { .. }
            | Operation::WriteZeroes { .. }
            | Operation::Trim { .. }
            | Operation::Flush
            | Operation::BlockStatus { .. } => {}
        }
        self.disk.submit(tag, operation);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Completion>) -> Poll<()> {
        if self.refused.is_empty() {
            return self.disk.poll(cx, done);
        }
        done.append(&mut self.refused);
        // Add other completions too, but do not wait for any.
        let _ = self.disk.poll(cx, done);
        Poll::Ready(())
    }
}
