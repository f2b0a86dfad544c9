//! The errors of a worker. They cross its socket, so they carry no sources.

use pollux_gateway::{ClientAddress, GatewayClaim, TakeoverError};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Ceph's answer to a blocklisted client.
pub(crate) const BLOCKLISTED: Errno = Errno::SHUTDOWN;

/// The reason why a worker has not done what it was asked to. The caller adds the pool and the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RbdError {
    /// The library is missing, or too old.
    #[error("cannot load librbd ({0}); install librbd1 from Ceph 16 or newer")]
    Library(String),
    /// No monitor has answered.
    #[error("no Ceph monitor responds; check their addresses and the firewall")]
    Unreachable,
    /// The user or the key is wrong.
    #[error("Ceph does not accept this user and key")]
    Unauthenticated,
    /// The user lacks a capability.
    #[error("the Ceph user may not {0}; give it `profile rbd` on the monitors and on the pool")]
    Forbidden(String),
    /// Ceph has no pool of that name.
    #[error("Ceph has no such pool")]
    NoSuchPool,
    /// The pool has no such namespace.
    #[error("the pool has no such namespace; create it with `rbd namespace create`")]
    NoSuchNamespace,
    /// The pool cannot hold the headers of images.
    #[error(
        "the pool is erasure-coded; add a replicated one instead, after `rbd config pool set REPLICATED \
         rbd_default_data_pool ERASURE_CODED`"
    )]
    ErasureCoded,
    /// Ceph does not delete an image that is open.
    #[error("another Ceph client has the image open; `rbd status` names it")]
    Watched,
    /// The pool has no image of that name.
    #[error("the image does not exist")]
    NoSuchImage,
    /// An image of that name is in the way.
    #[error("the image exists already")]
    ImageExists,
    /// A newer gateway has the replica; this claim will never succeed.
    #[error("{0} has become its gateway")]
    Superseded(GatewayClaim),
    /// Another program has the image, or had it when it died.
    #[error("the Ceph client {0} has locked the image; stop that client, or if it is dead, run `rbd lock remove`")]
    ForeignLock(ClientAddress),
    /// Another program has the image open.
    #[error("the Ceph client {0} has the image open; shut its VM down, or unmap the image")]
    InUse(String),
    /// An image that is to be adopted or deleted has snapshots.
    #[error(
        "the image has snapshots; delete them with `rbd snap purge`. A protected one is the base of clones: first run \
         `rbd flatten` on those that `rbd children` lists, and `rbd snap unprotect`"
    )]
    HasSnapshots,
    /// Another worker has fenced this one.
    #[error("Ceph has blocklisted this client")]
    Blocklisted,
    /// The image or its pool overrides a setting on which safety depends.
    #[error("{name} is {found}, but must be {required}; remove it with `rbd config image` or `rbd config pool`")]
    UnsafeSetting { name: String, found: String, required: String },
    /// The image has a feature that defeats the fence.
    #[error("the image has the feature {0}, which defeats fencing; turn it off with `rbd feature disable`")]
    UnsafeFeature(String),
    /// Another program has blocklisted the former gateway first, and Ceph does not extend an entry.
    #[error(
        "the former gateway is blocklisted only until {until}, and could write afterwards; wait until then, or run \
         `ceph osd blocklist rm {client}`, so that it can be blocklisted for good"
    )]
    ShortBlocklisting { client: ClientAddress, until: String },
    /// One of Pollux's objects cannot be read.
    #[error("the object {0} is damaged, or from a newer version")]
    Damaged(String),
    /// Any other error of the libraries.
    #[error("cannot {action}: {}", Errno::from_raw_os_error(*.errno))]
    Ceph { action: String, errno: i32 },
    /// The request does not fit the worker's state. That is a bug of the caller.
    #[error("invalid request to the RBD worker: {0}")]
    InvalidRequest(String),
    /// The process cannot be started, or is gone. Its last request may still take effect.
    #[error("the RBD worker is not running: {0}")]
    WorkerEnded(String),
}

impl RbdError {
    /// True if the pool lacks the space for the request.
    #[must_use]
    pub fn is_pool_full(&self) -> bool {
        matches!(self, Self::Ceph { errno, .. } if matches!(Errno::from_raw_os_error(*errno), Errno::NOSPC | Errno::DQUOT))
    }

    /// The libraries have failed to do `action`, such as `open the image`.
    pub(crate) fn ceph(action: &str, errno: Errno) -> Self {
        match errno {
            BLOCKLISTED => Self::Blocklisted,
            Errno::PERM | Errno::ACCESS => Self::Forbidden(action.to_owned()),
            _ => Self::Ceph { action: action.to_owned(), errno: errno.raw_os_error() },
        }
    }

    pub(crate) fn invalid_request(why: &str) -> Self {
        Self::InvalidRequest(why.to_owned())
    }
}

impl From<TakeoverError<Self>> for RbdError {
    fn from(error: TakeoverError<Self>) -> Self {
        match error {
            TakeoverError::Superseded(claim) => Self::Superseded(claim),
            TakeoverError::ForeignLock(owner) => Self::ForeignLock(owner),
            TakeoverError::Storage(error) => error,
        }
    }
}

/// Names the action that an error of the libraries belongs to.
pub(crate) trait CephContext<T> {
    fn context(self, action: &str) -> Result<T, RbdError>;
}

impl<T> CephContext<T> for Result<T, Errno> {
    fn context(self, action: &str) -> Result<T, RbdError> {
        self.map_err(|errno| RbdError::ceph(action, errno))
    }
}
