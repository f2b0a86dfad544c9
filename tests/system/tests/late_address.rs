//! A host whose address comes late, as when its network comes up after its daemon.

use std::time::Duration;

use pollux_system_tests::{TestCluster, wait_for};
use serde_json::Value;

/// The interface that nodes have in the cluster's network.
const INTERFACE: &str = "cluster0";
/// The address at which the daemon is to listen.
const LISTEN: &str = "10.79.0.1:7700";
/// Longest wait for a daemon that does not find its address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn daemon_waits_for_its_listen_address() {
    let cluster = TestCluster::start(1);
    cluster.stop("n1");
    let output: Value = cluster.pollux("n1", &["node", "readdress", "--listen", LISTEN]).json();
    assert_eq!(output["listen"], LISTEN);
    cluster.launch("n1");
    wait_for("it to wait for its address", ADDRESS_TIMEOUT, || {
        let log = cluster.host("n1").log_tail(50);
        if log.contains("the daemon is waiting for its address") { Ok(()) } else { Err(log) }
    });

    let done = cluster.host("n1").exec(&["ip", "address", "add", "10.79.0.1/24", "dev", INTERFACE]);
    assert_eq!(done.expect("`ip` can be run").code, Some(0));
    wait_for("it to be a cluster again", ADDRESS_TIMEOUT, || {
        let nodes: Value = cluster.run("n1", "node list").try_json()?;
        let healthy = nodes[0]["health"] == "alive" && nodes[0]["address"] == LISTEN;
        if healthy { Ok(()) } else { Err(nodes.to_string()) }
    });
}
