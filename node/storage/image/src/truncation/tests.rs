//! Every supported kind of image, created by `qemu-img` and truncated at every offset.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    process::Command,
};

use tokio_util::sync::CancellationToken;

use super::{ImageReadError, check};
use crate::{ImageRefusal, SourceImage};

/// Virtual size of the images; not a multiple of the cluster size.
const SIZE: usize = (1 << 20) + 1536;

const KINDS: [(&str, &[&str]); 13] = [
    ("qcow2", &[]),
    ("qcow2", &["-c"]),
    ("qcow2", &["-c", "-o", "compression_type=zstd"]),
    ("qcow2", &["-c", "-o", "cluster_size=2M"]),
    ("qcow2", &["-o", "cluster_size=512"]),
    ("qcow2", &["-o", "compat=0.10"]),
    ("qcow2", &["-o", "extended_l2=on"]),
    ("qcow2", &["-o", "lazy_refcounts=on"]),
    ("qcow2", &["-o", "preallocation=metadata"]),
    ("qcow2", &["-o", "preallocation=full"]),
    ("vmdk", &[]),
    ("vmdk", &["-o", "zeroed_grain=on"]),
    ("vmdk", &["-o", "subformat=streamOptimized"]),
];

struct ImageFixture(tempfile::TempDir);

impl ImageFixture {
    /// A directory with `disk.raw`: something that can be compressed, something that cannot, and data at its very end.
    fn new() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut disk = vec![0; SIZE];
        let mut random = 1_u32;
        for byte in &mut disk[70_000..200_000] {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            *byte = random.to_be_bytes()[0];
        }
        disk[300_000..500_000].fill(b'x');
        disk[SIZE - 700..].fill(7);
        fs::write(dir.path().join("disk.raw"), disk).unwrap();
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn qemu_img(&self, args: &[&str]) {
        let output = Command::new("qemu-img").args(args).current_dir(self.0.path()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }

    fn image(&self, (format, options): (&str, &[&str])) -> PathBuf {
        self.qemu_img(&[&["convert", "-O", format], options, &["disk.raw", "image"]].concat());
        self.path("image")
    }

    /// True if `qemu-img` reads the content of `disk.raw` from the image.
    fn matches_raw(&self, format: &str) -> bool {
        self.qemu_img(&["convert", "-f", format, "-O", "raw", "image", "found.raw"]);
        fs::read(self.path("found.raw")).unwrap() == fs::read(self.path("disk.raw")).unwrap()
    }
}

/// True if the image is accepted when truncated to `bytes` bytes.
fn is_accepted(image: &SourceImage, bytes: u64) -> bool {
    match check(&image.disk.data.slice(0, bytes).unwrap(), image.header().unwrap(), &CancellationToken::new()) {
        Ok(()) => true,
        Err(ImageReadError::Refused(ImageRefusal::Truncated { bytes: reported })) if reported == bytes => false,
        Err(other) => panic!("cut at {bytes}: {other:?}"),
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn truncated_image_is_rejected_unless_complete() {
    let fixture = ImageFixture::new();
    for kind in KINDS {
        let path = fixture.image(kind);
        let image = SourceImage::open(&path, None).unwrap();

        let shortest = (0..=image.bytes()).rev().take_while(|bytes| is_accepted(&image, *bytes)).last();
        let shortest = shortest.unwrap_or_else(|| panic!("{kind:?} is refused as it is"));
        assert!((0..shortest).step_by(499).all(|bytes| !is_accepted(&image, bytes)), "{kind:?}");

        File::options().write(true).open(&path).unwrap().set_len(shortest).unwrap();
        assert!(fixture.matches_raw(kind.0), "{kind:?}, cut at {shortest}");
    }
}

/// Negative control: without the check, a truncated disk would be imported.
#[test]
fn qemu_img_reads_truncated_data_as_zeros() {
    let fixture = ImageFixture::new();
    let path = fixture.image(("qcow2", &[]));
    let image = SourceImage::open(&path, None).unwrap();
    let half = image.bytes() / 2;
    File::options().write(true).open(&path).unwrap().set_len(half).unwrap();
    assert!(!fixture.matches_raw("qcow2"));
    assert!(!is_accepted(&image, half));
}

/// Programs that write a VMDK in one go put its directory at the end, and say so at the beginning.
#[test]
fn streamed_vmdk_requires_its_footer() {
    let fixture = ImageFixture::new();
    let path = fixture.image(("vmdk", &["-o", "subformat=streamOptimized"]));
    let file = File::options().read(true).write(true).open(&path).unwrap();
    let end = file.metadata().unwrap().len();
    let mut header = [0; 512];
    file.read_exact_at(&mut header, 0).unwrap();
    let mut marker = [0; 512];
    marker[0] = 1;
    marker[12] = 3;
    file.write_all_at(&[marker, header, [0; 512]].concat(), end).unwrap();
    file.write_all_at(&[0xff; 8], 56).unwrap();

    assert!(fixture.matches_raw("vmdk"), "qemu-img reads the crafted image");
    let image = SourceImage::open(&path, None).unwrap();
    assert!(is_accepted(&image, end + 1536));
    assert!((0..end + 1536).step_by(499).all(|bytes| !is_accepted(&image, bytes)));
}

#[test]
fn vmdk_with_oversized_grain_tables_is_rejected() {
    const ENTRIES_PER_TABLE_AT: u64 = 44;
    let fixture = ImageFixture::new();
    let path = fixture.image(("vmdk", &[]));
    let file = File::options().write(true).open(&path).unwrap();
    let bytes = file.metadata().unwrap().len();
    let image = SourceImage::open(&path, None).unwrap();
    assert!(is_accepted(&image, bytes));

    file.write_all_at(&u32::MAX.to_le_bytes(), ENTRIES_PER_TABLE_AT).unwrap();
    let error = check(&image.disk.data, image.header().unwrap(), &CancellationToken::new()).unwrap_err();
    assert!(
        matches!(&error, ImageReadError::Refused(why) if why.to_string().ends_with("tables are too large")),
        "{error:?}"
    );
}

#[test]
fn invalid_and_overlapping_tables_are_rejected() {
    let fixture = ImageFixture::new();
    let path = fixture.image(("qcow2", &[]));
    let valid = fs::read(&path).unwrap();
    let refused = |image: &[u8], size: u64, entries: u32, offset: u64| {
        let mut image = image.to_vec();
        image[24..32].copy_from_slice(&size.to_be_bytes());
        image[36..40].copy_from_slice(&entries.to_be_bytes());
        image[40..48].copy_from_slice(&offset.to_be_bytes());
        fs::write(&path, image).unwrap();
        let image = SourceImage::open(&path, None).unwrap();
        match check(&image.disk.data, image.header().unwrap(), &CancellationToken::new()) {
            Err(ImageReadError::Refused(refused)) => refused.to_string(),
            other => panic!("{other:?}"),
        }
    };
    let l1_offset = u64::from_be_bytes(*valid[40..].first_chunk().unwrap());
    assert!(refused(&valid, 1 << 30, 1, l1_offset).contains("too short for its disk"));
    assert!(refused(&valid, 1 << 20, 1, u64::MAX).contains("ends after"));
    assert!(refused(&valid, 1 << 60, u32::MAX, l1_offset).contains("too large"));

    // One L2 table, referenced repeatedly.
    let at = usize::try_from(l1_offset).unwrap();
    let mut image = valid.clone();
    let entry: [u8; 8] = *image[at..].first_chunk().unwrap();
    image[at..at + 8 * 32].copy_from_slice(&entry.repeat(32));
    assert!(refused(&image, 16 << 30, 32, l1_offset).ends_with("not a valid qcow2 image: its tables overlap"));
}

/// Backups and `driver=compress` end the file with the last compressed byte, and not with its sector.
#[test]
fn unpadded_last_sector_is_accepted_if_complete() {
    let fixture = ImageFixture::new();
    // Whole clusters of something that can be compressed, or QEMU does not do it.
    let mut random = 1_u32;
    let letters = std::iter::repeat_with(|| {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        b'a' + (random >> 29) as u8
    });
    fs::write(fixture.path("disk.raw"), letters.take(1 << 20).collect::<Vec<u8>>()).unwrap();
    for method in ["zlib", "zstd"] {
        let options = format!("compression_type={method}");
        fixture.qemu_img(&["create", "-f", "qcow2", "-o", &options, "image", "1M"]);
        let target = "driver=compress,file.driver=qcow2,file.file.driver=file,file.file.filename=image";
        fixture.qemu_img(&["convert", "-n", "--target-image-opts", "disk.raw", target]);
        let path = fixture.path("image");
        let image = SourceImage::open(&path, None).unwrap();
        assert_ne!(image.bytes() % 512, 0, "the test needs an unpadded file");

        assert!(is_accepted(&image, image.bytes()), "{method}");

        let shortest = (0..=image.bytes()).rev().take_while(|bytes| is_accepted(&image, *bytes)).last().unwrap();
        File::options().write(true).open(&path).unwrap().set_len(shortest).unwrap();
        assert!(fixture.matches_raw("qcow2"), "{method}, cut at {shortest} of {}", image.bytes());
    }
}
