//! The time that the scheduler takes to plan for the loss of a node of a large cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    hint::black_box,
    time::{Duration, Instant},
};

use pollux_state::{
    ClusterState,
    id::{Generation, Incarnation, NodeId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    node::{HostCapabilities, Node},
    placement::{Circumstances, Rehearsal, VmScheduler},
    vm::{AttachedDisk, DesiredVmState, DiskRole, Protection, Vm, VmOwnershipPhase, VmSpec},
    volume::{Pool, Replica, Volume},
};

use crate::{SeededSimRng, small_vm};

/// Host memory. Fifty VMs of the sizes below allocate about half of it.
const HOST_GIB: u64 = 512;
/// Sizes of VMs, in GiB.
const VM_GIB: [u64; 5] = [1, 2, 4, 8, 16];
/// One in this many VMs has an anti-affinity rule.
const ANTI_AFFINITY_EVERY: u64 = 5;
const RACKS: u64 = 10;
const GIB: u64 = 1 << 30;

/// The measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct FailoverPlanningTimes {
    /// Median time to plan for the loss of one node.
    pub median: Duration,
    /// The longest.
    pub max: Duration,
    /// The loss of each node and each rack, as `pollux cluster status` plays it.
    pub rehearsal: Duration,
    /// The check that a command exposes no VM.
    pub refusal: Duration,
    /// VMs that get a new host, over all plans.
    pub placed: usize,
    /// VMs that get none.
    pub down: usize,
}

/// Plans for the loss of every single node.
#[must_use]
pub fn measure(nodes: u64, vms: u64) -> FailoverPlanningTimes {
    let state = cluster(nodes, vms, &mut SeededSimRng::new(0));
    let mut times = FailoverPlanningTimes::default();
    let mut took: Vec<Duration> = Vec::new();
    for node in state.nodes.keys() {
        let began = Instant::now();
        // Like the leader, start from the current cluster state each time.
        let loss = VmScheduler::new(&state, BTreeSet::new()).plan_failover(*node);
        took.push(began.elapsed());
        times.placed += loss.moved.len();
        times.down += loss.stays_down.len();
    }
    took.sort_unstable();

    let began = Instant::now();
    let given = Circumstances { voters: state.nodes.keys().copied().collect(), ..Circumstances::default() };
    black_box(Rehearsal::play(&state, &given));
    times.rehearsal = began.elapsed();
    let began = Instant::now();
    black_box(state.newly_exposed_vms(&state, &given.hosts));
    times.refusal = began.elapsed();

    times.median = took.get(took.len() / 2).copied().unwrap_or_default();
    times.max = took.last().copied().unwrap_or_default();
    times
}

fn cluster(nodes: u64, vms: u64, rng: &mut SeededSimRng) -> ClusterState {
    let mut state = ClusterState::default();
    for number in 1..=nodes {
        let id = NodeId(number);
        let pool = PoolId(number);
        state.nodes.insert(id, host(id));
        let path = "/srv/fast".to_owned();
        state.pools.insert(pool, Pool::local(pool, id, "fast", &path, 0));
    }
    for number in 1..=vms {
        let home = 1 + rng.below(nodes);
        let other = 1 + (home + rng.below(nodes.max(2) - 1)) % nodes;
        let volume = disk(number, [home, other]);
        let mut vm = guest(number, NodeId(home), rng.pick(&VM_GIB) * 1024);
        if number.is_multiple_of(ANTI_AFFINITY_EVERY) {
            vm.placement.apart_from.insert(VmId(number - 1));
        }
        state.volumes.insert(volume.id, volume);
        state.vms.insert(vm.id, vm);
    }
    state
}

fn host(id: NodeId) -> Node {
    let capabilities =
        HostCapabilities { memory_mib: HOST_GIB * 1024, qemu: "10".into(), ..HostCapabilities::default() };
    Node {
        id,
        name: format!("n{}", id.0),
        address: ([10, 0, 0, 1], 7700).into(),
        key_hash: [0; 32],
        incarnation: Incarnation(1),
        capabilities,
        joined_at: 0,
        holds_ca_key: false,
        labels: BTreeSet::new(),
        drain: None,
        witness: false,
        rack: Some(format!("r{}", id.0 % RACKS)),
        memory_budget_mib: None,
        lost_uplinks: Default::default(),
        uplinked_bridges: Default::default(),
        links: Default::default(),
    }
}

fn guest(number: u64, home: NodeId, memory_mib: u64) -> Vm {
    let disks = vec![AttachedDisk { volume: VolumeId(number), role: DiskRole::Data }];
    let spec = VmSpec { memory_mib, disks, ..small_vm(format!("vm-{number}")) };
    Vm {
        id: VmId(number),
        spec,
        desired: DesiredVmState::Running,
        home,
        generation: Generation(1),
        phase: VmOwnershipPhase::Running { owner: Owner { node: home, incarnation: Incarnation(1) } },
        failed_starts: 0,
        generation_id: None,
        boot_memory_mib: None,
        tsc_khz: None,
        phase_changed_at: 0,
        created_at: 0,
        protection: Protection::Restart,
        lockstep_policy: Default::default(),
        unwanted_pair: None,
        protection_requested_at: 0,
        pair: None,
        committed_to_lease: true,
        placement: Default::default(),
        next_spec: None,
        pending_reboot: None,
        earlier_backup: None,
        assigned_backup_identity: None,
        imposed_limits: None,
        takeover: None,
        successor: None,
        unprotected_time: Default::default(),
    }
}

/// With a replica on each of two nodes.
fn disk(number: u64, nodes: [u64; 2]) -> Volume {
    let replica = |node: u64| Replica { is_created: true, ..Replica::pending(PoolId(node)) };
    let replicas: BTreeMap<ReplicaId, Replica> = (0..).map(ReplicaId).zip(nodes.map(replica)).collect();
    Volume {
        id: VolumeId(number),
        name: format!("volume-{number}"),
        size: GIB,
        generation: Generation(1),
        attached_vm: Some(VmId(number)),
        hold: None,
        in_sync: replicas.keys().copied().collect(),
        authoritative_replica: ReplicaId(0),
        replicas,
        set_version: 1,
        created_at: 0,
        migration: None,
        import_incomplete: false,
        serial: None,
        rewind: None,
        missing_replica_count: 0,
        mismatched: Default::default(),
        outvoted: Default::default(),
        user_placement_index: None,
        has_booted: None,
        named_after: None,
        restore: None,
        snapshot: None,
        annotations: None,
        image: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_vm_of_a_lost_node_is_placed() {
        let times = measure(10, 200);
        assert_eq!((times.placed, times.down), (200, 0), "each VM is lost with its own node");
    }
}
