//! For tests: three nodes on which everything is as it should be.

use crate::{
    facts::Facts,
    guests::{GUESTS, Protection, guests, node},
    views::{Cluster, Disk, Nic, Node, Replica, Secondary, Vm, Volume},
};

pub(crate) fn well() -> Facts {
    let alive = |number: u8| Node { name: node(number), health: "alive".into(), ..Node::default() };
    let nodes: Vec<Node> = (1..=3).map(alive).collect();
    let cluster =
        Cluster { answered_by: "n1".into(), quorum: true, leader: Some("n1".into()), nodes, ..Cluster::default() };
    let vms = GUESTS.iter().map(|guest| Vm {
        name: guest.name.into(),
        phase: "running".into(),
        runtime: "running".into(),
        node: Some(node(guest.nodes[0])),
        protection: guest.protection.word().into(),
        secondary: (guest.protection == Protection::Lockstep).then_some(Secondary {
            node: node(2),
            protects: true,
            ..Secondary::default()
        }),
        nics: vec![Nic::default()],
        disks: vec![Disk { volume: guest.volume() }],
        ..Vm::default()
    });
    let replica = |number: &u8| Replica {
        place: format!("{}:fast", node(*number)),
        node: node(*number),
        in_sync: true,
        ..Replica::default()
    };
    let volumes = GUESTS.iter().map(|guest| Volume {
        name: guest.volume(),
        size_bytes: 64 << 20,
        replicas: guest.nodes.iter().map(replica).collect(),
        ..Volume::default()
    });
    Facts {
        guests: guests(GUESTS.len()),
        clusters: vec![cluster],
        vms: vms.collect(),
        volumes: volumes.collect(),
        ..Facts::default()
    }
}
