//! Reads a VM of another hypervisor: its description, and its disks (ADR 0058).
//!
//! **In:** the path or `ssh://` URL of an OVA, OVF, VMX, libvirt or Proxmox description, or of a disk image. **Out:**
//! the VM's hardware, a list of what Pollux cannot carry over, and the open disks.
//!
//! [`description`] is pure. Descriptions are untrusted, so a name in one opens only files in the VM's own directory.
//!
//! It runs in the CLI, with the user's files and SSH keys. It must never depend on the API or the daemon's packages.

pub mod description;
mod disk_files;
mod error;
mod file_access;
mod file_system;
mod sftp;
mod source;

pub use error::SourceError;
pub use source::{DiskSource, OpenDisk, VmSource, check_may_name_files, needs_other_files};
