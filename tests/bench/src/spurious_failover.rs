//! `steady`: a protected VM on busy hosts without failures. Any change of its owner or secondary is spurious.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::{
    cpu_load_generator,
    daemon_footprint::DaemonResourceFootprint,
    lockstep::{GuestLoad, LockstepBenchVm},
    testbed::BenchTestbed,
    vm_with_volume::NAME,
};

/// Interval between client requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Longest wait for an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between polls of the VM.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Results are also reported per window of this length, to reveal growth over time.
const WINDOW: Duration = Duration::from_mins(10);

/// Length of the run, and what keeps the hosts busy.
#[derive(Debug, Clone, Args)]
pub(crate) struct SpuriousFailoverOptions {
    /// Minutes to watch.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: u64,
    /// The VM's protection.
    #[arg(long, value_enum, default_value_t = FailoverBenchProtection::Lockstep)]
    protect: FailoverBenchProtection,
    /// Number of threads that keep a CPU busy [default: one per CPU].
    #[arg(long)]
    busy: Option<usize>,
    /// The guest has no guest agent.
    #[arg(long)]
    no_agent: bool,
    /// The guest only answers its client.
    #[arg(long)]
    idle: bool,
}

/// The protection of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FailoverBenchProtection {
    /// A secondary takes over.
    Lockstep,
    /// Another node restarts it.
    Restart,
}

/// The findings.
#[derive(Debug, Serialize)]
pub(crate) struct SpuriousFailoverFindings {
    minutes: f64,
    /// Log entries that changed the VM's owner or secondary.
    changes: u64,
    /// Polls at which the VM would not have survived a host failure.
    unprotected: u64,
    answers: u64,
    longest_wait_ms: f64,
    windows: Vec<LongestWaitBenchSample>,
}

/// The longest wait in a [`WINDOW`], and the daemons at its end.
#[derive(Debug, Serialize)]
struct LongestWaitBenchSample {
    until_minute: u64,
    longest_wait_ms: u128,
    daemons: Vec<DaemonResourceFootprint>,
}

impl LongestWaitBenchSample {
    fn text(&self) -> String {
        let mut lines = vec![format!("until minute {}: longest wait {} ms", self.until_minute, self.longest_wait_ms)];
        for DaemonResourceFootprint { node, memory_kib, descriptors, mappings, files, file_bytes } in &self.daemons {
            lines.push(format!(
                "  {node}: {memory_kib} KiB, {descriptors} descriptors, {mappings} mappings, {files} files of \
                 {file_bytes} bytes"
            ));
        }
        lines.join("\n")
    }
}

/// The part of `vm show` that must not change.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct VmOwnerAndSecondary {
    node: String,
    generation: u64,
    secondary: Option<VmShowSecondary>,
    #[serde(default)]
    at_risk: bool,
    #[serde(default)]
    fails_rehearsal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct VmShowSecondary {
    node: String,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(mut testbed: BenchTestbed, options: &SpuriousFailoverOptions) -> Result<SpuriousFailoverFindings> {
    testbed.with_agent = !options.no_agent;
    let vm = LockstepBenchVm::start(&testbed)?;
    match options.protect {
        FailoverBenchProtection::Lockstep => vm.protect(true)?,
        FailoverBenchProtection::Restart => testbed.pollux(&["vm", "protect", NAME, "restart"]).map(drop)?,
    }
    if !options.idle {
        GuestLoad::Disk.start(&testbed)?;
        GuestLoad::Dirty20.start(&testbed)?;
    }

    let time = Duration::from_secs(60 * options.minutes);
    let busy_threads = options.busy.unwrap_or_else(cpu_load_generator::cpu_count);
    let result = cpu_load_generator::with_load(busy_threads, || watch(&testbed, Instant::now(), time))?;
    vm.destroy()?;
    Ok(result)
}

fn watch(testbed: &BenchTestbed, started: Instant, time: Duration) -> Result<SpuriousFailoverFindings> {
    let mut guest = testbed.connect(RESPONSE_TIMEOUT)?;
    let first = current_pair(testbed)?;
    let mut pair = first.clone();
    let mut polled = Instant::now();
    let mut unprotected = 0;
    let mut answers = 0;
    let mut longest = Duration::ZERO;
    let mut windows = Vec::new();
    let mut longest_in_window = Duration::ZERO;
    let mut window_end = WINDOW.min(time);
    loop {
        let sent = Instant::now();
        guest.request("INC").context("the guest does not respond")?;
        answers += 1;
        longest = longest.max(sent.elapsed());
        longest_in_window = longest_in_window.max(sent.elapsed());

        if started.elapsed() >= window_end {
            windows.push(close_window(testbed, window_end, longest_in_window)?);
            longest_in_window = Duration::ZERO;
            if window_end == time {
                break;
            }
            window_end = time.min(window_end + WINDOW);
        }

        if polled.elapsed() >= POLL_INTERVAL {
            let now = current_pair(testbed)?;
            unprotected += u64::from(now.at_risk && !now.fails_rehearsal);
            if now != pair {
                eprintln!("bench: after {:.0} s: {pair:?} became {now:?}", started.elapsed().as_secs_f64());
            }
            pair = now;
            polled = Instant::now();
        }
        thread::sleep(REQUEST_INTERVAL);
    }
    Ok(SpuriousFailoverFindings {
        minutes: started.elapsed().as_secs_f64() / 60.0,
        changes: current_pair(testbed)?.generation - first.generation,
        unprotected,
        answers,
        longest_wait_ms: longest.as_secs_f64() * 1e3,
        windows,
    })
}

/// Measures the daemons at the `end` of a window, and prints its result as progress.
fn close_window(testbed: &BenchTestbed, end: Duration, longest_wait: Duration) -> Result<LongestWaitBenchSample> {
    let nodes = testbed.lab.status()?.nodes;
    let daemons = nodes.iter().map(DaemonResourceFootprint::measure).collect::<Result<_, _>>()?;
    let window =
        LongestWaitBenchSample { until_minute: end.as_secs() / 60, longest_wait_ms: longest_wait.as_millis(), daemons };
    eprintln!("bench: {}", window.text());
    Ok(window)
}

fn current_pair(testbed: &BenchTestbed) -> Result<VmOwnerAndSecondary> {
    let output = testbed.pollux(&["vm", "show", NAME])?;
    VmOwnerAndSecondary::deserialize(&output).with_context(|| format!("unexpected output of `vm show`: {output}"))
}

/// One line per metric.
pub(crate) fn table(result: &SpuriousFailoverFindings) -> String {
    let SpuriousFailoverFindings { minutes, changes, unprotected, answers, longest_wait_ms, .. } = result;
    format!(
        "watched for             {minutes:.0} min\n\
         changes of its nodes    {changes}\n\
         seen without protection {unprotected}\n\
         answers to a client     {answers}\n\
         longest wait for one    {longest_wait_ms:.0} ms"
    )
}
