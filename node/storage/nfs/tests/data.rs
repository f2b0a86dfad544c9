//! Data and sidecars are stored as they were written.

use std::{fs, os::unix::fs::MetadataExt as _};

use bytes::Bytes;
use pollux_disk::{BlockBackend as _, DiskError, DiskOp, ReadSegment, SidecarKind, perform};
use pollux_nfs::{FileChange, NfsError};

use crate::server::{BLOCK, Gateway, REPLICA, SIZE, ServerSettings, TestServer, client, is_nfsd, request};

const MIB: u64 = 1 << 20;

fn noise(random: &mut fastrand::Rng, bytes: u64) -> Bytes {
    let mut data = vec![0; bytes.try_into().unwrap()];
    random.fill(&mut data);
    data.into()
}

async fn check_against_a_model(minor_version: u8) {
    let server = TestServer::start_with(ServerSettings { minor_version, ..ServerSettings::default() }).await;
    let mut gateway = Gateway::open(1).await;
    assert_eq!(gateway.replica.fast_zeroes(), minor_version == 2);
    let mut random = fastrand::Rng::with_seed(minor_version.into());
    let mut model = vec![0; 8 << 20];

    for _ in 0..120 {
        let sectors_max = random.choice([8, 64, 6000]).unwrap();
        let length = 512 * random.usize(1..sectors_max);
        let start = 512 * random.usize(..=(model.len() - length) / 512);
        let offset = start as u64;
        let bytes = length as u64;
        let operation = match random.u8(..4) {
            0 => {
                assert!(gateway.read(offset, bytes).await == model[start..][..length]);
                continue;
            }
            1 => {
                model[start..][..length].fill(0);
                DiskOp::WriteZeroes { offset, bytes, may_punch: true, fast_only: false, durable: false }
            }
            2 => {
                let whole_blocks = start.next_multiple_of(BLOCK)..(start + length) / BLOCK * BLOCK;
                if minor_version == 2 && !whole_blocks.is_empty() {
                    model[whole_blocks].fill(0);
                }
                DiskOp::Trim { offset, bytes, durable: false }
            }
            _ => {
                let data = noise(&mut random, bytes);
                model[start..][..length].copy_from_slice(&data);
                DiskOp::Write { offset, data, durable: false }
            }
        };
        perform(&mut gateway.replica, operation).await.unwrap();
    }

    let rest =
        DiskOp::WriteZeroes { offset: 8 * MIB, bytes: 40 * MIB, may_punch: true, fast_only: false, durable: true };
    perform(&mut gateway.replica, rest).await.unwrap();
    let stored = fs::read(server.file("the-disk.raw")).unwrap();
    assert!(stored.len() as u64 == SIZE && stored.starts_with(&model), "it is a raw image");
    assert!(fs::metadata(server.file("the-disk.raw")).unwrap().blocks() * 512 < 9 * MIB, "zeros take no space");
}

#[tokio::test]
async fn random_requests_match_a_model_on_nfs_4_2() {
    check_against_a_model(2).await;
}

#[tokio::test]
async fn random_requests_match_a_model_on_nfs_4_1() {
    check_against_a_model(1).await;
}

#[tokio::test]
async fn replica_grows_and_reads_its_holes_as_holes() {
    let server = TestServer::start().await;
    let mut gateway = Gateway::open(1).await;
    let last_block = DiskOp::Write { offset: SIZE - BLOCK as u64, data: vec![7; BLOCK].into(), durable: true };
    perform(&mut gateway.replica, last_block).await.unwrap();

    let mut gateway = Gateway::open(2).await;
    gateway.control.grow(1 << 40).await.unwrap();

    assert_eq!(gateway.replica.refresh_size(), 1 << 40);
    assert_eq!(fs::metadata(server.file("the-disk.raw")).unwrap().len(), 1 << 40);
    assert_eq!(gateway.read(SIZE - 512, 512).await, [7; 512]);
    let hole = pollux_disk::read(&mut gateway.replica, SIZE, 32 << 20).await.unwrap();
    assert_eq!((ReadSegment::total_bytes(&hole), ReadSegment::data_bytes(&hole)), (32 * MIB, 0));
}

#[tokio::test]
async fn sidecars_pass_to_the_next_gateway() {
    let _server = TestServer::start().await;
    let control = Gateway::open(1).await.control;
    let journal = noise(&mut fastrand::Rng::with_seed(1), 3 * MIB + 5);
    control.replace_sidecar(SidecarKind::ActivityLog, "first log".into()).await.unwrap();
    control.replace_sidecar(SidecarKind::UndoJournal, journal.clone()).await.unwrap();
    control.replace_sidecar(SidecarKind::ActivityLog, "the log".into()).await.unwrap();
    control.write_sidecar(SidecarKind::ActivityLog, 4, "LOG".into()).await.unwrap();

    let control = Gateway::open(2).await.control;
    assert_eq!(control.read_sidecar(SidecarKind::UndoJournal).await, Ok(Some(journal.into())));
    control.remove_sidecar(SidecarKind::UndoJournal).await.unwrap();
    control.release().await.unwrap();

    let control = Gateway::open(3).await.control;
    assert_eq!(control.read_sidecar(SidecarKind::UndoJournal).await, Ok(None));
    assert_eq!(control.read_sidecar(SidecarKind::ActivityLog).await, Ok(Some("the LOG".into())));
}

#[tokio::test]
async fn full_server_keeps_the_session_and_lets_replicas_be_deleted() {
    let server = TestServer::start().await;
    let host = client(1);
    let mut gateway = Gateway::open(1).await;
    let (other, _control) = host.open(request("other", 1)).await.unwrap();
    let before = host.probe().await.unwrap().unwrap();
    assert!(before.free > 200 * MIB && before.used + before.free <= 320 * MIB, "{before:?}");
    server.run("cat /dev/zero > root/vms/filler 2> /dev/null; sync -f root/vms");
    let write = DiskOp::Write { offset: 0, data: vec![1; 8 << 20].into(), durable: true };

    let refused = perform(&mut gateway.replica, write.clone()).await;
    assert!(matches!(refused, Err(DiskError::NoSpace { .. })), "{refused:?}");
    let journal = gateway.control.replace_sidecar(SidecarKind::UndoJournal, vec![1; 8 << 20].into()).await;
    assert!(journal.unwrap_err().is_pool_full());
    // Its gateway has died.
    drop(other);
    host.delete("other").await.unwrap();
    host.delete("other").await.unwrap();
    assert_eq!(host.list("").await.unwrap(), [REPLICA]);

    server.run("truncate -s 0 root/vms/filler");
    perform(&mut gateway.replica, write).await.unwrap();
}

#[tokio::test]
async fn file_is_adopted_without_a_copy_unless_it_is_open() {
    let server = TestServer::start().await;
    server.run("mkdir -p root/vms/images/100 && echo content > root/vms/images/100/old.raw");
    let inode = fs::metadata(server.file("images/100/old.raw")).unwrap().ino();
    let host = client(1);

    let (_, user) = host.open(request("busy", 1)).await.unwrap();
    assert_eq!(host.adopt("busy.raw", REPLICA).await, Err(NfsError::InUse("busy.raw".into())));
    user.release().await.unwrap();
    assert_eq!(host.inspect("busy.raw").await.unwrap().size, SIZE);
    assert_eq!(host.inspect("images/101/old.raw").await.err(), Some(NfsError::NoSuchFile("101".into())));

    assert!(!host.server_owner().await.unwrap().is_empty());
    let found = host.inspect("images/100/old.raw").await.unwrap();
    assert_eq!((found.size, &found.first_bytes[..]), (8, &b"content\n"[..]));
    for _ in 0..2 {
        host.adopt("images/100/old.raw", REPLICA).await.unwrap();
    }
    assert!(Gateway::open(1).await.read(0, 512).await.starts_with(b"content\n\0"));
    assert_eq!(fs::metadata(server.file("the-disk.raw")).unwrap().ino(), inode);
}

#[tokio::test]
async fn replaced_or_truncated_file_is_refused() {
    let mut server = TestServer::start_with(ServerSettings {
        lease_seconds: if is_nfsd() { 10 } else { 2 },
        ..ServerSettings::default()
    })
    .await;
    let open = async |generation| loop {
        match Gateway::try_open(&client(1), generation).await {
            Err(NfsError::GracePeriod) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
            opened => return opened?.control.release().await,
        }
    };
    let refusal = |change| Err(NfsError::ForeignChange { replica: REPLICA.into(), change });
    // A server that keeps running may not notice.
    let mut change_offline = async |line: &str| {
        server.crash();
        server.run(&format!("cd root/vms && {line}"));
        server.boot().await;
    };
    open(1).await.unwrap();

    change_offline("mv the-disk.raw old.raw && cp old.raw the-disk.raw").await;
    assert_eq!(open(2).await, refusal(FileChange::Replaced));

    // That is how a restore, or a move to another server, leaves them.
    change_offline("mv the-disk.meta old.meta && cp old.meta the-disk.meta").await;
    open(3).await.unwrap();

    change_offline("truncate -s 4096 the-disk.raw").await;
    assert_eq!(open(4).await, refusal(FileChange::Truncated { from: SIZE, to: 4096 }));
}

#[tokio::test]
async fn directory_without_the_marker_is_not_the_pool() {
    let _server = TestServer::start().await;
    let host = client(1);
    assert_eq!(host.check_directory().await, Err(NfsError::NoMarker("pool".into())));
    host.create_marker().await.unwrap();
    assert_eq!(client(2).check_directory().await, Ok(()));
    host.remove_marker().await.unwrap();
    assert_eq!(host.check_directory().await, Err(NfsError::NoMarker("pool".into())));
}
