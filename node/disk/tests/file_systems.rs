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
            pool.copy_with(copy, "v", 64 * MIB, &[]).unwrap();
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
