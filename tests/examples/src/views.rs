//! Views as a healthy cluster answers them, for tests of what is made of them.

use pollux_api::{
    Health, LogState, NodeRole, NodeView, PoolState, PoolView, ReplicaState, ReplicaView, VerificationView,
    VerifiedReplica, VolumeHealth, VolumeView,
};

/// The id of an operation.
pub const OPERATION: &str = "0123456789abcdef0123456789abcdef";

/// A node that is well.
#[must_use]
pub fn node() -> NodeView {
    NodeView {
        ca_key: false,
        id: 1,
        name: "n1".into(),
        address: "192.0.2.11:7700".into(),
        incarnation: 1,
        role: NodeRole::Voter,
        leader: false,
        witness: false,
        health: Health::Alive,
        silent_ms: Some(100),
        log: LogState::Ok,
        log_trouble: String::new(),
        version: "0.1.0".into(),
        level: 1,
        qemu: "QEMU emulator version 10.0.2".into(),
        accelerator: "tcg".into(),
        memory_mib: 8192,
        uefi: String::new(),
        secure_boot: String::new(),
        tpm: false,
        processors: 4,
        bridges: vec!["br0".into()],
        kernel: "6.12.0".into(),
        tracking: "ok".into(),
        lacks: Vec::new(),
        labels: Vec::new(),
        drain: None,
        refused: None,
    }
}

/// A pool that can be used.
#[must_use]
pub fn pool(node: &str, name: &str) -> PoolView {
    PoolView {
        place: format!("{node}:{name}"),
        node: node.into(),
        name: name.into(),
        path: format!("/srv/{name}"),
        state: PoolState::Ready,
        why: None,
        size_bytes: Some(100 << 30),
        free_bytes: Some(60 << 30),
        used_bytes: Some(2 << 30),
        promised_bytes: 10 << 30,
        replicas: 1,
        since: 0,
    }
}

/// A replica that was made and is in sync.
#[must_use]
pub fn replica(id: u64, place: &str) -> ReplicaView {
    ReplicaView {
        lacks_since: None,
        id,
        place: place.into(),
        node: place.split(':').next().unwrap_or_default().into(),
        state: ReplicaState::Insync,
        in_sync: true,
        authority: id == 1,
        lacks_bytes: None,
        why: None,
    }
}

/// A volume that is well, in these pools.
#[must_use]
pub fn volume(name: &str, pools: &[&str]) -> VolumeView {
    VolumeView {
        id: 1,
        name: name.into(),
        size_bytes: 10 << 30,
        health: VolumeHealth::Ready,
        incomplete: false,
        vm: None,
        firmware: false,
        tpm: false,
        disc: false,
        writer: None,
        generation: 0,
        version: 1,
        replicas: pools.iter().zip(1..).map(|(place, id)| replica(id, place)).collect(),
        moving: None,
        open_requests: None,
        trouble: None,
        compared: None,
        created: 0,
    }
}

/// A comparison of these replicas that has just begun.
#[must_use]
pub fn verification(volume: &VolumeView, repair: bool) -> VerificationView {
    let replica = |it: &ReplicaView| VerifiedReplica {
        id: it.id,
        place: it.place.clone(),
        authority: it.authority,
        compared: it.in_sync,
        differs_bytes: 0,
        repaired_bytes: 0,
        places: Vec::new(),
    };
    VerificationView {
        id: OPERATION.into(),
        node: "n1".into(),
        volume: volume.name.clone(),
        repair,
        phase: "comparing".into(),
        compared_bytes: 0,
        total_bytes: volume.size_bytes,
        left_out_bytes: 0,
        replicas: volume.replicas.iter().map(replica).collect(),
        result: None,
        started: 0,
        ended: None,
        error: None,
    }
}
