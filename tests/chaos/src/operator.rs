//! Carrying an operator's jobs out. Whatever a command does that none may do is told.

use crate::{
    deeds::Deed,
    interrupt::Interrupt,
    job::{Job, Kind},
    journal::Journal,
    nodes::{Nodes, QueryError},
    outcome::{self, CommandError, Outcome},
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
pub struct Worked {
    /// The job.
    pub job: Job,
    /// Each of its commands.
    pub deeds: Vec<Deed>,
    /// Crashes, hangs and answers that break a promise.
    pub broken: Vec<String>,
    /// The size that the guest's volume was said to have now.
    pub grown: Option<u64>,
}

/// Does one job by these commands, from one of these nodes.
#[must_use]
pub fn work(job: Job, commands: Vec<Vec<String>>, nodes: &Nodes, journal: &Journal, interrupt: &Interrupt) -> Worked {
    let mut worked = Worked { job, deeds: Vec::new(), broken: Vec::new(), grown: None };
    let Job { kind, guest, .. } = job;
    interrupt.sleep(job.after);
    for words in commands {
        if interrupt.is_set() {
            break;
        }
        let from = journal.now();
        match command(nodes, job.via(nodes.hosts().len()), &words, journal) {
            Ok((outcome, answer)) => {
                worked.deeds.push(Deed { kind, guest, from, until: journal.now(), outcome });
                if kind == Kind::Grow && outcome == Outcome::Done {
                    worked.grown = answer["size_bytes"].as_u64();
                }
            }
            Err(why) => worked.broken.push(why.to_string()),
        }
    }
    worked
}

/// Has a node carry one command out, and notes it. A success has its answer with it.
///
/// # Errors
/// The command crashed, hung, or gave an answer that breaks a promise.
pub fn command(
    nodes: &Nodes,
    via: usize,
    words: &[String],
    journal: &Journal,
) -> Result<(Outcome, serde_json::Value), OperatorError> {
    let asked = format!("{}# pollux {}", nodes.hosts()[via].name(), words.join(" "));
    journal.note(&asked);
    let ended = nodes.run(via, words).map_err(|error| OperatorError::Spawn(asked.clone(), error))?;
    match outcome::judge(words, &ended) {
        Ok((outcome, why)) => {
            let why = if why.is_empty() { why } else { format!(": {why}") };
            journal.note(&format!("{asked} -> {}{why}", outcome.name()));
            Ok((outcome, serde_json::from_str(&ended.stdout).unwrap_or_default()))
        }
        Err(why) => {
            journal.note(&format!("{asked} -> BROKEN: {why}"));
            Err(OperatorError::Command(asked, why))
        }
    }
}
