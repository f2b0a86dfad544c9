//! Two hosts and a witness.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{
    AllowedPeerRoles, JoinReply, JoinRequest, NodeTlsIdentity, PeerAddress, PeerMembershipRole, PeerRequestHandler,
    QuicEndpoint, QuicEndpointOptions, RecvStream, RpcErrorReply, SendStream, TrafficClass, VerifiedPeer,
};
use pollux_state::id::NodeId;
use pollux_wire::{cbor_record, limits::EncodedSizeLimit, rpc_method_numbers::FORWARD};
use serde_json::{Value, json};

use crate::harness::{TIMEOUT, TestCluster, wait_until};

/// n1 and n2 run VMs, w3 votes.
fn with_witness() -> TestCluster {
    let mut cluster = TestCluster::new(2);
    let joined = cluster.admit("w3", &["--witness"]);
    assert!(joined.out.contains("This node is a witness"), "{joined:?}");
    cluster.wait_json("cluster status", |status| status["healthy"] == true && status["may_lose"] == 1);
    cluster
}

fn identity(cluster: &TestCluster, node: &str) -> NodeTlsIdentity {
    NodeTlsIdentity::load(&cluster.dir().join(node).join("identity")).unwrap()
}

#[test]
fn two_hosts_and_a_witness_survive_the_loss_of_a_host() {
    let mut cluster = with_witness();
    let roles = ["n1", "n2", "w3"].map(|node| identity(&cluster, node).role());
    assert_eq!(roles, [PeerMembershipRole::Member, PeerMembershipRole::Member, PeerMembershipRole::Witness]);

    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    cluster.run("vm protect web restart").success();
    cluster.wait_json("vm show web", |web| web["at_risk"] == false);
    cluster.kill("n2");
    cluster.wait_json("vm show web", |web| web["node"] == "n1" && web["runtime"] == "running");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn witness_gives_up_the_leadership_when_it_restarts() {
    let mut cluster = with_witness();
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    cluster.run("vm protect web restart").success();
    let generation = cluster.json("vm show web")["generation"].clone();
    cluster.elect("w3");
    let status = || cluster.run("cluster status").out;
    wait_until("the advice", status, |status| status.contains("`systemctl restart pollux` on w3"));

    cluster.stop_keeping_guests("w3");
    cluster.stop("w3");
    cluster.start("w3");
    cluster.wait_healthy();

    assert_ne!(cluster.json("cluster status")["leader"], "w3");
    let web = cluster.json("vm show web");
    assert!(web["runtime"] == "running" && web["generation"] == generation, "{web}");
}

#[test]
fn witness_forwards_requests_and_hosts_nothing() {
    let cluster = with_witness();
    cluster.run_on("w3", "vm create web --kernel /boot/vmlinuz --wait").success();
    let web = cluster.json_on("w3", "vm show web");
    assert!(web["node"] == "n1" || web["node"] == "n2", "{web}");

    let pool = cluster.dir().join("pool");
    std::fs::create_dir(&pool).unwrap();
    for words in [
        "vm create db --kernel /boot/vmlinuz --node w3",
        "vm migrate web --to w3",
        "vm place web --only-on w3",
        &format!("pool add w3:fast {}", pool.display()),
        "cluster share-key --with w3",
    ] {
        cluster.run(words).failed(4, &["w3 is a witness"]);
    }
    assert_eq!(pool.read_dir().unwrap().count(), 0, "it was not marked");
    cluster
        .run_on("w3", "volume import data --from /dev/null --format raw --pool n1:fast")
        .failed(4, &["w3 is a witness"]);

    let why = cluster.json("vm why web");
    let candidates: Vec<&str> =
        why["nodes"].as_array().unwrap().iter().filter_map(|candidate| candidate["node"].as_str()).collect();
    assert_eq!(candidates, ["n1", "n2"]);
}

#[test]
fn vm_created_via_witness_avoids_drained_hosts() {
    let cluster = with_witness();
    cluster.run("node drain n2").success();
    // More memory than any host has, so it may go to the one with the most.
    cluster.run_on("w3", "vm create big --kernel /boot/vmlinuz --memory 1T --no-start").success();
    let big = cluster.json("vm show big");
    assert_eq!(big["home"], "n1", "{big}");
}

#[test]
fn witness_certificate_cannot_fetch_ca_key() {
    let mut cluster = TestCluster::new(1);
    cluster.admit("w2", &["--witness"]);
    cluster.run_on("w2", "cluster share-key --with w2").failed(4, &["only members"]);
    let nodes: Vec<Value> = cluster.run("node list -o json").success().json();
    let address: SocketAddr = nodes[0]["address"].as_str().unwrap().parse().unwrap();
    cluster.stop("w2");

    // Use its certificate directly, bypassing its daemon.
    let binding = QuicEndpointOptions::new((Ipv4Addr::LOCALHOST, 0).into(), identity(&cluster, "w2"));
    let request = cbor_record::encode(&json!({ "GiveKey": 2 }), EncodedSizeLimit::Control).unwrap();
    let response = cluster.block_on(async {
        let endpoint = QuicEndpoint::bind(binding, Arc::new(RejectingService)).unwrap();
        let to = PeerAddress { node: NodeId(1), address };
        let response = endpoint.call(&to, TrafficClass::Bulk, FORWARD, request.into(), TIMEOUT).await;
        endpoint.close().await;
        response
    });
    let refusal = response.unwrap_err().to_string();
    assert!(refusal.contains("only members may ask for the cluster's CA key"), "{refusal}");
}

/// Rejects every request.
struct RejectingService;

impl PeerRequestHandler for RejectingService {
    fn allowed(&self, _: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::None
    }

    fn allowed_session(&self, _: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::None
    }

    fn call(&self, _: VerifiedPeer, _: TrafficClass, _: u16, _: Bytes) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>> {
        Box::pin(async move { Err(RpcErrorReply::internal("nobody is here")) })
    }

    fn session(&self, _: VerifiedPeer, _: u16, _: Bytes, _: SendStream, _: RecvStream) -> BoxFuture<'_, ()> {
        Box::pin(async move {})
    }

    fn join(&self, _: SocketAddr, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async move { Err(RpcErrorReply::internal("nobody is here")) })
    }
}
