//! A VM's disk has no OS, as after a typo in `--volume`. The console shows that, and `vm why` gives advice.

use pollux_system_tests::{
    TestCluster,
    storage::POOL,
    wait::{SETTLE, wait_for},
};
use serde_json::Value;

#[test]
fn unbootable_disk_is_reported() {
    let cluster = TestCluster::start(1);
    cluster.add_pool("n1", POOL);
    cluster.create_volume("empty", "16M", &["n1"]);
    let _: Value = cluster.pollux("n1", &["vm", "create", "web", "--volume", "empty"]).json();

    cluster.console("n1", "web", &[]).expect_output("No bootable device", SETTLE);
    wait_for("the reason to be reported", SETTLE, || {
        let why: Value = cluster.pollux("n1", &["vm", "why", "web"]).try_json()?;
        let reported =
            |trouble: &Value| trouble["what"].as_str().is_some_and(|what| what.contains("nothing to boot from"));
        if why["troubles"].as_array().is_some_and(|all| all.iter().any(reported)) {
            Ok(())
        } else {
            Err(why.to_string())
        }
    });
}
