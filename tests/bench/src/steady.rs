//! `steady`: a protected VM on hosts that are busy, and nobody dies. Each change of its owner or of its second node is one too many.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::{
    busy,
    footprint::Footprint,
    lockstep::{Load, Vm},
    stage::{Stage, WorkspaceHandle},
    vm::NAME,
};

/// Between two requests of the client outside.
const ASKING: Duration = Duration::from_millis(50);
/// Longest wait for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// Between two looks at the VM.
const LOOKING: Duration = Duration::from_secs(5);
/// Figures are also given for each such part of a run, to show what grows with time.
const WINDOW: Duration = Duration::from_mins(10);

/// Length of the run, and what keeps the hosts busy.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Minutes to watch.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: u64,
    /// The VM's protection.
    #[arg(long, value_enum, default_value_t = Kind::Lockstep)]
    protect: Kind,
    /// Threads that do nothing but keep a processor busy [default: one for each].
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
enum Kind {
    /// A second node that goes on with it.
    Lockstep,
    /// Another node that starts it.
    Restart,
}

/// The findings.
#[derive(Debug, Serialize)]
pub(crate) struct Watched {
    minutes: f64,
    /// Entries in the log that changed who runs the VM or who stands by.
    changes: u64,
    /// Looks at which the VM would not have survived its host.
    unprotected: u64,
    answers: u64,
    longest_wait_ms: f64,
    windows: Vec<Window>,
}

/// The longest wait in a [`WINDOW`], and the daemons at its end.
#[derive(Debug, Serialize)]
struct Window {
    until_minute: u64,
    longest_wait_ms: u128,
    daemons: Vec<Footprint>,
}

impl Window {
    fn text(&self) -> String {
        let daemon = |Footprint { node, memory_kib, descriptors, mappings, files, file_bytes }: &Footprint| {
            format!(
                "\n  {node}: {memory_kib} KiB, {descriptors} descriptors, {mappings} mappings, {files} files of {file_bytes} bytes"
            )
        };
        let daemons: String = self.daemons.iter().map(daemon).collect();
        format!("until minute {}: longest wait {} ms{daemons}", self.until_minute, self.longest_wait_ms)
    }
}

/// The part of `vm show` that must not change.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Pair {
    node: String,
    generation: u64,
    secondary: Option<Second>,
    #[serde(default)]
    at_risk: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Second {
    node: String,
}

/// Watches; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Watched> {
    eprintln!("bench: bringing up three nodes");
    let stage = Stage { with_agent: !wish.no_agent, ..Stage::set_up(workspace)? };
    let vm = Vm::start(&stage)?;
    match wish.protect {
        Kind::Lockstep => vm.protect(true)?,
        Kind::Restart => stage.pollux(&["vm", "protect", NAME, "restart"]).map(drop)?,
    }
    [Load::Disk, Load::Dirty20].iter().filter(|_| !wish.idle).try_for_each(|load| load.begin(&stage))?;
    let time = Duration::from_secs(60 * wish.minutes);
    let watched = busy::beside(wish.busy.unwrap_or_else(busy::all), || watch(&stage, Instant::now(), time))?;
    vm.end()?;
    Ok(watched)
}

fn watch(stage: &Stage, begun: Instant, time: Duration) -> Result<Watched> {
    let (mut guest, first) = (stage.talk(ANSWER_MAX)?, look(stage)?);
    let (mut pair, mut looked) = (first.clone(), Instant::now());
    let (mut unprotected, mut answers, mut longest) = (0, 0, Duration::ZERO);
    let (mut windows, mut longest_in_window, mut window_end) = (Vec::new(), Duration::ZERO, WINDOW.min(time));
    loop {
        let asked = Instant::now();
        guest.ask("INC").context("the guest does not answer")?;
        (answers, longest) = (answers + 1, longest.max(asked.elapsed()));
        longest_in_window = longest_in_window.max(asked.elapsed());
        if begun.elapsed() >= window_end {
            let daemons = stage.lab.status()?.nodes.iter().map(Footprint::of).collect::<Result<_, _>>()?;
            let longest_wait_ms = std::mem::take(&mut longest_in_window).as_millis();
            let window = Window { until_minute: window_end.as_secs() / 60, longest_wait_ms, daemons };
            eprintln!("bench: {}", window.text());
            windows.push(window);
            if window_end == time {
                break;
            }
            window_end = time.min(window_end + WINDOW);
        }
        if looked.elapsed() >= LOOKING {
            let now = look(stage)?;
            unprotected += u64::from(now.at_risk);
            if now != pair {
                eprintln!("bench: after {:.0} s: {pair:?} became {now:?}", begun.elapsed().as_secs_f64());
            }
            (pair, looked) = (now, Instant::now());
        }
        thread::sleep(ASKING);
    }
    Ok(Watched {
        minutes: begun.elapsed().as_secs_f64() / 60.0,
        changes: pair.generation - first.generation,
        unprotected,
        answers,
        longest_wait_ms: longest.as_secs_f64() * 1e3,
        windows,
    })
}

fn look(stage: &Stage) -> Result<Pair> {
    let told = stage.pollux(&["vm", "show", NAME])?;
    serde_json::from_str(&told).with_context(|| format!("`vm show` told {told}"))
}

/// One line a figure.
pub(crate) fn table(watched: &Watched) -> String {
    let Watched { minutes, changes, unprotected, answers, longest_wait_ms, .. } = watched;
    format!(
        "watched for             {minutes:.0} min\nchanges of its nodes    {changes}\nseen without protection {unprotected}\n\
         answers to a client     {answers}\nlongest wait for one    {longest_wait_ms:.0} ms"
    )
}
