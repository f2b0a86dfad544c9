//! The disk image for cloud-init's `NoCloud` data source: a small FAT file system labelled CIDATA.

use std::io::{Cursor, Write as _};

/// Its size in bytes: the minimum for a volume.
pub const DISK_BYTES: usize = 1 << 20;
/// The label by which cloud-init finds it, padded for FAT.
const LABEL: &[u8; 11] = b"CIDATA     ";
const SECTOR_BYTES: usize = 512;
/// Size of an entry in a directory, in bytes.
const ENTRY_BYTES: usize = 32;
/// Letters of a long name that one entry holds.
const ENTRY_CHARS: usize = 13;

/// Builds a disk image with these files.
///
/// # Errors
/// They do not fit.
pub fn build_image(files: &[(&str, &str)]) -> std::io::Result<Vec<u8>> {
    let mut disk = Cursor::new(vec![0; DISK_BYTES]);
    fatfs::format_volume(&mut disk, fatfs::FormatVolumeOptions::new().volume_label(*LABEL))?;
    let fat = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
    for (name, text) in files {
        let mut file = fat.root_dir().create_file(name)?;
        file.write_all(text.as_bytes())?;
        file.flush()?;
    }
    fat.unmount()?;
    Ok(disk.into_inner())
}

/// Reads a text file from such an image.
///
/// The guest can write anything there, and a panic would kill the daemon and all its guests. So this avoids `fatfs`,
/// which does arithmetic on what it reads: every access is checked, and every loop is bounded by the disk size.
#[must_use]
pub fn read_file(disk: &[u8], name: &str) -> Option<String> {
    let layout = FatLayout::parse(disk)?;
    let entry = find_entry(disk.get(layout.root_at..layout.clusters_at)?, name)?;
    let mut cluster = u16_at(entry, 26)?;
    let bytes = u32::from_le_bytes(*entry.get(28..)?.first_chunk()?) as usize;
    // These two checks bound the loop, even if the chain of clusters has a cycle.
    if layout.cluster_bytes == 0 || bytes > disk.len() {
        return None;
    }

    let mut text = Vec::with_capacity(bytes);
    while text.len() < bytes {
        let piece = layout.cluster(disk, cluster)?;
        text.extend_from_slice(&piece[..piece.len().min(bytes - text.len())]);
        cluster = layout.next_cluster(disk, cluster)?;
    }
    String::from_utf8(text).ok()
}

/// The parts of a FAT12 file system. All offsets are in bytes.
struct FatLayout {
    cluster_bytes: usize,
    table_at: usize,
    root_at: usize,
    clusters_at: usize,
}

impl FatLayout {
    /// Reads the boot sector. `None`: it has another sector size or another label.
    fn parse(disk: &[u8]) -> Option<Self> {
        if u16_at(disk, 11)? != SECTOR_BYTES || disk.get(43..54)? != LABEL {
            return None;
        }
        let sectors_per_cluster = usize::from(*disk.get(13)?);
        let reserved_sectors = u16_at(disk, 14)?;
        let tables = usize::from(*disk.get(16)?);
        let root_entries = u16_at(disk, 17)?;
        let sectors_per_table = u16_at(disk, 22)?;

        let table_at = reserved_sectors * SECTOR_BYTES;
        let root_at = table_at + tables * sectors_per_table * SECTOR_BYTES;
        let clusters_at = root_at + root_entries * ENTRY_BYTES;
        Some(Self { cluster_bytes: sectors_per_cluster * SECTOR_BYTES, table_at, root_at, clusters_at })
    }

    /// The content of a cluster. They are numbered from 2.
    fn cluster<'a>(&self, disk: &'a [u8], cluster: usize) -> Option<&'a [u8]> {
        let start = self.clusters_at + cluster.checked_sub(2)? * self.cluster_bytes;
        disk.get(start..start + self.cluster_bytes)
    }

    /// The cluster that follows this one in its file.
    fn next_cluster(&self, disk: &[u8], cluster: usize) -> Option<usize> {
        // Two numbers of 12 bits share three bytes.
        let bits = u16_at(disk, self.table_at + cluster + cluster / 2)?;
        Some(if cluster.is_multiple_of(2) { bits & 0xfff } else { bits >> 4 })
    }
}

/// The entry in a directory that has the size and the first cluster of the file `name`.
fn find_entry<'a>(directory: &'a [u8], name: &str) -> Option<&'a [u8; ENTRY_BYTES]> {
    // An entry that begins with 0 ends the directory.
    let entries: Vec<_> = directory.as_chunks::<ENTRY_BYTES>().0.iter().take_while(|entry| entry[0] != 0).collect();
    // The entries with the long name come before the one with the rest.
    let name_entries = name.encode_utf16().count().div_ceil(ENTRY_CHARS);
    let found = entries.windows(name_entries + 1).find(|window| has_long_name(&window[..name_entries], name))?;
    found.last().copied()
}

/// True if these entries hold the long name of a file, and this is it. Its end comes first.
fn has_long_name(entries: &[&[u8; ENTRY_BYTES]], name: &str) -> bool {
    const FIRST: usize = 0x40;
    const LONG_NAME: u8 = 0x0f;
    /// The offsets of the letters in an entry.
    const LETTERS_AT: [usize; ENTRY_CHARS] = [1, 3, 5, 7, 9, 14, 16, 18, 20, 22, 24, 28, 30];

    // The entries are numbered downwards to 1, and the first has a mark.
    for (position, entry) in entries.iter().enumerate() {
        let number = entries.len() - position;
        let order = if position == 0 { number | FIRST } else { number };
        if usize::from(entry[0]) != order || entry[11] != LONG_NAME {
            return false;
        }
    }

    let mut letters = Vec::new();
    for entry in entries.iter().rev() {
        letters.extend(LETTERS_AT.into_iter().filter_map(|at| u16_at(*entry, at)).take_while(|letter| *letter != 0));
    }
    letters.into_iter().eq(name.encode_utf16().map(usize::from))
}

/// The number of 16 bits at this offset.
fn u16_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(usize::from(u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?)))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn written_files_are_read_back() {
        let long = "x".repeat(300_000);
        let files = [("meta-data", "{}"), ("network-config", "a"), ("user-data", long.as_str()), ("none", "")];
        let disk = build_image(&files).unwrap();
        assert_eq!(disk.len(), DISK_BYTES);
        for (name, text) in files {
            assert_eq!(read_file(&disk, name).as_deref(), Some(text), "{name}");
        }
        for name in ["meta", "network-confi", "network-config-2"] {
            assert_eq!(read_file(&disk, name), None, "{name}");
        }
        let larger = "x".repeat(DISK_BYTES);
        assert!(super::build_image(&[("user-data", larger.as_str())]).is_err());
    }

    #[test]
    fn corrupt_image_never_causes_panic() {
        for byte in [0, 0x5a, 0xff] {
            assert_eq!(read_file(&vec![byte; DISK_BYTES], "meta-data"), None);
        }
        let text = "x".repeat(5_000);
        let intact = build_image(&[("meta-data", text.as_str()), ("user-data", "y")]).unwrap();
        assert_eq!(read_file(&intact[..600], "meta-data"), None);
        let mut random = StdRng::seed_from_u64(24);
        // Its numbers, tables and directory are at its beginning.
        let mut broken = intact.clone();
        for _ in 0..20_000 {
            let offsets = [0; 3].map(|_| random.random_range(0..24 * SECTOR_BYTES));
            offsets.iter().for_each(|at| broken[*at] = random.random());
            assert!(read_file(&broken, "meta-data").is_none_or(|text| text.len() <= DISK_BYTES));
            offsets.iter().for_each(|at| broken[*at] = intact[*at]);
        }
    }
}
