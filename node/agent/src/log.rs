//! The agents' interface to the replicated log.

use std::time::Duration;

use async_trait::async_trait;
use pollux_state::{
    Applied, Proposal, View,
    id::{Generation, NodeId, VmId},
};
use pollux_wire::fault::BoxError;
use tokio::sync::watch;

/// Reads and changes the replicated state.
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// The state that this node has applied.
    fn watch(&self) -> watch::Receiver<View>;

    /// The current leader, as far as this node knows.
    fn leader(&self) -> watch::Receiver<Option<NodeId>>;

    /// Proposes until the log has decided, however long that takes. If the future is dropped, the outcome is unknown.
    async fn insist(&self, proposal: Proposal) -> Applied;

    /// Renews the leases of `vms`, which this node runs at these generations (safety rule 7). Returns those that may
    /// act for another lease, counted from the call.
    ///
    /// # Errors
    /// The reason why no confirmed leader answered within `deadline`, for people.
    async fn lease(&self, vms: Vec<(VmId, Generation)>, deadline: Duration) -> Result<Vec<VmId>, BoxError>;

    /// Waits until [`Log::watch`] shows a state that is at least as new as the call (safety rule 3).
    ///
    /// # Errors
    /// The reason why that could not be confirmed within `deadline`, for people.
    async fn catch_up(&self, deadline: Duration) -> Result<(), BoxError>;
}
