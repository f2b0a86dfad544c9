//! The agents' interface to the replicated log.

use std::time::Duration;

use async_trait::async_trait;
use pollux_state::{
    AppliedEntry, AppliedState, Proposal,
    id::{Generation, NodeId, VmId},
};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::sync::watch;

/// Reads and changes the replicated state.
#[async_trait]
pub trait ReplicatedLog: Send + Sync + 'static {
    /// The state that this node has applied.
    fn watch(&self) -> watch::Receiver<AppliedState>;

    /// The current leader, as far as this node knows.
    fn leader(&self) -> watch::Receiver<Option<NodeId>>;

    /// Proposes until the log has decided, however long that takes. If the future is dropped, the outcome is unknown.
    async fn propose_until_decided(&self, proposal: Proposal) -> AppliedEntry;

    /// Renews the leases of `vms`, which this node runs at these generations (safety rule 7). Returns those that may
    /// run for another lease period, counted from the call.
    ///
    /// # Errors
    /// If no confirmed leader responded within `deadline`.
    async fn renew_leases(&self, vms: Vec<(VmId, Generation)>, deadline: Duration) -> Result<Vec<VmId>, BoxError>;

    /// Waits until [`ReplicatedLog::watch`] shows a state that is at least as new as the call (safety rule 3).
    ///
    /// # Errors
    /// If that could not be confirmed within `deadline`.
    async fn catch_up(&self, deadline: Duration) -> Result<(), BoxError>;
}
