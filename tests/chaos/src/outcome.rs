//! Outcomes of `pollux` commands, by exit code and words. Pure.

use std::{io, time::Duration};

use crate::{
    command::{End, Ended},
    views::Complaint,
};

/// Longest time for a command that ends by itself: the longest waits for two minutes.
const ANSWERS: Duration = Duration::from_secs(180);
/// Longest time for which work is followed that has no limit. It goes on without a follower.
const FOLLOWED: Duration = Duration::from_secs(300);

/// A command crashed, hung or broke the contract of the CLI. Each string is its last output.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum CommandError {
    #[error("it cannot be started: {0}")]
    Spawn(#[from] io::Error),
    #[error("it succeeded without an answer: {0}")]
    NoAnswer(String),
    #[error("it ended with {0}: {1}")]
    Exit(i32, String),
    #[error("a signal ended it: {0}")]
    Signal(String),
    #[error("it did not end within {0} s: {1}")]
    Timeout(u64, String),
    #[error("it says exit code {0} and ends with {1}: {2}")]
    ExitMismatch(i32, i32, String),
    #[error("it ended with {0} without saying why: {1}")]
    NoMessage(i32, String),
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// As it was asked.
    Done,
    /// Refused, and nothing was changed.
    Refused,
    /// Begun, and ended without success.
    Failed,
    /// The cluster could not say, or not yet.
    Unknown,
}

impl Outcome {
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

/// Longest time for this command.
#[must_use]
pub fn limit(words: &[String]) -> Duration {
    if is_followed(words) { FOLLOWED } else { ANSWERS }
}

/// The command waits for work that takes as long as it takes.
fn is_followed(words: &[String]) -> bool {
    let verb: Vec<&str> = words.iter().take(2).map(String::as_str).collect();
    matches!(verb[..], ["vm", "migrate" | "failover"] | ["volume", "move" | "verify"] | ["node", "drain"])
}

/// The command's outcome, and its complaint. The exit codes are those of docs/cli.md.
///
/// # Errors
/// The command did something that none may do, whatever happens to the cluster: crash, hang, find replicas that differ, or end without the promised answer.
pub fn judge(words: &[String], ended: &Ended) -> Result<(Outcome, String), CommandError> {
    let complaint = ended.stderr.lines().rev().find_map(|line| serde_json::from_str::<Complaint>(line).ok());
    let said = || complaint.as_ref().map_or_else(|| last_line(&ended.stderr), |it| it.error.clone());
    let (code, outcome) = match ended.end {
        End::Code(0) if serde_json::from_str::<serde_json::Value>(&ended.stdout).is_ok() => {
            return Ok((Outcome::Done, String::new()));
        }
        End::Code(0) => return Err(CommandError::NoAnswer(last_line(&ended.stdout))),
        // Which of them it is depends on the moment: a volume that is on one node only is an invalid request to protect its VM.
        End::Code(code @ 2..=5) => (code, Outcome::Refused),
        End::Code(code @ (7 | 8)) => (code, Outcome::Failed),
        End::Code(code @ (6 | 9)) => (code, Outcome::Unknown),
        End::Code(code) => return Err(CommandError::Exit(code, said())),
        End::Signal => return Err(CommandError::Signal(said())),
        End::Late if is_followed(words) => return Ok((Outcome::Unknown, "it takes long".to_owned())),
        End::Late => return Err(CommandError::Timeout(limit(words).as_secs(), said())),
        End::Interrupted => return Ok((Outcome::Unknown, "the run was interrupted".to_owned())),
    };
    match complaint {
        Some(it) if it.exit_code == code => Ok((outcome, it.error)),
        Some(it) => Err(CommandError::ExitMismatch(it.exit_code, code, it.error)),
        None => Err(CommandError::NoMessage(code, last_line(&ended.stderr))),
    }
}

fn last_line(text: &str) -> String {
    text.lines().last().unwrap_or("(nothing)").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::words;

    fn judged(line: &str, end: End, stdout: &str, stderr: &str) -> Result<(Outcome, String), CommandError> {
        let line: Vec<&str> = line.split(' ').collect();
        judge(&words(&line), &Ended { end, stdout: stdout.into(), stderr: stderr.into() })
    }

    #[test]
    fn a_refusal_is_fine_and_silence_is_not() {
        let complaint = |code: i32| format!("copying\n{{\"error\": \"why\", \"todo\": \"\", \"exit_code\": {code}}}\n");
        assert_eq!(judged("vm restart web", End::Code(0), "{}", "").ok(), Some((Outcome::Done, String::new())));
        for (code, outcome) in
            [(2, Outcome::Refused), (5, Outcome::Refused), (7, Outcome::Failed), (9, Outcome::Unknown)]
        {
            assert_eq!(
                judged("vm restart web", End::Code(code), "", &complaint(code)).ok(),
                Some((outcome, "why".into()))
            );
        }
        for (code, stderr) in
            [(5, String::new()), (4, complaint(5)), (1, complaint(1)), (10, complaint(10)), (101, "panicked".into())]
        {
            assert!(judged("vm restart web", End::Code(code), "", &stderr).is_err(), "{code} {stderr}");
        }
        assert!(judged("vm restart web", End::Code(0), "", "").is_err());
        assert!(judged("vm restart web", End::Signal, "", "").is_err());
    }

    #[test]
    fn only_what_follows_a_long_work_may_take_long() {
        assert!(judged("vm protect web none", End::Late, "", "").is_err());
        for line in ["vm migrate web --to n2", "node drain n1", "volume move data", "volume verify data"] {
            assert_eq!(
                judged(line, End::Late, "", "").map(|(outcome, _)| outcome).ok(),
                Some(Outcome::Unknown),
                "{line}"
            );
        }
    }
}
