//! `resync`: a large VM in lockstep loses its second node for a moment, again and again. How long it takes from the return of that until the
//! VM is protected, beside its first copy.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_bench::Spread;
use serde::Serialize;
use serde_json::Value;

use crate::{
    lockstep::Vm,
    stage::{Stage, WorkspaceHandle},
    vm::NAME,
};

/// Time for which the guest may fill its memory, and for which a pair may take.
const PATIENCE: Duration = Duration::from_secs(900);
/// Interval at which the cluster is asked.
const LOOK: Duration = Duration::from_millis(50);
/// Time for which the node is away.
const AWAY: Duration = Duration::from_secs(5);

/// The guest, and the length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Memory of the guest, in MiB.
    #[arg(long, default_value_t = 8192, value_parser = clap::value_parser!(u32).range(256..))]
    memory: u32,
    /// The part of it that is filled with random bytes, in MiB.
    #[arg(long, default_value_t = 4096)]
    filled: u32,
    /// The guest writes so many MB/s.
    #[arg(long, default_value_t = 20)]
    rate: u32,
    /// Losses of each kind.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Only this kind; may be given several times.
    #[arg(long = "case")]
    cases: Vec<Loss>,
}

/// The way in which a node is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Loss {
    /// The cable between the two nodes is cut.
    Link,
    /// The second node's daemon is killed.
    SecondKilled,
    /// The owner's daemon is killed.
    OwnerKilled,
}

/// The times of one kind of loss, in milliseconds.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    case: Loss,
    median: f64,
    least: f64,
    most: f64,
    first_copy: f64,
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Figure>> {
    eprintln!("bench: bringing up three nodes");
    let stage = Stage::set_up(workspace)?;
    let _vm = Vm::of(&stage, wish.memory)?;
    let mut guest = stage.talk(PATIENCE)?;
    for request in [format!("FILL {} random", wish.filled), format!("DIRTY {} {}", wish.filled, wish.rate)] {
        eprintln!("bench: {request}");
        let answer = guest.ask(&request).context("the guest does not answer")?;
        ensure!(answer.starts_with("OK"), "the guest says {answer:?}");
    }
    let first_copy =
        protected_after(&stage, || stage.pollux(&["vm", "protect", NAME, "lockstep", "--detach"]).map(drop))?;
    eprintln!("bench: first copy {first_copy:.0} ms");
    let mut figures = Vec::new();
    for case in Loss::value_variants().iter().copied().filter(|case| wish.cases.is_empty() || wish.cases.contains(case))
    {
        let times = (0..wish.runs).map(|_| lose(&stage, case)).collect::<Result<Vec<_>>>()?;
        let Spread { median, least, most } = Spread::of(times).context("nothing was measured")?;
        figures.push(Figure { case, median, least, most, first_copy });
    }
    ensure!(guest.ask("INC").is_ok(), "the connection with the guest was lost");
    Ok(figures)
}

/// Loses a node of the pair for a while. Returns the time from its return until the VM is protected.
fn lose(stage: &Stage, loss: Loss) -> Result<f64> {
    // This waits for the comparison of the last copy, too.
    let compared: Value = serde_json::from_str(&stage.pollux(&["vm", "verify", NAME])?)?;
    ensure!(compared["secondary"]["comparison"]["differed_bytes"] == 0, "the copy was wrong: {compared}");
    // Asked for again, earlier losses do not count against the node.
    stage.pollux(&["vm", "protect", NAME, "lockstep"])?;
    let (owner, second) = pair(stage)?.context("the VM is not protected")?;
    let lab = &stage.lab;
    let killed = if loss == Loss::OwnerKilled { &owner } else { &second };
    match loss {
        Loss::Link => drop(lab.cut(format!("{owner}:{second}").parse()?)?),
        Loss::SecondKilled | Loss::OwnerKilled => lab.kill(killed)?,
    }
    std::thread::sleep(AWAY);
    let took = protected_after(stage, || match loss {
        Loss::Link => Ok(lab.heal(None).map(drop)?),
        Loss::SecondKilled | Loss::OwnerKilled => Ok(lab.start(killed)?),
    })?;
    eprintln!("bench: {loss:?} of {owner} and {second}: {took:.0} ms, then {:?}", pair(stage)?);
    Ok(took)
}

/// Does a `deed`, and returns the milliseconds from its end until the VM is protected.
fn protected_after(stage: &Stage, deed: impl FnOnce() -> Result<()>) -> Result<f64> {
    deed()?;
    let since = Instant::now();
    while pair(stage)?.is_none() {
        ensure!(since.elapsed() < PATIENCE, "the VM was not protected within {} s", PATIENCE.as_secs());
        std::thread::sleep(LOOK);
    }
    Ok(since.elapsed().as_secs_f64() * 1e3)
}

/// The owner, and the second node that protects the VM.
fn pair(stage: &Stage) -> Result<Option<(String, String)>> {
    let vms: Value = serde_json::from_str(&stage.pollux(&["vm", "list"])?)?;
    let (owner, second) = (vms[0]["node"].as_str(), &vms[0]["secondary"]);
    let second = second["node"].as_str().filter(|_| second["protects"] == true);
    Ok(owner.zip(second).map(|(owner, second)| (owner.to_owned(), second.to_owned())))
}

/// One line a figure.
pub(crate) fn table(figures: &[Figure]) -> String {
    let line = |Figure { case, median, least, most, first_copy }: &Figure| {
        let (case, ratio) = (format!("{case:?}"), median / first_copy);
        format!("{case:13} {median:7.0} ms ({least:.0} - {most:.0}), {ratio:.2} x its first copy of {first_copy:.0} ms")
    };
    figures.iter().map(line).collect::<Vec<_>>().join("\n")
}
