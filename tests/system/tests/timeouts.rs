//! A system test that times out prints the stacks of its daemons.

use std::{
    env,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_lab::{LabName, leftovers};
use pollux_system_tests::{TestCluster, wait_for, wait_until};

/// Set for the child process that plays the test which times out: `wait` or `hang`.
const ROLE: &str = "POLLUX_TEST_TIMES_OUT";
/// The child prints the name of its lab after this.
const LAB: &str = "lab=";

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_test_that_times_out_prints_the_stacks_of_its_daemons() {
    if let Ok(role) = env::var(ROLE) {
        time_out(&role);
    }
    for role in ["wait", "hang"] {
        let name = thread::current().name().expect("a test's thread has its name").to_owned();
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", &name, "--include-ignored", "--nocapture"]).env(ROLE, role);
        let mut child = child.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let lab: LabName = lines.find_map(|line| line.split_once(LAB)?.1.parse().ok()).expect("its lab comes up");

        if role == "hang" {
            kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
        }
        let output = child.wait_with_output().unwrap();

        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{role}: {printed}");
        let (_, stacks) = printed.split_once("stacks of the daemon of n1").unwrap_or_else(|| panic!("{printed}"));
        assert!(stacks.contains("pollux::main") && stacks.contains("pollux_raft::store::"), "{role}: {stacks}");
        wait_until("its lab to be gone", || leftovers(&lab), Vec::is_empty);
    }
}

/// Starts a cluster, then either times out in a wait or hangs until terminated.
fn time_out(role: &str) -> ! {
    let cluster = TestCluster::start(1);
    println!("{LAB}{}", cluster.lab().name());
    if role == "wait" {
        wait_for("what never happens", Duration::ZERO, || Err::<(), _>("nothing".to_owned()));
    }
    loop {
        thread::park();
    }
}
