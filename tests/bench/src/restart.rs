//! `restart`: the host under a VM dies, and another one starts it. How long that took, and which part of it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_bench::Spread;
use pollux_chaos::views::Failover;
use serde::Serialize;

use crate::{
    lockstep::Vm,
    outage::recorded,
    stage::{Stage, WorkspaceHandle},
    vm::NAME,
};

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Hosts that die.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
}

/// One figure over all kills.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    metric: &'static str,
    kills: usize,
    median: f64,
    least: f64,
    most: f64,
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Figure>> {
    eprintln!("bench: bringing up three nodes");
    let stage = Stage::set_up(workspace)?;
    let lab = &stage.lab;
    let _vm = Vm::start(&stage)?;
    stage.pollux(&["vm", "protect", NAME, "restart"])?;
    let (mut owner, mut boot) = (stage.source.name().to_owned(), stage.booted()?.boot);
    let mut seen = Vec::new();
    for kill in 1..=wish.kills {
        let died = Instant::now();
        lab.kill(&owner)?;
        let now = stage.booted()?.boot;
        ensure!(now != boot, "the guest was not started anew");
        let answers = died.elapsed();
        let alive = stage.nodes().into_iter().find(|node| node.name() != owner).context("another node")?;
        let parts = parts(&recorded(&stage, alive, |last| last.restart, &owner)?, answers);
        let told: Vec<String> = parts.iter().map(|(name, ms)| format!("{name} {ms:.0}")).collect();
        eprintln!("bench: {kill}/{} {owner} dies: {}", wish.kills, told.join("  "));
        seen.push(parts);
        lab.start(&owner)?;
        let via = stage.node(&owner)?;
        let program = stage.programs.pollux.to_string_lossy();
        let vm: serde_json::Value =
            serde_json::from_str(&Stage::on(via, &[&*program, "vm", "show", NAME, "-o", "json"])?)?;
        (owner, boot) = (vm["node"].as_str().context("it runs")?.to_owned(), now);
        std::thread::sleep(Duration::from_secs(1));
    }
    let names = seen.first().map(|parts| parts.iter().map(|(name, _)| *name).collect::<Vec<_>>()).unwrap_or_default();
    let figure = |(at, metric): (usize, &'static str)| {
        let Spread { median, least, most } = Spread::of(seen.iter().map(|parts| parts[at].1))?;
        Some(Figure { metric, kills: seen.len(), median, least, most })
    };
    Ok(names.into_iter().enumerate().filter_map(figure).collect())
}

/// The end of each part, in milliseconds since the host died.
fn parts(outage: &Failover, answers: Duration) -> [(&'static str, f64); 4] {
    let (noticed, decided) = (f64::from(outage.noticed_ms), f64::from(outage.decided_ms));
    [
        ("detected_ms", noticed),
        ("lease_over_ms", noticed + decided),
        ("started_ms", noticed + decided + f64::from(outage.started_ms)),
        ("answers_ms", answers.as_secs_f64() * 1e3),
    ]
}

/// One line a figure.
pub(crate) fn table(figures: &[Figure]) -> String {
    let line = |it: &Figure| {
        let Figure { metric, kills, median, least, most } = it;
        format!("{metric:15} {median:7.0}  ({least:.0} - {most:.0}, {kills} kills)")
    };
    figures.iter().map(line).collect::<Vec<_>>().join("\n")
}
