//! Real Ceph and NFS servers behind the pool `shared`, and a VM that writes to it.

use std::{fs, time::Duration};

use nix::fcntl::posix_fallocate;
pub(crate) use pollux_lab::{LabStorage as Storage, LabStorageKind as Kind};
use pollux_system_tests::{ADDRESS, SETTLE, TestCluster, TestGuestClient, wait_for, wait_until};
use serde_json::Value;

pub(crate) const CEPH: Kind = Kind::Ceph { osds: 1 };
pub(crate) const BLOCKS: u32 = 512;
pub(crate) const RATE: u32 = 50;
/// It covers the 20 s for which a request is repeated, and the storage's return.
pub(crate) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes the tests `NAME::on_ceph` and `NAME::on_nfs` of each function, which takes a [`Kind`]. The attributes are those of
/// the second.
macro_rules! on_both_kinds {
    ($($(#[$on_nfs:meta])* $name:ident,)*) => {$(
        mod $name {
            #[test]
            #[ignore = "needs Ceph: deploy/test --all"]
            fn on_ceph() {
                super::$name(crate::shared_storage::CEPH);
            }

            #[test]
            $(#[$on_nfs])*
            fn on_nfs() {
                super::$name(crate::shared_storage::Kind::Nfs);
            }
        }
    )*};
}
pub(crate) use on_both_kinds;

/// The command that adds the pool `shared`.
pub(crate) fn add_command(storage: &Storage) -> String {
    storage.add_command("shared").join(" ")
}

/// Leaves no room for a block that has not been written yet, or frees the room again.
pub(crate) fn set_full(storage: &Storage, is_full: bool) {
    match storage {
        Storage::Ceph(ceph) => {
            drop(ceph.run(&format!("ceph osd pool set-quota vms max_bytes {}", u8::from(is_full))).unwrap())
        }
        Storage::Nfs(nfs) if is_full => {
            let filler = fs::File::create(nfs.export().join("filler")).unwrap();
            let mut end = 0;
            for step in [1 << 30, 1 << 20, 4096] {
                while posix_fallocate(&filler, end, step).is_ok() {
                    end += step;
                }
            }
        }
        Storage::Nfs(nfs) => fs::File::create(nfs.export().join("filler")).map(drop).unwrap(),
    }
}

/// The RBD images, or the raw files in the export itself.
pub(crate) fn images(storage: &Storage) -> Vec<String> {
    match storage {
        Storage::Ceph(ceph) => ceph.run("rbd ls vms").unwrap().lines().map(str::to_owned).collect(),
        Storage::Nfs(_) => objects(storage).into_iter().filter(|name| name.ends_with(".raw")).collect(),
    }
}

/// The RADOS objects, or the files in the export itself.
pub(crate) fn objects(storage: &Storage) -> Vec<String> {
    match storage {
        Storage::Ceph(ceph) => ceph.run("rados -p vms ls").unwrap().lines().map(str::to_owned).collect(),
        Storage::Nfs(nfs) => {
            fs::read_dir(nfs.export()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
        }
    }
}

/// Checks the number of clients on the blocklist, which only Ceph has.
#[track_caller]
pub(crate) fn assert_blocklisted(storage: &Storage, count: usize) {
    if let Storage::Ceph(ceph) = storage {
        let blocklist = ceph.run("ceph osd blocklist ls").unwrap();
        assert_eq!(blocklist.lines().filter(|line| line.contains("10.77.0.")).count(), count, "{blocklist}");
    }
}

/// Three nodes with the pool `shared`.
pub(crate) fn start(kind: Kind) -> (TestCluster, Storage) {
    let cluster = TestCluster::start(3);
    let storage = Storage::start(cluster.lab(), kind).unwrap();
    let pool: Value = cluster.run("n2", &add_command(&storage)).json();
    assert_eq!((&pool["place"], &pool["is_shared"]), (&"shared".into(), &true.into()), "{pool}");
    (cluster, storage)
}

/// Boots `web` on n1 with the volume `data` in `shared`, and has it write.
pub(crate) fn boot(cluster: &TestCluster) -> (TestGuestClient, String) {
    let _: Value = cluster.run("n3", "volume create data --size 64M --pool shared").json();
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    guest.start_disk_workload(BLOCKS, RATE);
    guest.wait_disk_progress(SETTLE);
    (guest, boot)
}

/// Grows `data`, and writes 300 MiB behind the blocks of the guest's workload.
pub(crate) fn fill_more_than_an_undo_log(cluster: &TestCluster, guest: &TestGuestClient) {
    let _: Value = cluster.run("n2", "volume grow data --size 400M").json();
    guest.shell("dd if=/dev/urandom of=/noise bs=1M count=4 iflag=fullblock 2> /dev/null");
    for first in (16..316).step_by(60) {
        let write = "dd if=/noise of=/dev/vda bs=1M seek=$at oflag=direct 2> /dev/null";
        guest.shell(&format!("for at in $(seq {first} 4 {}); do {write}; done", first + 59));
    }
}

/// Discards those 300 MiB in a single request, which ends the guest's pair.
pub(crate) fn overflow_undo_log(cluster: &TestCluster, guest: &TestGuestClient) {
    guest.shell("blkdiscard -o 16777216 /dev/vda");
    let events = cluster.run("n3", "events").out;
    assert!(events.contains("more than 256 MiB were overwritten"), "{events}");
}

pub(crate) fn replicas(cluster: &TestCluster, via: &str) -> Vec<Value> {
    let volume: Value = cluster.run(via, "volume show data").json();
    volume["replicas"].as_array().unwrap().clone()
}

pub(crate) fn wait_gateway(cluster: &TestCluster, what: &str, condition: impl Fn(&str) -> bool) {
    wait_until(what, || replicas(cluster, "n3"), |replicas| replicas[0]["gateway"].as_str().is_some_and(&condition));
}

pub(crate) fn has_logged(cluster: &TestCluster, text: &str) -> bool {
    cluster.nodes().iter().any(|node| fs::read_to_string(cluster.dir(node).join("daemon.log")).unwrap().contains(text))
}

/// The guest has not rebooted, has seen no I/O error, and finds all that it wrote.
pub(crate) fn check_guest(guest: &TestGuestClient, boot: &str) {
    guest.wait_disk_progress(SETTLE);
    guest.check_disk();
    assert_eq!(guest.boot_id(), boot);
}

pub(crate) fn wait_paused(cluster: &TestCluster) {
    wait_for("the guest to pause", OUTAGE_TIMEOUT, || {
        let vm = cluster.vm("n2", "web");
        if vm.trouble.is_some() { Ok(()) } else { Err(format!("{vm:?}")) }
    });
}
