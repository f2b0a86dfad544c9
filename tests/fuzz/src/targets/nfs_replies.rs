//! The bytes that an NFS server sends on one connection.

pub(crate) fn run(bytes: &[u8]) {
    pollux_nfs::fuzzing::server_replies(bytes);
}
