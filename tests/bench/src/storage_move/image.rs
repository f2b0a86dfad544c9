//! The image that the disks are made of: raw, sparse, a quarter of it random data.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::Path};

use pollux_bench::RandomData;

/// In each stretch of so many bytes a quarter is data.
const STRIDE_BYTES: u64 = 128 << 20;
/// Offset of the data in each stride. The rest is holes.
pub(super) const DATA_OFFSET: u64 = 32 << 20;
const DATA_BYTES: u64 = STRIDE_BYTES / 4;
const CHUNK_BYTES: usize = 1 << 20;

pub(crate) fn create(path: &Path, size: u64) -> io::Result<()> {
    let file = File::create(path)?;
    file.set_len(size)?;
    let mut random = RandomData::START;
    let mut chunk = vec![0; CHUNK_BYTES];
    for at in (0..size).step_by(CHUNK_BYTES).filter(|at| is_data(*at)) {
        random.fill(&mut chunk);
        file.write_all_at(&chunk, at)?;
    }
    file.sync_all()
}

fn is_data(at: u64) -> bool {
    (DATA_OFFSET..DATA_OFFSET + DATA_BYTES).contains(&(at % STRIDE_BYTES))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn image_is_sparse_and_a_quarter_full() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let path = directory.path().join("image");
        create(&path, 2 * STRIDE_BYTES).unwrap();
        let file = path.metadata().unwrap();
        // File system metadata counts towards the allocation.
        let data = STRIDE_BYTES / 2;
        let allocated = file.blocks() * 512;
        assert_eq!(file.len(), 2 * STRIDE_BYTES);
        assert!((data..data + (1 << 20)).contains(&allocated), "{allocated} bytes are allocated");
        let mut word = [0; 8];
        File::open(&path).unwrap().read_exact_at(&mut word, DATA_OFFSET).unwrap();
        assert_ne!(word, [0; 8]);
    }
}
