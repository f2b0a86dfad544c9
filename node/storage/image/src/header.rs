//! Reads an image's header, before any other program sees the image. Pure.
//!
//! qcow2: docs/interop/qcow2.txt of QEMU; VMDK: VMware's "Virtual Disk Format 5.0".

use std::fmt;

/// Number of leading bytes examined: enough for a VMDK's descriptor and all file system signatures.
pub const HEAD_BYTES: usize = 128 * 1024;
/// The advice for a disk of several files, of which a node reads only the one that it is given.
const ALL_FILES_ADVICE: &str = "pack all files of the disk into one archive (`tar -cf DISK.tar FILE...`), or import it \
                                with `pollux volume import` or `pollux vm create --image`, which read them all";

/// The formats whose headers we parse ourselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskImageFormat {
    /// The disk's bytes, and nothing else.
    Raw,
    /// QEMU's format, qcow2.
    Qcow2,
    /// VMware's, in one file: `monolithicSparse` or `streamOptimized`.
    Vmdk,
}

/// The header of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageHeader {
    pub format: DiskImageFormat,
    /// Size of the disk in it, in bytes.
    pub size: u64,
}

/// The reason why an image is refused, with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageRefusal {
    /// It is something else.
    #[error("it is {what}; {advice}")]
    Unsupported {
        /// The recognised kind of content.
        what: &'static str,
        /// The remedy.
        advice: &'static str,
    },
    /// It has no known disk signature.
    #[error(
        "it does not look like a disk: it has no partition table, boot sector or file system; if it really is a raw \
         disk, add `--format raw`"
    )]
    NoSignature,
    /// It is shorter than the disk that it was made for.
    #[error(
        "it ends after {bytes} bytes, but the disk in it had {disk}; copy or download it again, or add `--format raw` \
         if it is complete"
    )]
    TruncatedDisk {
        /// Its length.
        bytes: u64,
        /// Size of the disk.
        disk: u64,
    },
    /// It is an archive that cannot be read in place.
    #[error("it is a tar archive, and {reason}; unpack it (`tar -xf FILE`) and import the disk")]
    Archive {
        /// The fault.
        reason: &'static str,
    },
    /// It is an archive without a disk.
    #[error("it is a tar archive without a disk; list its content with `tar -tf FILE`")]
    NoDisk,
    /// It is an archive with several disks.
    #[error("it is an archive with several disks ({names}); unpack it (`tar -xf FILE`), and import each as a volume")]
    MultipleDisks { names: String },
    /// It is an archive with several descriptors, manifests or ISO images.
    #[error(
        "it is an archive with several .{extension} files ({names}); unpack it (`tar -xf FILE`) and import the disk"
    )]
    Ambiguous { extension: &'static str, names: String },
    /// The disk in an archive is refused.
    #[error(
        "it is an archive whose disk {name} has to be extracted first (`tar -xf FILE`); as for that file, {reason}"
    )]
    ArchivedDisk {
        /// The disk's file.
        name: String,
        /// The refusal of that file.
        reason: Box<ImageRefusal>,
    },
    /// The descriptor of an OVA is invalid.
    #[error("its OVF descriptor {name} {reason}; export it again, or unpack it (`tar -xf FILE`) and import the disk")]
    Ovf {
        /// The descriptor's file.
        name: String,
        /// The defect.
        reason: OvfError,
    },
    /// An OVA lacks a disk that its descriptor declares.
    #[error("its OVF descriptor lists the disk {name}, which is not in the archive; export or download it again")]
    MissingDisk {
        /// The disk's file.
        name: String,
    },
    /// An archive lacks a file that its disk refers to.
    #[error("it needs the file {name}, which is not in the archive; pack all files of the disk")]
    NotInArchive {
        /// The file.
        name: String,
    },
    /// The content of a compressed file is refused.
    #[error("it is compressed, and has to be unpacked by hand first; as for the unpacked file, {reason}")]
    Unpacked {
        /// The refusal of the content.
        reason: Box<ImageRefusal>,
    },
    /// A line of an OVA's manifest cannot be parsed.
    #[error(
        "line {line} of its manifest {manifest} is not a SHA-1 or SHA-2 checksum; download it again, or unpack it \
         (`tar -xf FILE`) and import the disk unverified"
    )]
    ManifestLine {
        /// The manifest's file.
        manifest: String,
        /// The line, from 1.
        line: usize,
    },
    /// An OVA's manifest does not cover its disk.
    #[error(
        "its manifest {manifest} has no checksum for the disk {name}; export it again, or unpack it (`tar -xf FILE`) \
         and import the disk unverified"
    )]
    NotInManifest {
        /// The manifest's file.
        manifest: String,
        /// The disk's file.
        name: String,
    },
    /// A file of an OVA contradicts the manifest.
    #[error(
        "{name} in it is damaged or was edited: it does not match the digest in its manifest; copy or download it again"
    )]
    Checksum {
        /// The file.
        name: String,
    },
    /// It is an extent of a split VMDK.
    #[error("it is one part of a split VMDK; import the whole disk by its small descriptor file")]
    SplitVmdk,
    /// Its bytes are not what the format says.
    #[error("it is not a valid {format} image: {reason}")]
    Malformed { format: DiskImageFormat, reason: &'static str },
    /// Its tables refer to data beyond its end.
    #[error(
        "it ends after {bytes} bytes, before data that it refers to; copy or download it again, and compare its \
         checksum"
    )]
    Truncated {
        /// Its length.
        bytes: u64,
    },
    /// `qemu-img` cannot open it, or read what is in it.
    #[error("it is damaged or incomplete ({message}); copy or download it again, and compare its checksum")]
    Unreadable {
        /// The error message of `qemu-img`.
        message: String,
    },
    /// Part of its content is another image.
    #[error("it depends on a backing file; {ALL_FILES_ADVICE}")]
    BackingFile,
    /// It is a VMDK whose extents are other files.
    #[error("it is a VMDK whose data is in other files; {ALL_FILES_ADVICE}")]
    SeparateExtents,
    /// It holds only what changed since another image.
    #[error(
        "it holds only what changed since {since}; pass the image of {since} with --from, and this file with --changes"
    )]
    Incremental {
        /// The name of the earlier state.
        since: String,
    },
    /// It is not an incremental image.
    #[error("it is not an incremental image from `pollux volume export --since`; pass a full image with --from")]
    NotIncremental,
    /// It is an incremental image that another program has rewritten.
    #[error(
        "another program has rewritten it; use the file as `pollux volume export --since` wrote it, or merge it with \
         its base using `qemu-img convert`"
    )]
    Rewritten,
    /// Changes were applied to a disk to which they do not belong.
    #[error(
        "it holds the changes since {since}, but the --from image is not that of {since}; pass that image, and all \
         later changes in order"
    )]
    WrongBase {
        /// The name of the earlier state.
        since: String,
    },
    /// Its content is in other files.
    #[error("its content is in other files; merge them into one file on the source system (`qemu-img convert`)")]
    ExternalFiles,
    /// It consists of too many files.
    #[error("it consists of more than {max} files; merge them on the source system, or delete its snapshots")]
    TooManyFiles { max: usize },
    /// A chain leads back to it, or it is listed as several sparse extents.
    #[error("it occurs twice among the files of its disk; repair the disk on the source system")]
    RepeatedFile,
    /// It names other files, but may be a raw disk whose guest has written those names.
    #[error(
        "it refers to other files, but its name does not end in {extensions}; add `--format raw` if it is a raw disk, \
         and rename it only if you trust its content"
    )]
    UntrustedReferences {
        /// The extensions of its format.
        extensions: &'static str,
    },
    /// It may be a raw disk whose guest has written the header of another format.
    #[error(
        "it looks like a raw disk, but also like a compressed file or an image of another format; add `--format raw` \
         if it is a raw disk, and otherwise unpack, rename or convert it"
    )]
    AmbiguousFormat,
    /// It is compressed, and its content is too large.
    #[error("it unpacks to more than {max} bytes, which exceeds the limit for its disk")]
    UnpacksTooLarge { max: u64 },
    /// The program that unpacks it is not installed.
    #[error("it is compressed; install the package {package}, or unpack it first")]
    MissingProgram {
        /// The Debian package.
        package: &'static str,
    },
    /// A snapshot does not match its parent.
    #[error("it is a snapshot whose parent has been modified since; repair the snapshot chain on the source system")]
    ParentModified,
    /// It can be read only with a secret.
    #[error("it is encrypted; decrypt it on the source system")]
    Encrypted,
    /// Its corrupt flag is set.
    #[error("it is marked as corrupt; repair it on the source system (`qemu-img check -r all`)")]
    Corrupt,
    /// It uses a feature that this version does not know.
    #[error("it uses {format} features that this version does not support; convert it to plain {format} first")]
    UnknownFeatures { format: DiskImageFormat },
    /// The disk in it is too large.
    #[error("its virtual size of {size} bytes exceeds the limit of {max}")]
    TooLarge { size: u64, max: u64 },
    /// There is nothing in it.
    #[error("its virtual size is zero")]
    Empty,
    /// `qemu-img` disagrees with its header.
    #[error("its header and qemu-img disagree about {what}: it was crafted to deceive")]
    Inconsistent {
        /// The property that differs.
        what: &'static str,
    },
}

/// A defect of an OVF descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OvfError {
    /// It cannot be parsed.
    #[error("is not well-formed XML (line {line})")]
    Malformed {
        /// The line at which parsing stopped, from 1.
        line: usize,
    },
    /// A disk's `fileRef` matches no `File`.
    #[error("has a disk whose file is not listed under References")]
    DanglingReference,
    /// It is over this limit.
    #[error("lists more than {0} files and disks")]
    TooManyReferences(usize),
}

impl fmt::Display for DiskImageFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl DiskImageFormat {
    /// QEMU's name for it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
        }
    }
}

/// Reads the header of a file of `bytes` bytes that begins with `head` (all of it, or [`HEAD_BYTES`]).
pub(crate) fn read(format: DiskImageFormat, head: &[u8], bytes: u64) -> Result<ImageHeader, ImageRefusal> {
    let size = match format {
        DiskImageFormat::Raw if (1..SECTOR).contains(&bytes) => {
            return Err(ImageRefusal::Malformed { format, reason: "it is shorter than a sector" });
        }
        DiskImageFormat::Raw => bytes,
        DiskImageFormat::Qcow2 => qcow2_layer(head)?,
        DiskImageFormat::Vmdk => vmdk_layer(head).map(|(size, _)| size)?,
    };
    if size == 0 { Err(ImageRefusal::Empty) } else { Ok(ImageHeader { format, size }) }
}

pub(crate) fn be32(head: &[u8], at: usize) -> Option<u32> {
    head.get(at..)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

pub(crate) fn be64(head: &[u8], at: usize) -> Option<u64> {
    head.get(at..)?.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

pub(crate) fn le32(head: &[u8], at: usize) -> Option<u32> {
    head.get(at..)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes))
}

pub(crate) fn le64(head: &[u8], at: usize) -> Option<u64> {
    head.get(at..)?.first_chunk().map(|bytes| u64::from_le_bytes(*bytes))
}

/// Incompatible feature bits of qcow2: dirty (the content is still valid), corrupt, external data file, compression
/// type, subclusters.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const COMPRESSION: u64 = 1 << 3;
pub(crate) const SUBCLUSTERS: u64 = 1 << 4;

/// The size of a qcow2 that needs no other file, except perhaps a backing file.
pub(crate) fn qcow2_layer(head: &[u8]) -> Result<u64, ImageRefusal> {
    let format = DiskImageFormat::Qcow2;
    let malformed = |reason| ImageRefusal::Malformed { format, reason };
    let short = || ImageRefusal::Truncated { bytes: head.len() as u64 };
    if !head.starts_with(b"QFI\xfb") {
        return Err(malformed("its magic number is wrong"));
    }
    let version = be32(head, 4).ok_or_else(short)?;
    if !(2..=3).contains(&version) {
        return Err(ImageRefusal::UnknownFeatures { format });
    }
    let features = qcow2_features(head).ok_or_else(short)?;
    if let Some(since) = crate::incremental::since(head) {
        return Err(ImageRefusal::Incremental { since });
    }

    let cluster_bits = be32(head, 20).ok_or_else(short)?;
    if !(9..=21).contains(&cluster_bits) {
        return Err(malformed("its cluster size is invalid"));
    }
    let size = be64(head, 24).ok_or_else(short)?;
    let encryption_method = be32(head, 32).ok_or_else(short)?;
    if encryption_method != 0 {
        return Err(ImageRefusal::Encrypted);
    }

    if features & DATA_FILE != 0 {
        return Err(ImageRefusal::ExternalFiles);
    }
    if features & CORRUPT != 0 {
        return Err(ImageRefusal::Corrupt);
    }
    if features & !(DIRTY | CORRUPT | DATA_FILE | COMPRESSION | SUBCLUSTERS) != 0 {
        return Err(ImageRefusal::UnknownFeatures { format });
    }
    Ok(size)
}

/// Incompatible features of a qcow2 that begins with `head`.
pub(crate) fn qcow2_features(head: &[u8]) -> Option<u64> {
    // The header of version 2 ends before this field.
    let version = be32(head, 4)?;
    if version < 3 { Some(0) } else { be64(head, 72) }
}

/// Bytes in a sector, the unit in which a VMDK counts.
pub(crate) const SECTOR: u64 = 512;

/// The size of a VMDK in one file, and its embedded descriptor.
pub(crate) fn vmdk_layer(head: &[u8]) -> Result<(u64, &[u8]), ImageRefusal> {
    let format = DiskImageFormat::Vmdk;
    let malformed = |reason| ImageRefusal::Malformed { format, reason };
    let short = || ImageRefusal::Truncated { bytes: head.len() as u64 };
    if !head.starts_with(b"KDMV") {
        return Err(malformed("its magic number is wrong"));
    }
    let version = le32(head, 4).ok_or_else(short)?;
    if !(1..=3).contains(&version) {
        return Err(ImageRefusal::UnknownFeatures { format });
    }

    let capacity = le64(head, 12).ok_or_else(short)?;
    let descriptor_sector = le64(head, 28).ok_or_else(short)?;
    let descriptor_sectors = le64(head, 36).ok_or_else(short)?;
    // Without any data in this file, the descriptor names the files that have it.
    if capacity == 0 {
        return Err(ImageRefusal::ExternalFiles);
    }
    // The parts of a split VMDK have their descriptor in a separate file.
    if descriptor_sectors == 0 {
        return Err(ImageRefusal::SplitVmdk);
    }

    let to_bytes = |sectors: u64| usize::try_from(sectors.checked_mul(SECTOR)?).ok();
    let invalid_range = || malformed("its descriptor offset or size is invalid");
    let begin = to_bytes(descriptor_sector).ok_or_else(invalid_range)?;
    let bytes = to_bytes(descriptor_sectors).ok_or_else(invalid_range)?;
    let end = begin.checked_add(bytes).ok_or_else(invalid_range)?;
    // An empty image ends with its descriptor; others continue.
    let text = head.get(begin..end.min(head.len())).filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| malformed("its descriptor is too far from the start of the file"))?;
    if end > HEAD_BYTES {
        return Err(malformed("its descriptor is too long"));
    }
    // `qemu-img` leaves room for a descriptor in each part, and fills it with zeros.
    if text.first() == Some(&0) {
        return Err(ImageRefusal::SplitVmdk);
    }

    let size = capacity.checked_mul(SECTOR).ok_or_else(|| malformed("its size is invalid"))?;
    Ok((size, text))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A plain qcow2 of 10 MiB, as far as its header goes.
    pub(crate) fn plain() -> Vec<u8> {
        let mut head = vec![0; 104];
        head[..4].copy_from_slice(b"QFI\xfb");
        head[7] = 3;
        head[23] = 16;
        head[24..32].copy_from_slice(&(10u64 << 20).to_be_bytes());
        head
    }

    pub(crate) fn with(at: usize, bytes: &[u8]) -> Vec<u8> {
        let mut head = plain();
        head[at..at + bytes.len()].copy_from_slice(bytes);
        head
    }

    fn qcow2(head: &[u8]) -> Result<u64, ImageRefusal> {
        read(DiskImageFormat::Qcow2, head, head.len() as u64).map(|header| header.size)
    }

    #[test]
    fn unsafe_qcow2_headers_get_specific_refusals() {
        assert_eq!(qcow2(&plain()), Ok(10 << 20));
        assert_eq!(qcow2(&with(32, &2u32.to_be_bytes())), Err(ImageRefusal::Encrypted));
        assert_eq!(qcow2(&with(72, &DATA_FILE.to_be_bytes())), Err(ImageRefusal::ExternalFiles));
        assert_eq!(qcow2(&with(72, &CORRUPT.to_be_bytes())), Err(ImageRefusal::Corrupt));
        let unknown = Err(ImageRefusal::UnknownFeatures { format: DiskImageFormat::Qcow2 });
        assert_eq!(qcow2(&with(72, &(1u64 << 63).to_be_bytes())), unknown);
        assert_eq!(qcow2(&with(4, &4u32.to_be_bytes())), unknown);
        assert_eq!(qcow2(&with(24, &[0; 8])), Err(ImageRefusal::Empty));
        assert_eq!(qcow2(&with(72, &DIRTY.to_be_bytes())), Ok(10 << 20), "a dirty image can be read");
        for end in 0..80 {
            let refused = qcow2(&plain()[..end]).unwrap_err();
            let is_damaged = matches!(refused, ImageRefusal::Malformed { .. } | ImageRefusal::Truncated { .. });
            assert!(is_damaged, "cut at {end}: {refused}");
        }
    }

    /// The head of a VMDK with this embedded descriptor, and a disk of `capacity` sectors.
    pub(crate) fn vmdk_head(text: &str, capacity: u64) -> Vec<u8> {
        let mut head = vec![0; 512 * 21];
        head[..4].copy_from_slice(b"KDMV");
        head[4] = 1;
        head[12..20].copy_from_slice(&capacity.to_le_bytes());
        head[28..36].copy_from_slice(&1u64.to_le_bytes());
        head[36..44].copy_from_slice(&20u64.to_le_bytes());
        head[512..512 + text.len()].copy_from_slice(text.as_bytes());
        head
    }

    #[test]
    fn vmdk_must_have_data_and_a_descriptor() {
        let vmdk = |text: &str, capacity: u64| {
            let head = vmdk_head(text, capacity);
            read(DiskImageFormat::Vmdk, &head, head.len() as u64).map(|header| header.size)
        };
        let text = "# Disk DescriptorFile\ncreateType=\"monolithicSparse\"\nRW 20480 SPARSE \"a.vmdk\"\n";
        assert_eq!(vmdk(text, 20_480), Ok(10 << 20));
        assert_eq!(vmdk(text, 0), Err(ImageRefusal::ExternalFiles), "nothing in it but the descriptor");
        assert_eq!(vmdk("", 20_480), Err(ImageRefusal::SplitVmdk));
        assert!(matches!(vmdk(text, u64::MAX), Err(ImageRefusal::Malformed { .. })), "an impossible size");
    }
}
