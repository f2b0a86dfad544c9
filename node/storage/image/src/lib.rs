//! Imports disk images in the formats of `qemu-img`, and exports raw and qcow2.
//!
//! Images are untrusted: one can reference other files as its content, declare a huge disk, try to exploit its reader,
//! or be a partial download. So an import of the daemon passes five checks, in this order, and each refusal names its
//! reason:
//!
//! ```text
//!   file --> source      a regular file, no symbolic link anywhere in its path, opened once
//!        --> header      our own check of its first bytes: a known format, and no external files
//!        --> qemu-img    in a sandbox: must find the same format and size
//!        --> truncation  our own walk through its tables: the file has all the data that they reference
//!        --> qemu-img    again: converts, then compares
//! ```
//!
//! `qemu-img` never sees a file. It reads and writes NBD connections to this process, passed as descriptors. It runs as
//! a user that owns nothing, without a network, with time and memory limits ([`qemu_img`]). So it can neither open nor
//! reach a file that an image names.
//!
//! [`LayeredImage`] reads every disk, and its caller decides which other files it gets. The daemon allows only those in
//! the same archive ([`SourceImage`]). The CLI also allows the user's files, and sends the disk's content to the daemon
//! ([`DiskStreamSender`]).
//!
//! The caller owns an import or export. Dropping it kills the child; the data written so far remains.
//!
//! This package must never depend on volumes or VMs: it reads and writes a [`pollux_disk::BlockBackend`].

mod archive;
mod convert;
mod decompress;
mod detect;
mod disk_stream;
mod empty_qcow2;
mod file_export_to_qemu_img;
mod file_slice;
mod foreign_text;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod header;
mod import;
mod import_source;
mod incremental;
mod info_crosscheck;
mod layered;
pub mod ovf;
mod qcow2;
mod qemu_img;
mod references;
mod source_image;
mod sys;
mod truncation;
mod vmdk_descriptor;
mod writeback_limit;
pub mod xml;

pub use archive::{ArchivedFiles, tar_entries::ArchiveEntry, verify_with_manifest};
pub use convert::{
    ImageConvertError, ImageConvertProgress, ImageConvertReport, ImageExportFormat, data_pieces, export,
};
pub use decompress::{UnpackSpace, decompress, is_compressed, unpacked_head};
pub use detect::container_format;
pub use disk_stream::{
    DiskCopyWriter, DiskDigest, DiskStreamError, DiskStreamSender, copy_disk, receive_disk, verify_received,
};
pub use file_slice::{FileSlice, ImageFile};
pub use foreign_text::{base_name, decode_declared, has_any_extension, is_same_file_name, unpacked_name};
pub use header::{DiskImageFormat, HEAD_BYTES, ImageHeader, ImageRefusal, OvfError};
pub use import::{InspectedImage, UntruncatedImage, import};
pub use import_source::ImportSourceError;
pub use incremental::{IncrementalImage, apply, export_changes, verify_restore};
pub use layered::{FirstSectors, FormatClaim, LayeredImage, NamedFile, ReferencedFiles};
pub use qemu_img::{QemuImg, QemuImgError, QemuImgLimits, QemuImgSandboxUser};
pub use references::refers_to_other_files;
pub use source_image::SourceImage;
