//! Prints the stacks of a lab's daemons when a test fails or hangs, so that a deadlock can be read from its output.

use std::{
    collections::BTreeMap,
    process::{self, Command},
    thread,
};

use pollux_lab::{Lab, LabDaemonState, LabName};
use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
};

/// Longest wait for the stacks, which are read from all daemons at once. It fits the grace period in `.config/nextest.toml`.
const TIMEOUT: &str = "50s";

/// Prints the stacks of all daemons that are running or paused.
pub(crate) fn print(lab: &Lab) {
    thread::scope(|scope| {
        for node in lab.status().map(|status| status.nodes).unwrap_or_default() {
            if let LabDaemonState::Running { pid } | LabDaemonState::Paused { pid } = node.daemon {
                scope.spawn(move || {
                    let stacks = dump_stacks(pid);
                    eprintln!("--- stacks of the daemon of {} (process {pid}):\n{stacks}", node.name);
                });
            }
        }
    });
}

/// Prints them when the test runner terminates this test, which runs no destructors. The lab's sweeper cleans up afterwards.
pub(crate) fn print_on_sigterm(lab: LabName) {
    let runtime = runtime::Builder::new_current_thread().enable_io().build().expect("a runtime starts");
    let mut sigterm = runtime.block_on(async { signal(SignalKind::terminate()) }).expect("SIGTERM can be handled");
    thread::spawn(move || {
        runtime.block_on(sigterm.recv());
        // A test may have had several labs, of which only the last is up.
        if let Ok(lab) = Lab::open(&lab) {
            print(&lab);
            process::exit(128 + SignalKind::terminate().as_raw_value());
        }
    });
}

/// Without source lines: reading them can take longer than the timeout on a busy machine.
fn dump_stacks(pid: i32) -> String {
    // By default c++filt follows each crate's name with a hash.
    let script = format!("timeout {TIMEOUT} eu-stack --raw --pid {pid} | c++filt --no-verbose");
    match Command::new("sh").args(["-c", &script]).output() {
        // It reports an error for a thread that ends meanwhile, and still prints the others.
        Ok(output) => group_stacks(&String::from_utf8_lossy(&output.stdout)) + &String::from_utf8_lossy(&output.stderr),
        Err(error) => format!("cannot run eu-stack: {error}"),
    }
}

/// The output of `eu-stack` with each distinct stack once: most threads are idle in the same place.
fn group_stacks(output: &str) -> String {
    let mut threads: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (id, stack) in output.split("\nTID ").skip(1).filter_map(|thread| thread.split_once(":\n")) {
        threads.entry(stack.trim_end()).or_default().push(id);
    }
    threads.iter().map(|(stack, ids)| format!("threads {}:\n{stack}\n", ids.join(", "))).collect()
}
