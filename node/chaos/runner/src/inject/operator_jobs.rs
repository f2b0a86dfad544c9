//! Runs operator jobs, and reports commands that violate the CLI contract.

use crate::{
    inject::cli_outcome::{self, CliRunError, CliRunOutcome},
    judge::operator_actions::OperatorAction,
    lab::{lab_setup::ChaosTestbed, node_cli::LabCliQueryError},
    scenario::operator_job::{OperatorJob, OperatorJobKind},
};

/// A command line and its failure. Like [`LabCliQueryError`], it has no `source`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum OperatorCommandError {
    #[error("{0}: {1}")]
    Spawn(String, LabCliQueryError),
    #[error("`{0}`: {1}")]
    Command(String, CliRunError),
}

/// The outcome of a job.
#[derive(Clone, Debug)]
pub struct OperatorJobResult {
    /// The job.
    pub job: OperatorJob,
    /// Each of its commands.
    pub actions: Vec<OperatorAction>,
    /// Crashes, hangs and invalid responses.
    pub violations: Vec<String>,
    /// The reported new size of the guest's volume.
    pub grown_to: Option<u64>,
}

/// Runs the commands of one job on one of the nodes.
#[must_use]
pub fn run_job(testbed: &ChaosTestbed, job: OperatorJob, commands: Vec<Vec<String>>) -> OperatorJobResult {
    let ChaosTestbed { nodes, journal, interrupt, .. } = testbed;
    let mut result = OperatorJobResult { job, actions: Vec::new(), violations: Vec::new(), grown_to: None };
    let OperatorJob { kind, guest, .. } = job;
    interrupt.sleep(job.after);
    for args in commands {
        if interrupt.is_set() {
            break;
        }
        let from = journal.now();
        match run_command(testbed, job.via(nodes.hosts().len()), &args) {
            Ok((outcome, response)) => {
                result.actions.push(OperatorAction { kind, guest, from, until: journal.now(), outcome });
                if kind == OperatorJobKind::Grow && outcome == CliRunOutcome::Done {
                    result.grown_to = response["size_bytes"].as_u64();
                }
            }
            Err(reason) => result.violations.push(reason.to_string()),
        }
    }
    result
}

/// Runs one command on a node and journals it. A success includes its JSON response.
///
/// # Errors
/// The command crashed, hung or gave an invalid response.
pub fn run_command(
    ChaosTestbed { nodes, journal, .. }: &ChaosTestbed,
    via: usize,
    args: &[String],
) -> Result<(CliRunOutcome, serde_json::Value), OperatorCommandError> {
    let line = format!("{}# pollux {}", nodes.hosts()[via].name(), args.join(" "));
    journal.note(&line);
    let output = nodes.run(via, args).map_err(|error| OperatorCommandError::Spawn(line.clone(), error))?;
    match cli_outcome::classify(args, &output) {
        Ok((outcome, reason)) => {
            let reason = if reason.is_empty() { reason } else { format!(": {reason}") };
            journal.note(&format!("{line} -> {}{reason}", outcome.name()));
            Ok((outcome, serde_json::from_str(&output.stdout).unwrap_or_default()))
        }
        Err(reason) => {
            journal.note(&format!("{line} -> BROKEN: {reason}"));
            Err(OperatorCommandError::Command(line, reason))
        }
    }
}
