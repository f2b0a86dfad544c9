//! `full-host`: fills a host with VMs and disks, drains and kills it, and accounts for every replica.
//!
//! The guests halt in their firmware, since two cores cannot emulate so many. Each disk has its own random content,
//! which every replica's file must have at the end.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use pollux_bench::RandomData;
use serde::Serialize;
use serde_json::Value;

use crate::{
    testbed::BenchTestbed,
    vm_with_volume::{create_pools, pool_on},
};

const DISK_BYTES: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_mins(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct FullHostBenchOptions {
    /// VMs on the host.
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u32).range(1..=1000))]
    vms: u32,
    /// Disks of each, with two replicas.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=24))]
    disks: u32,
    /// Kill the host while it runs the VMs, so that they restart elsewhere.
    #[arg(long)]
    no_drain: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct FullHostPhase {
    phase: &'static str,
    seconds: f64,
}

pub(crate) fn run(testbed: &BenchTestbed, options: &FullHostBenchOptions) -> Result<Vec<FullHostPhase>> {
    let host = testbed.source.name();
    let survivor = |args: &[&str]| testbed.pollux_on(&testbed.target, args);
    let mut phases = Vec::new();
    let mut timed = |phase, work: &mut dyn FnMut() -> Result<()>| {
        let started = Instant::now();
        work().with_context(|| format!("in the phase `{phase}`"))?;
        let seconds = started.elapsed().as_secs_f64();
        eprintln!("bench: {phase}: {seconds:.1} s");
        phases.push(FullHostPhase { phase, seconds });
        anyhow::Ok(())
    };

    create_pools(testbed, testbed.nodes())?;
    survivor(&["cluster", "set", "--rebuild-after", "off"])?;
    let mut contents = BTreeMap::new();
    timed("fill", &mut || fill(testbed, options, &mut contents))?;
    if !options.no_drain {
        timed("drain", &mut || survivor(&["node", "drain", host]).map(drop))?;
    }

    testbed.lab.kill(host)?;
    timed("all VMs run elsewhere", &mut || {
        wait_for_all(testbed, "vm", |vm| vm["node"] != host && vm["phase"] == "running" && vm["runtime"] == "running")
    })?;
    survivor(&["cluster", "set", "--rebuild-after", "10s"])?;
    // The host is lost for good, so rebuilds need not wait for its planned reboot.
    survivor(&["node", "undrain", host])?;
    timed("rebuild", &mut || {
        let is_elsewhere = |replica: &Value| replica["node"] != host;
        let has_moved = |replicas: &Vec<Value>| replicas.len() == 2 && replicas.iter().all(is_elsewhere);
        wait_for_all(testbed, "volume", |volume| {
            volume["health"] == "ready" && volume["replicas"].as_array().is_some_and(has_moved)
        })
    })?;

    testbed.lab.start(host)?;
    timed("the returned host empties its pool", &mut || {
        wait_until_none("replicas on the returned host", || Ok(replica_files(testbed, host)?.len()))
    })?;
    check_replicas(testbed, &contents)?;
    Ok(phases)
}

pub(crate) fn table(phases: &[FullHostPhase]) -> String {
    let lines: Vec<String> = phases.iter().map(|phase| format!("{:7.1} s  {}", phase.seconds, phase.phase)).collect();
    lines.join("\n")
}

/// Starts the VMs on the source. Their second replicas are on the two other nodes in turn.
fn fill(
    testbed: &BenchTestbed,
    options: &FullHostBenchOptions,
    contents: &mut BTreeMap<String, Vec<u8>>,
) -> Result<()> {
    let host = testbed.source.name();
    let image = testbed.files.join("disk");
    let mut random = RandomData::START;
    for (number, other) in (0..options.vms).zip([&testbed.target, &testbed.third].into_iter().cycle()) {
        let mut create = format!("vm create full{number} --node {host} --memory 32 --nic br0 --protect restart --wait");
        for disk in 0..options.disks {
            let name = format!("full{number}-{disk}");
            let mut content = vec![0; DISK_BYTES];
            random.fill(&mut content);
            // Without a boot signature.
            content[..512].fill(0);
            fs::write(&image, &content)?;
            let pools = [host, other.name()].map(pool_on);
            let import = ["volume", "import", &name, "--format", "raw", "--pool", &pools[0], "--pool", &pools[1]];
            testbed.pollux(&[&import[..], &["--from", &image.to_string_lossy()]].concat())?;
            create += &format!(" --volume {name}");
            contents.insert(name, content);
        }
        testbed.pollux(&Vec::from_iter(create.split(' ')))?;
    }
    wait_for_all(testbed, "volume", |volume| volume["health"] == "ready")
}

fn list(testbed: &BenchTestbed, noun: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(testbed.pollux_on(&testbed.target, &[noun, "list"])?)?)
}

/// Waits until every VM or volume `is_done`.
fn wait_for_all(testbed: &BenchTestbed, noun: &str, is_done: impl Fn(&Value) -> bool) -> Result<()> {
    wait_until_none(noun, || Ok(list(testbed, noun)?.iter().filter(|object| !is_done(object)).count()))
}

/// Waits until none is `left`. An error counts as not yet, since the cluster may be electing a leader.
fn wait_until_none(what: &str, left: impl Fn() -> Result<usize>) -> Result<()> {
    let started = Instant::now();
    loop {
        let left = left();
        if matches!(left, Ok(0)) {
            return Ok(());
        }
        ensure!(started.elapsed() < TIMEOUT, "timed out; {what} left: {left:?}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// The data files in a node's pool.
fn replica_files(testbed: &BenchTestbed, node: &str) -> Result<BTreeSet<PathBuf>> {
    let entries = fs::read_dir(testbed.files.join(format!("pool-{node}")))?;
    Ok(entries.flatten().map(|entry| entry.path().join("data")).filter(|file| file.exists()).collect())
}

/// Each listed replica has its disk's content, and the pools hold no others.
fn check_replicas(testbed: &BenchTestbed, contents: &BTreeMap<String, Vec<u8>>) -> Result<()> {
    let mut unlisted = BTreeSet::new();
    for node in testbed.nodes() {
        unlisted.extend(replica_files(testbed, node.name())?);
    }
    let volumes = list(testbed, "volume")?;
    ensure!(volumes.len() == contents.len(), "there are {} volumes of {}", volumes.len(), contents.len());

    for volume in volumes {
        let content = volume["name"].as_str().and_then(|name| contents.get(name));
        for replica in volume["replicas"].as_array().into_iter().flatten() {
            let pool = testbed.files.join(format!("pool-{}", replica["node"].as_str().unwrap_or_default()));
            let file = pool.join(format!("volume-{}-replica-{}", volume["id"], replica["id"])).join("data");
            ensure!(unlisted.remove(&file), "{} is missing", file.display());
            ensure!(Some(&fs::read(&file)?) == content, "{} differs from {}", file.display(), volume["name"]);
        }
    }
    ensure!(unlisted.is_empty(), "these replicas belong to no volume: {unlisted:?}");
    eprintln!("bench: all {} replicas are there, with the right content, and no others", contents.len() * 2);
    Ok(())
}
