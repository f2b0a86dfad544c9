//! Imports and exports disk images: raw, qcow2 and VMDK.
//!
//! An image comes from outside and may be hostile: it can name other files as its own content, hold a disk larger than
//! any, or try to break the program that reads it. Or it is half a download. So it passes five checks, in this order,
//! and each refusal names its reason:
//!
//! ```text
//!   file --> source     a regular file, no symbolic link anywhere in its path, opened once
//!        --> header     our own check of its first bytes: a known format and size, and no need of other files
//!        --> qemu-img   in a sandbox (tool): finds the same format and size
//!        --> complete   our own walk through its tables: the file has all the data to which they refer
//!        --> qemu-img   again: converts, then compares
//! ```
//!
//! `qemu-img` never sees a file. It reads and writes NBD connections to this process, which it gets as descriptors. It
//! runs as a user that owns nothing, without a network, with limits on time and memory ([`tool`]). So it can neither
//! open nor reach a file that an image names.
//!
//! The caller owns an import or export. Dropping it kills the child; the data written so far remains.
//!
//! It must never depend on volumes or VMs: it reads and writes a [`Disk`](pollux_disk::Disk).

mod archive;
mod blank;
mod changes;
mod complete;
mod convert;
mod file;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod header;
mod info;
mod kind;
mod part;
mod qcow2;
mod source;
mod tool;
mod writeback;

pub use changes::{Changes, apply, export_changes, is_result};
pub use convert::{Complete, ConvertError, Inspected, Progress, Report, Written, export, import};
pub use header::{Format, Header, OvfError, Refused};
pub use source::{Source, SourceError};
pub use tool::{Identity, Tool, ToolError, ToolLimits};
