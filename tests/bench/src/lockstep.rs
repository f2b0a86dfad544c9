//! `lockstep`: the same guest without protection and in lockstep, in turn: what its clients wait for, and what is left of its speed.

mod figures;
mod guest;
mod load;
mod meter;

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;

pub(crate) use self::figures::{rows, table, verdicts};
use self::{
    figures::{Comparison, Worked},
    meter::Meter,
};
pub(crate) use self::{guest::Vm, load::Load, meter::cost};
use crate::stage::{Stage, WorkspaceHandle};

/// Conversations at the same time, where requests are counted.
const CONVERSATIONS: usize = 16;
/// Work for the guest's processor, to be timed.
const COMPUTE: &str = "i=0; while [ $i -lt 40000 ]; do i=$((i + 1)); done";
/// Longest wait for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Cases and length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Times that each case is measured both ways.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Seconds for each figure.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Only this case; may be given several times [default: all of them].
    #[arg(long = "case", value_enum)]
    cases: Vec<Load>,
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Comparison>> {
    eprintln!("bench: bringing up three nodes");
    let stage = Stage::set_up(workspace)?;
    let vm = Vm::start(&stage)?;
    let seconds = Duration::from_secs(wish.seconds);
    let cases = if wish.cases.is_empty() { Load::ALL.to_vec() } else { wish.cases.clone() };
    let mut comparisons = Vec::new();
    for case in cases {
        case.begin(&stage)?;
        let (mut alone, mut protected) = (Vec::new(), Vec::new());
        for run in 1..=wish.runs {
            for lockstep in [false, true] {
                vm.protect(lockstep)?;
                let worked = work(&stage, seconds).with_context(|| format!("{} failed", case.name()))?;
                let how = if lockstep { "in lockstep" } else { "alone" };
                eprintln!("bench: {run}/{} {:8} {how:12} {worked}", wish.runs, case.name());
                (if lockstep { &mut protected } else { &mut alone }).push(worked);
            }
        }
        case.end(&stage)?;
        comparisons.extend(figures::compare(case.name(), &protected, &alone));
    }
    vm.end()?;
    Ok(comparisons)
}

/// One look at what clients see.
fn work(stage: &Stage, time: Duration) -> Result<Worked> {
    let meter = Meter::read(stage)?;
    let mut waits = converse(stage, time)?;
    let pause_ms = meter::cost(stage, "pause_us_p50")?.map(|us| us / 1e3);
    waits.sort_unstable();
    let at = |percent: usize| waits[(waits.len() * percent / 100).min(waits.len() - 1)];
    let answered = thread::scope(|scope| {
        let clients: Vec<_> = (0..CONVERSATIONS).map(|_| scope.spawn(|| converse(stage, time))).collect();
        clients.into_iter().try_fold(0, |sum, client| {
            let waits = client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok::<_, anyhow::Error>(sum + waits.len())
        })
    })?;
    let begun = Instant::now();
    let ran = stage.talk(ANSWER_MAX)?.run(COMPUTE)?;
    ensure!(ran.code == 0, "the guest could not compute: {ran:?}");
    let (compute, used) = (begun.elapsed(), meter.since(stage)?);
    Ok(Worked { p50: at(50), p99: at(99), pause_ms, per_s: answered as f64 / time.as_secs_f64(), compute, used })
}

/// One request after the other; how long each took.
pub(crate) fn converse(stage: &Stage, time: Duration) -> Result<Vec<Duration>> {
    let (mut guest, mut waits) = (stage.talk(ANSWER_MAX)?, Vec::new());
    let begun = Instant::now();
    while begun.elapsed() < time {
        let asked = Instant::now();
        guest.ask("INC").context("the guest does not answer")?;
        waits.push(asked.elapsed());
    }
    Ok(waits)
}
