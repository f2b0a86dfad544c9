//! The background scrub detects and reports silent corruption of a replica.

use pollux_system_tests::{
    ADDRESS, Problem, SETTLE, TestCluster, Volume, exit,
    storage::{Compared, VolumeVerifyOutput},
    wait_for, wait_until,
};

const WRITE_ONCE: &str = "dd if=/dev/urandom of=/dev/vda bs=1M seek=8 count=2 conv=fsync";
const CORRUPT_AT: u64 = 9 << 20;

/// Waits until the last finding of a scrub is this one, and returns it.
fn wait_scrub(cluster: &TestCluster, what: &str, predicate: impl Fn(&Compared) -> bool) -> Compared {
    wait_for(what, SETTLE, || {
        let seen: Volume = cluster.run("n3", "volume show data").try_json()?;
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
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    guest.boot_id();
    let wrote = guest.run(WRITE_ONCE, SETTLE);
    assert_eq!(wrote.code, 0, "{wrote:?}");
    let equal = wait_scrub(&cluster, "a scrub to be over", |compared| compared.whole);
    assert!(equal.differs.is_empty() && equal.left_out_bytes == 0, "{equal:?}");

    cluster.corrupt_replica("n1", "data", "n2", CORRUPT_AT);
    let differs = wait_scrub(&cluster, "a scrub to find it", |compared| !compared.differs.is_empty()).differs;
    assert!(differs.len() == 1 && differs[0].place == "n2:fast", "{differs:?}");
    assert!(differs[0].bytes > 0 && differs[0].first <= CORRUPT_AT, "{differs:?}");
    let named = |problem: &Problem| problem.what.contains("volume data") && problem.what.contains("n2:fast");
    wait_until("the cluster to say so", || cluster.status("n3").problems, |problems| problems.iter().any(named));

    // Only an operator can order the repair.
    let still: VolumeVerifyOutput = cluster.run("n3", "volume verify data").code(exit::DIFFERS).value();
    assert_eq!(still.result, "different");
    let _: VolumeVerifyOutput = cluster.run("n3", "volume verify data --repair --from n1:fast").code(exit::OK).value();
    let equal = wait_scrub(&cluster, "a scrub to find them equal again", |compared| compared.whole);
    assert!(equal.differs.is_empty(), "{equal:?}");
}
