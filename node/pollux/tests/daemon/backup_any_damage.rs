//! Whichever one file of a repository is damaged, cut or removed: `repo verify --read 100` reports it, or every backup
//! restores to the byte in a new cluster. `POLLUX_DAMAGE_SEED` chooses other bytes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    backups::MIB,
    harness::{CliOutput, TestCluster, shell, wait_until},
};

#[derive(Debug, Clone, Copy)]
enum Damage {
    FlipBit,
    Truncate,
    Remove,
}

/// A backup, with the content of each of its volumes after a restore as VM `copy`.
struct MadeBackup {
    id: String,
    volumes: Vec<(&'static str, Vec<u8>)>,
}

/// The repository, the cluster that made it, and one that has only its recovery sheet.
struct Site {
    old: TestCluster,
    new: TestCluster,
    vault: PathBuf,
    sheet: PathBuf,
    backups: Vec<MadeBackup>,
}

impl Site {
    /// Two backups that share one disk.
    fn new() -> Self {
        let old = TestCluster::with_pool();
        let root = old.vm_with_disk("web", "");
        let (vault, sheet) = old.add_vault("");
        let back_up = || old.json("backup create web")["backup"].as_str().unwrap().to_owned();
        let first = MadeBackup { id: back_up(), volumes: vec![("copy", root.clone())] };

        let data = b"data".repeat(MIB / 4);
        let image = old.dir().join("data.raw");
        fs::write(&image, &data).unwrap();
        old.run(&format!("volume import web-data --from {} --format raw --pool n1:fast", image.display())).success();
        old.run("volume attach web-data --vm web").success();
        let second = MadeBackup { id: back_up(), volumes: vec![("copy", root), ("copy-data", data)] };

        // Its node has another name, because the name decides the address.
        let site = Self { old, new: TestCluster::bootstrap("n2"), vault, sheet, backups: vec![first, second] };
        let pool = site.new.dir().join("pool");
        fs::create_dir(&pool).unwrap();
        site.retry_in_new(&format!("pool add n2:fast {} --allow-unsafe-storage", pool.display()));
        site
    }

    fn run_in_new(&self, words: &str) -> CliOutput {
        self.new.run_on("n2", words)
    }

    fn retry_in_new(&self, words: &str) {
        wait_until(words, || self.run_in_new(words), |output| output.code == 0);
    }

    fn passes_verification(&self) -> bool {
        let verified = self.old.run("repo verify vault --read 100");
        assert!(matches!(verified.code, 0 | 7), "{verified:?}");
        verified.code == 0
    }

    /// True if the new cluster restores all backups. Its own verification must not pass a listed one that it cannot.
    fn restores_everything(&self) -> bool {
        let add = format!("repo add vault {} --read-only --key {}", self.vault.display(), self.sheet.display());
        if self.run_in_new(&add).code != 0 {
            return false;
        }

        let is_verified = self.run_in_new("repo verify vault --read 100").code == 0;
        let listed = self.run_in_new("backup list -o json").success().out;
        let mut restores_all = true;
        for backup in &self.backups {
            let is_restored = self.restores(backup);
            assert!(is_restored || !is_verified || !listed.contains(&backup.id), "the read-only verification passed");
            restores_all &= is_restored;
        }
        self.run_in_new("repo remove vault").success();
        restores_all
    }

    fn restores(&self, backup: &MadeBackup) -> bool {
        let is_restored = self.run_in_new(&format!("backup restore web --id {} --as copy", backup.id)).code == 0;
        if is_restored {
            for (volume, content) in &backup.volumes {
                let image = self.new.dir().join("restored.raw");
                self.retry_in_new(&format!("volume export {volume} --format raw --to {}", image.display()));
                assert!(fs::read(&image).unwrap() == *content, "volume {volume} differs");
                fs::remove_file(image).unwrap();
            }
        }
        if self.run_in_new("vm show copy").code == 0 {
            self.retry_in_new("vm delete copy --volumes --now --yes");
        }
        is_restored
    }
}

impl Damage {
    fn apply(self, file: &Path, rng: &mut StdRng) {
        let mut content = fs::read(file).unwrap();
        let at = rng.random_range(0..content.len());
        match self {
            Self::FlipBit => content[at] ^= 1 << rng.random_range(0..8),
            Self::Truncate => content.truncate(at),
            Self::Remove => return fs::remove_file(file).unwrap(),
        }
        fs::write(file, content).unwrap();
    }
}

fn check_every_file(damage: Damage) {
    let seed = std::env::var("POLLUX_DAMAGE_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let site = Site::new();
    assert!(site.passes_verification() && site.restores_everything());
    shell(site.old.dir(), "cp -a vault intact");

    let mut fatal_cases = 0;
    // Their names are random, so the order is by age.
    for file in shell(&site.vault, "find . -type f -printf '%T@ %P\\n' | sort -n | cut -d ' ' -f 2").lines() {
        eprintln!("seed {seed}: {damage:?} in {file}");
        shell(site.old.dir(), "rm -r vault; cp -a intact vault");
        damage.apply(&site.vault.join(file), &mut rng);

        // The new cluster first, because the old one repairs what it can.
        let is_restorable = site.restores_everything();
        assert!(is_restorable || !file.starts_with("index/"), "the index is only a shortcut");
        let is_reported = !site.passes_verification();
        assert!(is_reported || is_restorable, "the damage is not reported");

        if !is_restorable {
            fatal_cases += 1;
            let is_repaired = site.passes_verification();
            assert!(!is_repaired || site.restores_everything(), "the damage is no longer reported");
            assert!(is_repaired || !(file == "config" || file.starts_with("keys/")), "the cluster can rewrite it");
        }
    }
    assert!(fatal_cases >= 6, "at least the key, the config, two snapshots and two packs of data are needed");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn flipped_bit_in_any_file_is_reported_or_harmless() {
    check_every_file(Damage::FlipBit);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn truncation_of_any_file_is_reported_or_harmless() {
    check_every_file(Damage::Truncate);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn removal_of_any_file_is_reported_or_harmless() {
    check_every_file(Damage::Remove);
}
