//! `failover`: the host under a VM in lockstep dies, again and again. How long nobody heard of the guest, and what took that time.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_bench::Spread;
use pollux_chaos::views::Failover;
use pollux_lab::Host;
use serde::Serialize;

use crate::{
    lockstep::Vm,
    outage::recorded,
    outside::{Outside, held},
    stage::{Stage, WorkspaceHandle},
};

/// The client watches for so long before a host dies, and after the guest was heard of again.
const BESIDE: Duration = Duration::from_millis(500);

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Hosts that die.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
    /// No host dies: the VM changes places with its second node that often.
    #[arg(long)]
    planned: bool,
}

/// One figure over all the kills of one kind.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    /// `leader died`, `leader lives` or `planned`.
    case: &'static str,
    metric: &'static str,
    kills: usize,
    median: f64,
    least: f64,
    most: f64,
}

/// The parts of one failover, in milliseconds.
type Parts = Vec<(&'static str, f64)>;

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Figure>> {
    eprintln!("bench: bringing up three nodes");
    let stage = Stage::set_up(workspace)?;
    let lab = &stage.lab;
    let vm = Vm::start(&stage)?;
    let boot = stage.booted()?.boot;
    let (mut owner, mut secondary) = vm.protected(&stage.source)?;
    let mut outside = Outside::start(&stage)?;
    let mut seen: BTreeMap<&'static str, Vec<Parts>> = BTreeMap::new();
    for kill in 1..=wish.kills {
        if wish.planned {
            seen.entry("planned").or_default().push(change_places(&stage, &mut outside, &boot, &secondary)?);
            (owner, secondary) = (secondary, owner);
            continue;
        }
        let next = stage.node(&secondary)?;
        let case = if leader(&stage, next)? == owner { "leader died" } else { "leader lives" };
        std::thread::sleep(BESIDE);
        outside.mark("before")?;
        let since = Instant::now();
        lab.kill(&owner)?;
        stage.booted()?;
        std::thread::sleep(BESIDE);
        let heard = outside.mark("kill")?;
        held(&heard, &boot)?;
        let (now, other) = vm.protected(next)?;
        let reprotected = since.elapsed();
        ensure!(now == secondary, "it went on on {now}, and not on {secondary}");
        let parts = parts(heard.longest_gap_ms, &recorded(&stage, next, |last| last.lockstep, &owner)?, reprotected);
        let told: Vec<String> = parts.iter().map(|(name, ms)| format!("{name} {ms:.0}")).collect();
        eprintln!("bench: {kill}/{} {owner} dies, {case}: {}", wish.kills, told.join("  "));
        seen.entry(case).or_default().push(parts);
        lab.start(&owner)?;
        (owner, secondary) = (now, other);
    }
    drop(outside);
    Ok(seen.into_iter().flat_map(|(case, kills)| figures(case, &kills)).collect())
}

/// Moves the VM to its `secondary`.
fn change_places(stage: &Stage, outside: &mut Outside, boot: &str, secondary: &str) -> Result<Parts> {
    let unprotected_ms = || {
        let told: serde_json::Value = serde_json::from_str(&stage.pollux(&["cluster", "status"])?)?;
        told["unprotected"]["total_ms"].as_f64().context("the cluster does not tell the time without protection")
    };
    std::thread::sleep(2 * BESIDE);
    let before = unprotected_ms()?;
    outside.mark("before")?;
    let moved: serde_json::Value =
        serde_json::from_str(&stage.pollux(&["vm", "migrate", crate::vm::NAME, "--to", secondary])?)?;
    std::thread::sleep(2 * BESIDE);
    let heard = outside.mark("move")?;
    held(&heard, boot)?;
    let pause_ms = moved["report"]["pause_ms"].as_f64().with_context(|| format!("the move ended as {moved}"))?;
    Ok(vec![
        ("silent_ms", heard.longest_gap_ms),
        ("pause_ms", pause_ms),
        ("unprotected_ms", unprotected_ms()? - before),
    ])
}

fn leader(stage: &Stage, via: &Host) -> Result<String> {
    let program = stage.programs.pollux.to_string_lossy();
    let told: serde_json::Value =
        serde_json::from_str(&Stage::on(via, &[&*program, "cluster", "status", "-o", "json"])?)?;
    Ok(told["leader"].as_str().unwrap_or_default().to_owned())
}

/// One failover, as the client outside and the cluster have seen it.
fn parts(silent: f64, outage: &Failover, reprotected: Duration) -> Parts {
    vec![
        ("silent_ms", silent),
        ("detect_ms", outage.noticed_ms.into()),
        ("decide_ms", outage.decided_ms.into()),
        ("resume_ms", outage.started_ms.into()),
        ("heard_ms", outage.heard_ms.unwrap_or_default().into()),
        ("reprotected_ms", reprotected.as_secs_f64() * 1e3),
    ]
}

fn figures(case: &'static str, kills: &[Parts]) -> Vec<Figure> {
    let of = |at: usize| {
        let Spread { median, least, most } = Spread::of(kills.iter().map(|parts| parts[at].1))?;
        Some(Figure { case, metric: kills[0][at].0, kills: kills.len(), median, least, most })
    };
    (0..kills.first().map_or(0, |parts| parts.len())).filter_map(of).collect()
}

/// One line a figure.
pub(crate) fn table(figures: &[Figure]) -> String {
    let line = |it: &Figure| {
        let Figure { case, metric, kills, median, least, most } = it;
        format!("{case:13} {metric:15} {median:7.0}  ({least:.0} - {most:.0}, {kills} times)")
    };
    figures.iter().map(line).collect::<Vec<_>>().join("\n")
}
