//! Sidecar files next to a replica's data.

use std::{fs, os::unix::fs::FileExt as _};

use crate::fixture::*;
use pollux_disk::*;

#[test]
fn sidecar_updates_and_replacements_persist() {
    run(async {
        let fixture = TestPool::new();
        fixture.pool.create_with("v", MIB, &[("log", b"first")]).unwrap();
        let replica = fixture.pool.open_replica("v", MIB, IoEngineKind::Threads).await.unwrap();
        let sidecars = replica.sidecars();
        let (file, bytes) = sidecars.read("log", 100).unwrap().unwrap();
        assert_eq!(bytes, b"first");
        assert!(sidecars.read("other", 100).unwrap().is_none());
        let error = sidecars.read("log", 4).unwrap_err();
        assert!(error.to_string().contains("more than 4 bytes"), "{error}");

        file.write_all_at(b"F", 0).unwrap();
        assert_eq!(sidecars.read("log", 100).unwrap().unwrap().1, b"First");
        // Left over from a crash during an earlier replacement.
        fs::write(fixture.path("v/log.unfinished"), b"half").unwrap();
        sidecars.replace("log", b"second").unwrap().write_all_at(b"S", 0).unwrap();
        assert_eq!(sidecars.read("log", 100).unwrap().unwrap().1, b"Second");
        assert!(!fixture.path("v/log.unfinished").exists());

        drop((replica, sidecars));
        let replica = fixture.pool.open_replica("v", MIB, IoEngineKind::Threads).await.unwrap();
        assert_eq!(replica.sidecars().read("log", 100).unwrap().unwrap().1, b"Second");
    });
}

#[test]
fn sidecar_handle_keeps_the_replica_locked() {
    run(async {
        let fixture = TestPool::new();
        let replica = fixture.replica(MIB, IoEngineKind::Threads).await;
        let sidecars = replica.sidecars();
        drop(replica);
        let busy = fixture.pool.open_replica("v", MIB, IoEngineKind::Threads).await.unwrap_err();
        assert!(matches!(busy, ReplicaOpenError::Busy { .. }), "{busy}");

        sidecars.mark_failed("its log is damaged").unwrap();
        drop(sidecars);
        let failed = fixture.pool.open_replica("v", MIB, IoEngineKind::Threads).await.unwrap_err();
        let ReplicaOpenError::Failed { reason, .. } = failed else { panic!("{failed}") };
        assert_eq!(reason, "its log is damaged");
    });
}

#[test]
fn linked_sidecar_files_are_rejected() {
    run(async {
        let fixture = TestPool::new();
        let replica = fixture.replica(MIB, IoEngineKind::Threads).await;
        let sidecars = replica.sidecars();
        fs::write(fixture.path("elsewhere"), b"secret").unwrap();
        std::os::unix::fs::symlink(fixture.path("elsewhere"), fixture.path("v/link")).unwrap();
        fs::hard_link(fixture.path("elsewhere"), fixture.path("v/second-name")).unwrap();
        for name in ["link", "second-name"] {
            let error = sidecars.read(name, 100).unwrap_err();
            assert!(!error.to_string().is_empty(), "{name}: {error}");
        }
    });
}
