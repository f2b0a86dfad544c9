//! The daemon's import of each format and container, and its refusal of any file outside the one that it is given.

use std::{fs, io, process::Command};

use pollux_disk::ReadSegment;
use pollux_image::{DiskImageFormat, ImageConvertError, ImageRefusal, InspectedImage, UntruncatedImage, import};
use tokio::sync::watch;

use crate::{
    detection::{RAW, with_raw_disk},
    fixture::*,
};

const SIZE: u32 = 8 << 20;

/// Each script makes the file `image` from `../disk.raw`. `to FORMAT [OPTION...] FILE` converts that disk.
const IMAGES: [&str; 19] = [
    "to vhdx image",
    "to vpc -o force_size image",
    "to vdi image",
    "to qed image",
    "to qcow image",
    "to parallels image",
    "gzip -1 < ../disk.raw > image",
    "to qcow2 a; xz -0 < a > image",
    "to vdi a; zstd < a > image",
    r"to vdi a; printf '\x50\x2a\x4d\x18\x04\x00\x00\x00skip' > image; zstd < a >> image",
    "to vmdk a; bzip2 < a > image",
    "to vhdx a; tar -cf image a",
    "to qcow2 a; echo text > README; tar -czf image README a",
    "to vmdk a.vmdk; gzip a.vmdk; ovf a.vmdk.gz; tar -czf image a.ovf a.vmdk.gz",
    "to qcow2 a; split -d -a 9 -n 2 a a.; ovf a; sha256sum a.0* > a.mf; tar -cf image a.ovf a.mf a.0*",
    "to vmdk -o subformat=twoGbMaxExtentSparse a.vmdk; tar -cf image *.vmdk",
    "to vmdk -o subformat=monolithicFlat a.vmdk; ovf a.vmdk; tar -cf image a.ovf *.vmdk",
    "to qcow2 base; qemu-img create -f qcow2 -F qcow2 -b base top; tar -cf image base top",
    "to vmdk base.vmdk; qemu-img create -f vmdk -F vmdk -b $PWD/base.vmdk top.vmdk; tar -cf image *.vmdk",
];

const FUNCTIONS: &str = r#"
to() { qemu-img convert -f raw -O "${@:1:$#-1}" ../disk.raw "${@: -1}"; }
ovf() { echo "<Envelope><References><File id='f' href='$1'/></References><Disk fileRef='f'/></Envelope>" > a.ovf; }
"#;

impl ImageFixture {
    /// Runs a script like those of [`IMAGES`] in a new directory, and takes its image up to the copy.
    async fn check_image_of(&self, script: &str) -> Result<UntruncatedImage, ImageConvertError> {
        let script = format!("{FUNCTIONS} rm -rf made; mkdir made; cd made; {script}");
        let output = Command::new("bash").args(["-ec", &script]).current_dir(self.dir.path()).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");

        let source = self.unpack("made/image", u64::MAX)?;
        InspectedImage::inspect(&tool(), source, 1 << 40).await?.check_complete().await
    }
}

#[tokio::test]
async fn each_format_and_container_yields_its_disk() {
    let fixture = with_raw_disk();
    let disk = fs::read(fixture.path("disk.raw")).unwrap();
    for (number, script) in IMAGES.into_iter().enumerate() {
        let image = fixture.check_image_of(script).await.expect(script);
        let mut volume = fixture.volume(&format!("v{number}"), SIZE.into()).await;

        let report = import(&image, &mut volume, SIZE.into(), &watch::Sender::default()).await.expect(script);

        assert_eq!(report.size, u64::from(SIZE), "{script}");
        let mut content = Vec::new();
        for offset in (0..SIZE).step_by(1 << 20) {
            let segments = pollux_disk::read(&mut volume, offset.into(), 1 << 20).await.unwrap();
            content.extend_from_slice(&ReadSegment::concat(&segments));
        }
        assert!(content == disk, "{script}");
    }
}

#[tokio::test]
async fn no_name_leads_out_of_an_archive_or_a_compressed_file() {
    let fixture = with_raw_disk();
    let overlay = |backing: &str| format!("qemu-img create -f qcow2 -F raw -b {backing} a");
    let flat = "to vmdk -o subformat=monolithicFlat a.vmdk";
    for (script, expected) in [
        (overlay("../disk.raw") + "; tar -cf image a", "../disk.raw, which is not in the archive"),
        (overlay("$PWD/../disk.raw") + "; tar -cf image a", "disk.raw, which is not in the archive"),
        (overlay("../disk.raw") + "; gzip < a > image", "it depends on a backing file"),
        (format!("{flat}; tar -cf image a.vmdk"), "a-flat.vmdk, which is not in the archive"),
        (format!("{flat}; ln -sf ../disk.raw a-flat.vmdk; tar -cf image *.vmdk"), "which is not in the archive"),
        (format!("{flat}; gzip < a.vmdk > image"), "whose data is in other files"),
        ("ovf ../disk.raw; tar -cf image a.ovf".to_owned(), "../disk.raw, which is not in the archive"),
        ("to qcow2 -o data_file=data a; tar -cf image a".to_owned(), "its content is in other files"),
    ] {
        let refused = refusal(fixture.check_image_of(&script).await.expect_err(&script)).to_string();
        assert!(refused.contains(expected), "{script}: {refused}");
    }
}

#[tokio::test]
async fn refusals_of_compressed_and_truncated_files_give_advice_that_works() {
    let fixture = with_raw_disk();
    let overlay = "qemu-img create -f qcow2 -F raw -b ../disk.raw a; gzip < a > image";
    let descriptor = "to vmdk -o subformat=monolithicFlat a.vmdk; gzip < a.vmdk > image";
    for (script, expected) in [
        ("head -c 4096 /dev/zero | gzip > image", "by hand first, and import the unpacked file with `--format raw`"),
        (overlay, "unpack it by hand next to its other files"),
        (descriptor, "unpack it by hand next to its other files"),
        ("to vhdx image; truncate --size=9M image", "it is damaged or incomplete"),
    ] {
        let refused = refusal(fixture.check_image_of(script).await.expect_err(script)).to_string();
        assert!(refused.contains(expected), "{script}: {refused}");
    }
}

#[tokio::test]
async fn a_huge_backing_file_is_refused_although_its_overlay_is_small() {
    let fixture = with_raw_disk();
    let script = "qemu-img create -f qcow2 base 100T; qemu-img create -f qcow2 -F qcow2 -b base top 1M
                  tar -cf image base top";
    let refused = refusal(fixture.check_image_of(script).await.unwrap_err());
    assert!(matches!(refused, ImageRefusal::TooLarge { size, .. } if size == 100 << 40), "{refused}");
}

#[test]
fn unpacking_takes_space_only_for_data_and_fails_without_it() {
    let fixture = with_raw_disk();
    fixture.run("gzip -1 -k disk.raw");

    assert_eq!(fixture.unpack("disk.raw.gz", 2 << 20).unwrap().bytes(), u64::from(SIZE));
    let failure = fixture.unpack("disk.raw.gz", 512 << 10).unwrap_err();
    assert!(matches!(failure, ImageConvertError::NoSpaceToUnpack { .. }), "{failure:?}");

    let packed = fs::read(fixture.path("disk.raw.gz")).unwrap();
    fixture.write("half.gz", &packed[..packed.len() / 2]);
    assert!(matches!(refusal(fixture.unpack("half.gz", u64::MAX).unwrap_err()), ImageRefusal::Unreadable { .. }));
}

#[tokio::test]
async fn a_chain_that_loops_and_a_repeated_sparse_extent_are_refused() {
    let fixture = with_raw_disk();
    // The overlay makes the count of files odd, and each VMDK adds two. Both VMDKs have the content ID 1.
    let looping = r#"
        vmdk() {
            qemu-img create -f vmdk $1 1M
            printf 'CID=1\nparentCID=1\nparentFileNameHint="%s"\nRW 2048 SPARSE "%s"\n\0' $2 $1 |
                dd of=$1 bs=1 seek=512 conv=notrunc
        }
        vmdk a.vmdk b.vmdk; vmdk b.vmdk a.vmdk
        qemu-img create -f qcow2 -u -F vmdk -b a.vmdk top.qcow2 1M; tar -cf image top.qcow2 *.vmdk"#;
    let repeated = "to vmdk -o subformat=twoGbMaxExtentSparse a.vmdk; sed -i '/^RW/p' a.vmdk; tar -cf image *.vmdk";
    for script in [looping, repeated] {
        assert_eq!(refusal(fixture.check_image_of(script).await.unwrap_err()), ImageRefusal::RepeatedFile, "{script}");
    }
}

#[tokio::test]
async fn the_manifest_covers_extents_and_backing_files() {
    let fixture = with_raw_disk();
    for (make, part) in [
        ("to vmdk -o subformat=monolithicFlat a.vmdk", "a-flat.vmdk"),
        ("to raw base; qemu-img create -f qcow2 -F raw -b base top", "base"),
    ] {
        let listed = format!("{make}; sha256sum * > a.mf");
        fixture.check_image_of(&format!("{listed}; tar -cf image *")).await.unwrap();

        let damaged = format!("{listed}; echo damage | dd of={part} conv=notrunc; tar -cf image *");
        let refused = refusal(fixture.check_image_of(&damaged).await.unwrap_err());
        assert_eq!(refused, ImageRefusal::Checksum { name: part.into() });
    }
}

#[tokio::test]
async fn a_dmg_trailer_in_the_data_of_a_guest_is_ignored() {
    let fixture = with_raw_disk();
    let mut disk = fs::read(fixture.path("disk.raw")).unwrap();
    let last_sector = disk.len() - 512;
    disk[last_sector..][..4].copy_from_slice(b"koly");
    fixture.write("disk.raw", &disk);
    assert_eq!(fixture.open("disk.raw").unwrap().header(), Some(RAW));

    for format in [DiskImageFormat::Qcow2, DiskImageFormat::Vmdk] {
        fixture.run(&format!("qemu-img convert -f raw -O {format} disk.raw image"));
        let image = fs::read(fixture.path("image")).unwrap();
        assert!(image[image.len() - 512..].starts_with(b"koly"), "{format}");
        for declared in [None, Some(format)] {
            assert_eq!(inspect(&fixture.path("image"), declared).await.unwrap().format(), format.as_str());
        }
    }
}

#[test]
fn a_raw_disk_is_not_taken_for_the_format_that_its_guest_wrote() {
    let fixture = with_raw_disk();
    let disk = fs::read(fixture.path("disk.raw")).unwrap();
    for magic in [&b"\x1f\x8b\x08"[..], b"BZh", b"WithoutFreeSpace", b"vhdxfile"] {
        fixture.write("with-boot-sector", &[magic, &disk[magic.len()..]].concat());
        fixture.write("by-name.raw", &[magic, &[0; 1024][magic.len()..]].concat());
        for name in ["with-boot-sector", "by-name.raw"] {
            assert_eq!(fixture.refused(name), ImageRefusal::AmbiguousFormat, "{name}: {magic:?}");
        }
    }
}

#[test]
fn unpacking_is_limited_in_size_and_time() {
    let fixture = ImageFixture::new();
    fixture.write("zeros", &vec![0; 1 << 20]);
    fixture.run("gzip zeros");
    fixture.write("bomb.gz", &fs::read(fixture.path("zeros.gz")).unwrap().repeat(1024));

    let failure = fixture.unpack_with(&tool(), "bomb.gz", u64::MAX, 8 << 20).unwrap_err();
    assert_eq!(refusal(failure), ImageRefusal::UnpacksTooLarge { max: 73 << 20 });

    let mut hurried = tool();
    hurried.limits.time_ms = 1;
    let failure = fixture.unpack_with(&hurried, "bomb.gz", u64::MAX, u64::MAX).unwrap_err();
    let timed_out =
        matches!(&failure, ImageConvertError::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut);
    assert!(timed_out, "{failure:?}");
}
