//! Creating a repository, making backups and reading them, also with stock restic.

use std::{fs, os::unix::fs::FileExt};

use pollux_repository::{CHUNK_BYTES, RecoveryKey, Repository, RepositoryError, StoreError};

use crate::fixture::*;

#[test]
#[ignore = "slow: deploy/test --all"]
fn stock_restic_checks_the_repository_and_restores_a_disk() {
    const SIZE: u64 = (1 << 30) + CHUNK_BYTES + 4096;
    let vault = Vault::new();
    let parts = [(0, random(1, CHUNK)), ((1 << 30) - CHUNK_BYTES, b"text".repeat((2 * CHUNK + 4096) / 4))];
    let mut writer = vault.repository.begin_backup().unwrap();
    writer.add_disk("root", SIZE, None).unwrap();
    writer.add_disk("web-tpm", 512, None).unwrap();
    writer.disk("web-tpm").unwrap().write_zeros(0..512).unwrap();
    writer.disk("root").unwrap().write_zeros(0..SIZE).unwrap();
    let expected = fs::File::create(vault.directory.path().join("expected")).unwrap();
    for (offset, data) in &parts {
        writer.disk("root").unwrap().write(*offset, data).unwrap();
        expected.write_all_at(data, *offset).unwrap();
    }
    let backup = commit(writer).unwrap();

    vault.run("restic check --read-data");
    vault.run("restic dump --host web latest /disks/root | tar -xO | cmp - expected");
    assert_eq!(vault.shell("restic dump latest /vm.toml").stdout, DEFINITION);

    let reader = vault.repository.open_backup(&backup).unwrap();
    assert_eq!(reader.disks().collect::<Vec<_>>(), [("root", SIZE), ("web-tpm", 512)]);
    assert_eq!(reader.disk("root").unwrap().data_ranges(), [0..CHUNK_BYTES, parts[1].0..SIZE]);
    assert_eq!(reader.definition().unwrap(), DEFINITION);
}

#[test]
fn increment_stores_only_the_changes_and_leaves_its_base_intact() {
    let vault = Vault::new();
    let first = random(1, 8 * CHUNK + 512);
    let full = vault.back_up(&first, None, &[]);
    let mut second = first.clone();
    second[3 * CHUNK] ^= 1;
    second.extend(random(2, CHUNK));

    let mut writer = vault.repository.begin_backup().unwrap();
    let needed = writer.add_disk("root", second.len() as u64, Some(&full)).unwrap();
    assert_eq!((needed.len(), &needed[0]), (1, &(8 * CHUNK_BYTES..second.len() as u64)), "the disk has grown");
    let increment = vault.back_up(&second, Some(&full), &chunks(3..4));

    assert!((2 * CHUNK_BYTES..3 * CHUNK_BYTES).contains(&increment.added_bytes), "{}", increment.added_bytes);
    assert_restores(&vault.repository, &full, &first);
    assert_restores(&vault.repository, &increment, &second);
    let listed = vault.repository.catalog().unwrap().backups;
    assert_eq!(listed.iter().map(|backup| &backup.metadata).collect::<Vec<_>>(), [&full.metadata, &increment.metadata]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn chunks_may_come_in_any_order_and_from_several_threads() {
    let vault = Vault::new();
    let disk = random(1, 40 * CHUNK);
    let mut writer = vault.repository.begin_backup().unwrap();
    writer.add_disk("root", disk.len() as u64, None).unwrap();
    let root = writer.disk("root").unwrap();
    root.write(0, &random(2, 2 * CHUNK)).unwrap();

    std::thread::scope(|scope| {
        for thread in 0..4 {
            let own = disk.chunks(CHUNK).enumerate().rev().skip(thread).step_by(4);
            scope.spawn(move || own.for_each(|(at, chunk)| root.write((at * CHUNK) as u64, chunk).unwrap()));
        }
    });
    assert_restores(&vault.repository, &commit(writer).unwrap(), &disk);
}

#[test]
fn backup_with_an_unwritten_chunk_is_not_listed() {
    let vault = Vault::new();
    let mut writer = vault.repository.begin_backup().unwrap();
    writer.add_disk("root", 3 * CHUNK_BYTES, None).unwrap();
    for name in ["root", "../etc", ""] {
        assert!(matches!(writer.add_disk(name, 512, None), Err(RepositoryError::InvalidDisk { .. })), "{name}");
    }
    let root = writer.disk("root").unwrap();
    root.write_zeros(0..2 * CHUNK_BYTES).unwrap();
    for (offset, bytes) in [(2 * CHUNK_BYTES, 512), (512, CHUNK), (3 * CHUNK_BYTES, CHUNK), (u64::MAX, CHUNK)] {
        assert!(matches!(root.write(offset, &vec![1; bytes]), Err(RepositoryError::InvalidDisk { .. })));
    }

    assert!(matches!(commit(writer), Err(RepositoryError::Incomplete { offset, .. }) if offset == 2 * CHUNK_BYTES));
    assert_eq!((vault.listed(), vault.files("locks")), (vec![], vec![]));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn backup_after_an_aborted_one_reuses_its_packs() {
    let vault = Vault::new();
    let disk = random(1, 34 * CHUNK);
    vault.write(&disk, None, &[]).abort().unwrap();
    assert_eq!(vault.listed(), []);

    let backup = vault.back_up(&disk, None, &[]);
    assert!(backup.added_bytes < 3 * CHUNK_BYTES, "{}", backup.added_bytes);
    assert_restores(&vault.repository, &backup, &disk);
}

#[test]
fn repository_opens_only_with_its_key() {
    let vault = Vault::new();
    let other = Vault::new();
    let from_paper = RecoveryKey::from_input(&vault.key.expose().to_lowercase().replace('-', " "));
    let (recovered, corrected) = Repository::recover(&vault.options, &from_paper).unwrap();
    assert_eq!(corrected, vault.key);
    let saved = serde_json::to_string(recovered.key()).unwrap();
    Repository::open(&vault.options, &serde_json::from_str(&saved).unwrap()).unwrap();

    assert!(matches!(Repository::recover(&vault.options, &other.key), Err(RepositoryError::WrongKey)));
    assert!(matches!(Repository::open(&vault.options, other.repository.key()), Err(RepositoryError::WrongKey)));
}

#[test]
fn wrong_locations_are_refused_and_left_alone() {
    let vault = Vault::new();
    vault.back_up(&random(1, 512), None, &[]);
    let create = |options| Repository::create(options, &vault.key).unwrap_err();
    assert!(matches!(create(&vault.options), RepositoryError::AlreadyExists));
    let missing = in_directory(&vault.root().join("typo"));
    assert!(matches!(create(&missing), RepositoryError::Store(StoreError::NoDirectory(_))));
    let empty = in_directory(&vault.root().join("locks"));
    assert!(matches!(Repository::recover(&empty, &vault.key), Err(RepositoryError::NoRepository)));

    fs::remove_file(vault.root().join("config")).unwrap();
    assert!(matches!(create(&vault.options), RepositoryError::ConfigMissing));
    assert_eq!(vault.files("keys").len(), 1);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn repository_can_be_shared_with_restic() {
    let mut vault = Vault::new();
    let disk = random(1, CHUNK);
    vault.key = RecoveryKey::from_input("a password of the user's choice");
    vault.run("rm -r vault; echo notes > notes; restic init; restic backup notes");
    vault.repository = Repository::recover(&vault.options, &vault.key).unwrap().0;
    let backup = vault.back_up(&disk, None, &[]);
    vault.repository.mark_proven(backup.metadata.id).unwrap();
    vault.repository.prune(std::time::Duration::ZERO).unwrap();

    vault.run("restic tag --add audited; restic prune; restic dump --path \"$PWD/notes\" latest /notes | cmp - notes");
    let [listed] = &vault.repository.catalog().unwrap().backups[..] else { panic!("only our backup is listed") };
    assert_eq!((&listed.metadata, listed.proven), (&backup.metadata, true));
    assert_restores(&vault.repository, listed, &disk);
}
