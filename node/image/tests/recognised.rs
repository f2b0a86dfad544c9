//! Files as people bring them, made by the programs that make them: each gives its disk, or is refused with what to do.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::{Command, Stdio},
};

use pollux_image::{Format, Header, Identity, Inspected, Refused, Source, SourceError, Tool, ToolLimits};

const SIZE: u64 = 8 << 20;

pub(crate) struct Bench(tempfile::TempDir);

impl Bench {
    /// A directory with `disk.raw`: a boot sector, and some data.
    pub(crate) fn new() -> Self {
        let bench = Self(tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap());
        let mut disk = vec![0; usize::try_from(SIZE).unwrap()];
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        disk[1 << 20..2 << 20].fill(0x5a);
        bench.write("disk.raw", &disk);
        bench
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.path(name), bytes).unwrap();
    }

    pub(crate) fn run(&self, words: &str) {
        let mut words = words.split(' ');
        let mut command = Command::new(words.next().unwrap());
        let ended = command.args(words).current_dir(self.0.path()).stdin(Stdio::null()).output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    }

    pub(crate) fn open(&self, name: &str) -> Result<Source, SourceError> {
        Source::open(&self.path(name), None)
    }

    pub(crate) fn refused(&self, name: &str) -> Refused {
        match self.open(name) {
            Err(SourceError::Refused { refused, .. }) => refused,
            other => panic!("{name}: {other:?}"),
        }
    }
}

pub(crate) const RAW: Header = Header { format: Format::Raw, size: SIZE };
pub(crate) const VMDK: Header = Header { format: Format::Vmdk, size: SIZE };

#[test]
fn a_raw_disk_is_known_by_what_every_disk_has() {
    let bench = Bench::new();
    for (at, make) in ["mkfs.ext4 -q", "mkfs.vfat", "mkswap -q", "mkfs.xfs -q"].into_iter().enumerate() {
        let name = format!("{at}.img");
        File::create(bench.path(&name)).unwrap().set_len(512 << 20).unwrap();
        bench.run(&format!("{make} {name}"));
        assert_eq!(bench.open(&name).unwrap().header(), Header { format: Format::Raw, size: 512 << 20 }, "{make}");
    }
    for table in ["gpt", "dos"] {
        let disk = File::create(bench.path(table)).unwrap();
        disk.set_len(SIZE + 512).unwrap();
        let mut child = Command::new("/usr/sbin/sfdisk");
        let mut child = child.args(["-q", table]).current_dir(bench.0.path()).stdin(Stdio::piped()).spawn().unwrap();
        write!(child.stdin.take().unwrap(), "label: {table}\n2048 2048\n").unwrap();
        assert!(child.wait().unwrap().success());
        assert_eq!(bench.open(table).unwrap().header().size, SIZE + 512, "{table}");
    }

    // A download that broke off: the table says how large the disk was.
    File::options().write(true).open(bench.path("gpt")).unwrap().set_len(4 << 20).unwrap();
    assert_eq!(bench.refused("gpt"), Refused::Shortened { bytes: 4 << 20, disk: SIZE + 512 });
    assert_eq!(Source::open(&bench.path("gpt"), Some(Format::Raw)).unwrap().header().size, 4 << 20);
}

#[test]
fn bytes_that_no_disk_begins_with_are_no_disk_until_somebody_says_so() {
    let bench = Bench::new();
    bench.write("zeros", &[0; 1 << 20]);
    bench.write("letters", "lorem ipsum ".repeat(9_000).as_bytes());
    for name in ["zeros", "letters"] {
        let told = bench.refused(name).to_string();
        assert!(told.contains("no partition table") && told.contains("--format raw"), "{told}");
        assert_eq!(Source::open(&bench.path(name), Some(Format::Raw)).unwrap().header().format, Format::Raw);
    }
}

#[test]
fn what_a_server_said_in_place_of_an_image_is_no_disk() {
    let bench = Bench::new();
    for (text, what) in [
        ("<html><head><title>404 Not Found</title></head></html>", "a web page"),
        ("\u{feff}\r\n<!DOCTYPE HTML>\n<p>Sign in", "a web page"),
        ("<?xml version=\"1.0\"?><Error><Code>AccessDenied</Code></Error>", "error message"),
        ("{\"message\": \"Bad credentials\"}", "error message"),
        ("<?xml version=\"1.0\"?><Envelope xmlns=\"http://schemas.dmtf.org/ovf/envelope/1\"/>", "OVF description"),
    ] {
        bench.write("page.qcow2", text.as_bytes());
        let told = bench.refused("page.qcow2").to_string();
        assert!(told.contains(what), "{text}: {told}");
    }
}

#[test]
fn other_images_are_told_with_how_to_convert_them() {
    let bench = Bench::new();
    for (format, what) in [("vhdx", "VHDX"), ("vpc", "VHD"), ("vdi", "VDI"), ("qed", "QED")] {
        bench.run(&format!("qemu-img convert -O {format} disk.raw {format}"));
        let told = bench.refused(format).to_string();
        assert!(told.contains(what) && told.contains("qemu-img convert -O qcow2"), "{told}");
    }
    let mut kernel = fs::read(bench.path("disk.raw")).unwrap();
    kernel[514..518].copy_from_slice(b"HdrS");
    bench.write("vmlinuz", &kernel);
    assert!(bench.refused("vmlinuz").to_string().contains("--kernel"));
    bench.run("gzip -k disk.raw");
    assert!(bench.refused("disk.raw.gz").to_string().contains("gunzip"));
}

#[test]
fn a_vhd_of_fixed_size_gives_its_disk_without_the_footer() {
    let bench = Bench::new();
    bench.run("qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw fixed.vhd");
    assert_eq!(fs::metadata(bench.path("fixed.vhd")).unwrap().len(), SIZE + 512);
    assert_eq!(bench.open("fixed.vhd").unwrap().header(), RAW);

    // Its end is there, and a part of its middle is not.
    let vhd = fs::read(bench.path("fixed.vhd")).unwrap();
    bench.write("short.vhd", &[&vhd[..1 << 20], &vhd[vhd.len() - 512..]].concat());
    assert_eq!(bench.refused("short.vhd"), Refused::Shortened { bytes: (1 << 20) + 512, disk: SIZE });
}

/// An appliance as VMware exports it, with a manifest.
fn appliance(bench: &Bench) {
    bench.run("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw disk-1.vmdk");
    bench.write("a.ovf", b"<?xml version=\"1.0\"?><Envelope/>");
    let digests =
        Command::new("sha256sum").args(["a.ovf", "disk-1.vmdk"]).current_dir(bench.0.path()).output().unwrap();
    let digests = String::from_utf8(digests.stdout).unwrap();
    let line = |line: &str| line.split_once("  ").map(|(digest, name)| format!("SHA256({name})= {digest}\n"));
    bench.write("a.mf", digests.lines().filter_map(line).collect::<String>().as_bytes());
}

pub(crate) fn tool() -> Tool {
    let identity = rustix::process::geteuid().is_root().then_some(Identity { uid: 0x7000_0000, gid: 0x7000_0000 });
    let limits = ToolLimits { cpu_s: 60, memory_bytes: 2 << 30, time_ms: 60_000 };
    Tool { program: "/usr/bin/qemu-img".into(), identity, limits }
}

#[tokio::test]
async fn an_appliance_gives_its_disk_where_it_lies() {
    let bench = Bench::new();
    appliance(&bench);
    bench.run("tar --format=ustar -cf a.ova a.ovf a.mf disk-1.vmdk");

    let image = bench.open("a.ova").unwrap();

    assert_eq!(image.header(), VMDK);
    assert_eq!(image.bytes(), fs::metadata(bench.path("disk-1.vmdk")).unwrap().len());
    Inspected::inspect(&tool(), image, 1 << 30).await.unwrap().complete().await.unwrap();

    // One byte of the disk is not what it was.
    let ova = File::options().read(true).write(true).open(bench.path("a.ova")).unwrap();
    let end = ova.metadata().unwrap().len();
    let packed = fs::read(bench.path("disk-1.vmdk")).unwrap();
    let all = fs::read(bench.path("a.ova")).unwrap();
    let disk = all.windows(512).position(|part| part == &packed[..512]).unwrap();
    ova.write_all_at(b"!", disk as u64 + 400).unwrap();
    let told = Inspected::inspect(&tool(), bench.open("a.ova").unwrap(), 1 << 30).await.unwrap().complete().await;
    assert!(told.unwrap_err().to_string().contains("digest in its manifest"));

    ova.set_len(end / 2).unwrap();
    assert_eq!(bench.refused("a.ova"), Refused::Truncated { bytes: end / 2 });
}

#[test]
fn an_archive_is_taken_only_if_one_disk_is_in_it() {
    let bench = Bench::new();
    appliance(&bench);
    bench.run("tar -cf one.tar disk.raw");
    assert_eq!(bench.open("one.tar").unwrap().header(), RAW);

    // Packed without its holes it is another disk.
    bench.run("fallocate --dig-holes disk.raw");
    for format in ["gnu", "pax --sparse-version=0.0", "pax --sparse-version=0.1", "pax --sparse-version=1.0"] {
        bench.run(&format!("tar --sparse --format={format} -cf holes.tar disk.raw"));
        let refused = bench.refused("holes.tar").to_string();
        assert!(refused.contains("sparse files; unpack it (`tar -xf"), "{format}: {refused}");
    }

    // The medium that an appliance was installed from is no disk of it.
    bench.run("cp disk.raw tools.iso");
    bench.run("tar -cf both.ova a.ovf disk-1.vmdk tools.iso");
    assert_eq!(bench.open("both.ova").unwrap().header(), VMDK);

    bench.run("cp disk-1.vmdk disk-2.vmdk");
    bench.run("tar -cf two.ova a.ovf disk-1.vmdk disk-2.vmdk");
    assert_eq!(bench.refused("two.ova"), Refused::Disks { names: "disk-1.vmdk, disk-2.vmdk".to_owned() });

    bench.run("gzip -k disk-1.vmdk");
    bench.run("tar -cf packed.ova a.ovf disk-1.vmdk.gz");
    assert!(bench.refused("packed.ova").to_string().contains("gzip"));

    bench.run("tar -cf none.tar a.ovf");
    assert_eq!(bench.refused("none.tar"), Refused::NoDisk);
}

#[test]
fn the_files_of_a_split_vmdk_are_refused_with_the_command_that_joins_them() {
    let bench = Bench::new();
    bench.run("qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk.raw split.vmdk");
    assert_eq!(bench.refused("split-s001.vmdk"), Refused::SplitVmdk);
    assert_eq!(bench.refused("split.vmdk"), Refused::OtherFiles);
}

#[test]
fn a_symbolic_link_is_followed_to_an_iso_image_only() {
    let bench = Bench::new();
    bench.write("tools-1.2.iso", &[&[0; 32_768][..], b"\0BEA01", &[0; 2042]].concat());
    bench.run("ln -s tools-1.2.iso tools.iso");
    bench.run("ln -s disk.raw disk.iso");
    assert_eq!(Source::open_disc(&bench.path("tools.iso")).unwrap().bytes(), 34_816);
    assert!(matches!(Source::open_disc(&bench.path("disk.iso")), Err(SourceError::Refused { .. })));
}
