//! Two hosts and a witness.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{
    Binding, Class, Endpoint, Fault, Identity, JoinReply, JoinRequest, Peer, RecvStream, Role, Roles, SendStream,
    Service, To,
};
use pollux_state::id::NodeId;
use pollux_wire::{limits::Limit, method::FORWARD, record};
use serde_json::{Value, json};

use crate::cluster::{Cluster, LONG, until};

/// n1 and n2 run VMs, w3 votes.
fn with_witness() -> Cluster {
    let mut cluster = Cluster::of(2);
    let joined = cluster.admit("w3", &["--witness"]);
    assert!(joined.out.contains("This node is a witness"), "{joined:?}");
    until("the witness to vote", || {
        let status: Value = cluster.run("cluster status -o json").done().json();
        let safe = status["healthy"] == true && status["may_lose"] == 1;
        if safe { Ok(()) } else { Err(status.to_string()) }
    });
    cluster
}

fn identity(cluster: &Cluster, node: &str) -> Identity {
    Identity::load(&cluster.dir().join(node).join("identity")).unwrap()
}

#[test]
fn two_hosts_and_a_witness_survive_the_loss_of_a_host() {
    let mut cluster = with_witness();
    let roles = ["n1", "n2", "w3"].map(|node| identity(&cluster, node).role());
    assert_eq!(roles, [Role::Member, Role::Member, Role::Witness]);

    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").done();
    cluster.run("vm protect web restart").done();
    until("a lease", || {
        let web: Value = cluster.run("vm show web -o json").done().json();
        if web["at_risk"] == false { Ok(()) } else { Err(web.to_string()) }
    });
    cluster.kill("n2");
    until("the VM on the other host", || {
        let web: Value = cluster.run("vm show web -o json").done().json();
        if web["node"] == "n1" && web["runtime"] == "running" { Ok(()) } else { Err(web.to_string()) }
    });
}

#[test]
fn a_witness_passes_on_what_users_want_and_gets_nothing_itself() {
    let cluster = with_witness();
    cluster.on("w3", &["vm", "create", "web", "--kernel", "/boot/vmlinuz", "--wait"]).done();
    let web: Value = cluster.on("w3", &["vm", "show", "web", "-o", "json"]).done().json();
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
    let import = ["volume", "import", "data", "--from", "/dev/null", "--format", "raw", "--pool", "n1:fast"];
    cluster.on("w3", &import).failed(4, &["w3 is a witness"]);

    let why: Value = cluster.run("vm why web -o json").done().json();
    let places: Vec<&str> = why["nodes"].as_array().unwrap().iter().filter_map(|it| it["node"].as_str()).collect();
    assert_eq!(places, ["n1", "n2"]);
}

#[test]
fn a_vm_that_a_witness_passes_on_goes_to_no_drained_host() {
    let cluster = with_witness();
    cluster.run("node drain n2").done();
    // More memory than any host has: then it may go where there is most.
    let words = ["vm", "create", "big", "--kernel", "/boot/vmlinuz", "--memory", "1T", "--no-start"];
    cluster.on("w3", &words).done();
    let big: Value = cluster.run("vm show big -o json").done().json();
    assert_eq!(big["home"], "n1", "{big}");
}

#[test]
fn the_certificate_of_a_witness_does_not_open_the_way_to_the_cas_key() {
    let mut cluster = Cluster::of(1);
    cluster.admit("w2", &["--witness"]);
    cluster.on("w2", &["cluster", "share-key", "--with", "w2"]).failed(4, &["only members"]);
    let nodes: Vec<Value> = cluster.run("node list -o json").done().json();
    let address: SocketAddr = nodes[0]["address"].as_str().unwrap().parse().unwrap();
    cluster.stop("w2");

    // Somebody else uses its certificate, and asks without asking its daemon.
    let binding = Binding::new((Ipv4Addr::LOCALHOST, 0).into(), identity(&cluster, "w2"));
    let question = record::encode(&json!({ "GiveKey": 2 }), Limit::Control).unwrap();
    let answer = cluster.wait(async {
        let endpoint = Endpoint::bind(binding, Arc::new(Nobody)).unwrap();
        let to = To { node: NodeId(1), address };
        let answer = endpoint.call(&to, Class::Bulk, FORWARD, question.into(), LONG).await;
        endpoint.close().await;
        answer
    });
    let refusal = answer.unwrap_err().to_string();
    assert!(refusal.contains("only members may ask for the cluster's CA key"), "{refusal}");
}

/// Answers nobody.
struct Nobody;

impl Service for Nobody {
    fn allowed(&self, _: u16) -> Roles {
        Roles::None
    }

    fn allowed_session(&self, _: u16) -> Roles {
        Roles::None
    }

    fn call(&self, _: Peer, _: Class, _: u16, _: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move { Err(Fault::internal("nobody is here")) })
    }

    fn session(&self, _: Peer, _: u16, _: Bytes, _: SendStream, _: RecvStream) -> BoxFuture<'_, ()> {
        Box::pin(async move {})
    }

    fn join(&self, _: SocketAddr, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, Fault>> {
        Box::pin(async move { Err(Fault::internal("nobody is here")) })
    }
}
