//! Recognises images by their content.
//!
//! A raw disk has no header of its own. It is believed only if something on it says that it is a disk: a partition table, a boot
//! sector, a file system. All else, such as a download that is an error page, is refused by name.

use crate::{
    archive::{self, manifest::Checksum},
    header::{Format, HEAD_BYTES, Refused, SECTOR, be32, be64, le64},
    part::{Part, Unusable},
};

/// Files that are no disk of a supported format: their first bytes, their name, and the remedy. Users can still declare
/// one as raw.
const OTHERS: &[(&[u8], &str, &str)] = &[
    (b"\x1f\x8b", "compressed (gzip)", "unpack it first (`gunzip FILE`)"),
    (b"\xfd7zXZ\0", "compressed (xz)", "unpack it first (`unxz FILE`)"),
    (b"\x28\xb5\x2f\xfd", "compressed (zstd)", "unpack it first (`unzstd FILE`)"),
    (b"BZh", "compressed (bzip2)", "unpack it first (`bunzip2 FILE`)"),
    (b"PK\x03\x04", "a ZIP archive", "unpack it first (`unzip FILE`)"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", "unpack it first (`7z x FILE`)"),
    (b"vhdxfile", "a VHDX image", CONVERT),
    (b"conectix", "a VHD image that grows", CONVERT),
    (b"QED\0", "a QED image", CONVERT),
    (b"COWD", "a VMDK image of an old kind", CONVERT),
    (b"<<< ", "a VDI image", CONVERT),
    (b"LUKS\xba\xbe", "encrypted (LUKS)", "decrypt it first, or add `--format raw` if the guest is to"),
];
const CONVERT: &str = "convert it first (`qemu-img convert -O qcow2 FILE FILE.qcow2`)";

/// Marks of partition tables, boot sectors and file systems: the offset in bytes, and the bytes there, as in libblkid.
const ON_DISKS: &[(usize, &[u8])] = &[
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

/// An image that was recognised.
#[derive(Debug)]
pub(crate) struct Recognised {
    pub(crate) format: Format,
    /// The part of the file that is the image.
    pub(crate) image: Part,
    /// The checksums from its manifest, if it came with one.
    pub(crate) checksums: Vec<Checksum>,
}

/// The mark of a Linux kernel: its offset in bytes, and the bytes there. Documentation/arch/x86/boot.rst of Linux.
const KERNEL: (usize, &[u8]) = (514, b"HdrS");

/// Recognises a file.
pub(crate) fn recognise(file: Part) -> Result<Recognised, Unusable> {
    let head = file.head(HEAD_BYTES)?;
    if archive::is_one(&head) {
        return archive::disk_in(&file);
    }
    let (format, image) = disk(file, &head)?;
    Ok(Recognised { format, image, checksums: Vec::new() })
}

/// The format and the part of a file that is no archive and begins with `head`.
pub(crate) fn disk(file: Part, head: &[u8]) -> Result<(Format, Part), Unusable> {
    if head.starts_with(b"QFI\xfb") {
        return Ok((Format::Qcow2, file));
    }
    if head.starts_with(b"KDMV") {
        return Ok((Format::Vmdk, file));
    }
    if head.starts_with(b"# Disk DescriptorFile") {
        return Err(Refused::OtherFiles.into());
    }
    if let Some((_, what, todo)) = OTHERS.iter().find(|(magic, _, _)| head.starts_with(magic)) {
        return Err(Refused::Another { what, todo }.into());
    }
    if let Some(disk) = without_footer(&file)? {
        return Ok((Format::Raw, disk));
    }
    if head.is_empty() {
        return Err(Refused::Empty.into());
    }
    // It begins with a boot sector of its own, from the days of floppy disks.
    if head.get(KERNEL.0..).is_some_and(|rest| rest.starts_with(KERNEL.1)) {
        return Err(Refused::Another { what: "a Linux kernel", todo: "a VM boots it with `--kernel FILE`" }.into());
    }
    if !ON_DISKS.iter().any(|(at, mark)| head.get(*at..).is_some_and(|rest| rest.starts_with(mark))) {
        return Err(message(head).unwrap_or(Refused::Unmarked).into());
    }
    match disk_of_table(head) {
        Some(disk) if disk > file.bytes => Err(Refused::Shortened { bytes: file.bytes, disk }.into()),
        _ => Ok((Format::Raw, file)),
    }
}

/// Checks that a file is the image of a whole disc.
pub(crate) fn disc(file: Part) -> Result<Recognised, Unusable> {
    /// The first volume descriptor: its place, and in one of ISO 9660 the places of the number of blocks and of their size (ECMA-119, 8.4).
    const DESCRIPTOR: usize = 32_768;
    const BLOCKS: usize = DESCRIPTOR + 84;
    const BLOCK_BYTES: usize = DESCRIPTOR + 128;
    let head = file.head(HEAD_BYTES)?;
    match head.get(DESCRIPTOR..).and_then(<[u8]>::first_chunk) {
        Some(b"\x01CD001") => {
            let block = be32(&head, BLOCK_BYTES).map(|both| both & 0xffff);
            let disc = be32(&head, BLOCKS).zip(block).map(|(blocks, block)| u64::from(blocks) * u64::from(block));
            if disc.is_none_or(|disc| disc > file.bytes) {
                let what = "only the beginning of an ISO image";
                return Err(Refused::Another { what, todo: "copy or download it again" }.into());
            }
        }
        Some([_, b'C', b'D', b'0', b'0', b'1'] | b"\0BEA01") => {}
        Some(_) | None => {
            return Err(match recognise(file) {
                Ok(_) => {
                    Refused::Another { what: "a disk, and no ISO image", todo: "a VM boots it with `--image FILE`" }
                        .into()
                }
                Err(Unusable::Refused(Refused::Unmarked)) => {
                    Refused::Another { what: "no ISO image", todo: "give the file of a CD or a DVD" }.into()
                }
                Err(other) => other,
            });
        }
    }
    Ok(Recognised { format: Format::Raw, image: file, checksums: Vec::new() })
}

/// Bytes of a VHD's footer.
const FOOTER_BYTES: u64 = 512;
/// Kind of a VHD that has all of its disk, as its footer says it.
const FIXED: u32 = 2;

/// The disk before the footer of a VHD of fixed size. Microsoft's "Virtual Hard Disk Image Format Specification", "Hard Disk Footer
/// Format".
fn without_footer(file: &Part) -> Result<Option<Part>, Unusable> {
    let Some(end) = file.bytes.checked_sub(FOOTER_BYTES) else { return Ok(None) };
    let mut footer = [0; 512];
    if file.read_at(&mut footer, end)? < footer.len() || !footer.starts_with(b"conectix") {
        return Ok(None);
    }
    let (size, kind) = (be64(&footer, 48).unwrap_or_default(), be32(&footer, 60));
    if kind != Some(FIXED) {
        return Err(
            Refused::Another { what: "a VHD image without its beginning", todo: "copy or download it again" }.into()
        );
    }
    if size > end {
        return Err(Refused::Shortened { bytes: file.bytes, disk: size }.into());
    }
    Ok(file.part(0, size))
}

/// Size of the disk that a GUID partition table was made for, in bytes: its second copy is in the last sector.
fn disk_of_table(head: &[u8]) -> Option<u64> {
    let sector = [SECTOR, 4096].into_iter().find(|sector| {
        let at = usize::try_from(*sector).unwrap_or(usize::MAX);
        head.get(at..).is_some_and(|rest| rest.starts_with(b"EFI PART"))
    })?;
    let second = le64(head, usize::try_from(sector).ok()? + 32)?;
    second.checked_add(1)?.checked_mul(sector)
}

/// Recognises text in place of an image: the answer of a server that does not have the file.
fn message(head: &[u8]) -> Option<Refused> {
    let text = String::from_utf8_lossy(&head[..head.len().min(1024)]);
    let text = text.trim_start_matches('\u{feff}').trim_start().to_ascii_lowercase();
    let another = |what, todo| Some(Refused::Another { what, todo });
    if text.contains("schemas.dmtf.org/ovf") {
        return another("an OVF description", "give the disk that lies beside it (`.vmdk`)");
    }
    if text.starts_with("<!doctype html") || text.starts_with("<html") {
        return another("a web page", "look at it, and download the image again");
    }
    if text.starts_with("<?xml") || text.starts_with('{') {
        return another("a text, perhaps a server's error message", "look at it, and download the image again");
    }
    None
}
