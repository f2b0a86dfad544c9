//! Detects an image's format from its content.
//!
//! A raw disk has no header, so it is accepted only if it has a partition table, a boot sector or a file system.
//! Anything else, such as a downloaded error page, gets a specific refusal.

use std::{io, ops::RangeInclusive, path::Path};

use crate::{
    file_slice::{FileSlice, ImageReadError},
    foreign_text::{has_any_extension, unpacked_name},
    header::{DiskImageFormat, HEAD_BYTES, ImageRefusal, SECTOR, be32, be64, le32, le64},
    vmdk_descriptor,
};

/// The formats that only `qemu-img` parses: the offset and the bytes of the magic number, and QEMU's driver.
const OTHER_FORMATS: [(usize, &[u8], &str); 9] = [
    (0, b"vhdxfile", "vhdx"),
    (0, b"conectix", "vpc"),
    (64, b"\x7f\x10\xda\xbe", "vdi"),
    (0, b"QED\0", "qed"),
    (0, b"QFI\xfb\0\0\0\x01", "qcow"),
    (0, b"WithoutFreeSpace", "parallels"),
    (0, b"WithouFreSpacExt", "parallels"),
    (0, b"Bochs Virtual HD Image", "bochs"),
    (0, b"#!/bin/sh\n#V2.0 Format\n", "cloop"),
];

/// The same for the formats whose headers we parse or refuse.
const PARSED_CONTAINERS: [(usize, &[u8], &str); 5] = [
    (0, b"QFI\xfb", "qcow2"),
    (0, b"KDMV", "vmdk"),
    (0, b"COWD", "vmdk"),
    (0, b"# Disk DescriptorFile", "vmdk"),
    (0, b"LUKS\xba\xbe", "luks"),
];

/// Compressed files: the magic number, the program that unpacks them, and the Debian package of that.
const COMPRESSIONS: [(&[u8], &str, &str); 4] = [
    (b"\x1f\x8b\x08", "gzip", "gzip"),
    (b"\xfd7zXZ\0", "xz", "xz-utils"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstd"),
    (b"BZh", "bzip2", "bzip2"),
];
/// The magic numbers of zstd's skippable frames (RFC 8878, 3.1.2). The files of `pzstd` begin with one.
const ZSTD_SKIPPABLE_FRAMES: RangeInclusive<u32> = 0x184d_2a50..=0x184d_2a5f;

/// Unsupported file types: magic bytes, name and advice. Users can still declare one as raw. A compressed file
/// gets here only where it is not unpacked, as a backing file for example.
const UNSUPPORTED: &[(&[u8], &str, &str)] = &[
    (b"\x1f\x8b", "compressed (gzip)", "unpack it first (`gunzip FILE`)"),
    (b"\xfd7zXZ\0", "compressed (xz)", "unpack it first (`unxz FILE`)"),
    (b"\x28\xb5\x2f\xfd", "compressed (zstd)", "unpack it first (`unzstd FILE`)"),
    (b"BZh", "compressed (bzip2)", "unpack it first (`bunzip2 FILE`)"),
    (b"PK\x03\x04", "a ZIP archive", "unpack it first (`unzip FILE`)"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", "unpack it first (`7z x FILE`)"),
    (b"COWD", "a legacy VMDK image", "import it by its small descriptor file"),
    (b"<<< ", "a damaged VDI image", DOWNLOAD_AGAIN),
    (b"LUKS\xba\xbe", "encrypted (LUKS)", "decrypt it first, or add `--format raw` if the guest will decrypt it"),
];
const DOWNLOAD_AGAIN: &str = "check its content, and download the image again";

/// Signatures of partition tables, boot sectors and file systems: byte offset and magic, as in libblkid.
const DISK_SIGNATURES: &[(usize, &[u8])] = &[
    // A master boot record, and the boot sector of FAT, NTFS and exFAT.
    (510, b"\x55\xaa"),
    // A GUID partition table, with sectors of 512 and of 4096 bytes.
    (512, b"EFI PART"),
    (4096, b"EFI PART"),
    // ext2 to ext4.
    (1080, b"\x53\xef"),
    (0, b"XFSB"),
    // btrfs.
    (65_600, b"_BHRfS_M"),
    // ISO 9660 and UDF.
    (32_769, b"CD001"),
    (32_769, b"BEA01"),
    // squashfs, EROFS and F2FS.
    (0, b"hsqs"),
    (1024, b"\xe2\xe1\xf5\xe0"),
    (1024, b"\x10\x20\xf5\xf2"),
    // UFS2.
    (66_908, b"\x19\x01\x54\x19"),
    // A physical volume of LVM, in any of its first four sectors.
    (0, b"LABELONE"),
    (512, b"LABELONE"),
    (1024, b"LABELONE"),
    (1536, b"LABELONE"),
    // A member of a Linux RAID, and swap space.
    (0, b"\xfc\x4e\x2b\xa9"),
    (4096, b"\xfc\x4e\x2b\xa9"),
    (4086, b"SWAPSPACE2"),
];

/// The content of a file that is not an archive.
#[derive(Debug)]
pub(crate) enum DetectedImage {
    /// It is unknown until the file is unpacked.
    Compressed,
    /// An image whose header we parse, with the part of the file that it takes.
    Parsed(DiskImageFormat, FileSlice),
    /// One of the [other formats](other_format), or the descriptor of a VMDK.
    Other,
}

/// The signature of a Linux kernel: byte offset and magic. Documentation/arch/x86/boot.rst of Linux.
const KERNEL: (usize, &[u8]) = (514, b"HdrS");

/// True if `head` has the bytes `magic` at offset `at`.
pub(crate) fn has_magic(head: &[u8], at: usize, magic: &[u8]) -> bool {
    head.get(at..).is_some_and(|rest| rest.starts_with(magic))
}

/// The format in which a disk that begins with `head` is wrapped. `None`: it is raw, as far as its beginning tells.
#[must_use]
pub fn container_format(head: &[u8]) -> Option<&'static str> {
    let mut formats = PARSED_CONTAINERS.iter().chain(OTHER_FORMATS.iter());
    formats.find(|(at, magic, _)| has_magic(head, *at, magic)).map(|(.., name)| *name)
}

/// Tells whether a file that begins with `head` is a tar archive.
pub(crate) fn is_tar(head: &[u8]) -> bool {
    has_magic(head, 257, b"ustar")
}

/// The program that unpacks a file that begins with `head`, and its package; `None` if the file is not compressed.
pub(crate) fn decompressor(head: &[u8]) -> Option<(&'static str, &'static str)> {
    if le32(head, 0).is_some_and(|magic| ZSTD_SKIPPABLE_FRAMES.contains(&magic)) {
        return Some(("zstd", "zstd"));
    }
    let (_, program, package) = COMPRESSIONS.into_iter().find(|(magic, ..)| head.starts_with(magic))?;
    Some((program, package))
}

/// QEMU's driver for a file that begins with `head`, if it has a format that only `qemu-img` parses.
pub(crate) fn other_format(file: &FileSlice, head: &[u8]) -> io::Result<Option<&'static str>> {
    if let Some((.., driver)) = OTHER_FORMATS.into_iter().find(|(at, magic, _)| has_magic(head, *at, magic)) {
        return Ok(Some(driver));
    }
    // The last sector of any other image may be its guest's.
    let has_other_magic = head.starts_with(b"QFI\xfb")
        || head.starts_with(b"KDMV")
        || UNSUPPORTED.iter().any(|(magic, ..)| head.starts_with(magic))
        || has_disk_signature(head);
    Ok((!has_other_magic && has_dmg_trailer(file)?).then_some("dmg"))
}

/// A DMG has its magic number in its last sector.
pub(crate) fn has_dmg_trailer(file: &FileSlice) -> io::Result<bool> {
    let mut trailer = [0; 4];
    file.read_at(&mut trailer, file.bytes.saturating_sub(SECTOR))?;
    Ok(trailer == *b"koly")
}

fn has_disk_signature(head: &[u8]) -> bool {
    DISK_SIGNATURES.iter().any(|(at, magic)| has_magic(head, *at, magic))
}

/// Recognises a non-archive file that begins with `head`.
pub(crate) fn recognise(file: &FileSlice, head: &[u8]) -> Result<DetectedImage, ImageReadError> {
    let detected = if decompressor(head).is_some() {
        DetectedImage::Compressed
    } else if vmdk_descriptor::is_descriptor(head) || other_format(file, head)?.is_some() {
        DetectedImage::Other
    } else {
        let (format, image) = disk_format(file.clone(), head)?;
        return Ok(DetectedImage::Parsed(format, image));
    };

    // The data of a small dynamic VHD begins so early that the signature of its disk can lie at one of our offsets.
    let may_be_raw = file.bytes.is_multiple_of(SECTOR) && has_disk_signature(head) && !head.starts_with(b"conectix");
    if may_be_raw { Err(ImageRefusal::AmbiguousFormat.into()) } else { Ok(detected) }
}

/// The format and image range of a raw, qcow2 or VMDK file that begins with `head`.
pub(crate) fn disk_format(file: FileSlice, head: &[u8]) -> Result<(DiskImageFormat, FileSlice), ImageReadError> {
    if head.starts_with(b"QFI\xfb") {
        return Ok((DiskImageFormat::Qcow2, file));
    }
    if head.starts_with(b"KDMV") {
        return Ok((DiskImageFormat::Vmdk, file));
    }
    if let Some((_, what, advice)) = UNSUPPORTED.iter().find(|(magic, _, _)| head.starts_with(magic)) {
        return Err(unsupported(what, advice));
    }
    if let Some(disk) = strip_vhd_footer(&file)? {
        return Ok((DiskImageFormat::Raw, disk));
    }
    if head.is_empty() {
        return Err(ImageRefusal::Empty.into());
    }

    // A kernel would pass for a disk: it begins with a boot sector of its own, from the days of floppy disks.
    let (kernel_magic_at, kernel_magic) = KERNEL;
    if has_magic(head, kernel_magic_at, kernel_magic) {
        return Err(unsupported("a Linux kernel", "boot a VM from it with `--kernel FILE`"));
    }
    if !has_disk_signature(head) {
        return Err(unrecognised(head));
    }
    match gpt_disk_size(head) {
        Some(disk) if disk > file.bytes => Err(ImageRefusal::TruncatedDisk { bytes: file.bytes, disk }.into()),
        _ => Ok((DiskImageFormat::Raw, file)),
    }
}

/// Checks that a file is a complete ISO image.
pub(crate) fn check_iso(file: &FileSlice) -> Result<(), ImageReadError> {
    /// Offsets of the first volume descriptor and, for ISO 9660, of its block count and block size (ECMA-119, 8.4).
    const DESCRIPTOR: usize = 32_768;
    const BLOCKS: usize = DESCRIPTOR + 84;
    const BLOCK_BYTES: usize = DESCRIPTOR + 128;
    let head = file.head(HEAD_BYTES)?;
    match head.get(DESCRIPTOR..).and_then(<[u8]>::first_chunk) {
        Some(b"\x01CD001") => {
            // Both fields are stored twice, little-endian first. This takes the big-endian half of the block size.
            let block = be32(&head, BLOCK_BYTES).map(|both| both & 0xffff);
            let iso_bytes = be32(&head, BLOCKS).zip(block).map(|(blocks, block)| u64::from(blocks) * u64::from(block));
            if iso_bytes.is_none_or(|iso_bytes| iso_bytes > file.bytes) {
                return Err(unsupported("a truncated ISO image", "copy or download it again"));
            }
        }
        // Another kind of ISO 9660 descriptor, or UDF: the length is not checked.
        Some([_, b'C', b'D', b'0', b'0', b'1'] | b"\0BEA01") => {}
        Some(_) | None => return Err(not_an_iso(file, &head)),
    }
    Ok(())
}

/// The refusal of a file that should be an ISO image. Recognising it only improves the advice.
fn not_an_iso(file: &FileSlice, head: &[u8]) -> ImageReadError {
    const BOOT_FROM_IT: &str = "boot a VM from it with `--image FILE`";
    if is_tar(head) {
        return unsupported("an archive, not an ISO image", BOOT_FROM_IT);
    }
    match recognise(file, head) {
        Ok(DetectedImage::Compressed) => unsupported("compressed", "unpack the ISO image first"),
        Ok(DetectedImage::Parsed(..) | DetectedImage::Other) => {
            unsupported("a disk image, not an ISO image", BOOT_FROM_IT)
        }
        Err(ImageReadError::Refused(ImageRefusal::NoSignature)) => {
            unsupported("not an ISO image", "use a CD or DVD image")
        }
        Err(other) => other,
    }
}

/// Bytes of a VHD's footer.
const FOOTER_BYTES: u64 = 512;
/// The footer's disk type for a fixed-size VHD.
const FIXED: u32 = 2;

/// The disk before the footer of a VHD of fixed size. Microsoft's "Virtual Hard Disk Image Format Specification", "Hard
/// Disk Footer Format".
fn strip_vhd_footer(file: &FileSlice) -> Result<Option<FileSlice>, ImageReadError> {
    let Some(end) = file.bytes.checked_sub(FOOTER_BYTES) else { return Ok(None) };
    let mut footer = [0; 512];
    if file.read_at(&mut footer, end)? < footer.len() || !footer.starts_with(b"conectix") {
        return Ok(None);
    }

    let size = be64(&footer, 48).unwrap_or_default();
    let kind = be32(&footer, 60);
    if kind != Some(FIXED) {
        return Err(unsupported("a VHD image whose header is missing", "copy or download it again"));
    }
    if size > end {
        return Err(ImageRefusal::TruncatedDisk { bytes: file.bytes, disk: size }.into());
    }
    Ok(file.slice(0, size))
}

/// Refuses a raw disk without a VHD's footer if it is called `.vhd`, or for example `.vhd.gz`. A VHD of fixed size that
/// has lost its end differs from a raw disk only by its name.
pub(crate) fn refuse_vhd_name(name: &Path) -> Result<(), ImageRefusal> {
    if has_any_extension(unpacked_name(name), &["vhd"]) {
        let what = "a VHD whose end is missing";
        let advice = "copy or download it again; if it is a raw disk, change .vhd in its name to .raw";
        return Err(ImageRefusal::Unsupported { what, advice });
    }
    Ok(())
}

/// Size of the disk that a GUID partition table was made for, in bytes: its second copy is in the last sector.
fn gpt_disk_size(head: &[u8]) -> Option<u64> {
    // The header is in the second sector, so its offset is the sector size.
    let sector = [512, 4096].into_iter().find(|at| has_magic(head, *at, b"EFI PART"))?;
    let backup_lba = le64(head, sector + 32)?;
    backup_lba.checked_add(1)?.checked_mul(sector as u64)
}

/// The refusal of a file without a disk signature. Text is often the answer of a server that does not have the image.
fn unrecognised(head: &[u8]) -> ImageReadError {
    let text = String::from_utf8_lossy(&head[..head.len().min(1024)]);
    let text = text.trim_start_matches('\u{feff}').trim_start().to_ascii_lowercase();
    if text.contains("schemas.dmtf.org/ovf") {
        return unsupported("an OVF descriptor", "use the disk file next to it (`.vmdk`), or `pollux vm import`");
    }
    if text.contains("<domain type=") || text.contains("virtualhw.version") {
        return unsupported("the description of a VM", "use the file of its disk, or `pollux vm import`");
    }
    if text.starts_with("<!doctype html") || text.starts_with("<html") {
        return unsupported("a web page", DOWNLOAD_AGAIN);
    }
    if text.starts_with("<?xml") || text.starts_with('{') {
        return unsupported("a text file, perhaps a server's error message", DOWNLOAD_AGAIN);
    }
    ImageRefusal::NoSignature.into()
}

fn unsupported(what: &'static str, advice: &'static str) -> ImageReadError {
    ImageRefusal::Unsupported { what, advice }.into()
}
