//! Reads an image's header, before any other program sees the image. Pure.
//!
//! qcow2: docs/interop/qcow2.txt of QEMU; VMDK: VMware's "Virtual Disk Format 5.0".

use std::fmt;

/// Length of an image's beginning that is examined, in bytes: it contains a VMDK's descriptor and the marks of all file
/// systems.
pub(crate) const HEAD_BYTES: usize = 128 * 1024;

/// The formats that can be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// The disk's bytes, and nothing else.
    Raw,
    /// QEMU's format, qcow2.
    Qcow2,
    /// VMware's, in one file: `monolithicSparse` or `streamOptimized`.
    Vmdk,
}

/// The header of an image that needs no other file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The format.
    pub format: Format,
    /// Size of the disk in it, in bytes.
    pub size: u64,
}

/// The reason why an image is refused, with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// It is something else.
    #[error("it is {what}; {todo}")]
    Another {
        /// The recognised kind of content.
        what: &'static str,
        /// The remedy.
        todo: &'static str,
    },
    /// Nothing says that it is a disk.
    #[error(
        "nothing in it says that it is a disk: it has no partition table, no boot sector and no file system; if it is a raw \
         disk all the same, add `--format raw`"
    )]
    Unmarked,
    /// It is shorter than the disk that it was made for.
    #[error(
        "it ends after {bytes} bytes, and the disk in it had {disk}; copy or download it again, or add `--format raw` if it is \
         whole"
    )]
    Shortened {
        /// Its length.
        bytes: u64,
        /// Size of the disk.
        disk: u64,
    },
    /// It is an archive that cannot be read where it lies.
    #[error("it is a tar archive, and {why}; unpack it (`tar -xf FILE`) and import the disk")]
    Archive {
        /// The fault.
        why: &'static str,
    },
    /// It is an archive without a disk.
    #[error("it is a tar archive without a disk; list its content with `tar -tf FILE`")]
    NoDisk,
    /// It is an archive with several disks.
    #[error("it is an archive with several disks ({names}); unpack it (`tar -xf FILE`), and import each as a volume")]
    Disks {
        /// Their names.
        names: String,
    },
    /// It is an archive with several descriptors, manifests or ISO images.
    #[error(
        "it is an archive with several .{extension} files ({names}); unpack it (`tar -xf FILE`) and import the disk"
    )]
    Ambiguous {
        /// Their extension.
        extension: &'static str,
        /// Their names.
        names: String,
    },
    /// The disk in an archive is refused.
    #[error("it is an archive whose disk {name} has to be extracted first (`tar -xf FILE`); as for that file, {why}")]
    ArchivedDisk {
        /// The disk's file.
        name: String,
        /// The refusal of that file.
        why: Box<Refused>,
    },
    /// The descriptor of an OVA is invalid.
    #[error("its OVF descriptor {name} {why}; export it again, or unpack it (`tar -xf FILE`) and import the disk")]
    Ovf {
        /// The descriptor's file.
        name: String,
        /// The defect.
        why: OvfError,
    },
    /// An OVA lacks a disk that its descriptor declares.
    #[error("its OVF descriptor lists the disk {name}, which is not in the archive; export or download it again")]
    MissingDisk {
        /// The disk's file.
        name: String,
    },
    /// The disk of an OVA is stored in chunks.
    #[error(
        "its disk {name} is split into chunks; unpack the archive (`tar -xf FILE`), join them (`cat DISK.0* > DISK`), and \
         import the result"
    )]
    Chunked {
        /// The disk's file, without the number of a chunk.
        name: String,
    },
    /// A line of an OVA's manifest cannot be parsed.
    #[error(
        "line {line} of its manifest {manifest} is not a SHA-1 or SHA-2 checksum; download it again, or unpack it (`tar -xf \
         FILE`) and import the disk unverified"
    )]
    ManifestLine {
        /// The manifest's file.
        manifest: String,
        /// The line, from 1.
        line: usize,
    },
    /// An OVA's manifest does not cover its disk.
    #[error(
        "its manifest {manifest} has no checksum for the disk {name}; export it again, or unpack it (`tar -xf FILE`) and import \
         the disk unverified"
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
    #[error(
        "it is one part of a split VMDK; convert the whole disk first, by its small descriptor file (`qemu-img convert -O qcow2 \
         DISK.vmdk DISK.qcow2`)"
    )]
    SplitVmdk,
    /// Its bytes are not what the format says.
    #[error("it is no sound {format} image: {why}")]
    Broken {
        /// The format.
        format: Format,
        /// The reason.
        why: &'static str,
    },
    /// Its tables refer to data beyond its end.
    #[error(
        "it ends after {bytes} bytes, before data that it refers to; copy or download it again, and compare its checksum"
    )]
    Truncated {
        /// Its length.
        bytes: u64,
    },
    /// `qemu-img` cannot open it, or read what is in it.
    #[error("it is damaged or not all there ({words}); copy or download it again, and compare its checksum")]
    Unreadable {
        /// Words of `qemu-img`.
        words: String,
    },
    /// Part of its content is another image.
    #[error(
        "it names a backing file, whose content is part of its own; make one image of both where they came from (`qemu-img \
         convert`)"
    )]
    BackingFile,
    /// It holds only what changed since another image.
    #[error(
        "it holds only what changed since {since}; give the image of {since} with --from, and this file with --changes"
    )]
    OnlyChanges {
        /// The name of the earlier state.
        since: String,
    },
    /// It is no image of changes.
    #[error(
        "it is no image of changes, as `pollux volume export --since` writes them; a whole image is given with --from"
    )]
    NoChanges,
    /// It is an image of changes that another program wrote anew.
    #[error(
        "another program has rewritten it; give the file as `pollux volume export --since` wrote it, or make one image of it \
         and the earlier one with `qemu-img convert`"
    )]
    Rewritten,
    /// Changes were applied to a disk to which they do not belong.
    #[error(
        "it holds what changed since {since}, and the image given with --from is not that of {since}; give that image, with \
         all changes after it in their order"
    )]
    NotItsBase {
        /// The name of the earlier state.
        since: String,
    },
    /// Its content is in other files.
    #[error(
        "its content is in other files, which it names; make one file of them where they came from (`qemu-img convert`)"
    )]
    OtherFiles,
    /// It can be read only with a secret.
    #[error("it is encrypted; decrypt it where it came from")]
    Encrypted,
    /// It was not closed in good order, and is marked so.
    #[error("it is marked as corrupt; repair it where it came from (`qemu-img check -r all`)")]
    Corrupt,
    /// It uses a feature that this version does not know.
    #[error("it uses features of {format} that this version does not know; convert it to plain {format} first")]
    Newer {
        /// The format.
        format: Format,
    },
    /// The disk in it is too large.
    #[error("the disk in it has {size} bytes, more than the {max} that are allowed")]
    TooLarge {
        /// Its size.
        size: u64,
        /// The limit.
        max: u64,
    },
    /// There is nothing in it.
    #[error("the disk in it has no bytes")]
    Empty,
    /// `qemu-img` reads something else in it than its header says.
    #[error("it says one thing and is read as another ({what}): it was made to deceive")]
    Deceitful {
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

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

impl Format {
    /// QEMU's word for it.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
        }
    }
}

/// Reads the header of a file of `bytes` bytes that begins with `head` (all of it, or [`HEAD_BYTES`]).
pub(crate) fn read(format: Format, head: &[u8], bytes: u64) -> Result<Header, Refused> {
    let size = match format {
        Format::Raw if (1..SECTOR).contains(&bytes) => {
            return Err(Refused::Broken { format, why: "it is shorter than a sector" });
        }
        Format::Raw => bytes,
        Format::Qcow2 => qcow2(head)?,
        Format::Vmdk => vmdk(head)?,
    };
    if size == 0 { Err(Refused::Empty) } else { Ok(Header { format, size }) }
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

/// Incompatible features of qcow2: not closed (its content counts all the same), corrupt, another file, another compression,
/// subclusters.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const COMPRESSION: u64 = 1 << 3;
pub(crate) const SUBCLUSTERS: u64 = 1 << 4;

fn qcow2(head: &[u8]) -> Result<u64, Refused> {
    let format = Format::Qcow2;
    let broken = |why| Refused::Broken { format, why };
    let short = || Refused::Truncated { bytes: head.len() as u64 };
    if !head.starts_with(b"QFI\xfb") {
        return Err(broken("it does not begin as one"));
    }
    if !(2..=3).contains(&be32(head, 4).ok_or_else(short)?) {
        return Err(Refused::Newer { format });
    }
    let features = qcow2_features(head).ok_or_else(short)?;
    if let Some(since) = crate::changes::since(head) {
        return Err(Refused::OnlyChanges { since });
    }
    if be64(head, 8).ok_or_else(short)? != 0 || be32(head, 16).ok_or_else(short)? != 0 {
        return Err(Refused::BackingFile);
    }
    if !(9..=21).contains(&be32(head, 20).ok_or_else(short)?) {
        return Err(broken("its clusters have an impossible size"));
    }
    let size = be64(head, 24).ok_or_else(short)?;
    if be32(head, 32).ok_or_else(short)? != 0 {
        return Err(Refused::Encrypted);
    }
    if features & DATA_FILE != 0 {
        return Err(Refused::OtherFiles);
    }
    if features & CORRUPT != 0 {
        return Err(Refused::Corrupt);
    }
    if features & !(DIRTY | CORRUPT | DATA_FILE | COMPRESSION | SUBCLUSTERS) != 0 {
        return Err(Refused::Newer { format });
    }
    Ok(size)
}

/// Incompatible features of a qcow2 that begins with `head`.
pub(crate) fn qcow2_features(head: &[u8]) -> Option<u64> {
    if be32(head, 4)? < 3 { Some(0) } else { be64(head, 72) }
}

/// Bytes in a sector, the unit in which a VMDK counts.
pub(crate) const SECTOR: u64 = 512;

fn vmdk(head: &[u8]) -> Result<u64, Refused> {
    let format = Format::Vmdk;
    let broken = |why| Refused::Broken { format, why };
    let short = || Refused::Truncated { bytes: head.len() as u64 };
    if !head.starts_with(b"KDMV") {
        return Err(broken("it does not begin as one"));
    }
    if !(1..=3).contains(&le32(head, 4).ok_or_else(short)?) {
        return Err(Refused::Newer { format });
    }
    let capacity = le64(head, 12).ok_or_else(short)?;
    let (begin, sectors) = (le64(head, 28).ok_or_else(short)?, le64(head, 36).ok_or_else(short)?);
    // Without any data in this file, the descriptor names the files that have it.
    if capacity == 0 {
        return Err(Refused::OtherFiles);
    }
    if sectors == 0 {
        return Err(Refused::SplitVmdk);
    }
    let place = |sectors: u64| sectors.checked_mul(SECTOR).and_then(|bytes| usize::try_from(bytes).ok());
    let (begin, bytes) = place(begin).zip(place(sectors)).ok_or_else(|| broken("its descriptor lies nowhere"))?;
    let end = begin.checked_add(bytes).ok_or_else(|| broken("its descriptor lies nowhere"))?;
    // An empty image ends with its descriptor, a full one goes on.
    let text = head.get(begin..end.min(head.len())).filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| broken("its descriptor lies too far from its beginning"))?;
    if end > HEAD_BYTES {
        return Err(broken("its descriptor is too long"));
    }
    descriptor(text)?;
    capacity.checked_mul(SECTOR).ok_or_else(|| broken("its size is impossible"))
}

/// The text in a VMDK: it must name one part, the file itself, and no parent.
fn descriptor(text: &[u8]) -> Result<(), Refused> {
    let broken = |why| Refused::Broken { format: Format::Vmdk, why };
    let text: Vec<u8> = text.iter().copied().take_while(|byte| *byte != 0).collect();
    let text = String::from_utf8_lossy(&text);
    let (mut kind, mut parts) = (None, 0);
    for line in text.lines().map(str::trim) {
        let (key, value) = line.split_once('=').map_or((line, ""), |(key, value)| (key.trim(), value.trim()));
        let value = value.trim_matches('"');
        match key.to_ascii_lowercase().as_str() {
            "parentcid" if !value.eq_ignore_ascii_case("ffffffff") => return Err(Refused::BackingFile),
            "parentfilenamehint" => return Err(Refused::BackingFile),
            "createtype" => kind = Some(value.to_ascii_lowercase()),
            _ => {
                let first = line.split_ascii_whitespace().next().unwrap_or_default();
                parts += usize::from(matches!(first, "RW" | "RDONLY" | "NOACCESS"));
            }
        }
    }
    match kind.as_deref() {
        Some("monolithicsparse" | "streamoptimized") if parts == 1 => Ok(()),
        Some("monolithicsparse" | "streamoptimized") => Err(Refused::OtherFiles),
        Some(_) => Err(Refused::OtherFiles),
        None if text.is_empty() => Err(Refused::SplitVmdk),
        None => Err(broken("its descriptor does not say what kind it is")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A plain qcow2 of 10 MiB, as far as its header goes.
    fn plain() -> Vec<u8> {
        let mut head = vec![0; 104];
        head[..4].copy_from_slice(b"QFI\xfb");
        head[7] = 3;
        head[23] = 16;
        head[24..32].copy_from_slice(&(10u64 << 20).to_be_bytes());
        head
    }

    fn with(at: usize, bytes: &[u8]) -> Vec<u8> {
        let mut head = plain();
        head[at..at + bytes.len()].copy_from_slice(bytes);
        head
    }

    fn qcow2(head: &[u8]) -> Result<u64, Refused> {
        read(Format::Qcow2, head, head.len() as u64).map(|header| header.size)
    }

    #[test]
    fn a_plain_qcow2_is_taken_and_each_trick_is_refused_by_name() {
        assert_eq!(qcow2(&plain()), Ok(10 << 20));
        assert_eq!(qcow2(&with(8, &1u64.to_be_bytes())), Err(Refused::BackingFile));
        assert_eq!(qcow2(&with(16, &9u32.to_be_bytes())), Err(Refused::BackingFile), "a name without a place");
        assert_eq!(qcow2(&with(32, &2u32.to_be_bytes())), Err(Refused::Encrypted));
        assert_eq!(qcow2(&with(72, &DATA_FILE.to_be_bytes())), Err(Refused::OtherFiles));
        assert_eq!(qcow2(&with(72, &CORRUPT.to_be_bytes())), Err(Refused::Corrupt));
        assert_eq!(qcow2(&with(72, &(1u64 << 63).to_be_bytes())), Err(Refused::Newer { format: Format::Qcow2 }));
        assert_eq!(qcow2(&with(4, &4u32.to_be_bytes())), Err(Refused::Newer { format: Format::Qcow2 }));
        assert_eq!(qcow2(&with(24, &[0; 8])), Err(Refused::Empty));
        assert_eq!(qcow2(&with(72, &DIRTY.to_be_bytes())), Ok(10 << 20), "what was not closed can be read");
        for end in 0..80 {
            let refused = qcow2(&plain()[..end]).unwrap_err();
            assert!(matches!(refused, Refused::Broken { .. } | Refused::Truncated { .. }), "cut at {end}: {refused}");
        }
    }

    fn vmdk(text: &str, capacity: u64) -> Result<u64, Refused> {
        let mut head = vec![0; 512 * 21];
        head[..4].copy_from_slice(b"KDMV");
        head[4] = 1;
        head[12..20].copy_from_slice(&capacity.to_le_bytes());
        head[28..36].copy_from_slice(&1u64.to_le_bytes());
        head[36..44].copy_from_slice(&20u64.to_le_bytes());
        head[512..512 + text.len()].copy_from_slice(text.as_bytes());
        read(Format::Vmdk, &head, head.len() as u64).map(|header| header.size)
    }

    #[test]
    fn a_vmdk_names_nothing_but_itself() {
        let text = |more: &str| {
            format!("# Disk DescriptorFile\ncreateType=\"monolithicSparse\"\nRW 20480 SPARSE \"a.vmdk\"\n{more}")
        };
        assert_eq!(vmdk(&text("parentCID=ffffffff\n"), 20_480), Ok(10 << 20));
        assert_eq!(vmdk(&text("parentCID = d0ec9565\n"), 20_480), Err(Refused::BackingFile));
        assert_eq!(vmdk(&text("parentFileNameHint=\"/etc/shadow\"\n"), 20_480), Err(Refused::BackingFile));
        assert_eq!(vmdk(&text("RW 1 FLAT \"/etc/shadow\" 0\n"), 20_480), Err(Refused::OtherFiles), "a second part");
        assert_eq!(vmdk(&text(""), 0), Err(Refused::OtherFiles), "nothing in it but the descriptor");
        assert_eq!(vmdk("createType=\"monolithicFlat\"\nRW 1 FLAT \"x\" 0", 1), Err(Refused::OtherFiles));
        assert!(matches!(vmdk("RW 1 SPARSE \"x\"", 1), Err(Refused::Broken { .. })));
        assert!(matches!(vmdk(&text(""), u64::MAX), Err(Refused::Broken { .. })), "an impossible size");
    }
}
