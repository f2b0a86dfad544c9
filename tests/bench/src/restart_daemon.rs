//! `restart-daemon`: restarts the daemon of a VM's host as its service manager would, and measures the outage for its
//! clients.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_bench::MedianAndRange;
use pollux_lab::Lab;
use serde::Serialize;

use crate::{
    lockstep::LockstepBenchVm,
    probe_process::{BlackoutProbeProcess, check_rules},
    testbed::{BenchTestbed, BenchWorkspace},
    vm_with_volume::NAME,
};

/// The longest wait for the guest after a restart.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which the client probes before and after a restart.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonRestartBenchOptions {
    /// Number of restarts, half of them on the leader.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..=1000))]
    restarts: u32,
}

/// One metric across all restarts of one kind.
#[derive(Debug, Serialize)]
pub(crate) struct DaemonRestartStat {
    metric: &'static str,
    restarts: usize,
    #[serde(flatten)]
    ms: MedianAndRange,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(workspace: &BenchWorkspace, options: &DaemonRestartBenchOptions) -> Result<Vec<DaemonRestartStat>> {
    eprintln!("bench: bringing up three nodes");
    let mut workspace = workspace.clone();
    workspace.programs.pollux = service_wrapper(&workspace)?;
    measure_pauses(&BenchTestbed::set_up(&workspace)?, options.restarts, |lab, host| Ok(lab.stop(host)?))
}

/// Ends the daemon under a VM with `end_daemon` and starts the next, this many times: in turn on the leader and on a
/// follower.
pub(crate) fn measure_pauses(
    testbed: &BenchTestbed,
    restarts: u32,
    end_daemon: impl Fn(&Lab, &str) -> Result<()>,
) -> Result<Vec<DaemonRestartStat>> {
    let lab = &testbed.lab;
    let vm = LockstepBenchVm::start(testbed)?;
    let boot = testbed.wait_booted()?.boot;
    // Both live through all restarts: a lost connection ends the run.
    let mut guest = testbed.connect(RESPONSE_TIMEOUT)?;
    let mut probe = BlackoutProbeProcess::start(testbed)?;

    let mut leading = Vec::new();
    let mut following = Vec::new();
    for restart in 1..=restarts {
        let leads = restart % 2 == 1;
        let leader = leader(testbed)?;
        let host = if leads { leader } else { follower(testbed, &leader)? };
        migrate_to(testbed, &host)?;
        std::thread::sleep(SETTLE_TIME);
        probe.mark("before")?;

        let started = Instant::now();
        end_daemon(lab, &host)?;
        let exit_ms = started.elapsed().as_millis();
        lab.start(&host)?;

        ensure!(guest.request("INC").is_ok(), "a connection with the guest was lost");
        let wrote = guest.run("dd if=/dev/zero of=/dev/vda bs=64k count=16 conv=fsync 2>&1")?;
        ensure!(wrote.code == 0, "the guest cannot write to its disk: {wrote:?}");
        std::thread::sleep(SETTLE_TIME);
        let report = probe.mark("restart")?;
        check_rules(&report, &boot)?;

        let role = if leads { "leads" } else { "follows" };
        let pause = report.longest_gap_ms;
        eprintln!(
            "bench: {restart}/{restarts} {host}, which {role}: {pause:.0} ms outage; restarted after {exit_ms} ms"
        );
        if leads {
            leading.push(pause);
        } else {
            following.push(pause);
        }
    }
    vm.destroy()?;

    let stats = [summarize("pause_ms", following), summarize("pause_of_leader_ms", leading)];
    Ok(stats.into_iter().flatten().collect())
}

/// `None` if there are no pauses.
pub(crate) fn summarize(metric: &'static str, pauses_ms: Vec<f64>) -> Option<DaemonRestartStat> {
    let restarts = pauses_ms.len();
    let ms = MedianAndRange::from_samples(pauses_ms)?;
    Some(DaemonRestartStat { metric, restarts, ms })
}

/// The program with the settings that `deploy/units/pollux.service` gives it.
fn service_wrapper(workspace: &BenchWorkspace) -> Result<PathBuf> {
    let path = workspace.files.join("pollux");
    let script = format!("#!/bin/sh\nPOLLUX_KEEP_GUESTS=1h exec {} \"$@\"\n", workspace.programs.pollux.display());
    fs::write(&path, script)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

pub(crate) fn leader(testbed: &BenchTestbed) -> Result<String> {
    let status = testbed.pollux(&["cluster", "status"])?;
    Ok(status["leader"].as_str().with_context(|| format!("there is no leader: {status}"))?.to_owned())
}

pub(crate) fn follower(testbed: &BenchTestbed, leader: &str) -> Result<String> {
    let other = testbed.nodes().into_iter().find(|node| node.name() != leader);
    Ok(other.context("there are three nodes")?.name().to_owned())
}

fn migrate_to(testbed: &BenchTestbed, host: &str) -> Result<()> {
    let vm = testbed.pollux(&["vm", "show", NAME])?;
    if vm["node"] != host {
        testbed.pollux(&["vm", "migrate", NAME, "--to", host, "--max-blackout", "2s"])?;
    }
    Ok(())
}

/// One line per metric.
pub(crate) fn table(stats: &[DaemonRestartStat]) -> String {
    let line = |DaemonRestartStat { metric, restarts, ms }: &DaemonRestartStat| {
        format!("{metric:18} {:7.0}  ({}, {restarts} restarts)", ms.median, ms.range(0))
    };
    stats.iter().map(line).collect::<Vec<_>>().join("\n")
}
