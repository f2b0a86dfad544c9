//! Cluster states for unit tests.

use pollux_state::{
    ClusterState,
    id::{Incarnation, NodeId, PoolId},
    node::{HostCapabilities, Node},
    vm::Vm,
    volume::{Pool, Volume},
};
use serde_json::json;

/// The nodes n1 to n3, each with a pool `fast` of the same number.
pub(crate) fn three_nodes() -> ClusterState {
    let mut state = ClusterState::default();
    for id in 1..=3 {
        let node = Node {
            id: NodeId(id),
            name: format!("n{id}"),
            address: "192.0.2.11:7700".parse().unwrap(),
            key_hash: [0; 32],
            incarnation: Incarnation(1),
            capabilities: HostCapabilities::default(),
            joined_at: 0,
            holds_ca_key: false,
            labels: [].into(),
            drain: None,
            witness: false,
            rack: None,
            memory_budget_mib: None,
            lost_uplinks: Default::default(),
            uplinked_bridges: Default::default(),
            links: Default::default(),
        };
        let pool = Pool::local(PoolId(id), node.id, "fast", "/srv/fast", 0);
        state.nodes.insert(node.id, node);
        state.pools.insert(pool.id, pool);
    }
    state
}

/// [`three_nodes`] with the unused volume `data`, whose replicas 1 and 2 on n1 and n2 are in sync.
pub(crate) fn mirrored_volume() -> (ClusterState, Volume) {
    let volume = pollux_fixtures::state::volume(&[1, 2], &[1, 2]);
    let mut state = three_nodes();
    state.volumes.insert(volume.id, volume.clone());
    (state, volume)
}

/// [`three_nodes`] with VM 1, `web`, which runs on n1 with n2 as its secondary.
pub(crate) fn lockstep_pair() -> ClusterState {
    let incarnation = |node: u64| json!({ "node": node, "incarnation": 1 });
    let vm = json!({
        "id": 1, "home": 1, "generation": 2, "desired": "running", "failed_starts": 0, "since": 0, "created": 0,
        "phase": { "running": { "owner": incarnation(1) } },
        "protection": "lockstep",
        "pair": { "op": vec![0; 16], "secondary": incarnation(2), "protects": true, "since": 0 },
        "spec": {
            "name": "web", "memory_mib": 64, "vcpus": 1, "kernel": "", "initrd": "", "append": "", "nics": [],
            "machine": "", "cpu": "", "autostart": true, "disks": [],
        },
    });
    let vm: Vm = serde_json::from_value(vm).unwrap();
    let mut state = three_nodes();
    state.vms.insert(vm.id, vm);
    state
}
