//! The errors of this client.

use pollux_gateway::GatewayClaim;
use rustix::io::Errno;

use crate::{metadata::FileChange, wire::status::NfsStatus};

/// The reason why a request has failed. The caller adds the pool and the replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NfsError {
    /// No connection was established.
    #[error("cannot connect to the NFS server: {0}; check its address and the firewall")]
    Unreachable(Errno),
    /// The connection or the session has ended. The request may still take effect, until the replica is opened again.
    #[error("lost the session with the NFS server")]
    SessionLost,
    /// The server has put a request off again and again, or has not answered it.
    #[error("the NFS server grants no session; it may be overloaded, or out of memory for sessions")]
    NoSession,
    /// The server offers only NFS 3 or 4.0.
    #[error("the server speaks neither NFS 4.1 nor 4.2; turn one of them on")]
    UnsupportedVersion,
    /// The server has rejected the credentials, or the client's address or port.
    #[error("the NFS server rejects this host; export the directory to it, with sec=sys")]
    Unauthenticated,
    /// The pool's path leads nowhere.
    #[error("the server exports no {0} to this host; give the path that `mount -t nfs4` takes")]
    NoSuchDirectory(String),
    /// The path leads to another directory than it did.
    #[error(
        "the directory lacks the pool's marker file {0}; mount its file system on the server, or if it is the right \
         one, create that empty file"
    )]
    NoMarker(String),
    /// The export or the directory has changed.
    #[error("the directory is read-only for this host; export it with rw, and check its owner")]
    ReadOnly,
    /// Another program has changed a replica's data file.
    #[error(
        "{replica}.raw {change}; put the original back, restore it together with its .meta file, or import it anew"
    )]
    ForeignChange { replica: String, change: FileChange },
    /// The directory has no such file.
    #[error("{0} does not exist")]
    NoSuchFile(String),
    /// A file cannot be renamed into the pool's directory.
    #[error("{0} is on another file system of the server; add that directory as a pool of its own")]
    OtherFileSystem(String),
    /// The user lacks a permission.
    #[error(
        "the NFS server does not permit this host to {0}; export the directory with no_root_squash, or add \
         ?uid=N&gid=N of its owner to the URL"
    )]
    Forbidden(String),
    /// A client with another identity has the file open.
    #[error("another NFS client has {0} open; stop that client, and if it is dead, wait until its lease has expired")]
    InUse(String),
    /// For now, the server lets only those clients open files that had them open before it restarted.
    #[error("the NFS server has restarted, and is in its grace period, which usually lasts up to 90 s")]
    GracePeriod,
    /// A newer gateway has the replica; this claim will never succeed.
    #[error("{0} has become its gateway")]
    Superseded(GatewayClaim),
    /// One of Pollux's files cannot be read.
    #[error("{0} is damaged, or from a newer version")]
    Damaged(String),
    /// The reply is malformed, or breaks a promise of the protocol.
    #[error("the server violates the NFS protocol: {0}")]
    Protocol(&'static str),
    /// Any other refusal.
    #[error("cannot {action}: {status}")]
    Refused { action: String, status: NfsStatus },
}

impl NfsError {
    /// True if the server lacks the space for the request.
    #[must_use]
    pub fn is_pool_full(&self) -> bool {
        self.status().is_some_and(|status| [NfsStatus::NOSPC, NfsStatus::DQUOT].contains(&status))
    }

    /// The server has refused to do `action`, such as `open a file`.
    pub(crate) fn refused(action: &str, status: NfsStatus) -> Self {
        match status {
            NfsStatus::PERM | NfsStatus::ACCESS => Self::Forbidden(action.to_owned()),
            NfsStatus::WRONGSEC => Self::Unauthenticated,
            NfsStatus::MINOR_VERS_MISMATCH => Self::UnsupportedVersion,
            NfsStatus::GRACE => Self::GracePeriod,
            _ => Self::Refused { action: action.to_owned(), status },
        }
    }

    /// The status of a refusal that has no variant of its own.
    pub(crate) fn status(&self) -> Option<NfsStatus> {
        if let Self::Refused { status, .. } = self { Some(*status) } else { None }
    }

    /// Names the file in the errors that are about it.
    pub(crate) fn about(self, name: &str) -> Self {
        match self.status() {
            Some(NfsStatus::NOENT) => Self::NoSuchFile(name.to_owned()),
            Some(NfsStatus::SHARE_DENIED) => Self::InUse(name.to_owned()),
            _ => self,
        }
    }
}
