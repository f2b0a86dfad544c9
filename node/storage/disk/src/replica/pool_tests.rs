use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
};

use super::*;

const SIZE: u64 = 1 << 20;
const STEPS: [ReplicaCreateStep; 7] = [
    ReplicaCreateStep::Directory,
    ReplicaCreateStep::File,
    ReplicaCreateStep::Sized,
    ReplicaCreateStep::FileSynced,
    ReplicaCreateStep::Sidecars,
    ReplicaCreateStep::DirectorySynced,
    ReplicaCreateStep::Named,
];
const SIDECARS: &[(&str, &[u8])] = &[("log", b"what belongs to it")];

fn empty_pool() -> (tempfile::TempDir, Pool) {
    let directory = tempfile::tempdir().unwrap();
    let pool = Pool::open(directory.path()).unwrap();
    (directory, pool)
}

/// Creates a replica, and simulates a crash after `last`.
fn crash_after(pool: &Pool, last: ReplicaCreateStep) {
    let crashed = catch_unwind(AssertUnwindSafe(|| {
        pool.create_by_steps("v", (None, SIZE), SIDECARS, |step| {
            if step == last {
                std::panic::resume_unwind(Box::new(()))
            }
        })
    }));
    assert!(crashed.is_err(), "there is no step {last:?}");
}

fn names(pool: &Pool) -> Vec<String> {
    pool.list().unwrap().into_iter().map(|found| found.name).collect()
}

#[test]
fn replica_creation_is_crash_atomic() {
    for last in STEPS {
        let (directory, pool) = empty_pool();
        crash_after(&pool, last);

        let there = names(&pool);
        let expected: &[&str] = if last == ReplicaCreateStep::Named { &["v"] } else { &[] };
        assert_eq!(there, expected, "after {last:?}");
        assert_eq!(pool.sweep().unwrap(), usize::from(last != ReplicaCreateStep::Named));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), there.len(), "the rest is swept away");
        if let [name] = &there[..] {
            assert_eq!(fs::read(directory.path().join(name).join("log")).unwrap(), SIDECARS[0].1);
        }
    }
}

/// Negative control: a replica that is renamed too early is listed although incomplete.
#[test]
fn early_rename_exposes_a_partial_replica() {
    let (directory, pool) = empty_pool();
    crash_after(&pool, ReplicaCreateStep::FileSynced);
    fs::rename(directory.path().join(format!("{CREATING_PREFIX}v")), directory.path().join("v")).unwrap();

    assert_eq!((names(&pool), pool.sweep().unwrap()), (vec!["v".to_owned()], 0));
    assert!(!directory.path().join("v/log").exists(), "the control itself is broken");
}

#[test]
fn name_is_reusable_after_crashed_creation() {
    for last in STEPS.into_iter().filter(|step| *step != ReplicaCreateStep::Named) {
        let (directory, pool) = empty_pool();
        crash_after(&pool, last);

        pool.create("v", 2 * SIZE).unwrap();

        assert_eq!(fs::metadata(directory.path().join("v/data")).unwrap().len(), 2 * SIZE);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}

#[test]
fn rename_happens_after_all_syncs() {
    let (directory, pool) = empty_pool();
    let mut steps = Vec::new();
    pool.create_by_steps("v", (None, SIZE), SIDECARS, |step| {
        assert_eq!(directory.path().join("v").exists(), step == ReplicaCreateStep::Named);
        steps.push(step);
    })
    .unwrap();
    assert_eq!(steps, STEPS);
}

#[test]
fn partly_deleted_replica_is_cleaned_up() {
    let (directory, pool) = empty_pool();
    pool.create("v", SIZE).unwrap();
    fs::rename(directory.path().join("v"), directory.path().join(".gone.v")).unwrap();

    assert_eq!(names(&pool), [""; 0]);
    pool.create("v", SIZE).unwrap();
    pool.delete("v").unwrap();
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}
