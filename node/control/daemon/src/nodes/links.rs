//! Additional network links: their API, their configuration in the endpoint, and their problems.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use pollux_api::{AddNodeLink, ApiError, ErrorCode, LinkTraffic, NodeLinkView, NodeView, Problem, ProblemCode};
use pollux_link::NodeAddresses;
use pollux_state::{
    ClusterState, Command,
    feature_level::COPY_PORTS_SINCE,
    id::NodeId,
    node::{LINKS_MAX, LinkPurpose, Node, NodeLink},
};
use pollux_wire::rpc_error_codes::RemoteError;

use crate::{
    cluster_handle::DownNodes, name_list_format::format_names, name_lookup::find_node, peers::rpc::ask,
    services::NodeService,
};

/// Interval between attempts to bind an address that is taken.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) const PURPOSES: [(LinkTraffic, LinkPurpose); 4] = [
    (LinkTraffic::Consensus, LinkPurpose::Consensus),
    (LinkTraffic::Storage, LinkPurpose::Storage),
    (LinkTraffic::Migration, LinkPurpose::Migration),
    (LinkTraffic::Lockstep, LinkPurpose::Lockstep),
];

/// Keeps the endpoint's links as the log has them.
pub(crate) async fn configure(service: &NodeService) {
    let mut applied = service.cluster.consensus.watch();
    let mut configured = BTreeMap::new();
    loop {
        let state = applied.borrow_and_update().state.clone();
        if state.level >= COPY_PORTS_SINCE {
            service.peers.endpoint.use_copy_ports();
        }
        let addresses = |node: &Node| (node.id, NodeAddresses { main: node.address, links: node.links.clone() });
        let nodes: BTreeMap<NodeId, NodeAddresses> = state.nodes.values().map(addresses).collect();
        if nodes != configured
            && let Err(error) = service.peers.endpoint.set_links(&nodes)
        {
            tracing::warn!(%error, "a link cannot be used");
            // Forces another attempt, even if the log does not change.
            configured.clear();
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        configured = nodes;
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Checks that this host has the address, and that its port is free.
pub(crate) fn check_local_address(address: SocketAddr) -> io::Result<()> {
    UdpSocket::bind(address).map(drop)
}

pub(crate) fn views(node: &Node) -> Vec<NodeLinkView> {
    let view = |(number, link): (&u8, &NodeLink)| {
        let carried = PURPOSES.iter().filter(|(_, purpose)| link.purposes.contains(purpose));
        let traffic = carried.map(|(traffic, _)| *traffic).collect();
        NodeLinkView { number: *number, address: link.address.to_string(), traffic }
    };
    node.links.iter().map(view).collect()
}

impl NodeService {
    pub(crate) async fn add_link(&self, name: &str, request: AddNodeLink) -> Result<NodeView, ApiError> {
        let state = self.cluster.current_state().await;
        let command = self.link_command(&state, find_node(&state, name)?, &request).await?;
        self.cluster.propose(command).await?;
        self.node(name).await
    }

    pub(crate) async fn remove_link(&self, name: &str, number: &str) -> Result<NodeView, ApiError> {
        let node = find_node(&*self.cluster.current_state().await, name)?.id;
        let number =
            number.parse().map_err(|_| ApiError::invalid(format!("{number:?} is not the number of a link")))?;
        self.cluster.propose(Command::SetLink { node, number, link: None }).await?;
        self.node(name).await
    }

    /// The entry that adds a link, or changes the one with that address.
    pub(crate) async fn link_command(
        &self,
        state: &ClusterState,
        node: &Node,
        request: &AddNodeLink,
    ) -> Result<Command, ApiError> {
        let name = &node.name;
        let address = parse_address(request.address.trim(), node.address.port())?;
        let known = node.links.iter().find(|(_, link)| link.address == address).map(|(number, _)| *number);
        let number = choose_number(node, address, request.number.or(known))?;
        let requested = PURPOSES.iter().filter(|(traffic, _)| request.traffic.contains(traffic));
        let purposes = requested.map(|(_, purpose)| *purpose).collect();
        let command = Command::SetLink { node: node.id, number, link: Some(NodeLink { address, purposes }) };
        self.cluster.dry_run(state, [&command])?;

        // The node listens on the address of an existing link itself, so the check would find the port taken.
        if known.is_some() {
            return Ok(command);
        }
        match self.peers.query(node.id, ask::CheckAddress(address)).await {
            Some(Ok(())) => Ok(command),
            Some(Err(RemoteError(why))) => Err(ApiError::invalid(format!("{name} cannot listen on {address}: {why}"))
                .node(name)
                .hint("configure that address on the host first; see `ip address` there")),
            None => Err(ApiError::new(ErrorCode::NodeUnreachable, format!("{name} does not respond")).node(name)),
        }
    }
}

fn parse_address(text: &str, default_port: u16) -> Result<SocketAddr, ApiError> {
    let address = text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, default_port)));
    address.map_err(|_| ApiError::invalid(format!("{text:?} is not an IP address, with or without a port")))
}

/// The number for the link at `address`: the `wanted` one, or else the first free one. Fails if another link has it.
fn choose_number(node: &Node, address: SocketAddr, wanted: Option<u8>) -> Result<u8, ApiError> {
    let name = &node.name;
    // Link 0 is the node's main address.
    let first_free = || (1..LINKS_MAX).find(|number| !node.links.contains_key(number));
    let Some(number) = wanted.or_else(first_free) else {
        return Err(ApiError::new(ErrorCode::LimitExceeded, format!("{name} has {LINKS_MAX} links already")).node(name));
    };

    if let Some(other) = node.links.get(&number)
        && other.address != address
    {
        let message = format!("{name} has link {number} at {}", other.address);
        let hint = format!("choose another number, or remove it first: `pollux node link remove {name} {number}`");
        return Err(ApiError::new(ErrorCode::AlreadyExists, message).node(name).hint(hint));
    }
    Ok(number)
}

/// The problems of links. `failed` has the reporting node, the peer and the link. The node with the most failed peers
/// is blamed first, so that one loose cable is one problem.
pub(crate) fn problems(
    state: &ClusterState,
    down: &DownNodes,
    failed: impl Iterator<Item = (NodeId, NodeId, u8)>,
) -> Vec<Problem> {
    // A peer that is down is a problem of its own. A failure counts for both ends, since either may be at fault.
    let mut edges: BTreeSet<(u8, NodeId, NodeId)> = failed
        .filter(|(_, peer, _)| !down.contains(peer))
        .flat_map(|(node, peer, link)| [(link, node, peer), (link, peer, node)])
        .collect();
    let mut problems = Vec::new();
    loop {
        let mut peers = BTreeMap::<(u8, NodeId), Vec<&str>>::new();
        for (link, node, peer) in &edges {
            peers.entry((*link, *node)).or_default().extend(state.name_of(*peer));
        }
        // Reversed, so that the lowest link and node win a tie.
        let Some(((link, id), peers)) = peers.into_iter().rev().max_by_key(|(_, peers)| peers.len()) else {
            return problems;
        };
        // This node explains all its failures on this link, so its peers are not blamed for them.
        edges.retain(|(other, node, peer)| *other != link || (*node != id && *peer != id));

        let Some(node) = state.nodes.get(&id) else { continue };
        let address = node.links.get(&link).map_or(node.address, |link| link.address);
        let what = format!(
            "link {link} of node {} ({address}) does not reach {}; its traffic uses another link",
            node.name,
            format_names("node", peers)
        );
        let hint = "check its cable, NIC, switch port and firewall; the traffic returns automatically";
        problems.push(Problem::new(ProblemCode::LinkDown, what, hint).nodes([&node.name]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_states::three_nodes;

    #[test]
    fn one_cable_is_one_problem() {
        let failed = [(1, 2), (2, 1), (3, 2)].map(|(node, peer)| (NodeId(node), NodeId(peer), 0));
        let found = problems(&three_nodes(), &DownNodes::new(), failed.into_iter());
        assert_eq!(Vec::from_iter(found.iter().map(|problem| &problem.subjects.nodes)), [&["n2"]], "{found:?}");
    }
}
