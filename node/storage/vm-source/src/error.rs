//! The errors of reading a source VM.

use std::path::PathBuf;

use pollux_image::{ImageConvertError, ImportSourceError};

use crate::description::DescriptionError;

/// A VM cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("{0} is not a valid source; give a path, or ssh://[USER@]HOST[:PORT]/PATH")]
    Location(String),
    #[error("cannot open an SFTP session with {host}; check that `sftp {host}` works")]
    Connect {
        host: String,
        #[source]
        cause: std::io::Error,
    },
    #[error("{} cannot be imported: {reason}", path.display())]
    Description { path: PathBuf, reason: DescriptionError },
    #[error("{} has several OVF descriptors; unpack it, and import one of them", .0.display())]
    SeveralDescriptors(PathBuf),
    #[error(
        "the VM is running, so a copy of its disks would be inconsistent; shut it down, or remove {} if that is stale",
        .0.display()
    )]
    Running(PathBuf),
    #[error("a running VM writes to {}, so a copy would be inconsistent; shut that VM down", .0.display())]
    InUse(PathBuf),
    #[error("{} is a VM of another Proxmox node; import it from the node that has it", .0.display())]
    OtherProxmoxNode(PathBuf),
    #[error("disk {number} ({slot}) cannot be read: {reason}; use `--disk {number}=FILE` or `--disk {number}=skip`")]
    DiskUnavailable { number: usize, slot: String, reason: String },
    #[error(transparent)]
    File(#[from] ImportSourceError),
    #[error(transparent)]
    Image(#[from] ImageConvertError),
}
