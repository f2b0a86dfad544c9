//! The time that the scheduler takes to plan for the loss of a node of a large cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use pollux_state::{
    ClusterState,
    id::{Generation, Incarnation, NodeId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    node::{Facts, Node},
    placement::Scheduler,
    vm::{Desired, Disk, DiskRole, Phase, Protection, Vm, VmSpec},
    volume::{Pool, Replica, Volume},
};

use crate::{Rng, small_vm};

/// A host's memory, in GiB: with fifty VMs of the sizes below, about half of it is promised.
const HOST_GIB: u64 = 512;
/// Sizes of VMs, in GiB.
const VM_GIB: [u64; 5] = [1, 2, 4, 8, 16];
/// Of so many VMs one is to be apart from another.
const APART: u64 = 5;
const GIB: u64 = 1 << 30;

/// The measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Thought {
    /// A plan for the loss of one node: the median of all nodes, and the longest.
    pub median: Duration,
    /// The longest.
    pub most: Duration,
    /// All of them, as `pollux cluster status` asks for them.
    pub all: Duration,
    /// VMs that get a new place, over all those plans.
    pub moved: usize,
    /// VMs that get none.
    pub down: usize,
}

/// Plans for the loss of every single node.
#[must_use]
pub fn measure(nodes: u64, vms: u64) -> Thought {
    let state = cluster(nodes, vms, &mut Rng::new(0));
    let began = Instant::now();
    let mut thought = Thought::default();
    let mut took: Vec<Duration> = Vec::new();
    for node in state.nodes.keys() {
        let began = Instant::now();
        // As the leader has it: it begins with what the log says now.
        let loss = Scheduler::new(&state, BTreeSet::new()).after_loss(*node);
        took.push(began.elapsed());
        thought.moved += loss.moved.len();
        thought.down += loss.down.len();
    }
    took.sort_unstable();
    thought.all = began.elapsed();
    thought.median = took.get(took.len() / 2).copied().unwrap_or_default();
    thought.most = took.last().copied().unwrap_or_default();
    thought
}

fn cluster(nodes: u64, vms: u64, rng: &mut Rng) -> ClusterState {
    let mut state = ClusterState::default();
    for number in 1..=nodes {
        let (id, pool) = (NodeId(number), PoolId(number));
        state.nodes.insert(id, host(id));
        let path = "/srv/fast".to_owned();
        state.pools.insert(pool, Pool { id: pool, node: id, name: "fast".into(), path, since: 0 });
    }
    for number in 1..=vms {
        let home = 1 + rng.below(nodes);
        let beside = 1 + (home + rng.below(nodes.max(2) - 1)) % nodes;
        let volume = disk(number, [home, beside]);
        let mut vm = guest(number, NodeId(home), rng.pick(&VM_GIB) * 1024);
        if number.is_multiple_of(APART) {
            vm.placement.apart_from.insert(VmId(number - 1));
        }
        state.volumes.insert(volume.id, volume);
        state.vms.insert(vm.id, vm);
    }
    state
}

fn host(id: NodeId) -> Node {
    let facts = Facts { memory_mib: HOST_GIB * 1024, qemu: "10".into(), ..Facts::default() };
    Node {
        id,
        name: format!("n{}", id.0),
        address: ([10, 0, 0, 1], 7700).into(),
        key: [0; 32],
        incarnation: Incarnation(1),
        facts,
        joined: 0,
        authority: false,
        labels: BTreeSet::new(),
        drain: None,
        witness: false,
    }
}

fn guest(number: u64, home: NodeId, memory_mib: u64) -> Vm {
    let disks = vec![Disk { volume: VolumeId(number), role: DiskRole::Data }];
    let spec = VmSpec { memory_mib, disks, ..small_vm(format!("vm-{number}")) };
    Vm {
        id: VmId(number),
        spec,
        desired: Desired::Running,
        home,
        generation: Generation(1),
        phase: Phase::Running { owner: Owner { node: home, incarnation: Incarnation(1) } },
        failed_starts: 0,
        since: 0,
        created: 0,
        protection: Protection::Restart,
        terms: Default::default(),
        unwanted_pair: None,
        protection_asked: 0,
        pair: None,
        leased: true,
        placement: Default::default(),
        next: None,
        reboot: None,
        taken: None,
        successor: None,
        exposure: Default::default(),
    }
}

/// With a replica on each of two nodes.
fn disk(number: u64, nodes: [u64; 2]) -> Volume {
    let replica = |node: u64| Replica { made: true, ..Replica::to_be_made(PoolId(node)) };
    let replicas: BTreeMap<ReplicaId, Replica> = (0..).map(ReplicaId).zip(nodes.map(replica)).collect();
    Volume {
        id: VolumeId(number),
        name: format!("volume-{number}"),
        size: GIB,
        generation: Generation(1),
        user: Some(VmId(number)),
        holder: None,
        set: replicas.keys().copied().collect(),
        authority: ReplicaId(0),
        replicas,
        version: 1,
        created: 0,
        moving: None,
        incomplete: false,
        serial: None,
        rewind: None,
        snapshot: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_vm_of_a_lost_node_gets_a_place_where_there_is_one() {
        let thought = measure(10, 200);
        assert_eq!((thought.moved, thought.down), (200, 0), "each VM is lost with its own node");
    }
}
