//! An image and its sidecars hold what was written to them.

use std::{fs, future::poll_fn};

use bytes::Bytes;
use pollux_disk::{BlockBackend as _, DiskError, DiskOp, DiskOpTag, ReadSegment, SidecarKind, perform};
use pollux_rbd::RbdError;
use rustix::process::Signal;

use crate::ceph::{BLOCK, IMAGE, SIZE, TIMEOUT, TestCeph, signal, wait_until};

const SECTOR: usize = 512;
/// The image is divided into this many lanes, each with one request in flight.
const LANES: usize = 3;

fn random_bytes(rng: &mut fastrand::Rng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rng.fill(&mut bytes);
    bytes
}

/// A change within a lane, which is also applied to `model`.
fn random_change(rng: &mut fastrand::Rng, lane: usize, model: &mut [u8]) -> DiskOp {
    let lane_sectors = model.len() / LANES / SECTOR;
    let sectors_max = rng.choice([1, 16, 300, lane_sectors]).unwrap();
    let sectors = rng.usize(1..=sectors_max);
    let start = (lane * lane_sectors + rng.usize(0..=lane_sectors - sectors)) * SECTOR;
    let end = start + sectors * SECTOR;
    let offset = start as u64;
    let bytes = (end - start) as u64;
    match rng.u8(0..4) {
        0 => {
            model[start..end].fill(0);
            DiskOp::WriteZeroes { offset, bytes, may_punch: rng.bool(), fast_only: false, durable: false }
        }
        1 => {
            let whole_blocks = start.next_multiple_of(BLOCK)..end / BLOCK * BLOCK;
            model.get_mut(whole_blocks).unwrap_or_default().fill(0);
            DiskOp::Trim { offset, bytes, durable: false }
        }
        _ => {
            rng.fill(&mut model[start..end]);
            DiskOp::Write { offset, data: Bytes::copy_from_slice(&model[start..end]), durable: false }
        }
    }
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn acknowledged_changes_survive_the_crash_of_their_worker() {
    let ceph = TestCeph::start().await;
    let mut rng = fastrand::Rng::with_seed(1);
    let mut model = vec![0; usize::try_from(SIZE).unwrap()];
    for round in 0..5 {
        let mut gateway = ceph.open(1).await;
        assert!(gateway.read(0, SIZE).await == model, "after the crash before round {round}");

        for _ in 0..20 {
            for lane in 0..LANES {
                gateway.replica.submit(DiskOpTag(lane as u64), random_change(&mut rng, lane, &mut model));
            }
            let mut done = Vec::new();
            while done.len() < LANES {
                poll_fn(|cx| gateway.replica.poll(cx, &mut done)).await;
            }
            assert!(done.iter().all(|completion| completion.result.is_ok()), "{done:?}");
            assert!(gateway.read(0, SIZE).await == model, "in round {round}");
        }

        signal(gateway.pid, Signal::KILL);
        pollux_disk::read(&mut gateway.replica, 0, 512).await.unwrap_err();
        assert!(gateway.replica.is_lost());
        assert!(matches!(gateway.control.grow(SIZE).await, Err(RbdError::WorkerEnded(_))));
    }

    let exported = ceph.try_run(&format!("rbd export vms/{IMAGE} -"));
    assert!(exported.stdout == model, "Ceph's own tool reads the same");
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn image_grows_frees_trimmed_space_and_leaves_nothing_behind() {
    let ceph = TestCeph::start().await;
    let objects = |prefix| ceph.run("rados -p vms ls").lines().filter(|name| name.starts_with(prefix)).count();
    let mut gateway = ceph.open(1).await;
    let write_at_end = DiskOp::Write { offset: SIZE, data: vec![7; BLOCK].into(), durable: true };
    let refused = perform(&mut gateway.replica, write_at_end.clone()).await;
    assert!(matches!(refused, Err(DiskError::OutOfRange { .. })));

    gateway.control.grow(2 * SIZE).await.unwrap();
    gateway.control.grow(SIZE).await.unwrap();
    assert_eq!(gateway.replica.refresh_size(), 2 * SIZE);
    perform(&mut gateway.replica, write_at_end).await.unwrap();
    assert_eq!(objects("rbd_data."), 1);

    perform(&mut gateway.replica, DiskOp::Trim { offset: 0, bytes: 2 * SIZE, durable: false }).await.unwrap();
    assert_eq!(objects("rbd_data."), 0);
    assert_eq!(pollux_disk::read(&mut gateway.replica, SIZE, 4096).await.unwrap(), [ReadSegment::Zeroes(4096)]);

    gateway.control.replace_sidecar(SidecarKind::UndoJournal, b"undo").await.unwrap();
    gateway.control.delete().await.unwrap();
    assert_eq!((ceph.run("rbd ls vms"), objects("pollux.")), (String::new(), 0));
    assert_eq!(ceph.try_open(1).await.err(), Some(RbdError::NoSuchImage));
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn sidecar_is_the_old_or_the_new_one_after_a_crash() {
    let ceph = TestCeph::start().await;
    let mut rng = fastrand::Rng::with_seed(2);
    let log = SidecarKind::ActivityLog;
    let mut gateway = ceph.open(1).await;
    assert_eq!(gateway.control.read_sidecar(log).await, Ok(None));

    let mut content = random_bytes(&mut rng, 9 << 20);
    gateway.control.replace_sidecar(log, &content).await.unwrap();
    let across_chunks = (4 << 20) - 3;
    gateway.control.write_sidecar(log, across_chunks, b"record").await.unwrap();
    content[across_chunks..][..6].copy_from_slice(b"record");
    gateway.control.write_sidecar(log, content.len() - 1, b"no").await.unwrap_err();

    for delay_ms in (0..200).step_by(25) {
        let length = rng.usize(8 << 20..30 << 20);
        let next = random_bytes(&mut rng, length);
        // Abandoning a request kills the worker, wherever it is.
        let delay = std::time::Duration::from_millis(delay_ms);
        let replaced = tokio::time::timeout(delay, gateway.control.replace_sidecar(log, &next)).await;

        gateway = ceph.open(1).await;
        let found = gateway.control.read_sidecar(log).await.unwrap().unwrap();
        assert!(found == next || (replaced.is_err() && found == content), "after {delay_ms} ms");
        content = found;
    }

    gateway.control.remove_sidecar(log).await.unwrap();
    assert_eq!(gateway.control.read_sidecar(log).await, Ok(None));
    assert!(!ceph.run("rados -p vms ls").contains(".log"));
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn image_in_a_full_pool_is_taken_over_read_and_emptied() {
    let ceph = TestCeph::start().await;
    let mut old = ceph.open(1).await;
    perform(&mut old.replica, DiskOp::Write { offset: 0, data: vec![b'A'; 8 << 20].into(), durable: true })
        .await
        .unwrap();
    old.control.release().await.unwrap();
    // An OSD raises each limit to the one before it.
    for limit in ["nearfull", "backfillfull", "full"] {
        ceph.run(&format!("ceph osd set-{limit}-ratio 0.001"));
    }
    let is_full = || ceph.run("ceph osd pool ls detail").split([' ', ',']).any(|flag| flag == "full");
    wait_until("the pool to be full", is_full).await;

    let _crashed = ceph.open(2).await;
    let mut gateway = ceph.open(3).await;

    assert_eq!(gateway.letter().await, 'A');
    let new_data = DiskOp::Write { offset: 12 << 20, data: vec![1; BLOCK].into(), durable: true };
    let refused = perform(&mut gateway.replica, new_data).await;
    assert!(matches!(refused, Err(DiskError::NoSpace { .. })), "{refused:?}");
    perform(&mut gateway.replica, DiskOp::Trim { offset: 0, bytes: SIZE, durable: false }).await.unwrap();
    assert!(!ceph.run("rados -p vms ls").contains("rbd_data"));
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn image_that_cannot_be_deleted_stays_whole() {
    let ceph = TestCeph::start().await;
    ceph.run(&format!("rbd snap create vms/{IMAGE}@kept"));
    let gateway = ceph.open(1).await;
    gateway.control.replace_sidecar(SidecarKind::ActivityLog, b"log").await.unwrap();

    gateway.control.delete().await.unwrap_err();

    let gateway = ceph.open(1).await;
    assert_eq!(gateway.control.read_sidecar(SidecarKind::ActivityLog).await, Ok(Some(b"log".to_vec())));
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn image_grows_while_nobody_takes_the_replies() {
    let ceph = TestCeph::start().await;
    let mut gateway = ceph.open(1).await;
    let bytes = 4 << 20;
    perform(&mut gateway.replica, DiskOp::Write { offset: 0, data: vec![1; bytes as usize].into(), durable: true })
        .await
        .unwrap();
    (0..16).for_each(|tag| gateway.replica.submit(DiskOpTag(tag), DiskOp::Read { offset: 0, bytes }));
    let _ = futures::poll!(poll_fn(|cx| gateway.replica.poll(cx, &mut Vec::new())));

    tokio::time::timeout(TIMEOUT, gateway.control.grow(2 * SIZE)).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "needs Ceph: deploy/test --all"]
async fn worker_does_not_inherit_the_exemption_from_the_oom_killer() {
    let ceph = TestCeph::start().await;
    let worker = ceph.worker().await;
    let oom_score =
        |pid: u32| fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap().trim().parse::<i32>().unwrap();
    assert_eq!(oom_score(worker.pid()), (oom_score(std::process::id()) + 500).min(1000));
}
