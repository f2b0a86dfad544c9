//! Unpacks a compressed image into a temporary file, because `qemu-img` reads at random offsets.

use std::{
    fs::File,
    io::{self, Read, Write as _},
    os::unix::fs::FileExt as _,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Output, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use crate::{
    convert::ImageConvertError,
    detect,
    file_slice::FileSlice,
    header::ImageRefusal,
    import_source::ImportSourceError,
    qemu_img::{QemuImg, one_line},
};

/// Maximum size of an unpacked file, in bytes: that of a volume.
const UNPACKED_BYTES_MAX: u64 = 16 << 40;
const CHUNK_BYTES: usize = 256 << 10;
/// Unpacking leaves this fraction of the file system free, which may also hold a node's log or a pool.
const RESERVE_DIVISOR: u64 = 20;
/// The most that it leaves free, in bytes.
const RESERVE_BYTES_MAX: u64 = 8 << 30;

/// The place where compressed files are unpacked. All methods block.
pub trait UnpackSpace {
    /// The directory, for messages.
    fn directory(&self) -> PathBuf;

    /// Creates a file without a name.
    ///
    /// # Errors
    /// Those of its storage.
    fn create_file(&mut self) -> io::Result<File>;

    /// Claims the space for `bytes` more of `file`.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if there is too little.
    fn reserve(&mut self, file: &File, bytes: u64) -> io::Result<()>;
}

/// `$TMPDIR`, or else /var/tmp.
struct TemporaryDirectory;

impl UnpackSpace for TemporaryDirectory {
    fn directory(&self) -> PathBuf {
        std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
    }

    fn create_file(&mut self) -> io::Result<File> {
        tempfile::tempfile_in(self.directory())
    }

    /// Fails if the file system is down to its reserve. Others may be filling it, too.
    fn reserve(&mut self, file: &File, _bytes: u64) -> io::Result<()> {
        let space = rustix::fs::fstatvfs(file)?;
        let size = space.f_blocks.saturating_mul(space.f_frsize);
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        let reserve = (size / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX);
        if free < reserve { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

/// The program that unpacks `file`, and its package; `None` if the file is not compressed.
fn program_for(file: &FileSlice) -> io::Result<Option<(&'static str, &'static str)>> {
    Ok(detect::decompressor(&file.head(8)?))
}

/// True for a file that [`decompress`] unpacks. Blocks.
///
/// # Errors
/// The file cannot be read.
pub fn is_compressed(path: &Path, file: &FileSlice) -> Result<bool, ImportSourceError> {
    program_for(file).map(|program| program.is_some()).map_err(|error| ImportSourceError::at(path, error))
}

/// The content of a file: an unlinked sparse file in `$TMPDIR` or /var/tmp if it is compressed,
/// otherwise the file itself. The program runs in the sandbox of `tool`. Blocks.
///
/// # Errors
/// The file is damaged or too large, the program is missing, or the directory would be nearly full.
pub fn decompress(tool: &QemuImg, path: &Path, file: FileSlice) -> Result<FileSlice, ImageConvertError> {
    decompress_into(tool, path, file, &mut TemporaryDirectory, UNPACKED_BYTES_MAX, &CancellationToken::new())
}

/// Like [`decompress`], but into `space`, and at most `bytes_max` bytes. Gives up at `stop`.
pub(crate) fn decompress_into(
    tool: &QemuImg,
    path: &Path,
    file: FileSlice,
    space: &mut dyn UnpackSpace,
    bytes_max: u64,
    stop: &CancellationToken,
) -> Result<FileSlice, ImageConvertError> {
    let bytes_max = bytes_max.min(UNPACKED_BYTES_MAX);
    let refuse = |refusal| ImportSourceError::at(path, refusal);
    let unreadable = |error| ImportSourceError::at(path, error);
    let Some((program, package)) = program_for(&file).map_err(unreadable)? else { return Ok(file) };
    let Some(program) = find_program(program) else {
        return Err(refuse(ImageRefusal::MissingProgram { package }).into());
    };

    let failed = ImageConvertError::io::<io::Error>("unpacking it into a temporary file");
    let unpacked = space.create_file().map_err(&failed)?;
    // One byte more than the limit shows that the content exceeds it.
    let write = |output: ChildStdout| write_sparse(output.take(bytes_max + 1), &unpacked, space, stop);
    let Unpacking { fed, consumed: written, timed_out, exit } = run(tool, program, &file, write).map_err(&failed)?;

    // The exit status comes last, because each of the other failures can make the program fail as well.
    fed.map_err(unreadable)?;
    let bytes = match written {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            return Err(ImageConvertError::NoSpaceToUnpack { path: path.to_owned(), directory: space.directory() });
        }
        written => written.map_err(&failed)?,
    };
    if bytes > bytes_max {
        return Err(refuse(ImageRefusal::UnpacksTooLarge { max: bytes_max }).into());
    }
    if timed_out {
        let reason = format!("it did not finish within {} s", tool.limits.time_ms / 1000);
        return Err(failed(io::Error::new(io::ErrorKind::TimedOut, reason)));
    }
    if !exit.status.success() {
        return Err(refuse(ImageRefusal::Unreadable { message: one_line(&exit.stderr) }).into());
    }
    Ok(FileSlice::new(unpacked, bytes))
}

/// The first `max` bytes of a compressed file's content. `None`: it is not compressed, or cannot be unpacked, for which
/// [`decompress`] gives the reason. Blocks.
#[must_use]
pub fn unpacked_head(tool: &QemuImg, file: &FileSlice, max: usize) -> Option<Vec<u8>> {
    let (program, _) = program_for(file).ok()??;
    let mut head = Vec::new();
    let read_head = |output: ChildStdout| output.take(max as u64).read_to_end(&mut head);
    run(tool, find_program(program)?, file, read_head).ok()?.consumed.ok()?;
    Some(head)
}

fn find_program(name: &str) -> Option<PathBuf> {
    ["/usr/bin", "/bin"].iter().map(|dir| Path::new(dir).join(name)).find(|candidate| candidate.exists())
}

/// The outcome of each part of a decompressor's run.
struct Unpacking<T> {
    fed: io::Result<()>,
    consumed: T,
    timed_out: bool,
    exit: Output,
}

/// Runs `program` on `file` in the sandbox of `tool`, and gives its output to `consume`.
fn run<T>(
    tool: &QemuImg,
    program: PathBuf,
    file: &FileSlice,
    consume: impl FnOnce(ChildStdout) -> T,
) -> io::Result<Unpacking<T>> {
    let mut command = QemuImg { program, ..tool.clone() }.command(tool.limits).into_std();
    command.arg("-dc").env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");

    let time_max = Duration::from_millis(tool.limits.time_ms);
    let (fed, consumed, timed_out) = std::thread::scope(|scope| {
        let (running, ended) = mpsc::sync_channel(0);
        let child = &mut child;
        let watching = scope.spawn(move || kill_after(child, time_max, &ended));
        let feeding = scope.spawn(|| feed(file, input));
        // Closing the output ends the program, and so the thread.
        let consumed = catch_unwind(AssertUnwindSafe(|| consume(output)));
        let fed = feeding.join().unwrap_or_else(|panic| resume_unwind(panic));
        drop(running);
        let timed_out = watching.join().unwrap_or_else(|panic| resume_unwind(panic));
        (fed, consumed, timed_out)
    });

    // The daemon may survive a panic, so that waits until the program has been reaped.
    let exit = child.wait_with_output();
    let consumed = consumed.unwrap_or_else(|panic| resume_unwind(panic));
    Ok(Unpacking { fed, consumed, timed_out, exit: exit? })
}

/// Kills `child` and returns true, unless the sender of `ended` is dropped within `time_max`.
fn kill_after(child: &mut Child, time_max: Duration, ended: &Receiver<()>) -> bool {
    let timed_out = ended.recv_timeout(time_max) == Err(RecvTimeoutError::Timeout);
    if timed_out {
        // It may have just exited.
        let _ = child.kill();
    }
    timed_out
}

/// Fails only if the file cannot be read. A program that stops reading reports its reason itself.
fn feed(file: &FileSlice, mut input: std::process::ChildStdin) -> io::Result<()> {
    let mut buffer = vec![0; 8 * CHUNK_BYTES];
    let mut at = 0;
    while let bytes @ 1.. = file.read_at(&mut buffer, at)?
        && input.write_all(&buffer[..bytes]).is_ok()
    {
        at += bytes as u64;
    }
    Ok(())
}

/// Copies `content` into `file`, with holes for chunks of zeros, and returns its length.
fn write_sparse(
    mut content: impl Read,
    file: &File,
    space: &mut dyn UnpackSpace,
    stop: &CancellationToken,
) -> io::Result<u64> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let zeros = vec![0; CHUNK_BYTES];
    let mut at = 0;
    while let bytes @ 1.. = content.read(&mut buffer)? {
        if stop.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if buffer[..bytes] != zeros[..bytes] {
            space.reserve(file, bytes as u64)?;
            file.write_all_at(&buffer[..bytes], at)?;
        }
        at += bytes as u64;
    }
    file.set_len(at)?;
    Ok(at)
}
