//! The files of another host, over SFTP. The user's own `ssh` makes the connection, with its configuration, agent and
//! known hosts.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};

use futures::future::try_join_all;
use percent_encoding::percent_decode_str;
use pollux_image::{FileSlice, ImageFile};
use russh_sftp::{
    client::{RawSftpSession, error::Error as SftpError},
    protocol::{FileAttributes, OpenFlags, SftpHandle, StatusCode},
};
use tokio::{
    process::{Child, Command},
    runtime::Handle,
};

use crate::{
    error::SourceError,
    file_system::{FileKind, FileStatus, FileSystem, NAMES_MAX},
};

/// Bytes per request: the most that every OpenSSH returns.
const READ_BYTES: usize = 64 << 10;
/// Timeout of a request, in seconds. The first one includes the time to type a password.
const TIMEOUT_S: u64 = 120;
/// The file type in a mode, and two of its values.
const TYPE_MASK: u32 = 0o170_000;
const REGULAR: u32 = 0o100_000;
const BLOCK_DEVICE: u32 = 0o060_000;

/// The parts of `ssh://[USER@]HOST[:PORT]/PATH`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SshLocation {
    /// The URL without its path, as `ssh` takes it.
    pub(crate) host: String,
    pub(crate) path: PathBuf,
}

impl SshLocation {
    /// `None`: it is a local path.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, SourceError> {
        let invalid = || SourceError::Location(text.to_owned());
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        // A local path such as `exports/a://b.ova`.
        if scheme.contains('/') {
            return Ok(None);
        }

        let (host, path) = rest.split_once('/').ok_or_else(invalid)?;
        if !["ssh", "sftp"].contains(&scheme.to_ascii_lowercase().as_str()) || host.is_empty() || path.is_empty() {
            return Err(invalid());
        }
        let path = percent_decode_str(path).decode_utf8_lossy();
        // The server resolves a relative path from the user's home directory.
        let path = match path.strip_prefix("~/") {
            Some(relative) => relative.to_owned(),
            None => format!("/{path}"),
        };
        Ok(Some(Self { host: format!("ssh://{host}"), path: path.into() }))
    }
}

/// A session. `ssh` is killed when the last file is closed.
#[derive(Clone)]
pub(crate) struct SftpFiles {
    connection: Arc<Connection>,
}

struct Connection {
    session: RawSftpSession,
    runtime: Handle,
    _ssh: Child,
}

impl SftpFiles {
    /// Runs `$POLLUX_SSH`, which may have options, or else `ssh`.
    pub(crate) async fn connect(host: &str) -> Result<Self, SourceError> {
        let failed = |cause| SourceError::Connect { host: host.replacen("ssh://", "sftp://", 1), cause };
        let ssh_command = std::env::var("POLLUX_SSH").unwrap_or_default();
        let mut words = ssh_command.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or("ssh"));
        command.args(words).args(["-a", "-x", "-T", "-oServerAliveInterval=15", "-s", "--", host, "sftp"]);
        let mut ssh =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().map_err(failed)?;
        let (output, input) = ssh.stdout.take().zip(ssh.stdin.take()).expect("both are pipes");

        let session = RawSftpSession::new(tokio::io::join(output, input));
        session.set_timeout(TIMEOUT_S);
        tokio::select! {
            biased;
            exit = ssh.wait() => {
                let cause = match exit {
                    Ok(status) => io::Error::other(format!("ssh ended with {status}")),
                    Err(error) => error,
                };
                return Err(failed(cause));
            }
            version = session.init() => version.map_err(|error| failed(io_error(error)))?,
        };
        Ok(Self { connection: Arc::new(Connection { session, runtime: Handle::current(), _ssh: ssh }) })
    }

    fn call<T>(&self, request: impl Future<Output = Result<T, SftpError>>) -> io::Result<T> {
        self.connection.runtime.block_on(request).map_err(io_error)
    }
}

impl FileSystem for SftpFiles {
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let names = self.call(self.connection.session.realpath(path.to_string_lossy()))?.files;
        let first = names.into_iter().next().ok_or(io::ErrorKind::NotFound)?;
        let real = PathBuf::from(first.filename);
        // OpenSSH also resolves a name that does not exist.
        self.status(&real)?;
        Ok(real)
    }

    fn status(&self, path: &Path) -> io::Result<FileStatus> {
        let status = self.call(self.connection.session.stat(path.to_string_lossy()))?.attrs;
        let kind = match status.permissions.unwrap_or(REGULAR) & TYPE_MASK {
            REGULAR => FileKind::Regular,
            BLOCK_DEVICE => FileKind::BlockDevice,
            _ => FileKind::Other,
        };
        Ok(FileStatus {
            kind,
            bytes: status.size.unwrap_or_default(),
            modified: status.mtime.unwrap_or_default().into(),
        })
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.call(async {
            let session = &self.connection.session;
            let handle = session.opendir(directory.to_string_lossy()).await?.handle;
            let mut names = Vec::new();
            while names.len() < NAMES_MAX {
                match session.readdir(&handle).await {
                    Ok(reply) if reply.files.is_empty() => break,
                    Ok(reply) => names.extend(reply.files.into_iter().map(|file| file.filename)),
                    Err(SftpError::Status(status)) if status.status_code == StatusCode::Eof => break,
                    Err(error) => return Err(error),
                }
            }
            session.close(handle).await?;
            Ok(names)
        })
    }

    fn open(&self, path: &Path) -> io::Result<FileSlice> {
        let status = self.status(path)?;
        let opened =
            self.call(self.connection.session.open(path.to_string_lossy(), OpenFlags::READ, FileAttributes::empty()))?;
        let file = SftpFile { files: self.clone(), handle: opened.handle };
        let bytes = if status.kind == FileKind::BlockDevice { file.find_end()? } else { status.bytes };
        Ok(FileSlice::new(file, bytes))
    }
}

struct SftpFile {
    files: SftpFiles,
    handle: SftpHandle,
}

impl fmt::Debug for SftpFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SftpFile")
    }
}

impl SftpFile {
    /// SFTP has no size for a block device, so this searches for its last sector.
    fn find_end(&self) -> io::Result<u64> {
        let mut sectors = 0_u64;
        // A binary search, one bit of the number of sectors at a time.
        for bit in (0..40).rev() {
            let more = sectors | 1 << bit;
            // Linux refuses to seek beyond the end of a device.
            match self.read_some(&mut [0; 512], (more - 1) * 512) {
                Ok(1..) => sectors = more,
                Ok(0) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                Err(error) => return Err(error),
            }
        }
        Ok(sectors * 512)
    }

    /// Reads with one request, and returns the length of the reply; 0 at the end of the file.
    async fn read_part(&self, part: &mut [u8], offset: u64) -> Result<usize, SftpError> {
        let bytes = u32::try_from(part.len()).unwrap_or_default();
        match self.files.connection.session.read(&self.handle, offset, bytes).await {
            Ok(reply) => Ok(io::Read::read(&mut reply.data.as_slice(), part).unwrap_or_default()),
            Err(SftpError::Status(status)) if status.status_code == StatusCode::Eof => Ok(0),
            Err(error) => Err(error),
        }
    }
}

impl ImageFile for SftpFile {
    /// Sends all requests at once, so that the latency counts once.
    fn read_some(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let parts = buffer.chunks_mut(READ_BYTES).zip((offset..).step_by(READ_BYTES));
        let reads = parts.map(|(part, offset)| self.read_part(part, offset));
        let lengths = self.files.call(try_join_all(reads))?;

        // The data ends with the first short reply.
        let full = lengths.iter().take_while(|bytes| **bytes == READ_BYTES).count();
        Ok(lengths.iter().take(full + 1).sum())
    }
}

fn io_error(error: SftpError) -> io::Error {
    let SftpError::Status(status) = &error else {
        return io::Error::other(format!("the SSH connection failed: {error}"));
    };
    if status.status_code == StatusCode::NoSuchFile {
        io::ErrorKind::NotFound.into()
    } else if status.status_code == StatusCode::PermissionDenied {
        io::ErrorKind::PermissionDenied.into()
    } else if status.status_code == StatusCode::BadMessage {
        // OpenSSH's code for EINVAL.
        io::ErrorKind::InvalidInput.into()
    } else {
        io::Error::other("the SFTP server failed; ESXi does so for the disks of a running VM")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_split_into_host_and_path() {
        let parts = |location: SshLocation| (location.host, location.path.display().to_string());
        let parse = |text| SshLocation::parse(text).map(|location| location.map(parts));
        for (url, host, path) in [
            ("ssh://root@esx1/vmfs/volumes/ds 1/web%20a.vmx", "ssh://root@esx1", "/vmfs/volumes/ds 1/web a.vmx"),
            ("SFTP://[2001:db8::1]:2222/~/web.ova", "ssh://[2001:db8::1]:2222", "web.ova"),
        ] {
            assert_eq!(parse(url).unwrap(), Some((host.to_owned(), path.to_owned())));
        }
        assert_eq!(parse("exports/a://b.ova").unwrap(), None);
        assert!(
            ["https://example.com/web.ova", "ssh://esx1", "ssh:///web.vmx"].into_iter().all(|url| parse(url).is_err())
        );
    }
}
