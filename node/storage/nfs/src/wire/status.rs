//! The status codes of NFS 4.

use std::fmt;

/// The status of an operation, as RFC 8881 numbers it in section 15.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NfsStatus(pub(crate) u32);

macro_rules! statuses {
    ($($name:ident = $number:literal, $meaning:literal;)*) => {
        #[allow(dead_code, reason = "some are only printed")]
        impl NfsStatus {
            $(pub(crate) const $name: Self = Self($number);)*
        }

        impl fmt::Display for NfsStatus {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self.0 {
                    $($number => write!(f, "{} (NFS4ERR_{})", $meaning, stringify!($name)),)*
                    other => write!(f, "NFS status {other}"),
                }
            }
        }
    };
}

statuses! {
    PERM = 1, "operation not permitted";
    NOENT = 2, "no such file or directory";
    IO = 5, "I/O error";
    ACCESS = 13, "permission denied";
    EXIST = 17, "the file exists";
    XDEV = 18, "it is on another file system";
    NOTDIR = 20, "not a directory";
    ISDIR = 21, "it is a directory";
    INVAL = 22, "invalid argument";
    FBIG = 27, "the file is too large for the server's file system";
    NOSPC = 28, "no space is left";
    ROFS = 30, "the export is read-only";
    NAMETOOLONG = 63, "the name is too long";
    DQUOT = 69, "the quota is exhausted";
    STALE = 70, "stale file handle";
    NOTSUPP = 10004, "not supported";
    SERVERFAULT = 10006, "internal error of the server";
    DELAY = 10008, "the server is busy";
    EXPIRED = 10011, "the lease has expired";
    LOCKED = 10012, "the file is locked";
    GRACE = 10013, "the server is in its grace period";
    SHARE_DENIED = 10015, "another client has the file open";
    WRONGSEC = 10016, "the export does not allow sec=sys";
    CLID_INUSE = 10017, "another user has this client name";
    MOVED = 10019, "the export is a referral to another server";
    MINOR_VERS_MISMATCH = 10021, "unsupported minor version";
    STALE_CLIENTID = 10022, "the server does not know this client";
    BAD_STATEID = 10025, "the server does not know this open file";
    SYMLINK = 10029, "it is a symbolic link";
    NO_GRACE = 10033, "the server is not in its grace period";
    OP_ILLEGAL = 10044, "unknown operation";
    ADMIN_REVOKED = 10047, "an administrator has revoked the open file";
    BADSESSION = 10052, "the server has ended this session";
    CLIENTID_BUSY = 10074, "the client still has a session or an open file";
}

impl NfsStatus {
    pub(crate) const OK: Self = Self(0);
}
