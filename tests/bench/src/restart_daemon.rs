//! `restart-daemon`: the daemon under a VM is told to end and started again, as its service manager does it. How long its clients were without an answer.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_bench::Spread;
use serde::Serialize;

use crate::{
    lockstep::Vm,
    outside::{Outside, held},
    stage::{Stage, WorkspaceHandle},
    vm::NAME,
};

/// The longest wait for the guest after a restart.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// Clients see the guest for so long on both sides of a restart.
const QUIET: Duration = Duration::from_secs(1);

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Restarts, half of them of the node that leads.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..=1000))]
    restarts: u32,
}

/// One figure over all restarts of one kind.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    metric: &'static str,
    restarts: usize,
    median: f64,
    least: f64,
    most: f64,
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Figure>> {
    eprintln!("bench: bringing up three nodes");
    let mut workspace = workspace.clone();
    workspace.programs.pollux = as_a_unit(&workspace)?;
    let stage = Stage::set_up(&workspace)?;
    let lab = &stage.lab;
    let vm = Vm::start(&stage)?;
    let boot = stage.booted()?.boot;
    // Both live through all restarts: a lost connection ends the run.
    let (mut guest, mut outside) = (stage.talk(ANSWER_MAX)?, Outside::start(&stage)?);
    let (mut leading, mut following) = (Vec::new(), Vec::new());
    for restart in 1..=wish.restarts {
        let leads = restart % 2 == 1;
        let leader = leader(&stage)?;
        let host = if leads { leader } else { follower(&stage, &leader)? };
        move_to(&stage, &host)?;
        std::thread::sleep(QUIET);
        outside.mark("before")?;
        let begun = Instant::now();
        lab.stop(&host)?;
        let ended = begun.elapsed();
        lab.start(&host)?;
        ensure!(guest.ask("INC").is_ok(), "a connection with the guest was lost");
        let wrote = guest.run("dd if=/dev/zero of=/dev/vda bs=64k count=16 conv=fsync 2>&1")?;
        ensure!(wrote.code == 0, "the guest cannot write to its disk: {wrote:?}");
        std::thread::sleep(QUIET);
        let seen = outside.mark("restart")?;
        held(&seen, &boot)?;
        let how = if leads { "leads" } else { "follows" };
        let (pause, ended) = (seen.longest_gap_ms, ended.as_millis());
        eprintln!(
            "bench: {restart}/{} {host}, which {how}: {pause:.0} ms without an answer; ended after {ended} ms",
            wish.restarts
        );
        (if leads { &mut leading } else { &mut following }).push(pause);
    }
    vm.end()?;
    let figure = |(metric, pauses): (&'static str, Vec<f64>)| {
        let restarts = pauses.len();
        let Spread { median, least, most } = Spread::of(pauses)?;
        Some(Figure { metric, restarts, median, least, most })
    };
    Ok([("pause_ms", following), ("pause_of_leader_ms", leading)].into_iter().filter_map(figure).collect())
}

/// The program with the settings that `deploy/units/pollux.service` gives it.
fn as_a_unit(workspace: &WorkspaceHandle) -> Result<PathBuf> {
    let path = workspace.files.join("pollux");
    let script = format!("#!/bin/sh\nPOLLUX_KEEP_GUESTS=1h exec {} \"$@\"\n", workspace.programs.pollux.display());
    fs::write(&path, script).and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o755)))?;
    Ok(path)
}

fn leader(stage: &Stage) -> Result<String> {
    let told = stage.pollux(&["cluster", "status"])?;
    let status: serde_json::Value = serde_json::from_str(&told)?;
    Ok(status["leader"].as_str().with_context(|| format!("nobody leads: {told}"))?.to_owned())
}

fn follower(stage: &Stage, leader: &str) -> Result<String> {
    let other = stage.nodes().into_iter().find(|node| node.name() != leader);
    Ok(other.context("there are three nodes")?.name().to_owned())
}

fn move_to(stage: &Stage, host: &str) -> Result<()> {
    let vm: serde_json::Value = serde_json::from_str(&stage.pollux(&["vm", "show", NAME])?)?;
    if vm["node"] != host {
        stage.pollux(&["vm", "migrate", NAME, "--to", host, "--max-blackout", "2s"])?;
    }
    Ok(())
}

/// One line a figure.
pub(crate) fn table(figures: &[Figure]) -> String {
    let line = |it: &Figure| {
        let Figure { metric, restarts, median, least, most } = it;
        format!("{metric:18} {median:7.0}  ({least:.0} - {most:.0}, {restarts} restarts)")
    };
    figures.iter().map(line).collect::<Vec<_>>().join("\n")
}
