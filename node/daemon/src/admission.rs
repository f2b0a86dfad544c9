//! Admission of a node that shows a token: the log decides, and the CA's key signs.

use std::time::Duration;

use pollux_home::founding::key_hash;
use pollux_link::{Fault, Role, Token, request_key};
use pollux_raft::ProposeError;
use pollux_state::{Command, Outcome, Proposal, Refusal, TokenRefusal, UnixMs, node::Node};
use pollux_wire::{
    fault,
    join::{JoinReply, JoinRequest},
};

use crate::daemon::Daemon;

/// Time limit for the cluster's decision, in milliseconds.
const DECIDE_MS_MAX: u64 = 8_000;
/// Time limit until this node knows of the decision, too, in milliseconds.
const CATCH_UP_MS_MAX: u64 = 2_000;

/// The role for a node's certificate: the log alone says it, and has it from the token.
pub(super) fn role_of(node: &Node) -> Role {
    if node.witness { Role::Witness } else { Role::Member }
}

/// Admits a node. `at` is the time by the clock of the node that made the token.
pub(super) async fn admit(daemon: &Daemon, at: UnixMs, request: JoinRequest) -> Result<JoinReply, Fault> {
    let Some(authority) = &daemon.authority else {
        return Err(Fault::new(
            fault::ASK_ANOTHER,
            "this node does not have the cluster's CA key; ask one that has it",
        ));
    };
    let key = request_key(&request.signing_request).map_err(Fault::malformed)?;
    let command = Command::Join {
        secret_hash: Token::hash(&request.secret),
        name: request.name.clone(),
        address: request.address,
        key: key_hash(&key),
    };
    let proposal = Proposal { user: None, id: daemon.minter().mint(), by: daemon.identity.node(), at, command };
    let applied = daemon.consensus.propose(proposal, Duration::from_millis(DECIDE_MS_MAX)).await;
    let applied = applied.map_err(|error| undecided(&error))?;
    let index = applied.index;
    let outcome = applied.outcome.done().map_err(|refusal| refused(&refusal))?;
    let Outcome::Joined(node) = outcome else {
        return Err(Fault::internal(format!("unexpected answer to a join: {outcome:?}")));
    };
    // The leader may have answered before this node has applied the entry.
    let mut applied = daemon.consensus.watch();
    let known = applied.wait_for(|view| view.applied >= index);
    if !matches!(tokio::time::timeout(Duration::from_millis(CATCH_UP_MS_MAX), known).await, Ok(Ok(_))) {
        let why = "the node was admitted, but this node does not know its role yet";
        return Err(Fault::new(fault::JOIN_UNDECIDED, why));
    }
    let state = daemon.applied();
    let role = state.nodes.get(&node).map(role_of).ok_or_else(|| refused(&Refusal::Removed(request.name.clone())))?;
    let certificate = authority
        .issue(node, &request.name, role, &request.signing_request)
        .map_err(|error| Fault::internal(error.to_string()))?;
    tracing::info!(%node, %role, name = request.name, address = %request.address, "a node joined");
    let members = state.nodes.values().filter(|member| member.id != node).map(|member| (member.id, member.address));
    Ok(JoinReply {
        cluster: authority.cluster(),
        node,
        certificate,
        ca: authority.certificate().to_vec(),
        members: members.collect(),
    })
}

fn refused(refusal: &Refusal) -> Fault {
    let Refusal::Token(why) = refusal else { return Fault::new(fault::SERVICE_FIRST, refusal.to_string()) };
    let code = match why {
        TokenRefusal::Unknown | TokenRefusal::InUse => fault::TOKEN_UNKNOWN,
        TokenRefusal::OtherName { .. } => fault::TOKEN_NAME,
        TokenRefusal::Used { .. } => fault::TOKEN_USED,
        TokenRefusal::Expired => fault::TOKEN_EXPIRED,
    };
    Fault::new(code, refusal.to_string())
}

fn undecided(error: &ProposeError) -> Fault {
    if error.is_unknown() {
        Fault::new(fault::JOIN_UNDECIDED, format!("it is unknown whether the node was admitted: {error}"))
    } else {
        Fault::new(fault::ASK_ANOTHER, format!("the cluster could not decide: {error}"))
    }
}
