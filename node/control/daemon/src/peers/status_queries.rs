//! Fetches the live status of many VMs or volumes with one RPC per node.

use std::collections::BTreeMap;

use futures::future::join_all;
use pollux_state::{
    ClusterState,
    feature_level::STATUS_BATCHES_SINCE,
    id::{NodeId, VmId, VolumeId},
    vm::Vm,
    volume::Volume,
};

use crate::{
    cluster_handle::DownNodes,
    peers::{
        rpc::{LiveVolumeStatus, RpcMethod, VmRuntimeStatus, ask},
        rpc_client::PeerClient,
    },
};

/// The most objects in one RPC. That leaves 4 KiB of a response for each.
const BATCH_MAX: usize = 256;

/// The objects to ask each node about.
pub(crate) struct StatusQuery<Id> {
    by_node: BTreeMap<NodeId, Vec<Id>>,
}

impl StatusQuery<VmId> {
    /// A query of the owners of these VMs.
    pub(crate) fn of_vms<'a>(vms: impl IntoIterator<Item = &'a Vm>) -> Self {
        Self::new(vms.into_iter().filter_map(|vm| Some((vm.phase.owner()?.node, vm.id))))
    }

    /// The responses. VMs whose owner does not respond are missing.
    pub(crate) async fn send(self, peers: &PeerClient) -> BTreeMap<VmId, VmRuntimeStatus> {
        self.send_as(peers, ask::VmStatus, ask::VmStatuses).await.into_iter().collect()
    }
}

impl StatusQuery<VolumeId> {
    /// A query of the writers of these volumes. It skips those that are down, or whose daemon has restarted since.
    pub(crate) fn of_volumes<'a>(
        state: &ClusterState,
        volumes: impl IntoIterator<Item = &'a Volume>,
        down: &DownNodes,
    ) -> Self {
        let writer = |volume| {
            state.writer(volume).filter(|writer| state.is_current_incarnation(*writer) && !down.contains(&writer.node))
        };
        Self::new(volumes.into_iter().filter_map(|volume| Some((writer(volume)?.node, volume.id))))
    }

    /// The responses for the volumes that are in use.
    pub(crate) async fn send(self, peers: &PeerClient) -> BTreeMap<VolumeId, LiveVolumeStatus> {
        let responses = self.send_as(peers, ask::Volume, ask::Volumes).await;
        responses.into_iter().filter_map(|(id, status)| Some((id, status?))).collect()
    }
}

impl<Id: Copy> StatusQuery<Id> {
    fn new(objects: impl Iterator<Item = (NodeId, Id)>) -> Self {
        let mut by_node = BTreeMap::<NodeId, Vec<Id>>::new();
        for (node, id) in objects {
            by_node.entry(node).or_default().push(id);
        }
        Self { by_node }
    }

    /// Asks all nodes concurrently, in batches. `one` and `many` build the request for one object and for several. The
    /// objects of a node that does not respond are missing from the result.
    async fn send_as<One: RpcMethod, Many: RpcMethod<Response = Vec<One::Response>>>(
        self,
        peers: &PeerClient,
        one: fn(Id) -> One,
        many: fn(Vec<Id>) -> Many,
    ) -> Vec<(Id, One::Response)> {
        // Older nodes understand only the request for one object.
        let size = if peers.cluster.applied().level >= STATUS_BATCHES_SINCE { BATCH_MAX } else { 1 };
        let mut queries = Vec::new();
        for (node, ids) in self.by_node {
            for batch in ids.chunks(size).map(<[Id]>::to_vec).collect::<Vec<_>>() {
                queries.push(async move {
                    let responses = match batch[..] {
                        [id] => Vec::from_iter(peers.query(node, one(id)).await),
                        _ => peers.query(node, many(batch.clone())).await.unwrap_or_default(),
                    };
                    batch.into_iter().zip(responses)
                });
            }
        }
        join_all(queries).await.into_iter().flatten().collect()
    }
}
