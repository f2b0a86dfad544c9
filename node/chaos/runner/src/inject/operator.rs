//! Runs operator jobs, and reports commands that violate the CLI contract.

use crate::{
    inject::outcome::{self, CommandError, CommandOutcome},
    interrupt::Interrupt,
    judge::operator_actions::OperatorAction,
    lab::nodes::{LabNodes, QueryError},
    output::journal::Journal,
    scenario::job::{JobKind, OperatorJob},
};

/// A command line and its failure. Like [`QueryError`], it has no `source`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum OperatorError {
    #[error("{0}: {1}")]
    Spawn(String, QueryError),
    #[error("`{0}`: {1}")]
    Command(String, CommandError),
}

/// The outcome of a job.
#[derive(Clone, Debug)]
pub struct JobResult {
    /// The job.
    pub job: OperatorJob,
    /// Each of its commands.
    pub actions: Vec<OperatorAction>,
    /// Crashes, hangs and invalid responses.
    pub violations: Vec<String>,
    /// The reported new size of the guest's volume.
    pub grown_to: Option<u64>,
}

/// Runs the commands of one job on one of these nodes.
#[must_use]
pub fn run_job(
    job: OperatorJob,
    commands: Vec<Vec<String>>,
    nodes: &LabNodes,
    journal: &Journal,
    interrupt: &Interrupt,
) -> JobResult {
    let mut result = JobResult { job, actions: Vec::new(), violations: Vec::new(), grown_to: None };
    let OperatorJob { kind, guest, .. } = job;
    interrupt.sleep(job.after);
    for args in commands {
        if interrupt.is_set() {
            break;
        }
        let from = journal.now();
        match run_command(nodes, job.via(nodes.hosts().len()), &args, journal) {
            Ok((outcome, response)) => {
                result.actions.push(OperatorAction { kind, guest, from, until: journal.now(), outcome });
                if kind == JobKind::Grow && outcome == CommandOutcome::Done {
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
    nodes: &LabNodes,
    via: usize,
    args: &[String],
    journal: &Journal,
) -> Result<(CommandOutcome, serde_json::Value), OperatorError> {
    let line = format!("{}# pollux {}", nodes.hosts()[via].name(), args.join(" "));
    journal.note(&line);
    let output = nodes.run(via, args).map_err(|error| OperatorError::Spawn(line.clone(), error))?;
    match outcome::classify(args, &output) {
        Ok((outcome, reason)) => {
            let reason = if reason.is_empty() { reason } else { format!(": {reason}") };
            journal.note(&format!("{line} -> {}{reason}", outcome.name()));
            Ok((outcome, serde_json::from_str(&output.stdout).unwrap_or_default()))
        }
        Err(reason) => {
            journal.note(&format!("{line} -> BROKEN: {reason}"));
            Err(OperatorError::Command(line, reason))
        }
    }
}
