//! The CA for the nodes' HTTPS certificates. Every node with the cluster's CA key can act as it.

use std::{net::IpAddr, time::Duration};

use futures::future::join_all;
use pollux_api::{ApiError, ErrorCode};
use pollux_auth::{HttpsCa, HttpsSigningRequest, RevokedNodeCertificates};
use pollux_state::{AccessCommand, Refusal, feature_level::NAME_CONSTRAINTS_SINCE};
use pollux_wire::rpc_error_codes::{BoxError, RemoteError};

use crate::{
    api_errors::refusal_error,
    cluster_handle::ClusterHandle,
    nodes::ca_key_replication::ClusterCaKeyError,
    peers::rpc::{RpcMethod, ask},
    services::CaKeyService,
};

/// Most names in a node's certificate.
pub(crate) const NAMES_MAX: usize = 32;

/// The CA certificate. The first call commits it.
pub(crate) async fn certificate(service: &CaKeyService) -> Result<Vec<u8>, ApiError> {
    // `ca_certificate` belongs to the CA for HTTPS. Only a node with the cluster's CA key can produce it.
    if service.cluster.applied().access.ca_certificate.is_empty() {
        let created = query_key_holders(service, || ask::HttpsCaCertificate).await;
        let certificate = created.map_err(|error| key_holder_error(&error))?;
        service.cluster.propose_for_index(AccessCommand::OfferCaCertificate { certificate }.into()).await?;
    }

    // Another node may have offered one first, so the log's certificate counts.
    let certificate = service.cluster.applied().access.ca_certificate.clone();
    if certificate.is_empty() {
        let error = ApiError::new(ErrorCode::DaemonNotReady, "this node is behind the cluster's log");
        return Err(error.hint("try again in a moment"));
    }
    Ok(certificate)
}

/// A certificate of the same CA that vouches only for the hosts. One that does not respond is covered under its node
/// name and its address in the cluster.
pub(crate) async fn constrained_certificate(service: &CaKeyService) -> Result<Vec<u8>, ApiError> {
    let state = service.cluster.applied();
    if state.level < NAME_CONSTRAINTS_SINCE {
        return Err(refusal_error(&Refusal::LevelTooLow { needed: NAME_CONSTRAINTS_SINCE, cluster: state.level }));
    }

    let down = service.cluster.down_nodes().await;
    let mut names = Vec::new();
    let mut queries = Vec::new();
    for host in state.hosts() {
        names.extend([host.name.clone(), host.address.ip().to_string()]);
        queries.push(service.peers.query_unless_down(host.id, &down, ask::HttpsNames));
    }
    names.extend(join_all(queries).await.into_iter().flatten().flatten());

    let created = query_key_holders(service, || ask::ConstrainedCaCertificate(names.clone())).await;
    created.map_err(|error| key_holder_error(&error))
}

fn key_holder_error(error: &ClusterCaKeyError) -> ApiError {
    ApiError::new(ErrorCode::NodeUnreachable, error.to_string())
        .hint("start a node that has it; `pollux cluster share-key` copies it to another one")
}

/// The certificates of removed nodes.
pub(crate) fn revocations(cluster: &ClusterHandle) -> RevokedNodeCertificates {
    let mut list = RevokedNodeCertificates::default();
    for node in cluster.applied().removed_nodes.values() {
        // The log has the time of the removal in milliseconds, and the list in seconds.
        list.add(node.name.clone(), node.at / 1_000);
    }
    list
}

/// Has the CA sign a certificate.
pub(crate) async fn sign(service: &CaKeyService, request: HttpsSigningRequest) -> Result<Vec<u8>, BoxError> {
    Ok(query_key_holders(service, || ask::SignHttpsCertificate(request.clone())).await?)
}

/// Asks the nodes with the CA key in turn, until one succeeds.
async fn query_key_holders<Q: RpcMethod<Response = Result<Vec<u8>, RemoteError>>>(
    service: &CaKeyService,
    request: impl Fn() -> Q,
) -> Result<Vec<u8>, ClusterCaKeyError> {
    let state = service.cluster.applied();
    let mut error = ClusterCaKeyError::Unreachable;
    for holder in state.nodes.values().filter(|node| node.holds_ca_key) {
        match service.peers.query(holder.id, request()).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(source)) => error = ClusterCaKeyError::Refused { node: holder.name.clone(), source },
            // No response. A refusal from an earlier node explains more, so it remains the error.
            None => {}
        }
    }
    Err(error)
}

fn local_authority(service: &CaKeyService) -> Result<HttpsCa, ClusterCaKeyError> {
    let ca = service.key.get().ok_or(ClusterCaKeyError::NoKey)?;
    let secret = ca.derive_secret("the ports for users")?;
    HttpsCa::derive(&ca.cluster().to_string(), secret).map_err(ClusterCaKeyError::Trust)
}

pub(crate) fn local_certificate(service: &CaKeyService) -> Result<Vec<u8>, ClusterCaKeyError> {
    local_authority(service)?.certificate().map_err(ClusterCaKeyError::Trust)
}

/// Creates [`constrained_certificate`] with the CA key on this node.
pub(crate) fn constrain_local(service: &CaKeyService, mut names: Vec<String>) -> Result<Vec<u8>, ClusterCaKeyError> {
    let state = service.cluster.applied();
    let nodes: Vec<&str> = state.hosts().map(|node| node.name.as_str()).collect();
    names.retain(|name| is_allowed_name(&nodes, name));
    local_authority(service)?.constrained_certificate(&names).map_err(ClusterCaKeyError::Trust)
}

/// Signs a node's HTTPS certificate with the CA key on this node.
pub(crate) fn sign_local(service: &CaKeyService, request: &HttpsSigningRequest) -> Result<Vec<u8>, ClusterCaKeyError> {
    let state = service.cluster.applied();
    let nodes: Vec<&str> = state.hosts().map(|node| node.name.as_str()).collect();
    // Some clients trust this CA for any site, so it signs only hosts' names, `localhost` and IP addresses.
    if request.names.len() > NAMES_MAX || !request.names.iter().all(|name| is_allowed_name(&nodes, name)) {
        return Err(ClusterCaKeyError::InvalidNames);
    }
    local_authority(service)?
        .sign(request, Duration::from_millis(service.cluster.wall.now()))
        .map_err(ClusterCaKeyError::Trust)
}

/// True for `localhost`, an IP address, or a name that begins with that of a node.
fn is_allowed_name(nodes: &[&str], name: &str) -> bool {
    let is_plain = name.bytes().all(|letter| letter.is_ascii_alphanumeric() || b"-.".contains(&letter));
    let is_of_node = is_plain && name.split('.').next().is_some_and(|first| nodes.contains(&first));
    is_of_node || name == "localhost" || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_names_are_not_signed() {
        assert!(["n1", "n1.example.org", "localhost", "2001:db8::1"].iter().all(|name| is_allowed_name(&["n1"], name)));
        assert!(!["example.org", "*.example.org", "n1.*", "n1x", ""].iter().any(|name| is_allowed_name(&["n1"], name)));
    }
}
