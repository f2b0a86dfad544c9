//! The output files of a run: the resolved scenario, the record and the reports.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use crate::{
    judge::record::ChaosRunRecord,
    output::{html_report::render_html, junit::junit},
    scenario::schedule::ScenarioPlayback,
};

/// Makes sure that the files of a run can be written, before any time goes into it.
///
/// # Errors
/// One cannot.
pub fn prepare(out: &Path, junit_path: Option<&Path>) -> Result<()> {
    let tried = fs::create_dir_all(out).and_then(|()| tempfile::tempfile_in(out));
    tried.with_context(|| format!("cannot write to {}", out.display()))?;
    // Truncate, so that an earlier result is not mistaken for this run's.
    if let Some(path) = junit_path {
        write(path, "")?;
    }
    Ok(())
}

/// Saves the scenario as resolved so far, so that it outlives this process. A run without a file is repeated by its
/// seed.
///
/// # Errors
/// The file cannot be written.
pub fn write_scenario(out: &Path, script: Option<&ScenarioPlayback>) -> Result<()> {
    let Some(script) = script else { return Ok(()) };
    let text = format!(
        "# This repeats the run. Options of `pollux chaos run` were: {}\n{}",
        script.options(),
        script.resolved()
    );
    write(&out.join("run.toml"), &text)
}

/// Writes everything about a run that is over, and a JUnit file if one is wanted. Returns the path of the report.
///
/// # Errors
/// A file cannot be written.
pub fn write_all(
    out: &Path,
    junit_path: Option<&Path>,
    record: &mut ChaosRunRecord,
    script: Option<&ScenarioPlayback>,
) -> Result<PathBuf> {
    write_scenario(out, script)?;
    if let Some(script) = script {
        let command = format!("pollux chaos run {} {}", out.join("run.toml").display(), script.options());
        record.repeat = vec![command.trim_end().to_owned()];
    }
    write(&out.join("record.json"), &serde_json::to_string_pretty(record).context("cannot encode the record")?)?;
    if let Some(path) = junit_path {
        write(path, &junit(record).context("cannot encode the results as JUnit")?)?;
    }
    let report = out.join("report.html");
    write(&report, &render_html(record))?;
    Ok(report)
}

fn write(path: &Path, text: &str) -> Result<()> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| fs::write(path, text)).with_context(|| format!("cannot write {}", path.display()))
}
