//! Issues the tokens with which hosts join the cluster.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use pollux_api::{ApiError, ErrorCode, JoinTokenRequest, JoinTokenView};
use pollux_link::JoinToken;
use pollux_state::{ClusterState, Command, feature_level::WITNESS_SINCE, node::Node};

use crate::{api_errors::refusal_error, cluster_handle::PROPOSE_MS_MAX, services::NodeService};

/// Maximum lifetime of a join token in seconds: a week.
const TOKEN_TTL_S_MAX: u64 = 7 * 24 * 3600;
/// Most nodes that a join token names.
const TOKEN_ADDRESSES_MAX: usize = 4;

impl NodeService {
    /// Issues a token with which one host can join under the requested name.
    pub(crate) async fn create_token(&self, request: JoinTokenRequest) -> Result<JoinTokenView, ApiError> {
        pollux_state::validation::check_name("node", &request.node).map_err(|refusal| refusal_error(&refusal))?;
        // A freshly bootstrapped cluster may still be initializing.
        if !self.cluster.wait_initialized(PROPOSE_MS_MAX).await {
            return Err(ApiError::new(ErrorCode::NoQuorum, "this node has no contact with its cluster yet")
                .hint("see `pollux cluster status` for the cause"));
        }

        let state = self.cluster.current_state().await;
        if request.witness && state.level < WITNESS_SINCE {
            return Err(ApiError::new(
                ErrorCode::UpgradeRequired,
                "some nodes run a version that does not support witnesses",
            )
            .hint("upgrade all nodes to this version; see their versions with `pollux cluster status`"));
        }
        // The log refuses a taken name too. This error adds advice for replacing a dead host of that name.
        crate::nodes::dead_host_problems::check_name_of_dead_node(&state, &request.node)?;
        let addresses = key_holder_addresses(&state)?;

        let token = self.new_join_token(&request, addresses)?;
        // Every node has a copy of the log, so it gets only the hash. Only the caller sees the secret.
        let secret_hash = token.secret_hash();
        let expires = token.expires_unix_s.saturating_mul(1000);
        let JoinTokenRequest { node, witness, .. } = request;
        self.cluster.propose(Command::AddToken { secret_hash, node_name: node.clone(), expires, witness }).await?;
        Ok(JoinTokenView { token: token.to_string(), node, expires, witness })
    }

    /// Generates a token for the host that `request` names. It tells that host where to join (`addresses`), and which
    /// CA to trust. The token is valid only once the caller has committed its hash.
    fn new_join_token(&self, request: &JoinTokenRequest, addresses: Vec<SocketAddr>) -> Result<JoinToken, ApiError> {
        if request.ttl_s == 0 || request.ttl_s > TOKEN_TTL_S_MAX {
            let message =
                format!("the validity of a token must be between one second and {} days", TOKEN_TTL_S_MAX / 86_400);
            return Err(ApiError::invalid(message).hint("create the token shortly before the host joins"));
        }

        let now = Duration::from_millis(self.cluster.wall.now());
        let expires = SystemTime::UNIX_EPOCH + now + Duration::from_secs(request.ttl_s);
        let identity = &self.cluster.identity;
        JoinToken::create(identity.cluster(), identity.ca_fingerprint(), &request.node, addresses, expires)
            .map_err(|error| ApiError::invalid(error.to_string()))
    }
}

/// The addresses of the nodes that can admit a host, in the order in which the joining host tries them.
fn key_holder_addresses(state: &ClusterState) -> Result<Vec<SocketAddr>, ApiError> {
    let mut holders: Vec<&Node> = state.nodes.values().filter(|node| node.holds_ca_key).collect();
    if holders.is_empty() {
        return Err(ApiError::new(ErrorCode::NoCaKey, "no node has the cluster's CA key, so no host can join"));
    }
    // Nodes that are down come last, so they are the first to be cut from the token's short list.
    holders.sort_by_key(|node| state.recorded_availability.down.contains(&node.id));
    Ok(holders.into_iter().take(TOKEN_ADDRESSES_MAX).map(|node| node.address).collect())
}
