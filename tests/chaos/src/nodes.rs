//! The nodes of a lab, as whoever types `pollux` there sees them.

use pollux_lab::Host;
use serde::de::DeserializeOwned;

use crate::{
    command::{self, End, Ended},
    facts::{Facts, words},
    guests::Guest,
    interrupt::Interrupt,
    outcome,
    threads::each,
    views::{Cluster, Failovers, Vm},
};

/// A query failed. Causes are in the message and not a `source`, or `anyhow` would print them twice.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum QueryError {
    #[error("`pollux` cannot be started: {0}")]
    Spawn(std::io::Error),
    #[error("{node}# pollux {command}: {end:?}: {stderr}")]
    BadAnswer { node: String, command: String, end: End, stderr: String },
}

/// All of them, by their numbers from 0.
#[derive(Clone, Debug)]
pub struct Nodes {
    hosts: Vec<Host>,
    guests: &'static [Guest],
    interrupt: Interrupt,
}

impl Nodes {
    /// Those with these guests. Commands there end when somebody wants an end.
    #[must_use]
    pub fn new(hosts: Vec<Host>, guests: &'static [Guest], interrupt: &Interrupt) -> Self {
        Self { hosts, guests, interrupt: interrupt.clone() }
    }

    /// The same, whose commands go on all the same.
    #[must_use]
    pub fn undisturbed(&self) -> Self {
        Self::new(self.hosts.clone(), self.guests, &Interrupt::default())
    }

    /// The places where commands run.
    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Runs `pollux WORDS -o json` on a node, as somebody there would.
    ///
    /// # Errors
    /// It cannot be started; how it ends is in the result.
    pub fn run(&self, via: usize, words: &[String]) -> Result<Ended, QueryError> {
        let mut argv = vec!["pollux"];
        argv.extend(words.iter().map(String::as_str));
        argv.extend(["-o", "json"]);
        let ended = command::run(&mut self.hosts[via].command(&argv), outcome::limit(words), &self.interrupt);
        ended.map_err(QueryError::Spawn)
    }

    /// Asks a node.
    ///
    /// # Errors
    /// The node gives another answer, or none.
    pub fn ask<T: DeserializeOwned>(&self, via: usize, asked: &[&str]) -> Result<T, QueryError> {
        let ended = self.run(via, &words(asked))?;
        let answer = (ended.end == End::Code(0)).then(|| serde_json::from_str(&ended.stdout).ok()).flatten();
        answer.ok_or_else(|| {
            let (node, stderr) = (self.hosts[via].name().to_owned(), ended.stderr.trim().to_owned());
            QueryError::BadAnswer { node, command: asked.join(" "), end: ended.end, stderr }
        })
    }

    /// Looks at everything; each node has to answer.
    ///
    /// # Errors
    /// The first node that does not, and the reason.
    pub fn look(&self) -> Result<Facts, QueryError> {
        // All at once: one that waits for a quorum holds up no other.
        let clusters = each(0..self.hosts.len(), |via| self.ask::<Cluster>(via, &["cluster", "status"]));
        Ok(Facts {
            guests: self.guests,
            clusters: clusters.into_iter().collect::<Result<_, _>>()?,
            vms: self.ask(0, &["vm", "list"])?,
            volumes: self.ask(0, &["volume", "list"])?,
            operations: self.ask(0, &["op", "list"])?,
            snapshots: self.ask(0, &["snapshot", "list"])?,
        })
    }

    /// The VMs, as the first node tells them that answers.
    #[must_use]
    pub fn vms(&self) -> Option<Vec<Vm>> {
        (0..self.hosts.len()).find_map(|via| self.ask(via, &["vm", "list"]).ok())
    }

    /// The last failovers, as the first node tells them that answers.
    #[must_use]
    pub fn failovers(&self) -> Failovers {
        let told = (0..self.hosts.len()).find_map(|via| self.ask::<Cluster>(via, &["cluster", "status"]).ok());
        told.map(|cluster| cluster.failovers).unwrap_or_default()
    }
}
