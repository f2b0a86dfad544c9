//! Negative controls with real guests. With a safeguard disabled, the faults it guards against must cause a detected
//! violation. With all enabled, they are harmless.

use std::{fs, process::Command};

use pollux_chaos::judge::{record::ChaosRunRecord, verdict::judge};
use pollux_failpoints::safeguard_switches::DisableableSafeguard::{
    self, Fence, Generations, HeldOutput, Leases, Undoing,
};
use pollux_system_tests::built_binary;

/// Exit codes of `pollux chaos run`.
const PASS: i32 = 0;
const FAIL: i32 = 11;

/// Each safeguard, the faults that need it, and the number of attempts allowed, since some violations depend on timing.
const CONTROLS: [(DisableableSafeguard, &str, usize); 5] = [
    // The daemon wakes with frames of a guest that was started elsewhere meanwhile.
    (Fence, r#"{ do = "pause", on = "owner:c-restart1", for = "30s" }"#, 1),
    // Its guest runs on while the cluster starts it elsewhere.
    (Leases, r#"{ do = "cut", on = "owner:c-restart1", for = "30s" }"#, 1),
    // Until its fence closes, the isolated primary gives clients answers that the secondary does not know of.
    (HeldOutput, r#"{ do = "cut", on = "owner:c-lockstep", for = "10s" }"#, 12),
    // The disk has writes that the secondary does not know of, if the guest dies between one of them and the next epoch.
    (Undoing, r#"{ do = "kill-vm", on = "owner:c-lockstep", after = "1s" }"#, 12),
    // The exit report is replayed after the guest has restarted, during the second fault.
    (Generations, r#"{ do = "kill-vm", on = "owner:c-restart1" }, { do = "clock", on = "leader", for = "50s" }"#, 3),
];

/// Injects faults into a lab until a rule is broken. Returns the exit code and the output.
fn run_chaos(faults: &str, without: Option<DisableableSafeguard>) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().expect("a directory can be made");
    // Generous limits: slowness on a busy machine is not under test.
    let limits = "lockstep = \"1m\"\nrestart = \"5m\"\nagain = \"5m\"";
    fs::write(dir.path().join("faults.toml"), format!("seed = 1\nfault = [{faults}]\n[within]\n{limits}\n"))
        .expect("it can be written");
    let mut command = Command::new(built_binary("pollux"));
    command.args(["chaos", "run", "faults.toml", "--lab", "--fail-fast", "--out", "out"]).current_dir(dir.path());
    // Replayed proposals are also harmless, thanks to the generation checks.
    command.env("POLLUX_LATE_WORDS", "1");
    if let Some(protection) = without {
        command.env("POLLUX_WITHOUT", protection.name());
    }
    let ended = command.output().expect("it can be started");
    let output = [ended.stdout, ended.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    let record = fs::read(dir.path().join("out/record.json")).unwrap_or_else(|error| panic!("{error}: {output}"));
    let record: ChaosRunRecord = serde_json::from_slice(&record).expect("the record is valid");
    let last_round = record.rounds.last().map(|round| round.number);
    for finding in judge(&record).findings.iter().filter(|finding| finding.rule.is_about_cluster()) {
        assert_eq!(finding.round, last_round, "the run continued despite --fail-fast: {output}");
    }
    (ended.status.code(), output)
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn faults_are_harmless_with_all_safeguards() {
    let faults: Vec<&str> = CONTROLS.iter().map(|(_, faults, _)| *faults).collect();
    let (code, output) = run_chaos(&faults.join(", "), None);
    assert_eq!(code, Some(PASS), "{output}");
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn disabling_any_safeguard_fails_the_run() {
    let mut undetected = Vec::new();
    for (protection, faults, attempts) in CONTROLS {
        // The attempts share a lab, because starting one takes longer than most faults do.
        let (code, output) = run_chaos(&vec![faults; attempts].join(", "), Some(protection));
        println!("without {}: {code:?}\n{output}", protection.name());
        if code != Some(FAIL) {
            undetected.push(protection.name());
        }
    }
    assert!(undetected.is_empty(), "no violation was detected without {}", undetected.join(", "));
}
