//! `pollux vm import` and the other imports of disks, with real disk images, `qemu-img` and `sshd`.

use std::{
    fs,
    io::{Cursor, Read as _},
    process::{Command, Stdio},
    time::Duration,
};

use pollux_api::{ApiError, ErrorCode, ReserveUploadRequest};
use serde_json::{Value, json};

use crate::{
    backups::disk_content,
    harness::{CliOutput, SSH_KEY, TestCluster, command, shell, tool, wait_for},
};

const DESCRIPTIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/vms");

/// A cluster with the directory `web`, which has the descriptions and two VMDKs of this subformat.
fn with_source(subformat: &str) -> TestCluster {
    let cluster = TestCluster::with_pool();
    for number in [1, 2] {
        fs::write(cluster.dir().join(format!("raw{number}")), disk_content(number)).unwrap();
    }
    let convert = format!("qemu-img convert -f raw -O vmdk -o subformat={subformat} raw$n web/web-disk$n.vmdk");
    shell(cluster.dir(), &format!("cp -r {DESCRIPTIONS} web; for n in 1 2; do {convert}; done"));
    cluster
}

/// The number of files of a disk. An archive counts as one.
#[derive(Clone, Copy)]
enum DiskFiles {
    One,
    Several,
}

impl TestCluster {
    fn import(&self, source: &str, flags: &str) -> CliOutput {
        self.run(&format!("vm import {}/{source} {flags}", self.dir().display()))
    }

    #[track_caller]
    fn assert_imported(&self, name: &str) {
        let vm = self.json(&format!("vm show {name}"));
        for (disk, number) in vm["disks"].as_array().unwrap().iter().zip([1, 2]) {
            assert!(self.volume_content(disk["volume"].as_str().unwrap()) == disk_content(number), "{disk}");
        }
        assert_eq!((&vm["vcpus"], &vm["memory_mib"], &vm["notes"]), (&json!(2), &json!(512), &json!("Zoë & Co.")));
        assert!(vm["firmware"].is_string() && vm["disks"][1].is_object(), "{vm}");
    }

    /// Uploads a file and creates a stopped VM from it, with the requests of the web UI.
    fn create_from_upload(&self, name: &str, file: &str) -> Result<(), ApiError> {
        let client = self.client("n1");
        let content = fs::read(self.dir().join(file)).unwrap();
        let reservation = ReserveUploadRequest { name: file.to_owned(), size_bytes: content.len() as u64 };
        let upload = self.block_on(client.begin_upload(&reservation)).unwrap();
        let upload = self.block_on(client.fill_upload(&upload, Cursor::new(content))).unwrap();

        let request = json!({ "vm": { "name": name, "start": false }, "image": { "path": upload.path } });
        let job = self.block_on(client.import_vm(&serde_json::from_value(request).unwrap()))?;
        wait_for("the end of the import", || {
            let now = self.block_on(client.transfer_after(&job.id.to_string(), None, Duration::ZERO)).unwrap().view;
            if now.ended() { Ok(now.error.map_or(Ok(()), Err)) } else { Err(now.phase) }
        })
    }

    /// Imports `file` with `volume import`, with `vm create --image` and as an upload, into volumes that begin with
    /// `name`. An upload of only one of a disk's files must be refused.
    #[track_caller]
    fn assert_each_import_yields(&self, name: &str, file: &str, files: DiskFiles, content: &[u8]) {
        let path = self.dir().join(file).display().to_string();
        self.run(&format!("volume import {name}-volume --from {path} --pool n1:fast")).success();
        assert!(self.volume_content(&format!("{name}-volume")) == content, "volume import of {file}");

        self.run(&format!("vm create {name}-vm --image {path} --no-cloud-init --no-start")).success();
        assert!(self.volume_content(&format!("{name}-vm")) == content, "vm create from {file}");

        let uploaded = self.create_from_upload(&format!("{name}-upload"), file);
        match files {
            DiskFiles::One => {
                uploaded.unwrap();
                assert!(self.volume_content(&format!("{name}-upload")) == content, "upload of {file}");
            }
            DiskFiles::Several => {
                let refusal = uploaded.unwrap_err();
                assert_eq!(refusal.code, ErrorCode::InvalidImage, "{refusal:?}");
                assert!(refusal.message.starts_with(file) && refusal.message.contains("`pollux v"), "{refusal:?}");
            }
        }
    }

    #[track_caller]
    fn assert_empty(&self) {
        self.wait_json("volume list", |volumes| *volumes == json!([]));
        assert_eq!(self.json("vm list"), json!([]));
    }
}

#[test]
fn an_ova_becomes_a_whole_vm() {
    let cluster = with_source("streamOptimized");
    let pack = "cd web; sha256sum --tag web.ovf *.vmdk | sed 's/ (/(/; s/) =/)=/' > web.mf; tar --format=ustar -cf ../web.ova web.ovf web.mf *.vmdk";
    shell(cluster.dir(), pack);
    cluster.import("web.ova", "").failed(2, &["VM Network", "--net"]);
    let plan = cluster.import("web.ova", "--net br0,vlan=20 --dry-run").success().err;
    assert!(plan.contains("not carried over: USB devices") && plan.contains("SATA"), "{plan}");
    cluster.assert_empty();

    cluster.import("web.ova", "--net br0").failed(4, &["web-disk1.vmdk", "may be incomplete", "--accept-risks"]);
    cluster.assert_empty();

    cluster.import("web.ova", "--net br0,vlan=20 --accept-risks").success();
    cluster.assert_imported("web");
    let web = cluster.json("vm show web");
    let nic = &web["nics"][0];
    assert_eq!((&nic["mac"], &nic["model"], &nic["vlan"]), (&json!("00:50:56:ab:cd:ef"), &json!("e1000e"), &json!(20)));
    assert!(web["disks"][1]["sata"] == true && web["phase"] == "stopped", "{web}");
    assert!(cluster.volume_content("web-firmware").starts_with(b"fallback entries"));
    cluster.import("web.ova", "--net br0 --name copy --accept-risks").failed(2, &["00:50:56:ab:cd:ef", "web"]);

    shell(cluster.dir(), "cd web; sed -i /disk2/d web.ovf; tar --format=ustar -cf ../one.ova web.ovf web-disk1.vmdk");
    let created =
        cluster.run(&format!("vm create one --image {}/one.ova --no-cloud-init --no-start", cluster.dir().display()));
    assert!(created.success().err.contains("ignores what the OVA asks for: 2 vCPUs"));
    assert!(cluster.json("vm show one")["firmware"].is_string());

    let added = cluster.run(&format!("image add one {}/one.ova", cluster.dir().display())).success();
    assert!(added.err.contains("2 vCPUs") && added.err.contains("not carried over: USB devices"), "{}", added.err);
    assert!(cluster.json("vm create uefi --from one --no-cloud-init --no-start")["firmware"].is_string());
    assert!(cluster.json("vm create bios --from one --firmware bios --no-cloud-init --no-start")["firmware"].is_null());
}

#[test]
fn a_failed_import_leaves_nothing_behind() {
    let cluster = with_source("streamOptimized");
    let damage = |script: &str| shell(&cluster.dir().join("web"), script);
    let refused = |source: &str, texts: &[&str]| {
        let output = cluster.import(source, "--net br0 --accept-risks");
        let code = output.code;
        assert_ne!(output.failed(code, texts).code, 0);
        cluster.assert_empty();
    };
    damage(
        "sed 's|web-disk2.vmdk|../raw2|' web.ovf > outside.ovf; ln -s ../raw2 link.vmdk; sed 's|web-disk2|link|' web.ovf > link.ovf",
    );
    refused("web/outside.ovf", &["raw2", "outside"]);
    refused("web/link.ovf", &["outside"]);
    damage(
        "qemu-img create -q -f qcow2 -F raw -b ../raw2 child.qcow2; sed 's|web-disk2.vmdk|child.qcow2|' web.ovf > backed.ovf",
    );
    refused("web/backed.ovf", &["raw2", "outside"]);
    damage("mkdir web.vmx.lck");
    refused("web/web.vmx", &["running"]);
    // The first disk is copied before the damage in the second shows.
    damage("dd if=/dev/zero of=web-disk2.vmdk bs=4K seek=300 count=64 conv=notrunc status=none");
    refused("web/web.ovf", &["web-disk2.vmdk"]);
    damage("truncate --size=1M web-disk2.vmdk");
    refused("web/web.ovf", &["web-disk2.vmdk"]);
    damage("rm web-disk2.vmdk");
    refused("web/web.ovf", &["web-disk2.vmdk"]);
}

#[test]
fn a_file_is_not_taken_for_another_of_its_name() {
    let cluster = TestCluster::with_pool();
    let plan = |source: &str| cluster.import(source, "--dry-run");
    let vmx = |names: &[&str]| {
        let disks = names
            .iter()
            .enumerate()
            .map(|(unit, name)| format!("scsi0:{unit}.present = \"TRUE\"\nscsi0:{unit}.fileName = \"{name}\"\n"));
        fs::write(cluster.dir().join("vm/a.vmx"), format!("memsize = \"256\"\n{}", disks.collect::<String>())).unwrap();
        plan("vm/a.vmx")
    };
    shell(
        cluster.dir(),
        "mkdir templates vm
        for file in templates/base.qcow2 vm/base.qcow2; do qemu-img create -q -f qcow2 $file 1M; done
        qemu-img create -q -f qcow2 -F qcow2 -b $PWD/templates/base.qcow2 vm/overlay.qcow2
        for file in templates/b.vmdk vm/b.vmdk vm/Büro.vmdk; do qemu-img create -q -f vmdk $file 1M; done
        qemu-img create -q -f vmdk -F vmdk -b b.vmdk vm/snapshot.vmdk
        qemu-img create -q -f vmdk -F vmdk -b $PWD/templates/b.vmdk vm/clone.vmdk",
    );

    plan("vm/overlay.qcow2").failed(2, &["templates/base.qcow2", "outside", "qemu-img rebase"]);
    shell(cluster.dir(), "rm templates/base.qcow2");
    plan("vm/overlay.qcow2").failed(2, &["templates/base.qcow2", "does not exist"]);

    // The content ID of a VMDK tells the copy of its parent from another file.
    plan("vm/clone.vmdk").failed(2, &["parent"]);
    shell(cluster.dir(), "mkdir copy; cp vm/clone.vmdk templates/b.vmdk copy");
    plan("copy/clone.vmdk").success();

    let moved = vmx(&["/vmfs/volumes/other/b.vmdk"]).success().err;
    assert!(moved.contains("/vmfs/volumes/other/b.vmdk does not exist, so"), "{moved}");
    vmx(&["../templates/b.vmdk"]).failed(2, &["outside", "--disk 1=FILE"]);
    vmx(&["/vmfs/volumes/other/b.vmdk", "b.vmdk"]).failed(2, &["disk 1", "may be b.vmdk"]);
    vmx(&["/vmfs/volumes/other/b.vmdk", "snapshot.vmdk"]).failed(2, &["disk 1", "belongs to disk 2"]);
    cluster.import("vm/a.vmx", "--dry-run --disk 2=skip").failed(2, &["disk 1", "belongs to disk 2"]);

    vmx(&["BU\u{308}RO.VMDK"]).success();
    shell(cluster.dir(), "cp vm/Büro.vmdk vm/büro.vmdk");
    vmx(&["BU\u{308}RO.VMDK"]).failed(2, &["Büro.vmdk or büro.vmdk"]);
    vmx(&["büro.vmdk"]).success();
}

#[test]
fn a_backing_file_is_found_beside_the_link_to_its_overlay() {
    let cluster = TestCluster::with_pool();
    let domain = |file: &str, backing: &str| {
        let disk = format!("<driver type='qcow2'/><source file='{file}'/><target dev='vda'/>{backing}");
        let domain = format!("<domain><name>a</name><devices><disk>{disk}</disk></devices></domain>");
        fs::write(cluster.dir().join("vm/a.xml"), domain).unwrap();
    };
    fs::write(cluster.dir().join("raw"), disk_content(1)).unwrap();
    // As LVM has the snapshots of Proxmox VE 9.
    shell(
        cluster.dir(),
        "mkdir -p vm/vg; cd vm/vg
        qemu-img convert -f raw -O qcow2 ../../raw ../dm-1; ln -s ../dm-1 snapshot.qcow2
        qemu-img create -q -f qcow2 -F qcow2 -b snapshot.qcow2 disk.qcow2; mv disk.qcow2 ../dm-2; ln -s ../dm-2 disk.qcow2",
    );

    domain("vg/snapshot.qcow2", "<backingStore><source file='base.qcow2'/></backingStore>");
    cluster.import("vm/a.xml", "").failed(2, &["a backing file that the image does not name"]);

    let backed_by = |file: &str| format!("<backingStore><source file='{file}'/><backingStore/></backingStore>");
    shell(cluster.dir(), "cp vm/dm-1 vm/other.qcow2");
    domain("vg/disk.qcow2", &backed_by("other.qcow2"));
    cluster.import("vm/a.xml", "").failed(2, &["other.qcow2", "the image names", "dm-1"]);
    domain("vg/disk.qcow2", "<backingStore/>");
    cluster.import("vm/a.xml", "").failed(2, &["dm-1", "the description has none"]);
    domain("vg/disk.qcow2", &backed_by("vg/snapshot.qcow2"));
    cluster.import("vm/a.xml", "--dry-run").success();

    domain("vg/disk.qcow2", "");
    cluster.import("vm/a.xml", "").success();
    assert!(cluster.volume_content("a") == disk_content(1));
}

#[test]
fn a_disk_that_qemu_writes_to_is_refused() {
    let cluster = TestCluster::with_pool();
    shell(
        cluster.dir(),
        "qemu-img create -q -f qcow2 base.qcow2 1M; qemu-img create -q -f qcow2 -F qcow2 -b base.qcow2 top.qcow2",
    );
    let mut writer = Command::new("qemu-io");
    writer.arg("top.qcow2").current_dir(cluster.dir()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut writer = writer.spawn().unwrap();
    // Its prompt follows the opening of the image.
    writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    cluster.import("top.qcow2", "").failed(4, &["a running VM writes to", "top.qcow2"]);
    let plan: Value = cluster.import("top.qcow2", "--dry-run -o json").success().json();
    assert!(plan["warnings"].to_string().contains("a running VM writes to") && plan["node"] == "n1", "{plan}");
    cluster.import("base.qcow2", "").success();
    writer.wait().unwrap();
    cluster.import("top.qcow2", "").success();
}

#[test]
fn a_disk_that_contradicts_its_name_or_description_is_not_taken_in_silence() {
    let cluster = TestCluster::with_pool();
    let plan = |source: &str| cluster.import(source, "--dry-run");
    let proxmox = |disk: &str| {
        fs::write(cluster.dir().join("1.conf"), format!("name: a\nvirtio0: local:1/{disk}\n")).unwrap();
        plan("1.conf")
    };
    shell(
        cluster.dir(),
        r"truncate --size=8M raw; printf '\125\252' | dd of=raw bs=1 seek=510 conv=notrunc status=none
        qemu-img convert -f raw -O vpc -o subformat=fixed,force_size raw cut.vhd; truncate --size=5M cut.vhd
        qemu-img convert -f raw -O qcow2 raw a.qcow2; qemu-img snapshot -c monday a.qcow2
        qemu-img convert -f raw -O vhdx raw large.vhdx
        printf '\0\20' | dd of=large.vhdx bs=1 seek=$((0x310020)) conv=notrunc status=none
        touch split.raw.000000000 split.raw.000000002",
    );

    plan("cut.vhd").failed(2, &["whose end is missing"]);
    plan("large.vhdx").failed(2, &["4096-byte sectors"]);
    proxmox("split.raw").failed(2, &["chunk split.raw.000000001"]);
    proxmox("a.qcow2,format=raw").failed(2, &["has it as raw", "--disk 1=FILE"]);
    let warnings = proxmox("a.qcow2,size=32G,backup=0").success().err;
    for warning in ["may be incomplete", "the snapshots inside", "left out of backups"] {
        assert!(warnings.contains(warning), "{warnings}");
    }
    assert!(!proxmox("a.qcow2,size=8M").success().err.contains("incomplete"));
}

#[test]
fn a_disk_that_only_uefi_can_boot_gets_it() {
    let cluster = TestCluster::with_pool();
    shell(
        cluster.dir(),
        r"truncate --size=8M raw; printf 'label: gpt\ntype=uefi\n' | sfdisk --quiet raw
        qemu-img convert -f raw -O qcow2 raw uefi.qcow2; gzip --stdout uefi.qcow2 > packed.qcow2.gz
        printf 'boot code' | dd of=raw conv=notrunc status=none; mv raw hybrid.raw",
    );
    for (source, flags, uefi) in [
        ("uefi.qcow2", "--name a", true),
        ("packed.qcow2.gz", "--name b", true),
        ("uefi.qcow2", "--name c --firmware bios", false),
        ("hybrid.raw", "--name d", false),
        ("hybrid.raw", "--name e --windows", true),
    ] {
        let vm: Value = cluster.import(source, &format!("{flags} -o json")).success().json();
        assert_eq!(vm["firmware"].is_string(), uefi, "{source} {flags}");
    }
    cluster.import("uefi.qcow2", &format!("--name {}", "a".repeat(32))).failed(2, &["at most 31 characters"]);
    let added = cluster.run(&format!("image add uefi {}/uefi.qcow2", cluster.dir().display())).success();
    assert!(added.err.contains("--firmware uefi"), "{}", added.err);
}

#[test]
fn unpacking_stops_before_the_temporary_directory_is_full() {
    let cluster = TestCluster::with_pool();
    shell(cluster.dir(), "mkdir small; head --bytes 16M <(yes) | gzip -1 > disk.raw.gz");
    let import = |size: &str| {
        let pollux = command(&cluster.socket("n1"), &["vm", "import", "disk.raw.gz", "--format", "raw"]);
        let script = format!("mount -t tmpfs -o size={size} tmpfs small && TMPDIR=small exec \"$@\"");
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &script, "sh"]).arg(pollux.get_program()).args(pollux.get_args());
        command.envs(pollux.get_envs().filter_map(|(name, value)| Some((name, value?)))).current_dir(cluster.dir());
        CliOutput::capture(command)
    };

    // It would just fit.
    import("16M").failed(4, &["disk.raw.gz does not fit into small", "TMPDIR"]);
    cluster.assert_empty();
    import("20M").success();
}

#[test]
fn each_kind_of_source_works_for_each_import() {
    let cluster = TestCluster::with_pool();
    let mut content = disk_content(1);
    content.truncate(2 << 20);
    fs::write(cluster.dir().join("raw"), &content).unwrap();
    shell(
        cluster.dir(),
        &format!(
            "qemu-img convert -f raw -O vdi raw a.vdi; gzip -1 --keep a.vdi
            qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse raw web-disk1.vmdk
            sed /disk2/d {DESCRIPTIONS}/web.ovf > web.ovf; tar -cf split.tar *.vmdk
            qemu-img create -q -f qcow2 -F vdi -b a.vdi top.qcow2; gzip top.qcow2"
        ),
    );

    for (name, file, files) in [
        ("other-format", "a.vdi", DiskFiles::One),
        ("compressed", "a.vdi.gz", DiskFiles::One),
        ("archived", "split.tar", DiskFiles::One),
        ("split", "web-disk1.vmdk", DiskFiles::Several),
        ("described", "web.ovf", DiskFiles::Several),
        ("compressed-overlay", "top.qcow2.gz", DiskFiles::Several),
    ] {
        cluster.assert_each_import_yields(name, file, files, &content);
    }
    assert_eq!(fs::read_dir(cluster.state_dir("n1").join("uploads")).unwrap().count(), 0);

    cluster.import("split.tar", "--name whole").success();
    assert!(cluster.volume_content("whole") == content, "`vm import` finds the only disk of an archive");
}

#[test]
fn a_compressed_or_split_disk_is_checked_like_any_other() {
    let cluster = TestCluster::with_pool();
    let dir = cluster.dir().display();
    let import =
        |file: &str, flags: &str| cluster.run(&format!("volume import a --from {dir}/{file} --pool n1:fast {flags}"));
    shell(
        cluster.dir(),
        "qemu-img create -q -f qcow2 base.qcow2 4M; gzip --keep base.qcow2; echo '<html>' | gzip > page.gz
        qemu-img create -q -f vmdk -o subformat=monolithicFlat split.vmdk 4M
        mkdir vm; qemu-img create -q -f qcow2 -F qcow2 -b ../base.qcow2 vm/top.qcow2",
    );

    import("split.vmdk", "--max-size 2M").failed(2, &["exceeds the limit"]);
    import("split.vmdk", "--size 2M").failed(2, &["--size"]);
    import("split.vmdk", "--format qcow2").failed(2, &["is vmdk, not qcow2"]);
    import("split.vmdk", "--detach").failed(2, &["omit --detach"]);
    import("vm/top.qcow2", "").failed(2, &["base.qcow2", "outside"]);
    // The size of a compressed disk shows only in the job.
    for (flags, expected) in [("--max-size 2M", "exceeds the limit"), ("--size 2M", "--size")] {
        let output = import("base.qcow2.gz", flags);
        let code = output.code;
        assert_ne!(output.failed(code, &[expected]).code, 0);
    }
    let refusal = cluster.create_from_upload("a", "page.gz").unwrap_err();
    assert!(refusal.message.starts_with("page.gz") && refusal.message.contains("a web page"), "{refusal:?}");
    cluster.assert_empty();

    // The cloud-init disk is a file of the node, although the first disk is streamed.
    fs::write(cluster.dir().join("key.pub"), SSH_KEY).unwrap();
    let flags = format!("--ssh-key {dir}/key.pub --disk-size 8M --no-start");
    cluster.run(&format!("vm create web --image {dir}/split.vmdk {flags}")).success();
    assert_eq!(cluster.names("volume list").len(), 2);
    assert_eq!(cluster.volume_content("web").len(), 8 << 20);
}

#[test]
fn a_file_that_may_be_a_raw_disk_cannot_name_other_files() {
    let cluster = TestCluster::with_pool();
    let dir = cluster.dir().display();
    shell(
        cluster.dir(),
        &format!(
            "qemu-img create -q -f vmdk -o subformat=monolithicFlat web-disk1.vmdk 1M; cp web-disk1.vmdk descriptor.raw
            qemu-img create -q -f qcow2 -F raw -b web-disk1-flat.vmdk overlay.img; cp overlay.img overlay
            gzip --keep overlay.img descriptor.raw
            sed /disk2/d {DESCRIPTIONS}/web.ovf > web.ovf; cp web.ovf description.raw"
        ),
    );

    for file in ["descriptor.raw", "descriptor.raw.gz", "description.raw"] {
        for verb in ["volume import a --pool n1:fast --from", "image add a", "vm import"] {
            cluster.run(&format!("{verb} {dir}/{file}")).failed(2, &["refers to other files", "--format raw"]);
        }
    }
    for file in ["overlay.img", "overlay.img.gz", "overlay"] {
        let refused = cluster.run(&format!("volume import a --pool n1:fast --from {dir}/{file}"));
        refused.failed(2, &["refers to other files", "--format raw"]);
    }
    cluster.assert_empty();
    // Other hypervisors give their overlays any name.
    cluster.run(&format!("vm import {dir}/overlay.img --dry-run")).success();

    let notes = cluster.run(&format!("volume import a --pool n1:fast --from {dir}/web.ovf")).success().err;
    assert!(notes.contains("web-disk1.vmdk is read") && notes.contains("web-disk1-flat.vmdk is read"), "{notes}");

    shell(cluster.dir(), "sha256sum web.ovf *.vmdk > web.mf; echo damage | dd of=web-disk1-flat.vmdk conv=notrunc");
    let damaged = cluster.run(&format!("volume import b --pool n1:fast --from {dir}/web.ovf"));
    damaged.failed(2, &["web-disk1-flat.vmdk in it is damaged"]);
}

#[test]
fn a_raw_disk_that_holds_an_archive_is_not_unpacked() {
    let cluster = TestCluster::with_pool();
    shell(
        cluster.dir(),
        &format!(
            "qemu-img create -q -f qcow2 web.qcow2 1M; tar -cf archive.img web.qcow2; gzip < web.qcow2 > packed.img
            truncate --size=1M archive.img packed.img
            cp {DESCRIPTIONS}/web.vmx .; tar -cf described.tar web.vmx web.qcow2"
        ),
    );

    cluster.import("described.tar", "").failed(2, &["neither an OVA nor just one disk"]);
    for name in ["archive", "packed"] {
        cluster.import(&format!("{name}.img"), "--format raw").success();
        let disk = fs::read(cluster.dir().join(format!("{name}.img"))).unwrap();
        assert!(cluster.volume_content(name) == disk, "{name}.img");
    }
}

/// A shell command that converts the file `raw` to the file `$disk`.
fn convert(options: &str) -> String {
    format!("qemu-img convert -f raw {options} raw $disk")
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn disks_in_the_formats_of_qemu_are_read() {
    let scripts = ["qcow2 -c", "qcow", "qed"].map(|format| convert(&format!("-O {format}")));
    assert_read_by_each_import(&scripts, DiskFiles::One);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn disks_in_the_formats_of_other_hypervisors_are_read() {
    let formats = ["vdi", "vhdx", "vpc -o force_size", "parallels", "vmdk"];
    let scripts = formats.map(|format| convert(&format!("-O {format}")));
    assert_read_by_each_import(&scripts, DiskFiles::One);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn compressed_disks_are_read() {
    let compress = |program| convert("-O qcow2") + &format!("; {program} < $disk > packed; mv packed $disk");
    assert_read_by_each_import(&["gzip", "xz -0", "zstd", "bzip2"].map(compress), DiskFiles::One);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn disks_of_several_files_are_read() {
    let mut scripts = Vec::new();
    for subformat in ["monolithicFlat", "twoGbMaxExtentSparse", "twoGbMaxExtentFlat"] {
        scripts.push(convert(&format!("-O vmdk -o subformat={subformat}")));
    }
    for format in ["qcow2", "vmdk"] {
        let base = format!("qemu-img convert -f raw -O {format} raw base.{format}");
        let overlay = format!("qemu-img create -q -f {format} -F {format} -b base.{format} $disk");
        scripts.push(format!("{base}; {overlay}"));
    }
    assert_read_by_each_import(&scripts, DiskFiles::Several);
}

/// Runs each of the `scripts`, which make `$disk` from the file `raw`, and imports that disk in every way.
fn assert_read_by_each_import(scripts: &[String], files: DiskFiles) {
    let cluster = TestCluster::with_pool();
    let mut content = disk_content(1);
    content.resize(8 << 20, 0);
    fs::write(cluster.dir().join("raw"), &content).unwrap();

    for (number, script) in scripts.iter().enumerate() {
        let name = format!("d{number}");
        // Only the extension of its format lets a file name others.
        let extension = match files {
            DiskFiles::One => "disk",
            DiskFiles::Several if script.contains("vmdk") => "vmdk",
            DiskFiles::Several => "qcow2",
        };
        let file = format!("{name}.{extension}");
        shell(cluster.dir(), &format!("disk={file}; {script}"));
        cluster.import(&file, &format!("--name {name}")).success();
        assert!(cluster.volume_content(&name) == content, "{script}");
        cluster.run(&format!("image add {name} {}", cluster.dir().join(&file).display())).success();
        cluster.assert_each_import_yields(&name, &file, files, &content);
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_libvirt_vm_keeps_virtio_and_its_uuid() {
    let cluster = with_source("monolithicSparse");
    cluster.import("web/web.xml", "--net br0").success();
    cluster.assert_imported("web");
    let web = cluster.json("vm show web");
    assert!(web["uuid"] == "3d2c1b42-5f4e-7160-8293-a4b5c6d7e8f9" && web["disks"][0]["sata"] == false, "{web}");
}

#[test]
#[ignore = "downloads sshd: deploy/test --all"]
fn a_vmx_with_flat_disks_is_imported_over_ssh() {
    let cluster = with_source("monolithicFlat");
    let sshd = tool("sshd");
    let dir = cluster.dir().display();
    let sshd = sshd.parent().unwrap().parent().unwrap().display();
    // The server talks through a pipe, and its user exists only in its mount namespace.
    let setup = format!(
        r#"cp -r {sshd} usr; mv web 'My VM'; sed -i 's/ FLAT / VMFS /; s/monolithicFlat/vmfs/' 'My VM'/web-disk?.vmdk
        mv 'My VM'/web-disk2.vmdk 'My VM'/WEB-DISK2.VMDK
        for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done
        printf '%s\n' 'HostKey {dir}/host' 'AuthorizedKeysFile {dir}/user.pub' 'StrictModes no' 'Subsystem sftp internal-sftp' > sshd_config
        libraries={dir}/usr/lib/x86_64-linux-gnu
        echo 'exporter:*:65534:65534::/:/bin/sh' > passwd
        echo "mount --bind {dir}/passwd /etc/passwd; export LD_LIBRARY_PATH=$libraries
            exec setpriv --reuid 65534 --regid 65534 --clear-groups {dir}/usr/sbin/sshd -i -f {dir}/sshd_config" > server
        echo 'ProxyCommand unshare --mount sh -e {dir}/server' > ssh_config
        printf '%s\n' 'IdentityFile {dir}/user' 'UserKnownHostsFile {dir}/known' 'BatchMode yes' >> ssh_config
        chmod 755 .; chown 65534 host"#
    );
    shell(cluster.dir(), &setup);
    let import = || {
        let source = format!("ssh://exporter@esx1{dir}/My VM/web.vmx");
        let mut command = command(&cluster.socket("n1"), &["vm", "import", &source, "--net", "VM Network=br0"]);
        command.env("POLLUX_SSH", format!("ssh -F {dir}/ssh_config")).env("PATH", "/usr/bin:/bin");
        CliOutput::capture(command)
    };
    assert!(import().err.contains("Host key verification failed"));
    shell(cluster.dir(), "echo esx1 $(cat host.pub) > known");
    import().success();
    cluster.assert_imported("web");
}

#[test]
fn each_disk_keeps_its_bus() {
    let cluster = TestCluster::with_pool();
    let description = "boot: order=virtio0\nname: web\nostype: l26\n\
                       virtio0: local:1/vm-1-disk-0.qcow2\nsata0: local:1/vm-1-disk-1.qcow2\n";
    fs::write(cluster.dir().join("1.conf"), description).unwrap();
    shell(cluster.dir(), "for n in 0 1; do qemu-img create -q -f qcow2 vm-1-disk-$n.qcow2 1M; done");
    let disks_with = |vm: &str, property: &str| -> Vec<bool> {
        let vm = cluster.json(&format!("vm show {vm}"));
        vm["disks"].as_array().unwrap().iter().map(|disk| disk[property] == true).collect()
    };

    cluster.import("1.conf", "").success();
    assert_eq!(disks_with("web", "sata"), [false, true]);

    cluster.run("vm set web --boot-order disk3").failed(2, &["disk3", "2 disks"]);
    cluster.run("vm set web --bus sata,sata,sata").failed(2, &["3 buses", "2 disks"]);
    cluster.run("vm set web --boot-order cdrom,disk2").success();
    cluster.run("image add golden --vm web --yes").success();
    cluster.run("vm create clone --from golden --no-start").success();
    // The second disk has the size of a cloud-init disk, and the third is one.
    assert_eq!(disks_with("clone", "sata"), [false, true, false]);
    assert_eq!(disks_with("clone", "boot"), [false, true, false]);

    cluster.run("vm set clone --sata-disks 1 --boot-order default").success();
    assert_eq!(disks_with("clone", "sata"), [true, false, false]);
    assert_eq!(disks_with("clone", "boot"), [true, false, false]);

    // The next template leaves the old cloud-init disk behind.
    cluster.run("image add second --vm clone --yes").success();
    cluster.run("vm create last --from second --no-cloud-init --no-start").success();
    assert_eq!(disks_with("last", "sata"), [true, false]);
}
