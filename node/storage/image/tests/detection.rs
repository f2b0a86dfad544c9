//! Format detection on files from real tools: each yields its disk, or is refused with advice.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    process::{Command, Stdio},
};

use pollux_image::{DiskImageFormat, ImageHeader, ImageRefusal, ImportSourceError, SourceImage};

use crate::fixture::*;

const SIZE: u64 = 8 << 20;

/// A directory with `disk.raw`: a boot sector, and some data.
pub(crate) fn with_raw_disk() -> ImageFixture {
    let fixture = ImageFixture::new();
    let mut disk = vec![0; usize::try_from(SIZE).unwrap()];
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk[1 << 20..2 << 20].fill(0x5a);
    fixture.write("disk.raw", &disk);
    fixture
}

pub(crate) const RAW: ImageHeader = ImageHeader { format: DiskImageFormat::Raw, size: SIZE };
pub(crate) const VMDK: ImageHeader = ImageHeader { format: DiskImageFormat::Vmdk, size: SIZE };

#[test]
fn raw_disk_is_detected_by_signature() {
    let fixture = with_raw_disk();
    for (at, make) in ["mkfs.ext4 -q", "mkfs.vfat", "mkswap -q", "mkfs.xfs -q"].into_iter().enumerate() {
        let name = format!("{at}.img");
        File::create(fixture.path(&name)).unwrap().set_len(512 << 20).unwrap();
        fixture.run(&format!("{make} {name}"));
        assert_eq!(fixture.open(&name).unwrap().header().unwrap(), ImageHeader { size: 512 << 20, ..RAW }, "{make}");
    }
    for table in ["gpt", "dos"] {
        let disk = File::create(fixture.path(table)).unwrap();
        disk.set_len(SIZE + 512).unwrap();
        let mut child = Command::new("/usr/sbin/sfdisk");
        let mut child =
            child.args(["-q", table]).current_dir(fixture.dir.path()).stdin(Stdio::piped()).spawn().unwrap();
        write!(child.stdin.take().unwrap(), "label: {table}\n2048 2048\n").unwrap();
        assert!(child.wait().unwrap().success());
        assert_eq!(fixture.open(table).unwrap().header().unwrap().size, SIZE + 512, "{table}");
    }

    // An aborted download: the partition table records the original size.
    File::options().write(true).open(fixture.path("gpt")).unwrap().set_len(4 << 20).unwrap();
    assert_eq!(fixture.refused("gpt"), ImageRefusal::TruncatedDisk { bytes: 4 << 20, disk: SIZE + 512 });
    assert_eq!(
        SourceImage::open(&fixture.path("gpt"), Some(DiskImageFormat::Raw)).unwrap().header().unwrap().size,
        4 << 20
    );
}

#[test]
fn file_without_signature_needs_explicit_raw_format() {
    let fixture = with_raw_disk();
    fixture.write("zeros", &[0; 1 << 20]);
    fixture.write("letters", "lorem ipsum ".repeat(9_000).as_bytes());
    for name in ["zeros", "letters"] {
        let error = fixture.refused(name).to_string();
        assert!(error.contains("no partition table") && error.contains("--format raw"), "{error}");
        let declared = SourceImage::open(&fixture.path(name), Some(DiskImageFormat::Raw)).unwrap();
        assert_eq!(declared.header().unwrap().format, DiskImageFormat::Raw);
    }
}

#[test]
fn server_error_pages_are_rejected() {
    let fixture = with_raw_disk();
    for (text, what) in [
        ("<html><head><title>404 Not Found</title></head></html>", "a web page"),
        ("\u{feff}\r\n<!DOCTYPE HTML>\n<p>Sign in", "a web page"),
        ("<?xml version=\"1.0\"?><Error><Code>AccessDenied</Code></Error>", "error message"),
        ("{\"message\": \"Bad credentials\"}", "error message"),
        ("<?xml version=\"1.0\"?><Envelope xmlns=\"http://schemas.dmtf.org/ovf/envelope/1\"/>", "OVF descriptor"),
    ] {
        fixture.write("page.qcow2", text.as_bytes());
        let error = fixture.refused("page.qcow2").to_string();
        assert!(error.contains(what), "{text}: {error}");
    }
}

#[test]
fn unsupported_formats_get_advice() {
    let fixture = with_raw_disk();
    let mut kernel = fs::read(fixture.path("disk.raw")).unwrap();
    kernel[514..518].copy_from_slice(b"HdrS");
    fixture.write("vmlinuz", &kernel);
    assert!(fixture.refused("vmlinuz").to_string().contains("--kernel"));
    fixture.write("a.zip", b"PK\x03\x04");
    assert!(fixture.refused("a.zip").to_string().contains("unzip"));
    for description in ["<domain type='kvm'/>", "virtualHW.version = \"19\""] {
        fixture.write("description", description.as_bytes());
        assert!(fixture.refused("description").to_string().contains("pollux vm import"), "{description}");
    }
}

#[test]
fn a_vhd_of_fixed_size_gives_its_disk_without_the_footer() {
    let fixture = with_raw_disk();
    fixture.run("qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw fixed.vhd");
    assert_eq!(fs::metadata(fixture.path("fixed.vhd")).unwrap().len(), SIZE + 512);
    assert_eq!(fixture.open("fixed.vhd").unwrap().header().unwrap(), RAW);

    // Its end is there, and a part of its middle is not.
    let vhd = fs::read(fixture.path("fixed.vhd")).unwrap();
    fixture.write("short.vhd", &[&vhd[..1 << 20], &vhd[vhd.len() - 512..]].concat());
    assert_eq!(fixture.refused("short.vhd"), ImageRefusal::TruncatedDisk { bytes: (1 << 20) + 512, disk: SIZE });
}

#[test]
fn a_vhd_without_its_end_is_refused_unless_it_is_declared_raw() {
    let fixture = with_raw_disk();
    fixture.run("qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw whole.vhd");
    fixture.write("cut.vhd", &fs::read(fixture.path("whole.vhd")).unwrap()[..2 << 20]);
    fixture.run("gzip -1 -k cut.vhd whole.vhd");
    fixture.run("tar -cf cut.tar cut.vhd");

    for name in ["cut.vhd", "cut.vhd.gz", "cut.tar"] {
        let refused = refusal(fixture.unpack(name, u64::MAX).expect_err(name)).to_string();
        assert!(refused.contains("a VHD whose end is missing"), "{name}: {refused}");
    }
    assert_eq!(fixture.unpack("whole.vhd.gz", u64::MAX).unwrap().header(), Some(RAW));
    assert_eq!(SourceImage::open(&fixture.path("cut.vhd"), Some(DiskImageFormat::Raw)).unwrap().bytes(), 2 << 20);
}

/// An appliance as VMware exports it, with a manifest.
fn appliance(fixture: &ImageFixture) {
    fixture.run("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw disk-1.vmdk");
    fixture.write("a.ovf", b"<?xml version=\"1.0\"?><Envelope/>");
    let digests = fixture.run("sha256sum a.ovf disk-1.vmdk");
    let line = |line: &str| line.split_once("  ").map(|(digest, name)| format!("SHA256({name})= {digest}\n"));
    fixture.write("a.mf", digests.lines().filter_map(line).collect::<String>().as_bytes());
}

#[tokio::test]
async fn ova_disk_is_read_in_place() {
    let fixture = with_raw_disk();
    appliance(&fixture);
    fixture.run("tar --format=ustar -cf a.ova a.ovf a.mf disk-1.vmdk");

    let image = fixture.open("a.ova").unwrap();

    assert_eq!(image.header(), Some(VMDK));
    assert_eq!(image.bytes(), fs::metadata(fixture.path("disk-1.vmdk")).unwrap().len());
    check_complete(&fixture.path("a.ova")).await.unwrap();

    // Corrupt one byte of the disk.
    let ova = File::options().read(true).write(true).open(fixture.path("a.ova")).unwrap();
    let end = ova.metadata().unwrap().len();
    let packed = fs::read(fixture.path("disk-1.vmdk")).unwrap();
    let all = fs::read(fixture.path("a.ova")).unwrap();
    let disk = all.windows(512).position(|part| part == &packed[..512]).unwrap();
    ova.write_all_at(b"!", disk as u64 + 400).unwrap();
    let error = check_complete(&fixture.path("a.ova")).await;
    assert!(error.unwrap_err().to_string().contains("digest in its manifest"));

    ova.set_len(end / 2).unwrap();
    assert_eq!(fixture.refused("a.ova"), ImageRefusal::Truncated { bytes: end / 2 });
}

#[test]
fn archive_must_hold_exactly_one_disk() {
    let fixture = with_raw_disk();
    appliance(&fixture);
    fixture.run("tar -cf one.tar disk.raw");
    assert_eq!(fixture.open("one.tar").unwrap().header().unwrap(), RAW);

    // A sparse archive member cannot be read in place.
    fixture.run("fallocate --dig-holes disk.raw");
    for format in ["gnu", "pax --sparse-version=0.0", "pax --sparse-version=0.1", "pax --sparse-version=1.0"] {
        fixture.run(&format!("tar --sparse --format={format} -cf holes.tar disk.raw"));
        let refused = fixture.refused("holes.tar").to_string();
        assert!(refused.contains("sparse files; unpack it (`tar -xf"), "{format}: {refused}");
    }

    // An appliance's installation ISO is not one of its disks.
    fixture.run("cp disk.raw tools.iso");
    fixture.run("tar -cf both.ova a.ovf disk-1.vmdk tools.iso");
    assert_eq!(fixture.open("both.ova").unwrap().header().unwrap(), VMDK);

    fixture.run("cp disk-1.vmdk disk-2.vmdk");
    fixture.run("tar -cf two.ova a.ovf disk-1.vmdk disk-2.vmdk");
    assert_eq!(fixture.refused("two.ova"), ImageRefusal::MultipleDisks { names: "disk-1.vmdk, disk-2.vmdk".into() });

    fixture.run("gzip -k disk-1.vmdk");
    fixture.run("tar -cf packed.ova a.ovf disk-1.vmdk.gz");
    assert!(fixture.open("packed.ova").unwrap().is_compressed());

    fixture.run("tar -cf none.tar a.ovf");
    assert_eq!(fixture.refused("none.tar"), ImageRefusal::NoDisk);
}

#[test]
fn the_files_of_a_split_vmdk_are_refused_one_by_one() {
    let fixture = with_raw_disk();
    fixture.run("qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk.raw split.vmdk");
    assert_eq!(fixture.refused("split-s001.vmdk"), ImageRefusal::SplitVmdk);
    assert_eq!(fixture.refused("split.vmdk"), ImageRefusal::SeparateExtents);
}

#[test]
fn a_symbolic_link_is_followed_to_an_iso_image_only() {
    let fixture = with_raw_disk();
    fixture.write("tools-1.2.iso", &[&[0; 32_768][..], b"\0BEA01", &[0; 2042]].concat());
    fixture.run("ln -s tools-1.2.iso tools.iso");
    fixture.run("ln -s disk.raw disk.iso");
    assert_eq!(SourceImage::open_iso(&fixture.path("tools.iso")).unwrap().bytes(), 34_816);
    assert!(matches!(SourceImage::open_iso(&fixture.path("disk.iso")), Err(ImportSourceError::Refused { .. })));
}
