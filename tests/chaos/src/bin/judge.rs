//! `pollux-judge`: the verdict on the reports of `pollux-probe`, for the chapters of the demo.

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, Result};
use clap::Parser;
use pollux_chaos::{observed::Observed, verdict::Verdict};
use serde::de::DeserializeOwned;

/// Judges a guest by the reports of the instruments that watched it, and prints the verdict.
///
/// Exit code: 0 PASS, 11 FAIL, 12 INCONCLUSIVE.
#[derive(Debug, Parser)]
#[command(name = "pollux-judge", version)]
struct Cli {
    /// Name of the VM.
    vm: String,
    /// Reports of `pollux-probe ledger`. Of each file the last line counts.
    #[arg(long, value_name = "FILE")]
    ledger: Option<PathBuf>,
    /// Reports of `pollux-probe blackout`.
    #[arg(long, value_name = "FILE")]
    blackout: Option<PathBuf>,
    /// Reports of `pollux-probe owners`.
    #[arg(long, value_name = "FILE")]
    owners: Option<PathBuf>,
    /// The boot that it had to stay [default: it may boot anew].
    #[arg(long)]
    boot: Option<String>,
}

fn main() -> ExitCode {
    let (verdict, line) = judge(&Cli::parse())
        .unwrap_or_else(|error| (Verdict::Inconclusive, format!("{}  {error:#}", Verdict::Inconclusive.word())));
    println!("{line}");
    ExitCode::from(verdict.exit_code())
}

fn judge(Cli { vm, ledger, blackout, owners, boot }: &Cli) -> Result<(Verdict, String)> {
    let (ledger, datagrams, owners) =
        (total(ledger.as_deref())?, total(blackout.as_deref())?, total(owners.as_deref())?);
    let observed = Observed { ledger: ledger.as_ref(), datagrams: datagrams.as_ref(), owners: owners.as_ref() };
    let passed = || (Verdict::Pass, format!("{}  {vm} broke no rule", Verdict::Pass.word()));
    Ok(observed.judge(vm, boot.as_deref()).err().unwrap_or_else(passed))
}

/// The last report of an instrument; `None`: it did not run.
fn total<T: DeserializeOwned>(path: Option<&Path>) -> Result<Option<T>> {
    let Some(path) = path else { return Ok(None) };
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let last = text.lines().next_back().unwrap_or_default();
    serde_json::from_str(last).map(Some).with_context(|| format!("{} ends with no report", path.display()))
}
