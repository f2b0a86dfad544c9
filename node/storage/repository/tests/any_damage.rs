//! Random damage to a pack, an index file or a snapshot: the verification names exactly the backups that are lost.
//!
//! The key file, `config` and missing snapshots need the cluster, and are in its tests (`backup_any_damage.rs`).

use std::fs;

use pollux_repository::{Backup, BackupId, Repository};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::fixture::*;

const CASES: usize = 16;

/// The backups that are listed but do not restore. Those that restore must have their content.
fn unrestorable(repository: &Repository, made: &[(Backup, Vec<u8>)]) -> Vec<BackupId> {
    let mut lost = Vec::new();
    for listed in repository.catalog().unwrap().backups {
        let (_, disk) = made.iter().find(|(backup, _)| backup.metadata.id == listed.metadata.id).unwrap();
        let definition = repository.open_backup(&listed).and_then(|reader| reader.definition());
        match (definition, restore(repository, &listed)) {
            (Ok(definition), Ok(restored)) => assert!(definition == DEFINITION && restored == *disk, "it differs"),
            _ => lost.push(listed.metadata.id),
        }
    }
    lost
}

#[test]
fn verification_names_exactly_the_backups_that_do_not_restore() {
    let seed = std::env::var("POLLUX_DAMAGE_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let vault = Vault::new();
    // Chunks that compress, so that headers and trees get their share of the damage.
    let chunk = |seed: u64| random(seed, 256).repeat(CHUNK / 256);
    let disks = [[chunk(1), chunk(2)].concat(), [chunk(1), chunk(3)].concat(), random(4, 512)];
    let made = disks.map(|disk| (vault.back_up(&disk, None, &[]), disk));
    let mut files = [vault.files("data"), vault.files("index"), vault.files("snapshots")].concat();
    // Their names are random, so a seed picks them by their age.
    files.sort_by_key(|file| fs::metadata(file).unwrap().modified().unwrap());
    vault.run("cp -a vault intact");

    for case in 0..CASES {
        vault.run("rm -r vault; cp -a intact vault");
        let file = files.choose(&mut rng).unwrap();
        let at = rng.random_range(0..fs::metadata(file).unwrap().len());
        let damage = rng.random_range(0..if vault.relative(file).starts_with("snapshots") { 2 } else { 3 });
        match damage {
            0 => flip_bit(file, at),
            1 => fs::File::options().write(true).open(file).unwrap().set_len(at).unwrap(),
            _ => fs::remove_file(file).unwrap(),
        }
        let case = format!("seed {seed}, case {case}: damage {damage} at byte {at} of {}", vault.relative(file));
        let repository = vault.uncached();

        let read_only = repository.verify_read_only(100).unwrap();
        assert!(!read_only.damaged_files.is_empty(), "{case}");
        assert_eq!(read_only.damaged_backups, unrestorable(&repository, &made), "{case}");

        let repairing = repository.verify(100).unwrap();
        assert!(!repairing.damaged_files.is_empty(), "{case}");
        assert_eq!(repairing.damaged_backups, unrestorable(&repository, &made), "{case}");
    }
}
