//! A VM's disk has no OS, as after a typo in `--volume`. The console shows that, and `vm why` gives advice.

use pollux_system_tests::{POOL, SETTLE, TestCluster, wait_for};
use serde_json::Value;

#[test]
fn unbootable_disk_is_reported() {
    let cluster = TestCluster::start(1);
    cluster.add_pool("n1", POOL);
    cluster.create_volume("empty", "16M", &["n1"]);
    let _: Value = cluster.run("n1", "vm create web --volume empty").json();

    cluster.console("n1", "web", &[]).expect_output("No bootable device", SETTLE);
    wait_for("the reason to be reported", SETTLE, || {
        let why: Value = cluster.run("n1", "vm why web").try_json()?;
        let reported =
            |trouble: &Value| trouble["what"].as_str().is_some_and(|what| what.contains("nothing to boot from"));
        let is_reported = why["troubles"].as_array().is_some_and(|all| all.iter().any(reported));
        if is_reported { Ok(()) } else { Err(why.to_string()) }
    });
}
