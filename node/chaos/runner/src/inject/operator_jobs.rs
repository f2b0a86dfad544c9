//! Runs operator jobs, and reports commands that violate the CLI contract.

use crate::{
    inject::cli_outcome::{self, CliCrashOrHangError, CliRunOutcome},
    judge::operator_actions::OperatorAction,
    lab::{lab_setup::RunningLabTestbed, node_cli::LabCliQueryError},
    scenario::operator_job::{ChaosOperatorJobKind, ChaosScenarioOperatorJob},
};

/// A command line and its failure. Like [`LabCliQueryError`], it has no `source`.
#[derive(Debug, thiserror::Error)]
pub enum ChaosOperatorCliError {
    #[error("{0}: {1}")]
    Spawn(String, LabCliQueryError),
    #[error("`{0}`: {1}")]
    Command(String, CliCrashOrHangError),
}

/// The outcome of a job.
#[derive(Clone, Debug)]
pub struct ChaosOperatorJobResult {
    pub job: ChaosScenarioOperatorJob,
    /// Each of its commands.
    pub actions: Vec<OperatorAction>,
    /// Crashes, hangs and invalid responses.
    pub violations: Vec<String>,
    /// The commands that did not succeed, each with its error.
    pub failures: Vec<String>,
    /// The reported new size of the guest's volume.
    pub grown_to: Option<u64>,
}

/// A command that has kept the CLI's contract.
#[derive(Clone, Debug)]
pub struct OperatorCommandResult {
    pub outcome: CliRunOutcome,
    /// Its JSON output, if it succeeded.
    pub response: serde_json::Value,
    /// The command line, its outcome and any error, as in the journal.
    pub description: String,
}

/// Runs the commands of one job on one of the nodes.
#[must_use]
pub fn run_job(
    testbed: &RunningLabTestbed,
    job: ChaosScenarioOperatorJob,
    commands: Vec<Vec<String>>,
) -> ChaosOperatorJobResult {
    let RunningLabTestbed { nodes, journal, interrupt, .. } = testbed;
    let mut result = ChaosOperatorJobResult {
        job,
        actions: Vec::new(),
        violations: Vec::new(),
        failures: Vec::new(),
        grown_to: None,
    };
    let ChaosScenarioOperatorJob { kind, guest, .. } = job;
    interrupt.sleep(job.after);
    for args in commands {
        if interrupt.is_set() {
            break;
        }
        let from = journal.now();
        match run_command(testbed, job.via(nodes.hosts().len()), &args) {
            Ok(OperatorCommandResult { outcome, response, description }) => {
                if outcome != CliRunOutcome::Done {
                    result.failures.push(description);
                }
                result.actions.push(OperatorAction { kind, guest, from, until: journal.now(), outcome });
                if kind == ChaosOperatorJobKind::Grow && outcome == CliRunOutcome::Done {
                    result.grown_to = response["size_bytes"].as_u64();
                }
            }
            Err(reason) => result.violations.push(reason.to_string()),
        }
    }
    result
}

/// Runs one command on a node and journals it.
///
/// # Errors
/// The command crashed, hung or gave an invalid response.
pub fn run_command(
    RunningLabTestbed { nodes, journal, .. }: &RunningLabTestbed,
    via: usize,
    args: &[String],
) -> Result<OperatorCommandResult, ChaosOperatorCliError> {
    let line = format!("{}# pollux {}", nodes.hosts()[via].name(), args.join(" "));
    journal.note(&line);
    let output = nodes.run(via, args).map_err(|error| ChaosOperatorCliError::Spawn(line.clone(), error))?;
    match cli_outcome::classify(args, &output) {
        Ok((outcome, reason)) => {
            let reason = if reason.is_empty() { reason } else { format!(": {reason}") };
            let description = format!("{line} -> {}{reason}", outcome.name());
            journal.note(&description);
            let response = serde_json::from_str(&output.stdout).unwrap_or_default();
            Ok(OperatorCommandResult { outcome, response, description })
        }
        Err(reason) => {
            journal.note(&format!("{line} -> BROKEN: {reason}"));
            Err(ChaosOperatorCliError::Command(line, reason))
        }
    }
}
