//! Admits a node that presents a join token: commits the join, then issues its certificate.

use std::time::Duration;

use pollux_link::{JoinToken, PeerMembershipRole, RpcErrorReply, csr_public_key};
use pollux_raft::ProposeError;
use pollux_state::{ApplyOutcome, Command, JoinTokenRefusal, Proposal, Refusal, UnixMs, node::Node};
use pollux_state_dir::bootstrap::key_hash;
use pollux_wire::{
    join::{JoinReply, JoinRequest},
    rpc_error_codes,
};

use crate::services::CaKeyService;

/// Time limit for the cluster's decision, in milliseconds.
const DECIDE_MS_MAX: u64 = 8_000;

/// The role for a node's certificate. It comes only from the cluster state, which took it from the token.
pub(crate) fn role_of(node: &Node) -> PeerMembershipRole {
    if node.witness { PeerMembershipRole::Witness } else { PeerMembershipRole::Member }
}

/// Admits a node. `at` is the time by the clock of the node that made the token.
pub(crate) async fn admit(
    service: &CaKeyService,
    at: UnixMs,
    request: JoinRequest,
) -> Result<JoinReply, RpcErrorReply> {
    // The check comes first, so that no token is used up by a node that cannot issue the certificate.
    let Some(authority) = service.key.get() else {
        let reason = "this node does not have the cluster's CA key; ask one that has it";
        return Err(RpcErrorReply::new(rpc_error_codes::TRY_ANOTHER_NODE, reason));
    };

    let key = csr_public_key(&request.signing_request).map_err(RpcErrorReply::malformed)?;
    // The log checks the token, and ties it to this key: only the same host can repeat the request after a lost reply.
    let command = Command::Join {
        secret_hash: JoinToken::hash(&request.secret),
        name: request.name.clone(),
        address: request.address,
        key: key_hash(&key),
    };
    let proposal = Proposal {
        user: None,
        scope: None,
        automatic_reason: None,
        id: service.cluster.ids.next_id(),
        proposer: service.cluster.identity.node(),
        at,
        command,
    };
    let applied = service.cluster.consensus.propose(proposal, Duration::from_millis(DECIDE_MS_MAX)).await;
    let applied = applied.map_err(|error| propose_error_reply(&error))?;
    let outcome = applied.outcome.into_result().map_err(|refusal| refusal_reply(&refusal))?;
    let ApplyOutcome::Joined(node) = outcome else {
        return Err(RpcErrorReply::internal(format!("unexpected outcome of a join: {outcome:?}")));
    };

    let state = service.cluster.applied();
    // The node may have been removed again since its join committed.
    let Some(role) = state.nodes.get(&node).map(role_of) else {
        return Err(refusal_reply(&Refusal::NodeRemoved(request.name.clone())));
    };
    let certificate = authority
        .issue(node, &request.name, role, &request.signing_request)
        .map_err(|error| RpcErrorReply::internal(error.to_string()))?;
    tracing::info!(%node, %role, name = request.name, address = %request.address, "a node joined");

    let members = state.nodes.values().filter(|member| member.id != node).map(|member| (member.id, member.address));
    let ca = authority.certificate().to_vec();
    Ok(JoinReply { cluster: authority.cluster(), node, certificate, ca, members: members.collect() })
}

/// The reply to a host whose join the log has refused. Token problems have their own codes, and all others share one.
fn refusal_reply(refusal: &Refusal) -> RpcErrorReply {
    let Refusal::JoinToken(reason) = refusal else {
        return RpcErrorReply::new(rpc_error_codes::SERVICE_FIRST, refusal.to_string());
    };
    let code = match reason {
        JoinTokenRefusal::Unknown | JoinTokenRefusal::InUse => rpc_error_codes::TOKEN_UNKNOWN,
        JoinTokenRefusal::OtherName { .. } => rpc_error_codes::TOKEN_NAME,
        JoinTokenRefusal::Used { .. } => rpc_error_codes::TOKEN_USED,
        JoinTokenRefusal::Expired => rpc_error_codes::TOKEN_EXPIRED,
    };
    RpcErrorReply::new(code, refusal.to_string())
}

fn propose_error_reply(error: &ProposeError) -> RpcErrorReply {
    // The entry may still commit, so this must not look like a refusal (safety rule 2).
    if error.is_unknown() {
        RpcErrorReply::new(
            rpc_error_codes::JOIN_UNDECIDED,
            format!("it is unknown whether the node was admitted: {error}"),
        )
    } else {
        RpcErrorReply::new(rpc_error_codes::TRY_ANOTHER_NODE, format!("the cluster could not decide: {error}"))
    }
}
