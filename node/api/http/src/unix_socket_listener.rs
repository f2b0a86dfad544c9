//! Binds the API's Unix socket, sets its permissions, and detects a daemon that already serves it.

use std::{
    fs, io,
    os::unix::{
        fs::{FileTypeExt, MetadataExt, PermissionsExt, chown},
        net::UnixStream as BlockingStream,
    },
    path::{Path, PathBuf},
};

use nix::unistd::Group;
use tokio::net::{UnixListener, UnixStream};

/// Read and write for the owner and the group, nothing for others.
const SOCKET_MODE: u32 = 0o660;
/// The group whose members may use the API, where it exists.
const SOCKET_GROUP: &str = "pollux";
/// Longest path of a socket in bytes: `sun_path` less its NUL and the suffix used while it is made.
const SOCKET_PATH_BYTES_MAX: usize = 107 - NEW_SUFFIX.len();
const NEW_SUFFIX: &str = ".new";

/// The reason why the API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ApiServeError {
    /// Another daemon is listening there.
    #[error("a daemon is already listening on {}; stop it first, or serve on another path with --socket", .0.display())]
    AlreadyServed(PathBuf),
    /// Something else has that path.
    #[error("{} is not a socket; remove it, or serve on another path with --socket", .0.display())]
    NotASocket(PathBuf),
    /// The kernel does not take paths that long.
    #[error(
        "the socket path {} is longer than {SOCKET_PATH_BYTES_MAX} bytes; choose a shorter one with --socket",
        .0.display()
    )]
    PathTooLong(PathBuf),
    /// A system call failed.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// A bound socket. Its file is removed when this is dropped, unless another has taken the path since.
#[derive(Debug)]
pub(crate) struct ApiSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode of the socket file.
    inode: (u64, u64),
}

impl ApiSocket {
    /// Listens on `path`, replacing a stale socket left by a killed daemon.
    ///
    /// The socket is created under a temporary name and renamed once its mode and group are set, so that no
    /// unauthorized client can connect in between.
    pub(crate) fn bind(path: &Path) -> Result<Self, ApiServeError> {
        let failed_to = |action: &'static str| {
            let path = path.to_owned();
            move |source| ApiServeError::Io { action, path, source }
        };
        if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Err(ApiServeError::PathTooLong(path.to_owned()));
        }
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(failed_to("create the directory of"))?;
        }
        refuse_if_served(path)?;

        let mut temporary = path.as_os_str().to_owned();
        temporary.push(NEW_SUFFIX);
        let temporary = PathBuf::from(temporary);
        if let Err(error) = fs::remove_file(&temporary)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(failed_to("remove the stale temporary socket of")(error));
        }

        let listener = UnixListener::bind(&temporary).map_err(failed_to("listen on"))?;
        if let Ok(Some(group)) = Group::from_name(SOCKET_GROUP) {
            chown(&temporary, None, Some(group.gid.as_raw())).map_err(failed_to("assign group `pollux` to"))?;
        }
        fs::set_permissions(&temporary, fs::Permissions::from_mode(SOCKET_MODE))
            .map_err(failed_to("set the mode of"))?;

        let inode = identity(&temporary).map_err(failed_to("stat"))?;
        fs::rename(&temporary, path).map_err(failed_to("move the socket to"))?;
        Ok(Self { listener, path: path.to_owned(), inode })
    }

    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

impl Drop for ApiSocket {
    fn drop(&mut self) {
        if identity(&self.path).is_ok_and(|found| found == self.inode) {
            // Best effort: a file that stays is replaced by the next daemon.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|meta| (meta.dev(), meta.ino()))
}

fn refuse_if_served(path: &Path) -> Result<(), ApiServeError> {
    match fs::symlink_metadata(path) {
        Ok(meta) if !meta.file_type().is_socket() => return Err(ApiServeError::NotASocket(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(ApiServeError::Io { action: "stat", path: path.to_owned(), source }),
        Ok(_) => {}
    }

    // The kernel completes or refuses the connection immediately, without an accept.
    match BlockingStream::connect(path) {
        // Nobody listens: a killed daemon has left the socket behind.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(source) => {
            Err(ApiServeError::Io { action: "check whether a daemon is listening on", path: path.to_owned(), source })
        }
        Ok(_) => Err(ApiServeError::AlreadyServed(path.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_daemon_is_refused_and_a_dead_ones_socket_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let first = ApiSocket::bind(&path).unwrap();
        assert!(matches!(ApiSocket::bind(&path).unwrap_err(), ApiServeError::AlreadyServed(_)));
        assert!(UnixStream::connect(&path).await.is_ok(), "the first still answers");
        drop(first);
        assert!(!path.exists());

        drop(UnixListener::bind(&path).unwrap());
        assert!(path.exists(), "a killed daemon leaves its socket");
        ApiSocket::bind(&path).unwrap();

        let file = dir.path().join("file");
        fs::write(&file, "precious").unwrap();
        assert!(matches!(ApiSocket::bind(&file).unwrap_err(), ApiServeError::NotASocket(_)));
        assert_eq!(fs::read_to_string(&file).unwrap(), "precious");

        let long = dir.path().join("x".repeat(120));
        assert!(matches!(ApiSocket::bind(&long).unwrap_err(), ApiServeError::PathTooLong(_)));
    }
}
