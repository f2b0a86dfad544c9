//! The background scrub detects and reports silent corruption of a replica.

use std::net::Ipv4Addr;

use pollux_system_tests::{
    TestCluster,
    cli_runner::exit,
    storage::{Compared, Volume, VolumeVerifyOutput},
    wait::{SETTLE, wait_for},
};

const WRITE_ONCE: &str = "dd if=/dev/urandom of=/dev/vda bs=1M seek=8 count=2 conv=fsync";
const CORRUPT_AT: u64 = 9 << 20;

/// Waits until the last finding of a scrub is this one, and returns it.
fn wait_scrub(cluster: &TestCluster, what: &str, predicate: impl Fn(&Compared) -> bool) -> Compared {
    wait_for(what, SETTLE, || {
        let seen: Volume = cluster.pollux("n3", &["volume", "show", "data"]).try_json()?;
        let compared = seen.compared.clone().filter(|compared| compared.by == "scrub" && predicate(compared));
        compared.ok_or_else(|| format!("{seen:?}"))
    })
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_scrub_reports_corruption_without_repairing() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    cluster.create_volume("data", "16M", &["n1", "n2"]);
    cluster.restart_with("n1", &["--scrub-every", "1s", "--scrub-rate", "64MB"]);
    let guest = cluster.create_vm("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    guest.boot_id();
    let wrote = guest.run(WRITE_ONCE, SETTLE);
    assert_eq!(wrote.code, 0, "{wrote:?}");
    let equal = wait_scrub(&cluster, "a scrub to be over", |compared| compared.whole);
    assert!(equal.differs.is_empty() && equal.left_out_bytes == 0, "{equal:?}");

    cluster.corrupt_replica("n1", "data", "n2", CORRUPT_AT);
    let differs = wait_scrub(&cluster, "a scrub to find it", |compared| !compared.differs.is_empty()).differs;
    assert!(differs.len() == 1 && differs[0].place == "n2:fast", "{differs:?}");
    assert!(differs[0].bytes > 0 && differs[0].first <= CORRUPT_AT, "{differs:?}");
    wait_for("the cluster to say so", SETTLE, || {
        let problems = cluster.status("n3").problems;
        let named = problems.iter().any(|it| it.what.contains("volume data") && it.what.contains("n2:fast"));
        if named { Ok(()) } else { Err(format!("{problems:?}")) }
    });

    // Only an operator can order the repair.
    let still: VolumeVerifyOutput = cluster.pollux("n3", &["volume", "verify", "data"]).code(exit::DIFFERS).value();
    assert_eq!(still.result, "different");
    let _: VolumeVerifyOutput = cluster.pollux("n3", &["volume", "verify", "data", "--repair"]).code(exit::OK).value();
    let equal = wait_scrub(&cluster, "a scrub to find them equal again", |compared| compared.whole);
    assert!(equal.differs.is_empty(), "{equal:?}");
}
