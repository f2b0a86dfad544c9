//! `pollux node check --peer`: measures what migration, lockstep and mirrored volumes depend on, between this node and
//! another.

mod findings;
mod host_probe;
mod link_probe;
mod reservation;

use pollux_api::{ApiError, ErrorCode, HostMeasurement, LinkMeasurement, PeerCheckView};
use pollux_state::{feature_level::PEER_CHECK_SINCE, id::NodeId, node::Node};
use pollux_wire::rpc_error_codes::error_chain;

use self::reservation::{Reservation, no_response};
pub(crate) use self::{
    link_probe::{serve_discard, serve_echo},
    reservation::serve_reservation,
};
use super::links::PURPOSES;
use crate::{name_lookup::find_node, peers::rpc::ask, services::NodeService};

impl NodeService {
    pub(crate) async fn check_peer(&self, name: &str) -> Result<PeerCheckView, ApiError> {
        self.cluster.reject_on_witness("measure a peer")?;
        let state = self.cluster.current_state().await;
        let me = self.cluster.identity.node();
        let peer = find_node(&state, name)?;
        check_measurable(me, peer)?;

        let reservation = Reservation::acquire(&self.peers.endpoint, peer).await?;
        // One after the other: each would slow the others down.
        let mut links = self.measure_links(peer.id).await?;
        links.extend(self.peers.query(peer.id, ask::MeasureLinks(me)).await.ok_or_else(|| no_response(name))??);
        let own = self.measure_host().await?;
        let hosts = vec![own, self.peers.query(peer.id, ask::MeasureHost).await.ok_or_else(|| no_response(name))??];
        reservation.release().await;
        Ok(PeerCheckView { findings: findings::derive(&links, &hosts), links, hosts })
    }

    /// Measures each link on which this node sends to another.
    pub(crate) async fn measure_links(&self, to: NodeId) -> Result<Vec<LinkMeasurement>, ApiError> {
        let state = self.cluster.applied();
        let peer =
            state.nodes.get(&to).ok_or_else(|| ApiError::new(ErrorCode::NodeNotFound, format!("{to} is gone")))?;
        let bandwidth = self.volumes.local.require_volumes()?.bulk_bandwidth();

        let mut links: Vec<LinkMeasurement> = Vec::new();
        for (traffic, purpose) in PURPOSES {
            let endpoint = self.peers.endpoint.for_purpose(purpose);
            let number = endpoint.home_link(to);
            if let Some(measured) = links.iter_mut().find(|link| link.link == number) {
                measured.traffic.push(traffic);
                continue;
            }
            let measured = link_probe::measure(&endpoint, peer, bandwidth).await.map_err(|error| {
                tracing::info!(peer = peer.name, link = number, error = error_chain(&error), "cannot measure a link");
                let message =
                    format!("{} does not answer {} on link {number}", peer.name, self.cluster.identity.name());
                ApiError::new(ErrorCode::NodeUnreachable, message).node(&peer.name).hint("see `pollux cluster status`")
            })?;
            links.push(LinkMeasurement { traffic: vec![traffic], ..measured });
        }
        Ok(links)
    }

    pub(crate) async fn measure_host(&self) -> Result<HostMeasurement, ApiError> {
        let storage = self.volumes.local.require_volumes()?;
        let state = self.cluster.applied();
        let mut pools = Vec::new();
        for pool in state.pools.values().filter(|pool| pool.is_on(self.cluster.identity.node())) {
            let directory = storage.pool_directory(pool).map_err(|error| std::io::Error::other(error_chain(&*error)));
            pools.push(host_probe::sync_latency(pool.name.clone(), directory));
        }

        let log = self.dir.join("");
        Ok(HostMeasurement {
            node: self.cluster.identity.name().to_owned(),
            log: host_probe::sync_latency(log.display().to_string(), Ok(log)).await,
            // Together, so that several hung disks take no longer than one.
            pools: futures::future::join_all(pools).await,
            scan_us_per_gib: host_probe::scan_us_per_gib().await,
        })
    }
}

fn check_measurable(me: NodeId, peer: &Node) -> Result<(), ApiError> {
    let name = &peer.name;
    let error = if peer.id == me {
        ApiError::invalid(format!("{name} is this node")).hint("name another one; see `pollux node list`")
    } else if peer.witness {
        ApiError::new(ErrorCode::NodeIsWitness, format!("{name} is a witness, which has no VMs or volumes"))
            .hint("run `pollux node check --witness` there")
    } else if peer.capabilities.level() < PEER_CHECK_SINCE {
        let version = &peer.capabilities.version;
        ApiError::new(ErrorCode::UpgradeRequired, format!("{name} runs Pollux {version}, which cannot be measured"))
            .hint("upgrade it first")
    } else {
        return Ok(());
    };
    Err(error.node(name))
}
