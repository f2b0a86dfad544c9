//! `vm import --adopt` takes the disks of a Proxmox VM over where they are.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::MetadataExt as _,
    path::Path,
    process::Stdio,
};

use pollux_system_tests::{exit, wait_true, wait_until};
use serde_json::Value;

use crate::shared_storage::{Kind, Storage, images, on_both_kinds, start};

on_both_kinds! {
    disk_is_adopted_without_a_copy_unless_it_is_in_use,
}

/// Stores a file as Proxmox would, and returns the name of its volume.
fn store_as_proxmox(storage: &Storage, file: &Path) -> &'static str {
    match storage {
        Storage::Ceph(ceph) => {
            // It gets Ceph's default features, among them the object map.
            ceph.run(&format!("rbd import --no-progress {} vms/vm-100-disk-0", file.display())).unwrap();
            "vm-100-disk-0"
        }
        Storage::Nfs(nfs) => {
            fs::create_dir_all(nfs.export().join("images/100")).unwrap();
            fs::copy(file, nfs.export().join("images/100/vm-100-disk-0.raw")).unwrap();
            "100/vm-100-disk-0.raw"
        }
    }
}

/// A name that stays with an image when it is renamed.
fn identity(storage: &Storage, image: &str) -> String {
    match storage {
        Storage::Ceph(ceph) => {
            let info = ceph.run(&format!("rbd info --format json vms/{image}")).unwrap();
            serde_json::from_str::<Value>(&info).unwrap()["id"].to_string()
        }
        Storage::Nfs(nfs) => fs::metadata(nfs.export().join(image)).unwrap().ino().to_string(),
    }
}

fn disk_is_adopted_without_a_copy_unless_it_is_in_use(kind: Kind) {
    let (cluster, storage) = start(kind);
    let dir = tempfile::tempdir().unwrap();
    let content: Vec<u8> = (0..3_u32 << 20).map(|index| (index % 251) as u8).collect();
    let file = dir.path().join("vm-100-disk-1.raw");
    fs::write(&file, &content).unwrap();
    let volume = store_as_proxmox(&storage, &file);
    let image = if let Storage::Nfs(_) = storage { format!("images/{volume}") } else { volume.to_owned() };
    let before = identity(&storage, &image);
    let configuration = dir.path().join("100.conf");
    let disks = format!("virtio0: old:{volume},size=3M\nvirtio1: local:100/vm-100-disk-1.raw,size=3M");
    fs::write(&configuration, format!("name: web\nmemory: 256\ncores: 1\nboot: order=virtio0\n{disks}\n")).unwrap();
    let import = |adopt: &str| cluster.run("n1", &format!("vm import {} --adopt {adopt}", configuration.display()));

    import("other=shared").assert_refused(exit::USAGE, &["no disk there"]);
    import("1=shared:missing").assert_refused(exit::USAGE, &["cannot adopt missing", "does not exist"]);
    import("1=shared:pollux-0-volume-1-replica-1").assert_refused(exit::USAGE, &["another program's image"]);
    assert!(import("1=shared:base-100-disk-0").err.contains("Proxmox template"));
    let described = fs::read_to_string(&configuration).unwrap();
    fs::write(&configuration, described.replace("size=3M", "size=2G")).unwrap();
    assert!(import("old=shared --dry-run").err.contains("may belong to another VM"));
    fs::write(&configuration, described).unwrap();
    let wrapped = dir.path().join("wrapped");
    fs::write(&wrapped, [b"QFI\xfb", &content[4..]].concat()).unwrap();
    match &storage {
        Storage::Ceph(ceph) => {
            drop(ceph.run(&format!("rbd import --no-progress {} vms/wrapped", wrapped.display())).unwrap())
        }
        Storage::Nfs(nfs) => drop(fs::copy(&wrapped, nfs.export().join("wrapped")).unwrap()),
    }
    assert!(import("1=shared:wrapped --dry-run").err.contains("not a raw disk"));
    let _ = import("1=shared:wrapped --format raw --dry-run").code(exit::OK);
    match &storage {
        Storage::Ceph(ceph) => drop(ceph.run("rbd rm --no-progress vms/wrapped").unwrap()),
        Storage::Nfs(nfs) => fs::remove_file(nfs.export().join("wrapped")).unwrap(),
    }
    if let Storage::Ceph(ceph) = &storage {
        let mut user = ceph.command("rbd watch vms/vm-100-disk-0");
        let mut user = user.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(user.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        assert!(import("old=shared").err.contains("has the image open"));
        drop(user.stdin.take());
        user.wait().unwrap();

        ceph.run("rbd snap create --no-progress vms/vm-100-disk-0@before").unwrap();
        // Ceph takes a moment to forget that client.
        wait_until("the next refusal", || import("old=shared").err, |refusal| refusal.contains("has snapshots"));
        ceph.run("rbd snap purge --no-progress vms/vm-100-disk-0").unwrap();
    }
    let _ = import("old=shared --dry-run").code(exit::OK);
    assert_eq!(identity(&storage, &image), before);

    let _ = import("old=shared").code(exit::OK);

    let names = images(&storage);
    assert!(names.len() == 2 && names.iter().all(|image| image.starts_with("pollux-")), "{names:?}");
    assert!(names.iter().any(|image| identity(&storage, image) == before), "it was renamed");
    for volume in ["web", "web-disk2"] {
        let exported = dir.path().join(format!("{volume}.raw"));
        let _ = cluster.run("n3", &format!("volume export {volume} --to {}", exported.display())).code(exit::OK);
        assert!(fs::read(exported).unwrap() == content);
    }

    // An import that has failed after the adoption leaves the same.
    for line in ["vm delete web --yes", "volume delete web-disk2 --now --yes"] {
        let _ = cluster.run("n2", line).code(exit::OK);
    }
    let _ = import("old=shared --disk 2=skip --start").code(exit::OK);
    cluster.wait_vm("n2", "the VM to run", |vm| vm.runtime == "running");
    for line in ["vm stop web --force", "vm delete web --volumes --now --yes"] {
        let _ = cluster.run("n2", line).code(exit::OK);
    }
    wait_true("the image to be deleted with its volume", || images(&storage).is_empty());
}
