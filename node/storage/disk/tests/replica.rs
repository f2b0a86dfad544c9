//! Replicas on real files with each engine, and pool management.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, symlink},
    task::Poll,
};

use crate::fixture::*;
use pollux_disk::*;
use proptest::{prelude::*, strategy::ValueTree as _, test_runner::TestRunner};

async fn read(disk: &mut Replica, offset: u64, bytes: u32) -> Vec<u8> {
    ReadSegment::concat(&pollux_disk::read(disk, offset, bytes).await.unwrap())
}

async fn write(disk: &mut Replica, offset: u64, data: &[u8], durable: bool) -> Result<DiskOpOutput, DiskError> {
    perform(disk, DiskOp::Write { offset, data: data.to_vec().into(), durable }).await
}

async fn extents(disk: &mut Replica) -> Vec<DataOrHoleExtent> {
    let bytes = disk.size();
    let outcome = perform(disk, DiskOp::BlockStatus { offset: 0, bytes, extents_max: 1000 }).await.unwrap();
    let DiskOpOutput::Extents(extents) = outcome else { panic!("{outcome:?}") };
    extents
}

/// Waits for `count` completions.
async fn completions(disk: &mut Replica, count: usize) -> Vec<DiskOpCompletion> {
    let mut done = Vec::new();
    while done.len() < count {
        std::future::poll_fn(|cx| disk.poll(cx, &mut done)).await;
    }
    done
}

#[test]
fn written_data_survives_reopen() {
    with_each_engine(64 * MIB, async |fixture, mut disk, kind| {
        let data = pattern(MIB, 251);
        write(&mut disk, 512, &data, false).await.unwrap();
        assert_eq!(read(&mut disk, 512, 1 << 20).await, data);
        perform(&mut disk, DiskOp::Flush).await.unwrap();
        drop(disk);

        let mut disk = fixture.pool.open_replica("v", 64 * MIB, kind).await.unwrap();

        assert_eq!(read(&mut disk, 512, 1 << 20).await, data);
        assert_eq!(read(&mut disk, 63 * MIB, 1 << 20).await, vec![0; 1 << 20]);
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn largest_and_smallest_transfers_succeed() {
    with_each_engine(64 * MIB, async |_, mut disk, _| {
        let data = pattern(u64::from(TRANSFER_BYTES_MAX), 253);
        write(&mut disk, 4096, &data, true).await.unwrap();
        write(&mut disk, 64 * MIB - 512, &[7; 512], true).await.unwrap();

        assert!(read(&mut disk, 4096, TRANSFER_BYTES_MAX).await == data);
        assert_eq!(read(&mut disk, 64 * MIB - 512, 512).await, [7; 512]);
    });
}

#[test]
fn uncached_data_is_read_correctly() {
    with_each_engine(64 * MIB, async |fixture, mut disk, _| {
        let data = pattern(4 * MIB, 241);
        write(&mut disk, 0, &data, true).await.unwrap();
        let file = fs::File::open(fixture.path("v/data")).unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();

        for tag in 0..64 {
            disk.submit(DiskOpTag(tag), DiskOp::Read { offset: tag * 65536, bytes: 65536 });
        }

        for DiskOpCompletion { tag, result } in completions(&mut disk, 64).await {
            let DiskOpOutput::Read(pieces) = result.unwrap() else { panic!("a read returns data") };
            let at = usize::try_from(tag.0).unwrap() * 65536;
            assert!(ReadSegment::concat(&pieces) == data[at..at + 65536]);
        }
    });
}

#[test]
fn zeros_never_become_data() {
    with_each_engine(64 * MIB, async |fixture, mut disk, kind| {
        let blocks = || fs::metadata(fixture.path("v/data")).unwrap().blocks();
        let empty = blocks();

        // Every kind of zeroing over a hole.
        write(&mut disk, 0, &vec![0; 1 << 20], true).await.unwrap();
        let zeroes = DiskOp::WriteZeroes { offset: MIB, bytes: MIB, may_punch: true, fast_only: false, durable: true };
        perform(&mut disk, zeroes.clone()).await.unwrap();
        perform(&mut disk, DiskOp::Trim { offset: MIB, bytes: MIB, durable: true }).await.unwrap();
        assert_eq!(blocks(), empty);

        // Zeros over data deallocate it.
        write(&mut disk, MIB, &vec![1; 1 << 20], true).await.unwrap();
        assert!(blocks() >= empty + 2048);
        write(&mut disk, MIB, &vec![0; 1 << 20], true).await.unwrap();
        assert_eq!(blocks(), empty);
        assert_eq!(extents(&mut disk).await, [DataOrHoleExtent { bytes: 64 * MIB, data: false }]);

        // Zeros between data stay holes.
        let mixed = [vec![1; 8192], vec![0; 8192], vec![2; 4096]].concat();
        write(&mut disk, 0, &mixed, true).await.unwrap();
        assert_eq!(blocks(), empty + 24);
        assert_eq!(read(&mut disk, 0, 20480).await, mixed);
        let data = |bytes| DataOrHoleExtent { bytes, data: true };
        let hole = |bytes| DataOrHoleExtent { bytes, data: false };
        assert_eq!(extents(&mut disk).await, [data(8192), hole(8192), data(4096), hole(64 * MIB - 20480)]);
        drop(disk);

        // The file system agrees.
        let mut disk = fixture.pool.open_replica("v", 64 * MIB, kind).await.unwrap();
        assert_eq!(extents(&mut disk).await, [data(8192), hole(8192), data(4096), hole(64 * MIB - 20480)]);
        // Without hole punching, the space is allocated.
        let kept = DiskOp::WriteZeroes { offset: MIB, bytes: MIB, may_punch: false, fast_only: false, durable: true };
        perform(&mut disk, kept).await.unwrap();
        assert!(blocks() >= empty + 2048);
        assert_eq!(read(&mut disk, MIB, 1 << 20).await, vec![0; 1 << 20]);
    });
}

/// A trivial reference disk.
struct ModelDisk(Vec<u8>);

#[derive(Debug, Clone)]
enum DiskModelTestAction {
    Write { sector: u64, pattern: Vec<(u16, u8)>, durable: bool },
    Zeroes { sector: u64, sectors: u64, may_punch: bool },
    Trim { sector: u64, sectors: u64 },
    Read { sector: u64, sectors: u32 },
    Flush,
    Reopen,
}

const SMALL: u64 = 2 * MIB;

fn any_actions() -> impl Strategy<Value = Vec<DiskModelTestAction>> {
    let sector = 0..SMALL / 512;
    // Runs of identical bytes: zeros half of the time, with lengths around the thresholds.
    let run = (prop_oneof![Just(8u16), Just(1), Just(128), 1u16..200], prop_oneof![Just(0u8), 0u8..3]);
    let action = prop_oneof![
        5 => (sector.clone(), prop::collection::vec(run, 1..6), prop::bool::weighted(0.1))
            .prop_map(|(sector, pattern, durable)| DiskModelTestAction::Write { sector, pattern, durable }),
        2 => (sector.clone(), 1..600u64, any::<bool>())
            .prop_map(|(sector, sectors, may_punch)| DiskModelTestAction::Zeroes { sector, sectors, may_punch }),
        1 => (sector.clone(), 1..600u64).prop_map(|(sector, sectors)| DiskModelTestAction::Trim { sector, sectors }),
        3 => (sector, 1..600u32).prop_map(|(sector, sectors)| DiskModelTestAction::Read { sector, sectors }),
        1 => Just(DiskModelTestAction::Flush),
        1 => Just(DiskModelTestAction::Reopen),
    ];
    prop::collection::vec(action, 1..60)
}

#[test]
fn replica_matches_a_model_disk() {
    let mut runner = TestRunner::deterministic();
    for number in 0..40 {
        let scenario = any_actions().new_tree(&mut runner).unwrap().current();
        with_each_engine(SMALL, async |fixture, mut disk, kind| {
            let mut model = ModelDisk(vec![0; usize::try_from(SMALL).unwrap()]);
            for action in &scenario {
                if matches!(action, DiskModelTestAction::Reopen) {
                    drop(disk);
                    disk = fixture.pool.open_replica("v", SMALL, kind).await.unwrap();
                } else {
                    play(&mut disk, &mut model, action.clone()).await;
                }
            }
            let whole = read(&mut disk, 0, u32::try_from(SMALL).unwrap()).await;
            assert!(whole == model.0, "scenario {number} with {kind:?}");
            drop(disk);
            assert!(fs::read(fixture.path("v/data")).unwrap() == model.0, "scenario {number} with {kind:?}");
        });
    }
}

async fn play(disk: &mut Replica, model: &mut ModelDisk, action: DiskModelTestAction) {
    let range = |sector: u64, bytes: u64| {
        let start = sector * 512;
        let end = (sector * 512 + bytes).min(SMALL);
        usize::try_from(start).unwrap()..usize::try_from(end).unwrap()
    };
    match action {
        DiskModelTestAction::Write { sector, pattern, durable } => {
            let mut data = Vec::new();
            for (sectors, byte) in pattern {
                data.resize(data.len() + usize::from(sectors) * 512, byte);
            }
            let range = range(sector, data.len() as u64);
            data.truncate(range.len());
            write(disk, sector * 512, &data, durable).await.unwrap();
            model.0[range].copy_from_slice(&data);
        }
        DiskModelTestAction::Zeroes { sector, sectors, may_punch } => {
            let range = range(sector, sectors * 512);
            let bytes = range.len() as u64;
            let offset = sector * 512;
            let fast_only = false;
            let durable = false;
            perform(disk, DiskOp::WriteZeroes { offset, bytes, may_punch, fast_only, durable }).await.unwrap();
            model.0[range].fill(0);
        }
        DiskModelTestAction::Trim { sector, sectors } => {
            let range = range(sector, sectors * 512);
            let bytes = range.len() as u64;
            perform(disk, DiskOp::Trim { offset: sector * 512, bytes, durable: false }).await.unwrap();
            let start = range.start.next_multiple_of(4096);
            let end = range.end / 4096 * 4096;
            if start < end {
                model.0[start..end].fill(0);
            }
        }
        DiskModelTestAction::Read { sector, sectors } => {
            let range = range(sector, u64::from(sectors) * 512);
            let bytes = u32::try_from(range.len()).unwrap();
            assert!(read(disk, sector * 512, bytes).await == model.0[range]);
        }
        DiskModelTestAction::Flush => drop(perform(disk, DiskOp::Flush).await.unwrap()),
        DiskModelTestAction::Reopen => unreachable!("done elsewhere"),
    }
}

#[test]
fn concurrent_operations_complete_exactly_once() {
    with_each_engine(64 * MIB, async |_, mut disk, _| {
        // More than an engine's queue holds.
        for tag in 0..1000 {
            let data = vec![u8::try_from(tag % 250 + 1).unwrap(); 4096].into();
            disk.submit(DiskOpTag(tag), DiskOp::Write { offset: tag * 4096, data, durable: tag % 10 == 0 });
        }
        disk.submit(DiskOpTag(1000), DiskOp::Flush);
        let done = completions(&mut disk, 1001).await;
        let mut tags: Vec<u64> = done.into_iter().map(|done| done.result.map(|_| done.tag.0).unwrap()).collect();
        tags.sort_unstable();
        assert!(tags.into_iter().eq(0..1001));
        assert_eq!(read(&mut disk, 999 * 4096, 4096).await, [250; 4096]);
    });
}

#[test]
fn full_pool_rejects_writes_keeps_data_and_recovers() {
    for kind in ENGINES {
        with_tmpfs(4 * MIB, move |path| {
            run(async {
                let pool = Pool::open(path).unwrap();
                pool.create("v", 64 * MIB).unwrap();
                let mut disk = pool.open_replica("v", 64 * MIB, kind).await.unwrap();
                let mut taken = Vec::new();
                let refused = loop {
                    let offset = taken.len() as u64 * 65536;
                    match write(&mut disk, offset, &[7; 65536], true).await {
                        Ok(_) => taken.push(offset),
                        Err(error) => break error,
                    }
                    assert!(taken.len() < 100, "the pool never gets full");
                };
                assert!(matches!(refused, DiskError::NoSpace { .. }), "{refused}");
                assert!(refused.to_string().contains("the pool is full"), "{refused}");

                // All acknowledged data is intact; reads and trims still work.
                for offset in &taken {
                    assert_eq!(read(&mut disk, *offset, 65536).await, [7; 65536]);
                }
                perform(&mut disk, DiskOp::Flush).await.unwrap();
                perform(&mut disk, DiskOp::Trim { offset: 0, bytes: MIB, durable: true }).await.unwrap();
                write(&mut disk, taken.len() as u64 * 65536, &[8; 65536], true).await.unwrap();
                assert_eq!(read(&mut disk, MIB, 65536).await, [7; 65536]);
            });
        });
    }
}

#[test]
fn exclusive_lock_lasts_until_the_last_write() {
    with_each_engine(64 * MIB, async |fixture, mut disk, kind| {
        let again = fixture.pool.open_replica("v", 64 * MIB, kind).await;
        assert!(matches!(again, Err(ReplicaOpenError::Busy { .. })), "{again:?}");
        assert!(matches!(fixture.pool.delete("v"), Err(ReplicaDeleteError::Open(ReplicaOpenError::Busy { .. }))));
        // It may grow meanwhile, and its user finds that out.
        fixture.pool.grow("v", 65 * MIB).unwrap();
        assert_eq!((disk.size(), disk.refresh_size(), disk.size()), (64 * MIB, 65 * MIB, 65 * MIB));
        assert!(read(&mut disk, 64 * MIB, 4096).await == vec![0; 4096]);

        // Dropped with writes in flight: none may land after the next open.
        for tag in 0..16 {
            let data = vec![9; 1 << 20].into();
            disk.submit(DiskOpTag(tag), DiskOp::Write { offset: tag * MIB, data, durable: false });
        }
        let mut done = Vec::new();
        let started = std::future::poll_fn(|cx| Poll::Ready(disk.poll(cx, &mut done)));
        let _ = started.await;
        drop(disk);

        let mut next = loop {
            match fixture.pool.open_replica("v", 65 * MIB, kind).await {
                Ok(disk) => break disk,
                Err(ReplicaOpenError::Busy { .. }) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        };
        let before = read(&mut next, 0, 16 << 20).await;
        yield_repeatedly(100).await;
        assert!(read(&mut next, 0, 16 << 20).await == before, "a write landed after the lock was free");
    });
}

#[test]
fn closed_replica_grows_but_never_shrinks() {
    let fixture = TestPool::new();
    fixture.pool.create("v", MIB).unwrap();
    fixture.pool.grow("v", 2 * MIB).unwrap();
    fixture.pool.grow("v", 2 * MIB).unwrap();
    assert_eq!(fs::metadata(fixture.path("v/data")).unwrap().len(), 2 * MIB);
    for to in [MIB, 2 * MIB + 512, VOLUME_BYTES_MAX + 4096] {
        assert!(matches!(fixture.pool.grow("v", to), Err(ReplicaGrowError::BadSize { .. })), "{to}");
    }
    let wrong = run(fixture.pool.open_replica("v", MIB, IoEngineKind::Best)).unwrap_err();
    assert!(matches!(wrong, ReplicaOpenError::WrongSize { found, .. } if found == 2 * MIB), "{wrong}");
}

#[test]
fn invalid_pool_entries_are_not_opened() {
    let fixture = TestPool::new();
    let open = |name: &str| run(fixture.pool.open_replica(name, MIB, IoEngineKind::Best)).unwrap_err();
    for name in ["", ".", "..", "../v", "a/b", ".new.v", "absent"] {
        assert!(matches!(open(name), ReplicaOpenError::NotFound { .. }), "{name:?}");
    }

    for name in ["empty", "linked-data", "hard", "directory/data", "pipe", "odd"] {
        fs::create_dir_all(fixture.path(name)).unwrap();
    }
    fs::write(fixture.path("file"), "").unwrap();
    fixture.pool.create("real", MIB).unwrap();
    symlink(fixture.path("real"), fixture.path("link")).unwrap();
    symlink(fixture.path("real/data"), fixture.path("linked-data/data")).unwrap();
    fs::hard_link(fixture.path("real/data"), fixture.path("hard/data")).unwrap();
    nix::unistd::mkfifo(&fixture.path("pipe/data"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    fs::write(fixture.path("odd/data"), "odd").unwrap();
    for name in ["empty", "file", "link", "linked-data", "hard", "directory", "pipe", "odd"] {
        let error = open(name);
        assert!(matches!(error, ReplicaOpenError::NotAReplica { .. }), "{name}: {error:?}");
    }
    let link = fixture.path("to-the-pool");
    symlink(fixture.directory.path(), &link).unwrap();
    assert!(matches!(Pool::open(&link), Err(PoolDirectoryError::NoDirectory { .. })));
    assert!(matches!(Pool::open(&fixture.path("file")), Err(PoolDirectoryError::NoDirectory { .. })));
}

#[test]
fn failed_replica_is_reported_and_deletable() {
    let fixture = TestPool::new();
    fixture.pool.create("v", MIB).unwrap();
    fs::write(fixture.path("v/failed"), "syncing failed: EIO").unwrap();

    let error = run(fixture.pool.open_replica("v", MIB, IoEngineKind::Best)).unwrap_err();
    assert!(matches!(&error, ReplicaOpenError::Failed { reason, .. } if reason.contains("EIO")), "{error}");

    assert_eq!(fixture.pool.list().unwrap()[0].failed.as_deref(), Some("syncing failed: EIO"));
    fixture.pool.delete("v").unwrap();
    assert_eq!(fixture.pool.list().unwrap(), []);
}

#[test]
fn pool_lists_replicas_and_usage() {
    let fixture = TestPool::new();
    fixture.pool.create("b", 2 * MIB).unwrap();
    fixture.pool.create("a", MIB).unwrap();
    fs::write(fixture.path("a/data"), vec![1; 1 << 20]).unwrap();
    fs::create_dir(fixture.path(".new.c")).unwrap();
    fs::write(fixture.path("lost"), "").unwrap();

    let found = fixture.pool.list().unwrap();

    assert_eq!(
        found.iter().map(|replica| (replica.name.as_str(), replica.size)).collect::<Vec<_>>(),
        [("a", MIB), ("b", 2 * MIB)]
    );
    assert!(found[0].allocated >= MIB && found[1].allocated < MIB, "{found:?}");
    let usage = fixture.pool.usage().unwrap();
    assert!(usage.free > 0 && usage.free <= usage.capacity, "{usage:?}");
}

#[test]
fn invalid_names_and_sizes_create_nothing() {
    let fixture = TestPool::new();
    for name in ["", ".", "a/b", ".hidden", "white space", &"x".repeat(101)] {
        assert!(matches!(fixture.pool.create(name, MIB), Err(ReplicaCreateError::BadName { .. })), "{name:?}");
    }
    for size in [0, 512, MIB + 1, VOLUME_BYTES_MAX + 4096, u64::MAX] {
        assert!(matches!(fixture.pool.create("v", size), Err(ReplicaCreateError::BadSize { .. })), "{size}");
    }
    fixture.pool.create("v", MIB).unwrap();
    assert!(matches!(fixture.pool.create("v", MIB), Err(ReplicaCreateError::Exists { .. })));
    assert_eq!(fs::read_dir(fixture.directory.path()).unwrap().count(), 1);
}
