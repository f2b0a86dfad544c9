//! The negative controls of clusters with real guests: with a protection switched off, the faults that it is for have to be found. With all of them, the
//! same faults are harmless.

use std::{fs, process::Command};

use pollux_chaos::{record::Record, verdict::judge};
use pollux_hooks::protections::Protection::{self, Fence, Generations, HeldOutput, Leases, Undoing};
use pollux_system_tests::built;

/// Exit codes of `pollux chaos run`.
const PASS: i32 = 0;
const FAIL: i32 = 11;

/// Each protection, with faults that do harm without it, and the number of attempts within which that has to show: some harm needs a fault at
/// the right moment.
const NEEDED: [(Protection, &str, usize); 5] = [
    // The daemon wakes with frames of a guest that was started elsewhere meanwhile.
    (Fence, r#"{ do = "pause", on = "owner:c-restart1", for = "30s" }"#, 1),
    // Its guest runs on while the cluster starts it elsewhere.
    (Leases, r#"{ do = "cut", on = "owner:c-restart1", for = "30s" }"#, 1),
    // Until its fence closes, the isolated primary gives clients answers that the secondary does not know of.
    (HeldOutput, r#"{ do = "cut", on = "owner:c-lockstep", for = "10s" }"#, 12),
    // The disk has writes that the secondary does not know of, if the guest dies between one of them and the next epoch.
    (Undoing, r#"{ do = "kill-vm", on = "owner:c-lockstep", after = "1s" }"#, 12),
    // That its process died is said again once the guest runs anew, and while the second fault lasts.
    (Generations, r#"{ do = "kill-vm", on = "owner:c-restart1" }, { do = "clock", on = "leader", for = "50s" }"#, 3),
];

/// Injects faults into a lab until a rule is broken. Returns the exit code and the output.
fn play(faults: &str, without: Option<Protection>) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().expect("a directory can be made");
    // A busy machine is slow, and that is no news here.
    let limits = "lockstep = \"1m\"\nrestart = \"5m\"\nagain = \"5m\"";
    fs::write(dir.path().join("faults.toml"), format!("seed = 1\nfault = [{faults}]\n[within]\n{limits}\n"))
        .expect("it can be written");
    let mut command = Command::new(built("pollux"));
    command.args(["chaos", "run", "faults.toml", "--lab", "--fail-fast", "--out", "out"]).current_dir(dir.path());
    // With the log's comparisons they are harmless, too.
    command.env("POLLUX_LATE_WORDS", "1");
    if let Some(protection) = without {
        command.env("POLLUX_WITHOUT", protection.name());
    }
    let ended = command.output().expect("it can be started");
    let told = [ended.stdout, ended.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    let record = fs::read(dir.path().join("out/record.json")).unwrap_or_else(|error| panic!("{error}: {told}"));
    let record: Record = serde_json::from_slice(&record).expect("the record is valid");
    let last_round = record.rounds.last().map(|round| round.number);
    for finding in judge(&record).findings.iter().filter(|finding| finding.rule.is_about_cluster()) {
        assert_eq!(finding.round, last_round, "the run continued despite --fail-fast: {told}");
    }
    (ended.status.code(), told)
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn with_all_protections_the_faults_are_harmless() {
    let faults: Vec<&str> = NEEDED.iter().map(|(_, faults, _)| *faults).collect();
    let (code, told) = play(&faults.join(", "), None);
    assert_eq!(code, Some(PASS), "{told}");
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn without_one_of_them_a_run_fails() {
    let mut unseen = Vec::new();
    for (protection, faults, attempts) in NEEDED {
        // The attempts share a lab, because starting one takes longer than most faults do.
        let (code, told) = play(&vec![faults; attempts].join(", "), Some(protection));
        println!("without {}: {code:?}\n{told}", protection.name());
        if code != Some(FAIL) {
            unseen.push(protection.name());
        }
    }
    assert!(unseen.is_empty(), "nobody misses {}", unseen.join(", "));
}
