//! Classifies the outcome of a `pollux` command by its exit code and output. Pure.

use std::{io, time::Duration};

use crate::{
    child_process::{ChildExitReason, ChildProcessOutput},
    cluster_status::cli_json::ParsedCliErrorJson,
};

/// Timeout for a bounded command. The slowest waits for two minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for following an unbounded operation. It continues without a follower.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(300);

/// A command crashed, hung or broke the contract of the CLI. Each string is its last output.
#[derive(Debug, thiserror::Error)]
pub enum CliCrashOrHangError {
    #[error("it cannot be started: {0}")]
    Spawn(#[from] io::Error),
    #[error("it succeeded without JSON output: {0}")]
    NoAnswer(String),
    #[error("it exited with {0}: {1}")]
    Exit(i32, String),
    #[error("it was killed by a signal: {0}")]
    Signal(String),
    #[error("it did not exit within {0} s: {1}")]
    Timeout(u64, String),
    #[error("it reported exit code {0} but exited with {1}: {2}")]
    ExitMismatch(i32, i32, String),
    #[error("it exited with {0} without an error message: {1}")]
    NoMessage(i32, String),
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CliRunOutcome {
    /// Succeeded.
    Done,
    /// Refused, and nothing was changed.
    Refused,
    /// Started, then failed.
    Failed,
    /// The outcome is not known, or not yet.
    Unknown,
}

impl CliRunOutcome {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Done, Self::Refused, Self::Failed, Self::Unknown];

    /// In one word.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Refused => "refused",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// A command's outcome and error message, unless it broke the contract of the CLI.
pub type CliRunResult = Result<(CliRunOutcome, String), CliCrashOrHangError>;

/// Longest time for this command.
#[must_use]
pub fn timeout(args: &[String]) -> Duration {
    if follows_operation(args) { FOLLOW_TIMEOUT } else { COMMAND_TIMEOUT }
}

/// True if the command waits for an operation of unbounded duration.
fn follows_operation(args: &[String]) -> bool {
    let verb: Vec<&str> = args.iter().take(2).map(String::as_str).collect();
    matches!(
        verb[..],
        ["vm", "migrate" | "failover"]
            | ["volume", "move" | "verify"]
            | ["node", "drain"]
            | ["backup", "restore"]
            | ["repo", "verify"]
    )
}

/// The command's outcome and error message. The exit codes are those of docs/cli.md.
///
/// # Errors
/// The command did what no cluster state excuses: it crashed, hung, found differing replicas, or exited without the
/// documented output.
pub fn classify(args: &[String], output: &ChildProcessOutput) -> CliRunResult {
    let cli_error = output.stderr.lines().rev().find_map(|line| serde_json::from_str::<ParsedCliErrorJson>(line).ok());
    let message = || cli_error.as_ref().map_or_else(|| last_line(&output.stderr), |reported| reported.error.clone());
    let (code, outcome) = match output.end {
        ChildExitReason::Code(0) if serde_json::from_str::<serde_json::Value>(&output.stdout).is_ok() => {
            return Ok((CliRunOutcome::Done, String::new()));
        }
        ChildExitReason::Code(0) => return Err(CliCrashOrHangError::NoAnswer(last_line(&output.stdout))),
        // Which of them it is depends on the moment: a volume that is on one node only is an invalid request to protect
        // its VM.
        ChildExitReason::Code(code @ 2..=5) => (code, CliRunOutcome::Refused),
        ChildExitReason::Code(code @ (7 | 8)) => (code, CliRunOutcome::Failed),
        ChildExitReason::Code(code @ (6 | 9)) => (code, CliRunOutcome::Unknown),
        ChildExitReason::Code(code) => return Err(CliCrashOrHangError::Exit(code, message())),
        ChildExitReason::Signal => return Err(CliCrashOrHangError::Signal(message())),
        ChildExitReason::TimedOut if follows_operation(args) => {
            return Ok((CliRunOutcome::Unknown, "it is still running".to_owned()));
        }
        ChildExitReason::TimedOut => return Err(CliCrashOrHangError::Timeout(timeout(args).as_secs(), message())),
        ChildExitReason::Interrupted => return Ok((CliRunOutcome::Unknown, "the run was interrupted".to_owned())),
    };
    match cli_error {
        Some(reported) if reported.exit_code == code => Ok((outcome, reported.error)),
        Some(reported) => Err(CliCrashOrHangError::ExitMismatch(reported.exit_code, code, reported.error)),
        None => Err(CliCrashOrHangError::NoMessage(code, last_line(&output.stderr))),
    }
}

fn last_line(text: &str) -> String {
    text.lines().last().unwrap_or("(nothing)").to_owned()
}

#[cfg(test)]
mod tests {
    use super::{ChildExitReason::*, CliRunOutcome::*, *};
    use crate::cluster_status::inventory::split_args;

    fn classify_line(line: &str, end: ChildExitReason, stdout: &str, stderr: &str) -> CliRunResult {
        classify(&split_args(line), &ChildProcessOutput { end, stdout: stdout.into(), stderr: stderr.into() })
    }

    #[test]
    fn failure_needs_a_matching_error_message() {
        let restart = |end, stdout: &str, stderr: &str| classify_line("vm restart web", end, stdout, stderr);
        let cli_error = |code: i32| format!("copying\n{{\"error\": \"why\", \"todo\": \"\", \"exit_code\": {code}}}\n");
        assert_eq!(restart(Code(0), "{}", "").ok(), Some((Done, String::new())));
        for (code, outcome) in [(2, Refused), (5, Refused), (7, Failed), (9, Unknown)] {
            assert_eq!(restart(Code(code), "", &cli_error(code)).ok(), Some((outcome, "why".into())));
        }
        for (code, stderr) in
            [(5, String::new()), (4, cli_error(5)), (1, cli_error(1)), (10, cli_error(10)), (101, "panicked".into())]
        {
            assert!(restart(Code(code), "", &stderr).is_err(), "{code} {stderr}");
        }
        assert!(restart(Code(0), "", "").is_err());
        assert!(restart(Signal, "", "").is_err());
    }

    #[test]
    fn only_long_operations_may_time_out() {
        assert!(classify_line("vm protect web none", TimedOut, "", "").is_err());
        for line in ["vm migrate web --to n2", "node drain n1", "volume move data", "volume verify data"] {
            assert_eq!(classify_line(line, TimedOut, "", "").map(|(outcome, _)| outcome).ok(), Some(Unknown), "{line}");
        }
    }
}
