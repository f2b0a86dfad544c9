//! An OVA yields the disk that its descriptor declares, verified against its manifest, or is refused.

use std::{fs, io::Write as _};

use aws_lc_rs::digest::{SHA256, digest};
use pollux_image::{ImageRefusal, OvfError};
use tar::EntryType;

use crate::detection::{RAW, VMDK, with_raw_disk};
use crate::fixture::*;

/// A descriptor with these disks, a blank disk and an ISO image.
fn descriptor(disks: &[&str]) -> String {
    let files: String =
        disks.iter().enumerate().map(|(id, href)| format!("<File ovf:id='f{id}' ovf:href='{href}'/>")).collect();
    let disks: String = (0..disks.len()).map(|id| format!("<ovf:Disk ovf:fileRef='f{id}'/>")).collect();
    format!(
        "<?xml version='1.0'?>\r\n<Envelope>\r\n<References>{files}<File ovf:id='cd' ovf:href='tools.iso'/></References>\r\n\
         <DiskSection>{disks}<Disk ovf:diskId='blank'/><!-- <Disk ovf:fileRef='old'/> --></DiskSection>\r\n</Envelope>"
    )
}

fn ova_fixture() -> ImageFixture {
    let fixture = with_raw_disk();
    fixture.run("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw sys.vmdk");
    fixture.run("cp disk.raw tools.iso");
    fixture
}

fn pack(fixture: &ImageFixture, disks: &[&str], files: &str) {
    fixture.write("a.ovf", descriptor(disks).as_bytes());
    fixture.run(&format!("tar -cf a.ova a.ovf {files}"));
}

fn sha256(fixture: &ImageFixture, name: &str) -> String {
    data_encoding::HEXLOWER.encode(digest(&SHA256, &fs::read(fixture.path(name)).unwrap()).as_ref())
}

async fn verify(fixture: &ImageFixture) -> Result<(), ImageRefusal> {
    check_complete(&fixture.path("a.ova")).await.map(drop).map_err(refusal)
}

#[test]
fn the_descriptor_decides_which_file_is_the_disk() {
    let fixture = ova_fixture();
    for (disk, header) in [("disk.raw", RAW), ("./SYS.vmdk", VMDK)] {
        pack(&fixture, &[disk, "tools.iso"], "tools.iso disk.raw sys.vmdk");
        assert_eq!(fixture.open("a.ova").unwrap().header().unwrap(), header);
    }
    pack(&fixture, &["sys.vmdk", "data.vmdk"], "sys.vmdk");
    assert_eq!(fixture.refused("a.ova"), ImageRefusal::MissingDisk { name: "data.vmdk".into() });

    fixture.run("split -d -a 9 -n 3 sys.vmdk sys.vmdk.");
    pack(&fixture, &["sys.vmdk"], "sys.vmdk.000000002 sys.vmdk.000000000 sys.vmdk.000000001");
    let joined = fixture.open("a.ova").unwrap();
    assert_eq!(joined.header(), Some(VMDK));
    assert_eq!(joined.bytes(), fs::metadata(fixture.path("sys.vmdk")).unwrap().len());
    pack(&fixture, &["sys.vmdk"], "sys.vmdk.000000000 sys.vmdk.000000002");
    assert_eq!(fixture.refused("a.ova"), ImageRefusal::MissingDisk { name: "sys.vmdk.000000001".into() });
}

#[test]
fn no_disk_is_dropped_or_replaced_by_an_iso_image() {
    let fixture = ova_fixture();
    fixture.run("gzip -k sys.vmdk");
    for with_descriptor in [true, false] {
        let open = |disks: &[&str]| {
            pack(&fixture, disks, &format!("tools.iso {}", disks.join(" ")));
            if !with_descriptor {
                fixture.run("tar --delete -f a.ova a.ovf");
            }
            fixture.open("a.ova")
        };
        assert!(open(&["sys.vmdk.gz"]).unwrap().is_compressed());
        for disks in [["disk.raw", "sys.vmdk"], ["disk.raw", "sys.vmdk.gz"]] {
            assert_eq!(refusal(open(&disks).unwrap_err()), ImageRefusal::MultipleDisks { names: disks.join(", ") });
        }
    }
    pack(&fixture, &[], "tools.iso");
    assert_eq!(fixture.refused("a.ova"), ImageRefusal::NoDisk);
}

#[test]
fn a_descriptor_is_read_as_its_exporter_saved_it() {
    let fixture = ova_fixture();
    fixture.run("mv sys.vmdk R&D-é.vmdk");
    fixture.write("._a.ovf", b"\0\x05\x16\x07");
    let text = descriptor(&["R&amp;D-é.vmdk"]);
    let marked = format!("\u{feff}{text}");
    let saved: [Vec<u8>; 5] = [
        marked.bytes().collect(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        text.chars().map(|latin1| u8::try_from(latin1).unwrap()).collect(),
        descriptor(&["R%26D-%C3%A9.vmdk"]).replace("ovf:", "ns0:").into(),
    ];
    for bytes in saved {
        fixture.write("a.ovf", &bytes);
        fixture.run("tar -cf a.ova ._a.ovf a.ovf disk.raw R&D-é.vmdk");
        assert_eq!(fixture.open("a.ova").unwrap().header().unwrap(), VMDK);
    }
    for (text, reason) in [
        (text.replace("</Envelope>", ""), OvfError::Malformed { line: 5 }),
        ("<a>".repeat(100_000), OvfError::Malformed { line: 1 }),
        (format!("<a>{}</a>", "<b/>".repeat(200_000)), OvfError::Malformed { line: 1 }),
        (text.replace("id='f0'", "id='f1'"), OvfError::DanglingReference),
    ] {
        fixture.write("a.ovf", text.as_bytes());
        fixture.run("tar -rf a.ova a.ovf");
        assert_eq!(fixture.refused("a.ova"), ImageRefusal::Ovf { name: "a.ovf".into(), reason });
    }
}

#[tokio::test]
async fn the_manifest_is_verified_however_it_is_spelt() {
    let fixture = ova_fixture();
    let right = sha256(&fixture, "sys.vmdk").to_uppercase();
    let wrong = sha256(&fixture, "disk.raw");
    for (folder, line) in [
        ("./", "SHA256(sys.vmdk)= @\n"),
        ("web/", "SHA256(sys.vmdk)= @\n"),
        ("web/", "SHA256(web\\sys.vmdk)= @\n"),
        ("", "SHA-256(./sys.vmdk)=@"),
        ("", "SHA2-256(sys.vmdk)= @\n"),
        ("", "\u{feff}sha256 (sys.vmdk) = @\r\n\r\n"),
        ("", "@ *sys.vmdk\n"),
    ] {
        let damaged = ImageRefusal::Checksum { name: format!("{}sys.vmdk", folder.trim_start_matches("./")) };
        for (checksum, outcome) in [(&right, Ok(())), (&wrong, Err(damaged))] {
            fixture.write("a.mf", line.replace('@', checksum).as_bytes());
            pack(&fixture, &["sys.vmdk"], &format!("a.mf sys.vmdk --transform s,^,{folder},"));
            assert_eq!(verify(&fixture).await, outcome, "{folder} {line}");
        }
    }
    fixture.write("a.mf", format!("SHA256(a.ovf)= {wrong}\nSHA256(sys.vmdk)= {right}").as_bytes());
    pack(&fixture, &["sys.vmdk"], "a.mf sys.vmdk");
    assert_eq!(verify(&fixture).await, Err(ImageRefusal::Checksum { name: "a.ovf".into() }));
}

#[test]
fn a_manifest_that_cannot_be_matched_is_an_error() {
    let fixture = ova_fixture();
    let unlisted = ImageRefusal::NotInManifest { manifest: "a.mf".into(), name: "sys.vmdk".into() };
    let invalid = ImageRefusal::ManifestLine { manifest: "a.mf".into(), line: 1 };
    for (line, refusal) in [
        ("", &unlisted),
        ("SHA256(other.vmdk)= @", &unlisted),
        ("SHA3-256(sys.vmdk)= @", &invalid),
        ("SHA256(sys.vmdk)= @0", &invalid),
    ] {
        fixture.write("a.mf", line.replace('@', &sha256(&fixture, "sys.vmdk")).as_bytes());
        pack(&fixture, &["sys.vmdk"], "a.mf sys.vmdk");
        assert_eq!(&fixture.refused("a.ova"), refusal, "{line}");
    }
}

#[test]
fn huge_headers_and_descriptors_are_not_read_into_memory() {
    const BYTES: u64 = 1 << 30;
    let fixture = with_raw_disk();
    let headers = [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader, EntryType::XGlobalHeader];
    let descriptor = (EntryType::Regular, "its OVF descriptor or manifest is larger than 4 MiB");
    for (kind, reason) in
        headers.map(|kind| (kind, "its headers are larger than 1 MiB")).into_iter().chain([descriptor])
    {
        let mut header = tar::Header::new_gnu();
        header.set_path("a.ovf").unwrap();
        header.set_entry_type(kind);
        header.set_size(BYTES);
        header.set_cksum();
        let mut file = fs::File::create(fixture.path("a.ova")).unwrap();
        file.write_all(header.as_bytes()).unwrap();
        file.set_len(BYTES + 2048).unwrap();
        assert_eq!(fixture.refused("a.ova"), ImageRefusal::Archive { reason }, "{kind:?}");
    }
}
