//! `pollux node check --peer` finds what the lab has done to its links.

use pollux_lab::LabPort;
use pollux_system_tests::{TestCluster, assert_succeeds, exit};
use serde_json::{Value, json};

#[test]
#[ignore = "slow: deploy/test --all"]
fn peer_check_measures_each_link_and_warns_of_lost_jumbo_frames() {
    let cluster = TestCluster::start_with_two_links(3);
    cluster.add_pools();
    let configure = |line: &str| assert_succeeds(&mut cluster.host("n1").command(&Vec::from_iter(line.split(' '))));
    configure("tc qdisc add dev storage0 root tbf rate 100mbit burst 128k latency 20ms");
    // The switch keeps the standard MTU.
    configure("ip link set cluster0 mtu 9000");

    let view: Value = cluster.run("n1", "node check --peer n2").json();

    let links = view["links"].as_array().unwrap();
    let link =
        |from: &str, number: u8| links.iter().find(|link| link["from"] == from && link["link"] == number).unwrap();
    assert_eq!(links.len(), 4, "{view}");
    assert_eq!(link("n1", 0)["traffic"], json!(["consensus"]));
    let limited = link("n1", 1)["bytes_per_s"].as_u64().unwrap();
    assert!((1..=12_500_000).contains(&limited), "{view}");
    assert_eq!(link("n1", 1)["lost_permille"], 0, "it keeps the queue short instead of overflowing it: {view}");
    for host in view["hosts"].as_array().unwrap() {
        assert!(host["pools"][0]["sync_us"].is_u64() && host["scan_us_per_gib"].as_u64() > Some(0), "{host}");
    }
    let texts = view["findings"].as_array().unwrap().iter().map(|finding| finding["found"].as_str().unwrap());
    let jumbo: Vec<&str> = texts.filter(|text| text.contains("jumbo")).collect();
    assert_eq!(jumbo, ["n1 has an MTU of 9000, but jumbo frames do not reach n2"]);

    assert!(links.iter().all(|link| link["failed_over"] == false && link["ports"] == 4), "{view}");

    cluster.lab().set_plugged("n2", LabPort::Link1, false).unwrap();
    let view: Value = cluster.run("n1", "node check --peer n2").json();
    assert!(view["links"].as_array().unwrap().iter().all(|link| link["failed_over"] == (link["link"] == 1)), "{view}");

    cluster.run("n1", "node check --peer n1").assert_refused(exit::USAGE, &["n1 is this node"]);
    cluster.kill("n3");
    let refusal = cluster.run("n1", "node check --peer n3").error_report();
    assert!(refusal.error.contains("n3"), "{refusal:?}");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn two_checks_of_one_peer_do_not_overlap() {
    let cluster = TestCluster::start(3);
    let check = |via| cluster.run(via, "node check --peer n2");

    // A check takes several seconds.
    let mut outputs = std::thread::scope(|scope| {
        let checks = ["n1", "n3"].map(|via| scope.spawn(move || check(via)));
        checks.map(|check| check.join().unwrap())
    });

    outputs.sort_by_key(|output| output.err.is_empty());
    let [refused, passed] = outputs;
    refused.assert_refused(exit::CONFLICT, &["another check is measuring n2"]);
    let _: Value = passed.json();
    let _: Value = check("n3").json();
}
