//! Damaged and missing files.

use std::{fs, time::Duration};

use pollux_repository::{CHUNK_BYTES, Repository, RepositoryError, StoreError};

use crate::fixture::*;

#[test]
fn damaged_pack_costs_one_chunk_and_the_next_backup_repairs_it() {
    let (vault, disk) = (Vault::new(), random(1, 4 * CHUNK));
    let backup = vault.back_up(&disk, None, &[]);
    let unaffected = vault.back_up(&disk[..CHUNK], None, &[]);
    let pack = vault.files("data").remove(0);
    flip_bit(&pack, CHUNK_BYTES * 5 / 2);
    assert!(matches!(restore(&vault.repository, &backup), Err(RepositoryError::Store(StoreError::Damaged { .. }))));
    let before_verify = vault.back_up(&disk, Some(&backup), &[]);
    assert!(restore(&vault.repository, &before_verify).is_err(), "an increment inherits undetected damage");

    let report = vault.repository.verify(100).unwrap();
    assert_eq!(report.damaged_files, [pack.strip_prefix(vault.root()).unwrap().to_str().unwrap()]);
    assert_eq!(report.damaged_backups, [backup.metadata.id, before_verify.metadata.id]);
    assert_restores(&vault.repository, &unaffected, &disk[..CHUNK]);
    assert_eq!(vault.repository.open_backup(&backup).unwrap().disk("root").unwrap().lost_ranges(), chunks(2..3));
    assert!(matches!(vault.repository.prune(Duration::ZERO), Err(RepositoryError::Inconsistent(_))));

    assert!(vault.back_up(&disk, Some(&backup), &[]).added_bytes < 2 * CHUNK_BYTES);
    assert_restores(&vault.repository, &backup, &disk);
    assert_eq!(vault.repository.verify(100).unwrap().damaged_backups, []);
    vault.run("restic check --read-data");
}

#[test]
fn missing_and_truncated_packs_are_found_without_reading_data() {
    let (vault, disks) = (Vault::new(), [1, 2, 3].map(|chunks| random(chunks as u64, chunks * CHUNK)));
    let backups = disks.each_ref().map(|disk| vault.back_up(disk, None, &[]));
    let packs = vault.files("data");
    fs::remove_file(&packs[0]).unwrap();
    fs::File::options().write(true).open(&packs[1]).unwrap().set_len(CHUNK_BYTES).unwrap();

    let report = vault.repository.verify(0).unwrap();
    assert_eq!(report.damaged_backups, [backups[1].metadata.id, backups[2].metadata.id]);
    assert_restores(&vault.repository, &backups[0], &disks[0]);
}

#[test]
fn backup_on_a_base_with_damaged_trees_is_whole() {
    let (vault, disk) = (Vault::new(), random(1, CHUNK));
    let base = vault.back_up(&disk, None, &[]);
    flip_bit(&vault.files("data")[1], 20);

    // Its trees would be the same as the damaged ones.
    let backup = vault.back_up(&disk, Some(&base), &[]);
    assert_restores(&vault.repository, &backup, &disk);
    assert_restores(&vault.repository, &base, &disk);
}

#[test]
fn damaged_index_is_rebuilt_and_damaged_snapshot_hides_no_other() {
    let (vault, disk) = (Vault::new(), random(1, CHUNK));
    vault.back_up(&disk, None, &[]);
    let snapshot = vault.files("snapshots").remove(0);
    flip_bit(&snapshot, 20);
    let index = vault.files("index").remove(0);
    let backup = vault.back_up(&disk, None, &[]);
    flip_bit(&index, 20);
    let uncached = Repository::open(&in_directory(&vault.root()), vault.repository.key()).unwrap();
    assert!(restore(&uncached, &backup).unwrap_err().is_damage());

    let report = vault.repository.verify(0).unwrap();
    assert_eq!((report.damaged_files.len(), report.damaged_backups), (2, vec![]));
    assert_eq!(uncached.catalog().unwrap().backups.len(), 1);
    assert_restores(&uncached, &backup, &disk);

    assert!(uncached.prune(Duration::ZERO).unwrap_err().is_damage());
    std::fs::remove_file(snapshot).unwrap();
    uncached.prune(Duration::ZERO).unwrap();
    assert_eq!(vault.listed(), [backup.metadata.id]);
}

#[test]
fn lost_index_is_rebuilt_from_the_intact_packs_only() {
    let (vault, disks) = (Vault::new(), [1, 2, 3].map(|chunks| random(chunks as u64, chunks * CHUNK)));
    let backups = disks.each_ref().map(|disk| vault.back_up(disk, None, &[]));
    let packs = vault.files("data");
    flip_bit(&packs[0], 20);
    fs::write(&packs[1], "").unwrap();
    vault.run("rm vault/index/*");

    let report = vault.repository.verify(0).unwrap();
    assert_eq!(report.damaged_backups, [backups[1].metadata.id, backups[2].metadata.id]);
    assert_restores(&vault.repository, &backups[0], &disks[0]);
}

#[test]
fn torn_cache_is_ignored() {
    let (vault, disk) = (Vault::new(), random(1, CHUNK));
    let backup = vault.back_up(&disk, None, &[]);
    vault.repository.verify(0).unwrap();
    let copies = [vault.files("../cache/index"), vault.files("../cache/snapshots")].concat();
    assert_eq!(copies.len(), 2);
    copies.iter().for_each(|copy| flip_bit(copy, 20));

    assert_eq!(vault.listed(), [backup.metadata.id]);
    assert_restores(&vault.repository, &backup, &disk);
}

#[test]
fn malformed_key_files_are_skipped() {
    let vault = Vault::new();
    let real = vault.files("keys").remove(0);
    for (field, value) in [("N", 0_u32), ("N", 1 << 31), ("r", u32::MAX), ("p", 1 << 20)] {
        let mut key: serde_json::Value = serde_json::from_slice(&fs::read(&real).unwrap()).unwrap();
        key[field] = value.into();
        fs::write(vault.directory.path().join("key"), key.to_string()).unwrap();
        vault.run("mv key vault/keys/$(sha256sum key | cut -c -64)");
    }
    Repository::recover(&vault.options, &vault.key).unwrap();

    flip_bit(&real, 20);
    assert!(Repository::recover(&vault.options, &vault.key).unwrap_err().is_damage());
}
