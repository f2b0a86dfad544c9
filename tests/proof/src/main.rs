//! `deploy/prove`: adds evidence for as long as you like, and writes `docs/proof.md` from all that there is.

use std::{
    env, fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, builder::RangedU64ValueParser};
use pollux_chaos::{
    guests::{GUESTS, PROTECTED},
    verdict::Verdict,
};
use pollux_lab::NODES_MAX;
use pollux_proof::{
    evidence::{self, Entry, Mended, Slice},
    page::page,
    place,
    signals::Signals,
    slice::{Bench, End},
    sums::Sums,
    turns::{Only, Turns},
};
use pollux_state::level::LEVEL;

/// Runs simulations and labs in turn, on new seeds, and adds each finished slice to the evidence. Then it writes docs/proof.md.
///
/// Ctrl-C keeps what is finished. A lab goes down in order; once more ends it at once.
///
/// Exit code: 0 every slice held, 11 one broke a rule, 12 none did, but something proved too little or could not run.
#[derive(Debug, Parser)]
#[command(name = "deploy/prove")]
struct Cli {
    /// For how long, such as 10m or 8h. The last fault of a lab ends after that.
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Part of the work.
    #[arg(long)]
    only: Option<Only>,
    /// Nodes of each lab.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// VMs of each lab, if fewer than all five.
    #[arg(long, value_name = "N", value_parser = RangedU64ValueParser::<usize>::from(PROTECTED as u64..=GUESTS.len() as u64))]
    vms: Option<usize>,
    /// Directory for the pools of a lab meanwhile.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    at: PathBuf,
    /// Write docs/proof.md, and run nothing.
    #[arg(long, conflicts_with_all = ["time", "only", "nodes", "vms", "at"])]
    write: bool,
    /// A broken rule that is mended, as docs/proof.md names it; nothing is run.
    #[arg(long, value_name = "RULE", requires = "test", conflicts_with_all = ["time", "only", "nodes", "vms", "at", "write"])]
    mended: Option<String>,
    /// The test that keeps its scenario.
    #[arg(long, value_name = "NAME", requires = "mended")]
    test: Option<String>,
}

/// The files of the proof.
struct Files {
    evidence: PathBuf,
    page: PathBuf,
}

impl Files {
    fn write_page(&self) -> Result<()> {
        let text = page(&evidence::read(&self.evidence)?, LEVEL);
        fs::write(&self.page, text).with_context(|| format!("cannot write {}", self.page.display()))
    }

    fn add(&self, entry: &Entry) -> Result<()> {
        evidence::add(&self.evidence, entry)?;
        self.write_page()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let files = Files { evidence: root.join("tests/proof/evidence.jsonl"), page: root.join("docs/proof.md") };
    let done = match (cli.mended.clone().zip(cli.test.clone()), cli.write) {
        (Some((rule, test)), _) => mend(&files, Mended { rule, test }).map(|()| Verdict::Pass),
        (None, true) => files.write_page().map(|()| Verdict::Pass),
        (None, false) => prove(&cli, root, &files).await,
    };
    match done {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => {
            eprintln!("deploy/prove: {error:#}");
            ExitCode::from(Verdict::Inconclusive.exit_code())
        }
    }
}

fn mend(files: &Files, mended: Mended) -> Result<()> {
    let known = evidence::read(&files.evidence)?;
    let open: Vec<String> = Sums::of(&known).open.iter().map(|(slice, broken)| slice.name_of(broken)).collect();
    ensure!(open.contains(&mended.rule), "no broken rule {} is open; these are: {}", mended.rule, open.join(", "));
    files.add(&Entry::Mended(mended))
}

async fn prove(cli: &Cli, root: PathBuf, files: &Files) -> Result<Verdict> {
    let programs = env::current_exe().context("this program does not know its own path")?;
    let programs = programs.parent().context("this program is nowhere")?.to_owned();
    let (commit, machine) = (place::commit(&root)?, place::machine()?);
    let bench = Bench { root, programs, pools: cli.at.clone(), commit, machine, vms: cli.vms };
    let mut signals = Signals::listen().context("cannot hear signals")?;
    let mut turns = Turns { only: cli.only, nodes: cli.nodes, turn: 0, without: Vec::new() };
    let (began, mut worst) = (Instant::now(), Verdict::Pass);
    while !signals.came
        && let Some((work, time)) = turns.next(cli.time.saturating_sub(began.elapsed()))
    {
        let seed = evidence::new_seed(&evidence::read(&files.evidence)?, work);
        let slice = match bench.run(work, seed, time, &mut signals).await? {
            End::Evidence(slice) => slice,
            End::Crashed(slice) => {
                turns.without.push(work);
                slice
            }
            End::Nothing(why) => {
                eprintln!("deploy/prove: {work}: {why}; the rest goes on without it");
                worst = worst.max(Verdict::Inconclusive);
                turns.without.push(work);
                continue;
            }
            End::Interrupted => break,
        };
        tell(&slice);
        // A lab that somebody ended early has proved too little, and that is no news.
        if !signals.came || slice.verdict == Verdict::Fail {
            worst = worst.max(slice.verdict);
        }
        files.add(&Entry::Slice(slice))?;
    }
    files.write_page()?;
    Ok(worst)
}

/// On standard output; whoever reads that may have gone, and the evidence is written all the same.
fn tell(slice: &Slice) {
    let Slice { work, from, seeds, seconds, verdict, .. } = slice;
    let mut text =
        format!("{}  {work}, {seeds} seeds from {from} on, {} faults in {seconds} s", verdict.word(), slice.total());
    text.extend(slice.open.iter().map(|why| format!(": {why}")));
    text.extend(slice.broken.iter().map(|broken| format!("\n      {}\n      replay: {}", broken.what, broken.replay)));
    let _ = writeln!(std::io::stdout(), "{text}");
}
