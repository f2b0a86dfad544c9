//! API view fixtures of a healthy cluster.

use pollux_api::{
    Desired, Health, LogState, NicView, NodeRole, NodeView, Phase, PoolState, PoolView, Priority, Protection,
    ReplicaState, ReplicaView, Runtime, VerificationView, VerifiedReplica, VmView, VolumeHealth, VolumeView, Watchdog,
};

/// The id of an operation.
pub const OPERATION: &str = "0123456789abcdef0123456789abcdef";

/// A healthy node.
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

/// An in-sync replica.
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

/// A healthy volume in these pools.
#[must_use]
pub fn volume(name: &str, pools: &[&str]) -> VolumeView {
    VolumeView {
        id: 1,
        name: name.into(),
        size_bytes: 10 << 30,
        health: VolumeHealth::Ready,
        incomplete: false,
        serial: "volume-1".into(),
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

/// A VM that runs on n1.
#[must_use]
pub fn web() -> VmView {
    VmView {
        id: 1,
        name: "web".into(),
        desired: Desired::Running,
        phase: Phase::Running,
        node: Some("n1".into()),
        peer: None,
        home: "n1".into(),
        generation: 3,
        runtime: Runtime::Running,
        trouble: None,
        unsaved: None,
        cut_off: None,
        addresses: None,
        agent_silent_since: None,
        more_addresses: 0,
        memory_mib: 256,
        vcpus: 1,
        nics: vec![NicView {
            mac: "52:54:00:00:00:01".into(),
            bridge: "br0".into(),
            mtu: 1500,
            vlan: None,
            trunk: None,
        }],
        disks: Vec::new(),
        firmware: None,
        secure_boot: false,
        tpm: None,
        windows: false,
        kernel: "/boot/vmlinuz".into(),
        initrd: String::new(),
        append: "console=ttyS0".into(),
        machine: "pc-q35-7.2".into(),
        cpu: "qemu64".into(),
        uuid: None,
        hotplug: true,
        watchdog: Watchdog::None,
        screen: false,
        discs: Vec::new(),
        priority: Priority::Normal,
        autostart: true,
        since: 1_700_000_000_000,
        created: 1_700_000_000_000,
        stop_cause: None,
        failed_starts: 0,
        waits_for: None,
        at_risk: false,
        unprotected: None,
        placement: pollux_api::PlaceVm::default(),
        operation: None,
        protection: Protection::None,
        max_latency_ms: None,
        max_held_back_percent: None,
        second_node: None,
        secondary: None,
        restarting: false,
        next: None,
    }
}
