//! The authority for the certificates of the nodes' ports. Every node with the cluster's CA key is that authority.

use std::{net::IpAddr, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_state::AccessCommand;
use pollux_trust::{Authority, Request, Revocations};
use pollux_wire::fault::{BoxError, RemoteError};

use super::forward;
use crate::{
    api::{caught_up, propose},
    ca_key::CaError,
    daemon::Daemon,
    question::{Ask, ask},
};

/// Most names in a node's certificate.
pub(super) const NAMES_MAX: usize = 32;

/// Its certificate. The first call puts that into the log.
pub(super) async fn certificate(daemon: &Daemon) -> Result<Vec<u8>, ApiError> {
    if daemon.applied().access.authority.is_empty() {
        let certificate = ask_holders(daemon, || ask::WebAuthority).await.map_err(|why| {
            ApiError::new(ErrorCode::NodeUnreachable, why.to_string())
                .todo("start a node that has it; `pollux cluster share-key` gives it to a second one")
        })?;
        let (_, index) =
            propose(daemon, daemon.minter().mint(), AccessCommand::OfferAuthority { certificate }.into()).await?;
        caught_up(daemon, index).await;
    }
    let certificate = Some(daemon.applied().access.authority.clone()).filter(|it| !it.is_empty());
    certificate.ok_or_else(|| {
        ApiError::new(ErrorCode::DaemonNotReady, "this node is behind the cluster's log").todo("try again in a moment")
    })
}

/// The certificates of removed nodes.
pub(super) fn revocations(daemon: &Daemon) -> Revocations {
    let mut list = Revocations::default();
    daemon.applied().removed.values().for_each(|node| list.add(node.name.clone(), node.at / 1_000));
    list
}

/// Has it sign a certificate.
pub(super) async fn sign(daemon: &Daemon, request: Request) -> Result<Vec<u8>, BoxError> {
    Ok(ask_holders(daemon, || ask::SignPort(request.clone())).await?)
}

async fn ask_holders<Q: Ask<Answer = Result<Vec<u8>, RemoteError>>>(
    daemon: &Daemon,
    question: impl Fn() -> Q,
) -> Result<Vec<u8>, CaError> {
    let (state, mut why) = (daemon.applied(), CaError::Unreachable);
    for holder in state.nodes.values().filter(|node| node.authority) {
        match forward::ask(daemon, holder.id, question()).await {
            Some(Ok(answer)) => return Ok(answer),
            Some(Err(source)) => why = CaError::Refused { node: holder.name.clone(), source },
            None => {}
        }
    }
    Err(why)
}

fn here(daemon: &Daemon) -> Result<Authority, CaError> {
    let ca = daemon.authority.as_ref().ok_or(CaError::NoKey)?;
    let secret = ca.secret_for("the ports for users")?;
    Authority::of(&ca.cluster().to_string(), secret).map_err(CaError::Trust)
}

pub(super) fn certificate_here(daemon: &Daemon) -> Result<Vec<u8>, CaError> {
    here(daemon)?.certificate().map_err(CaError::Trust)
}

pub(super) fn sign_here(daemon: &Daemon, request: &Request) -> Result<Vec<u8>, CaError> {
    let state = daemon.applied();
    let nodes: Vec<&str> = state.hosts().map(|node| node.name.as_str()).collect();
    if request.names.len() > NAMES_MAX || !request.names.iter().all(|name| may_be_named(&nodes, name)) {
        return Err(CaError::InvalidNames);
    }
    here(daemon)?.sign(request, Duration::from_millis(daemon.wall.now())).map_err(CaError::Trust)
}

/// Browsers that trust the authority believe it about any site, so it signs no name that a node makes up.
fn may_be_named(nodes: &[&str], name: &str) -> bool {
    let is_plain = name.bytes().all(|letter| letter.is_ascii_alphanumeric() || b"-.".contains(&letter));
    let is_of_node = is_plain && name.split('.').next().is_some_and(|first| nodes.contains(&first));
    is_of_node || name == "localhost" || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_names_are_not_signed() {
        assert!(["n1", "n1.example.org", "localhost", "2001:db8::1"].iter().all(|name| may_be_named(&["n1"], name)));
        assert!(!["example.org", "*.example.org", "n1.*", "n1x", ""].iter().any(|name| may_be_named(&["n1"], name)));
    }
}
