//! The start of the metadata file beside a replica on an NFS server.

pub(crate) fn run(bytes: &[u8]) {
    pollux_nfs::fuzzing::metadata_file(bytes);
}
