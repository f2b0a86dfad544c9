//! Test fixtures: a healthy three-node cluster, a recorded run and scenario entries.

use std::{fmt::Display, time::Duration};

use pollux_state::chaos::FaultKind;
use serde_json::{from_value, json};

use crate::{
    cluster_status::{
        cli_json::{ClusterStatusJson, Disk, Failover, Nic, Node, Replica, Secondary, Vm, Volume, secondary_on},
        inventory::ClusterInventory,
    },
    judge::record::{ChaosRunRecord, WatchedVmRecord},
    lab::guest_definitions::{GUESTS, LabGuestProtection, guests, node},
    scenario::scenario_file::ScenarioFaultEntry,
};

pub(crate) fn healthy_cluster() -> ClusterInventory {
    let alive = |number: u8| Node { name: node(number), health: "alive".into(), ..Node::default() };
    let nodes: Vec<Node> = (1..=3).map(alive).collect();
    let answered_by = node(1);
    let leader = Some(node(1));
    let cluster = ClusterStatusJson { answered_by, quorum: true, leader, nodes, ..Default::default() };
    let vms = GUESTS.iter().map(|guest| Vm {
        name: guest.name.into(),
        phase: "running".into(),
        runtime: "running".into(),
        node: Some(node(guest.nodes[0])),
        protection: guest.protection.as_str().into(),
        secondary: (guest.protection == LabGuestProtection::Lockstep)
            .then_some(Secondary { protects: true, ..secondary_on(node(2)) }),
        nics: vec![Nic {
            guard: None,
            mac: String::new(),
            bridge: "br0".into(),
            mtu: 1500,
            vlan: None,
            trunk: None,
            model: Default::default(),
        }],
        disks: vec![disk(guest.volume())],
        ..Vm::default()
    });
    let volumes = GUESTS.iter().map(|guest| {
        let replicas: Vec<Replica> = guest.nodes.iter().map(|number| replica(*number, "fast")).collect();
        let volume = json!({
            "id": 0, "name": guest.volume(), "size_bytes": 64 << 20, "health": "ready", "generation": 0, "version": 0,
            "replicas": replicas, "created": 0,
        });
        from_value::<Volume>(volume).unwrap()
    });
    let vms = vms.collect();
    let volumes = volumes.collect();
    ClusterInventory { guests: guests(GUESTS.len()), clusters: vec![cluster], vms, volumes, ..Default::default() }
}

/// The made-up run of `examples/report.rs`.
pub(crate) fn example_record() -> ChaosRunRecord {
    serde_json::from_str(include_str!("../examples/fail.json")).unwrap()
}

/// VMs with lockstep, restart and no protection, in that order.
pub(crate) fn watched_vms(names: &[&str]) -> Vec<WatchedVmRecord> {
    let vms = names.iter().zip(LabGuestProtection::ALL);
    vms.map(|(&name, protection)| WatchedVmRecord { name: name.into(), protection }).collect()
}

/// A fault that lasts four seconds.
pub(crate) fn fault_entry(fault: FaultKind, on: &str) -> ScenarioFaultEntry {
    let duration = Some(Duration::from_secs(4));
    ScenarioFaultEntry { on: Some(on.parse().unwrap()), duration, ..ScenarioFaultEntry::new(fault) }
}

#[track_caller]
pub(crate) fn error_text<T>(result: Result<T, impl Display>) -> String {
    result.err().expect("an error").to_string()
}

pub(crate) fn disk(volume: String) -> Disk {
    Disk { volume, size_bytes: 0, boot: false, serial: String::new(), made_with_vm: false, sata: false }
}

pub(crate) fn replica(number: u8, pool: &str) -> Replica {
    let node = node(number);
    let place = format!("{node}:{pool}");
    let view = json!({ "id": 0, "place": place, "node": node, "state": "insync", "in_sync": true, "authority": false });
    from_value(view).unwrap()
}

pub(crate) fn failover(vm: &str, at: u64) -> Failover {
    let vm = vm.to_owned();
    let from = node(1);
    let to = node(2);
    Failover { vm, from, to, at, outage_ms: 1_160, noticed_ms: 400, decided_ms: 700, started_ms: 60, heard_ms: None }
}
