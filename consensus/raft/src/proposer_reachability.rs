//! Keeps a node that cannot hear the leader from winning a running guest.
//!
//! If a link fails in one direction, a node's proposals still reach the leader, but no reply comes back. A secondary
//! could then commit its takeover, which stops the primary, and never learn that it may run the guest: both copies
//! would stay paused until the link is repaired. So the leader appends such entries only for a node that answers it,
//! and a one-way failure has the effect of a complete one.
//!
//! Safety does not depend on this: to the proposer it looks like a lost message.

use std::time::Duration;

use pollux_state::{Command, Proposal, VmCommand, VolumeCommand, id::NodeId};
use tokio::time::timeout;

use crate::{
    consensus::Consensus,
    node_removal::LeaderProposalVeto,
    rpc_messages::{Heartbeat, HeartbeatRequest},
};

/// Maximum age of a reply that spares the leader a round trip. It is more than the 150 ms between the leader's
/// heartbeats, and less than the 350 ms that pass at least between a link's failure and the takeover that it causes.
const REPLY_AGE_MAX: Duration = Duration::from_millis(250);

/// True if the entry can decide which copy of a running guest continues, so that the other gives up.
fn chooses_between_copies(command: &Command) -> bool {
    matches!(
        command,
        Command::Vm(VmCommand::TakeOver { .. } | VmCommand::EndPair { .. } | VmCommand::Switchover { .. })
            // A pair ends with the eviction of its secondary's replica.
            | Command::Volume(VolumeCommand::LeaveSet { .. })
    )
}

impl Consensus {
    /// Checks on the leader that the proposer would learn the outcome, if a guest depends on that.
    pub(crate) async fn check_proposer_is_reachable(
        &self,
        proposal: &Proposal,
        wait: Duration,
    ) -> Result<(), LeaderProposalVeto> {
        if proposal.proposer == self.node() || !chooses_between_copies(&proposal.command) {
            return Ok(());
        }

        let wait = wait.min(self.timing().election_max);
        let replied = async {
            tokio::select! {
                biased;
                () = self.peers().replies().wait_for_recent(proposal.proposer, REPLY_AGE_MAX) => {}
                true = self.answers_ping(proposal.proposer, wait) => {}
            }
        };
        timeout(wait, replied)
            .await
            .map_err(|_| LeaderProposalVeto::Retry("it gets no replies from this node".to_owned()))
    }

    /// True if `node` answers a call that needs no disk. One whose log is slow or has failed answers no append.
    pub(crate) async fn answers_ping(&self, node: NodeId, wait: Duration) -> bool {
        let Some(incarnation) = self.incarnation() else { return false };
        let request = HeartbeatRequest { incarnation, log: self.log_health() };
        self.peers().call::<Heartbeat>(node, None, &request, wait).await.is_ok()
    }
}
