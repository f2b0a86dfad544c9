//! Replicas on the file systems that pools have. Needs root, loop devices, e2fsprogs and xfsprogs.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::{Duration, Instant},
};

use crate::world::*;
use pollux_disk::{CreateError, EngineKind, GrowError, Operation, Pool, VOLUME_BYTES_MAX, perform};

#[test]
fn room_that_was_reserved_for_zeros_is_given_back_also_after_reopening() {
    for kind in ["ext4", "xfs"] {
        on(kind, move |path| {
            run(async {
                let pool = Pool::open(path).unwrap();
                pool.create("v", 64 * MIB).unwrap();
                let blocks = || fs::metadata(path.join("v/data")).unwrap().blocks();
                let empty = blocks();
                let mut disk = pool.open_replica("v", 64 * MIB, EngineKind::Best).await.unwrap();
                let (offset, bytes, durable) = (8 * MIB, 16 * MIB, true);
                let zeroes = Operation::WriteZeroes { offset, bytes, may_punch: false, fast_only: false, durable };
                perform(&mut disk, zeroes).await.unwrap();
                assert!(blocks() >= empty + bytes / 512, "{kind} reserves room");
                drop(disk);

                let mut disk = pool.open_replica("v", 64 * MIB, EngineKind::Best).await.unwrap();
                perform(&mut disk, Operation::Trim { offset, bytes, durable }).await.unwrap();

                assert!(blocks() <= empty + 8, "{kind}: {} blocks of {bytes} bytes are left", blocks() - empty);
            });
        });
    }
}

#[test]
fn blocks_that_copies_share_are_told_apart_from_their_own() {
    on("xfs", |path| {
        let pool = Pool::open(path).unwrap();
        pool.create("v", 64 * MIB).unwrap();
        let file = File::options().write(true).open(path.join("v/data")).unwrap();
        let write = |fill: u8, bytes: usize| {
            file.write_all_at(&vec![fill; bytes], 0).unwrap();
            file.sync_all().unwrap();
        };
        write(1, 8 << 20);
        let again = |names: &[&str]| {
            pool.counted_again(names.iter().copied(), Instant::now() + Duration::from_secs(60)).unwrap()
        };
        assert_eq!(again(&["v"]), 0);
        for copy in ["a", "b"] {
            pool.create_from(copy, (&pool.point_in_time("v").unwrap(), 64 * MIB), &[], &|| true).unwrap();
        }
        assert_eq!(again(&["v", "a", "b", "gone"]), 16 * MIB);
        // From here on the volume has a mebibyte of its own.
        write(2, 1 << 20);
        assert_eq!(again(&["v", "a", "b"]), 15 * MIB);
        assert_eq!(pool.counted_again(["v"], Instant::now()), None, "there is no time");
    });
}

#[test]
fn a_volume_is_no_larger_than_its_file_system_takes_a_file() {
    for (kind, max) in [("ext4", VOLUME_BYTES_MAX - 4096), ("xfs", VOLUME_BYTES_MAX)] {
        on(kind, move |path| {
            let pool = Pool::open(path).unwrap();
            assert_eq!(pool.usage().unwrap().file_max, max, "{kind}");
            pool.create("largest", max).unwrap();
            if max == VOLUME_BYTES_MAX {
                return;
            }

            let refused = pool.create("larger", VOLUME_BYTES_MAX).unwrap_err();
            assert!(matches!(refused, CreateError::TooLarge { .. }), "{refused:?}");
            assert!(refused.to_string().ends_with(&format!("takes files of up to {max} bytes")), "{refused}");
            let refused = pool.grow("largest", VOLUME_BYTES_MAX).unwrap_err();
            assert!(matches!(refused, GrowError::TooLarge { .. }), "{refused:?}");
        });
    }
}

#[test]
fn a_clone_has_the_content_of_its_moment_whatever_is_written_meanwhile() {
    const BLOCK: u64 = 4096;
    // The last step is a short one.
    const SIZE: u64 = 16 * MIB + BLOCK;
    on("xfs", |path| {
        let pool = Pool::open(path).unwrap();
        pool.create("v", SIZE).unwrap();
        let read = |name: &str| fs::read(path.join(name).join("data")).unwrap();
        let behind_its_back = File::options().write(true).open(path.join("v/data")).unwrap();
        (0..SIZE).step_by(8192).for_each(|offset| behind_its_back.write_all_at(&[1; 4096], offset).unwrap());
        behind_its_back.sync_all().unwrap();
        run(async {
            let mut disk = pool.open_replica("v", SIZE, EngineKind::Best).await.unwrap();
            let mut change = async |step: u64| {
                let offset = step * 7_919 % (SIZE / BLOCK - 20) * BLOCK;
                let operation = match step % 3 {
                    0 => Operation::Trim { offset, bytes: 20 * BLOCK, durable: false },
                    _ => Operation::Write { offset, data: step.to_le_bytes().repeat(1024).into(), durable: false },
                };
                perform(&mut disk, operation).await.unwrap();
            };
            let finish = |name: &'static str, point: std::sync::Arc<_>, wanted: bool| {
                let pool = pool.clone();
                tokio::task::spawn_blocking(move || pool.create_from(name, (&point, SIZE), &[], &|| wanted))
            };
            let (first, at_first) = (pool.point_in_time("v").unwrap(), read("v"));
            for step in 0..20 {
                change(step).await;
            }
            let (second, at_second) = (Pool::open(path).unwrap().point_in_time("v").unwrap(), read("v"));
            let failed = pool.point_in_time("v").unwrap();
            finish("failed", failed.clone(), false).await.unwrap().unwrap_err();
            let finishing = [finish("first", first, true), finish("second", second, true)];
            for step in 20..300 {
                change(step).await;
            }
            for task in finishing {
                task.await.unwrap().unwrap();
            }
            assert!(read("first") == at_first && read("second") == at_second && read("v") != at_second);
            finish("failed", failed, true).await.unwrap().expect_err("it has missed writes");

            // Negative control: a write that does not wait for the clone.
            let (control, before) = (pool.point_in_time("v").unwrap(), read("v"));
            behind_its_back.write_all_at(&[0xee; 4096], 0).unwrap();
            finish("control", control, true).await.unwrap().unwrap();
            assert!(read("control") != before);
        });
    });
}
