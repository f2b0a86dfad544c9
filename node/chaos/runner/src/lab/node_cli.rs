//! Runs `pollux` commands on the nodes of a lab.

use pollux_lab::LabNamespaceHost;
use serde::de::DeserializeOwned;

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    child_process::{self, ChildExitReason, ChildProcessOutput},
    cluster_status::{
        cli_json::{ClusterStatusJson, Failovers, Vm},
        inventory::{ClusterInventory, to_args},
    },
    inject::cli_outcome,
    lab::guest_definitions::LabVmDefinition,
    scoped_threads::parallel_map,
};

/// A query failed. Causes are in the message and not a `source`, or `anyhow` would print them twice.
#[derive(Debug, thiserror::Error)]
pub enum LabCliQueryError {
    #[error("`pollux` cannot be started: {0}")]
    Spawn(std::io::Error),
    #[error("{node}# pollux {command}: {end:?}: {stderr}")]
    BadResponse { node: String, command: String, end: ChildExitReason, stderr: String },
}

/// The nodes of a lab, indexed from 0.
#[derive(Clone, Debug)]
pub struct LabNodes {
    hosts: Vec<LabNamespaceHost>,
    guests: &'static [LabVmDefinition],
    interrupt: ChaosRunCancellationFlag,
}

impl LabNodes {
    /// Wraps hosts with these guests. Commands are killed on interrupt.
    #[must_use]
    pub fn new(
        hosts: Vec<LabNamespaceHost>,
        guests: &'static [LabVmDefinition],
        interrupt: &ChaosRunCancellationFlag,
    ) -> Self {
        Self { hosts, guests, interrupt: interrupt.clone() }
    }

    /// A copy whose commands ignore interrupts.
    #[must_use]
    pub fn uninterruptible(&self) -> Self {
        Self::new(self.hosts.clone(), self.guests, &ChaosRunCancellationFlag::default())
    }

    /// The hosts on which commands run.
    #[must_use]
    pub fn hosts(&self) -> &[LabNamespaceHost] {
        &self.hosts
    }

    pub(crate) fn index_of(&self, node: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.name() == node)
    }

    pub(crate) fn add(&mut self, host: LabNamespaceHost) {
        self.hosts.push(host);
    }

    pub(crate) fn remove(&mut self, node: &str) {
        self.hosts.retain(|host| host.name() != node);
    }

    /// Runs `pollux WORDS -o json` on a node, as somebody there would.
    ///
    /// # Errors
    /// It cannot be started; how it ends is in the result.
    pub fn run(&self, via: usize, args: &[String]) -> Result<ChildProcessOutput, LabCliQueryError> {
        let mut argv = vec!["pollux"];
        argv.extend(args.iter().map(String::as_str));
        argv.extend(["-o", "json"]);
        let output =
            child_process::run(&mut self.hosts[via].command(&argv), cli_outcome::timeout(args), &self.interrupt);
        output.map_err(LabCliQueryError::Spawn)
    }

    /// Runs a query on a node and parses its JSON.
    ///
    /// # Errors
    /// The response is invalid or missing.
    pub fn query<T: DeserializeOwned>(&self, via: usize, args: &[&str]) -> Result<T, LabCliQueryError> {
        let output = self.run(via, &to_args(args))?;
        if output.end == ChildExitReason::Code(0)
            && let Ok(answer) = serde_json::from_str(&output.stdout)
        {
            return Ok(answer);
        }

        let node = self.hosts[via].name().to_owned();
        let stderr = output.stderr.trim().to_owned();
        Err(LabCliQueryError::BadResponse { node, command: args.join(" "), end: output.end, stderr })
    }

    /// Fetches the full cluster state. Every node must respond.
    ///
    /// # Errors
    /// The error of the first node that does not.
    pub fn inventory(&self) -> Result<ClusterInventory, LabCliQueryError> {
        // In parallel, so that a node waiting for a quorum delays no other.
        let clusters =
            parallel_map(0..self.hosts.len(), |via| self.query::<ClusterStatusJson>(via, &["cluster", "status"]));
        Ok(ClusterInventory {
            guests: self.guests,
            clusters: clusters.into_iter().collect::<Result<_, _>>()?,
            vms: self.query(0, &["vm", "list"])?,
            volumes: self.query(0, &["volume", "list"])?,
            operations: self.query(0, &["op", "list"])?,
            snapshots: self.query(0, &["snapshot", "list"])?,
        })
    }

    /// The VMs, from the first node that responds.
    #[must_use]
    pub fn vms(&self) -> Option<Vec<Vm>> {
        (0..self.hosts.len()).find_map(|via| self.query(via, &["vm", "list"]).ok())
    }

    /// The last failovers, from the first node that responds.
    #[must_use]
    pub fn failovers(&self) -> Failovers {
        let status =
            (0..self.hosts.len()).find_map(|via| self.query::<ClusterStatusJson>(via, &["cluster", "status"]).ok());
        status.map(|cluster| cluster.failovers).unwrap_or_default()
    }
}
