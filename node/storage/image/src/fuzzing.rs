//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use std::{fs::File, os::unix::fs::FileExt, sync::Arc};

use tokio_util::sync::CancellationToken;

use crate::{archive, file_slice::FileSlice, incremental::IncrementalImage, source_image::FoundDisk, truncation};

/// Processes these bytes as an untrusted image, up to the point where `qemu-img` would see it.
///
/// # Panics
/// If the detected image extends beyond the file, or memory runs out.
pub fn image(bytes: &[u8]) {
    // Directly as well, because few mutations of an archive keep its header checksums valid.
    if let Ok(text) = str::from_utf8(bytes) {
        let _ = (crate::ovf::disk_files(text), archive::ova_manifest::parse_line(text));
        let _ = crate::vmdk_descriptor::parse(text);
    }
    let file = rustix::fs::memfd_create("image", rustix::fs::MemfdFlags::CLOEXEC).expect("there is memory");
    let file = File::from(file);
    file.write_all_at(bytes, 0).expect("there is memory");
    let whole = FileSlice { file: Arc::new(file), start: 0, bytes: bytes.len() as u64 };
    let _ = IncrementalImage::from_slice(whole.clone());
    let Ok(found) = FoundDisk::detect(whole.clone()) else { return };
    assert!(found.data.start + found.data.bytes <= whole.bytes);
    let stop = CancellationToken::new();
    if let Some(header) = found.header() {
        let _ = truncation::check(&found.data, header, &stop);
    }
    let _ = found.verify_checksums(&stop);
}
