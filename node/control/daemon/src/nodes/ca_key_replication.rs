//! Copies the cluster's CA key to a second node, so that hosts can still join after the loss of the first.

use std::time::Duration;

use pollux_api::{ApiError, ErrorCode, NodeView};
use pollux_auth::HttpsCertificateError;
use pollux_link::{ClusterCa, ClusterCaError};
use pollux_state::{
    ClusterState, Command,
    feature_level::{HEALING_SINCE, TOKEN_CLOCKS_SINCE},
    id::NodeId,
};
use pollux_wire::rpc_error_codes::RemoteError;

use crate::{
    name_lookup::find_node,
    peers::rpc::{CaKey, ask},
    services::{CaKeyService, NodeService},
};

/// Interval between checks whether the key needs another copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A failure to use or copy the cluster's CA key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterCaKeyError {
    #[error("this node does not have the cluster's CA key")]
    NoKey,
    #[error("{0} is not a member: only members may have the cluster's CA key")]
    NotMember(NodeId),
    #[error("this node is a witness: only members may have the cluster's CA key")]
    Witness,
    #[error("the key belongs to the CA of another cluster")]
    OtherCluster,
    #[error("a certificate may only cover addresses, and names that start with a node's name")]
    InvalidNames,
    #[error("no node with the cluster's CA key responds")]
    Unreachable,
    #[error("{node}: {source}")]
    Refused { node: String, source: RemoteError },
    #[error(transparent)]
    Transfer(ApiError),
    #[error("the key could not be saved: {0}")]
    Interrupted(#[source] tokio::task::JoinError),
    #[error(transparent)]
    Authority(#[from] ClusterCaError),
    #[error(transparent)]
    Trust(#[from] HttpsCertificateError),
}

impl NodeService {
    /// Gives the key to the node `name`, from this node or from another that has it.
    pub(crate) async fn copy_ca_key_to(&self, name: &str) -> Result<NodeView, ApiError> {
        let state = self.cluster.current_state().await;
        let node = find_node(&state, name)?;
        if node.witness {
            let message = format!("{name} is a witness, and only members may have the cluster's CA key");
            let hint = "nothing was done; give the key to a node that runs VMs";
            return Err(ApiError::new(ErrorCode::NodeIsWitness, message).node(name).hint(hint));
        }
        if self.cluster.is_witness() {
            let message =
                format!("{} is a witness, and a witness may not ask for the CA key", self.cluster.identity.name());
            let hint = "nothing was done; run this on a node that runs VMs";
            return Err(ApiError::new(ErrorCode::NodeIsWitness, message).node(self.cluster.identity.name()).hint(hint));
        }

        // `holds_ca_key` means that the node has the key already.
        if !node.holds_ca_key {
            let holder = choose_sender(&state)?;
            self.peers.ca_key_command(holder, ask::SendCaKey(node.id), "copy the CA key").await?;
            // Catches up with the entry that records the copy.
            self.cluster.current_state().await;
        }
        self.node(name).await
    }
}

/// The node that is asked to send the key, preferably one that is up.
fn choose_sender(state: &ClusterState) -> Result<NodeId, ApiError> {
    // Daemons below this level do not support the request to send the key.
    if state.level < TOKEN_CLOCKS_SINCE {
        let message = "some nodes run a version that does not support this";
        return Err(ApiError::new(ErrorCode::UpgradeRequired, message)
            .hint("upgrade all nodes to this version; see their versions with `pollux cluster status`"));
    }

    let holders = state.nodes.values().filter(|node| node.holds_ca_key).map(|node| node.id);
    holders.min_by_key(|node| state.recorded_availability.down.contains(node)).ok_or_else(|| {
        let hint = "restore the backup of the first node's `authority/` directory on a node (docs/hosts.md, \
            \"The CA's key\")";
        ApiError::new(ErrorCode::NoCaKey, "no node holds the cluster's CA key").hint(hint)
    })
}

/// Sends this node's key to another node.
pub(crate) async fn send_key(service: &CaKeyService, to: NodeId) -> Result<(), ClusterCaKeyError> {
    if service.cluster.applied().nodes.get(&to).is_none_or(|node| node.witness) {
        return Err(ClusterCaKeyError::NotMember(to));
    }
    let authority = service.key.get().ok_or(ClusterCaKeyError::NoKey)?;
    let key = ask::StoreCaKey(CaKey(authority.to_pem()));
    service.peers.ca_key_command(to, key, "store the CA key").await.map_err(ClusterCaKeyError::Transfer)
}

/// Stores the key that another node sent, if it belongs to this cluster.
pub(crate) async fn store_key(service: &CaKeyService, key: &CaKey) -> Result<(), ClusterCaKeyError> {
    if service.cluster.is_witness() {
        return Err(ClusterCaKeyError::Witness);
    }
    let authority = ClusterCa::from_pem(key.0.as_bytes())?;
    // This node's own certificate was issued by the cluster's CA, so it shows which key is the right one.
    if authority.fingerprint() != service.cluster.identity.ca_fingerprint() {
        return Err(ClusterCaKeyError::OtherCluster);
    }

    let path = service.dir.authority();
    let saved = tokio::task::spawn_blocking(move || authority.save(&path).map(|()| authority)).await;
    let authority = saved.map_err(ClusterCaKeyError::Interrupted)??;
    // A second copy is the same key.
    let _ = service.key.set(authority);
    tracing::info!("this node has received the cluster's CA key");

    // In an older cluster, the others learn of it at the next start of this daemon.
    if service.cluster.applied().level >= HEALING_SINCE {
        let stored = service.cluster.propose_for_index(Command::CaKeyStored {}).await;
        stored.map_err(ClusterCaKeyError::Transfer)?;
    }
    Ok(())
}

/// Copies the key to another host whenever this one is the only holder that is not lost, unless rebuilds are off or
/// healing is suspended. Never returns.
pub(crate) async fn run(service: &CaKeyService) {
    let mut delay = CHECK_INTERVAL;
    loop {
        tokio::time::sleep(delay).await;
        // Every node picks the sender and the receiver from the cluster state. Only the sender acts.
        let copy = pollux_healing::ca_key::next_copy(&service.cluster.applied(), service.cluster.wall.now());
        delay = CHECK_INTERVAL;
        if let Some((from, to)) = copy
            && from == service.cluster.identity.node()
            && let Err(error) = send_key(service, to).await
        {
            tracing::warn!(to = service.cluster.name_of(to), %error, "cannot copy the cluster's CA key");
            delay *= 5;
        }
    }
}
