//! Reads without a quorum: refused, or with their age.

use serde_json::Value;

use crate::harness::{TestCluster, wait_until};

#[test]
#[ignore = "slow: deploy/test --all"]
fn stale_reads_report_their_age_without_quorum() {
    let mut cluster = TestCluster::new(3);
    let fresh: Vec<Value> = cluster.run_on("n3", "node list -o json").success().json();
    assert!(fresh.iter().all(|node| node.get("age_ms").is_none()), "{fresh:?}");
    cluster.pool("n3", "small");
    cluster.run_on("n3", "volume create data --size 1M --pool n3:small").success();

    cluster.kill("n1");
    cluster.kill("n2");
    // `cluster status` always responds.
    let is_isolated = |status: &Value| status["touched_ms"].as_u64() >= Some(3_000);
    let status = wait_until("n3 to be isolated for a while", || cluster.json_on("n3", "cluster status"), is_isolated);
    assert_eq!((&status["quorum"], &status["healthy"]), (&Value::Bool(false), &Value::Bool(false)));

    let export = format!("volume export data --to {}", cluster.dir().join("data.raw").display());
    let refused: [(&str, &[&str]); 7] = [
        ("node list", &["no quorum", "n3"]),
        ("vm list", &["no quorum", "n3"]),
        ("op list", &["no quorum", "n3"]),
        ("vm why web", &["no quorum", "n3"]),
        // These need a hold on the volume, and must not wait forever.
        (export.as_str(), &["no quorum"]),
        ("volume verify data", &["no quorum"]),
        ("snapshot create --volume data", &["no quorum"]),
    ];
    // Each waits a while for a quorum, so run them in parallel.
    let pending = refused.map(|(words, expected)| (cluster.spawn_on("n3", words), expected));
    for (command, expected) in pending {
        command.join().unwrap().failed(5, expected);
    }

    let old: Vec<Value> = cluster.run_on("n3", "node list --stale -o json").success().json();
    assert_eq!(old.len(), 3);
    for node in &old {
        let age = node["age_ms"].as_u64().unwrap_or_else(|| panic!("it says no age: {node}"));
        assert!((3_000..60_000).contains(&age), "{node}");
    }
    let table = cluster.run_on("n3", "node list --stale").success();
    assert!(table.out.starts_with("as of "), "{table:?}");
    cluster.run_on("n3", "vm stop web --stale").failed(2, &["--stale"]);
}
