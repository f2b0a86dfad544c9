//! A host that was removed as lost comes back. It no longer owns its VMs or belongs to the cluster (safety rules 17 and
//! 19).

use pollux_system_tests::{SETTLE, TestCluster, Vm, exit, wait_for, wait_until};

#[test]
#[ignore = "slow: deploy/test --all"]
fn removed_lost_host_is_rejected_when_it_returns() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n3");

    // A live node cannot be declared lost.
    let lost = ["node", "remove", "n3", "--lost", "--operator", "carol", "--yes"];
    cluster.pollux("n1", &lost).assert_refused(exit::CONFLICT, &["n3", "not lost"]);
    cluster.run("n1", "node remove n3 --yes").assert_refused(exit::CONFLICT, &["n3", "web"]);
    cluster.run("n1", "vm release web --operator carol --yes").assert_refused(exit::CONFLICT, &["n3", "alive"]);
    assert_eq!(guest.boot_id(), boot);

    let directory = cluster.dir("n3");
    cluster.kill("n3");
    wait_until("n3 to be marked down", || cluster.node("n1", "n3").health, |health| health == "down");
    cluster.run("n1", "node remove n3 --yes").assert_refused(exit::CONFLICT, &["n3", "web"]);
    // A host without heartbeats may only be frozen, so removal waits until it can no longer send.
    let removed = wait_for("n3 to be removed", SETTLE, || {
        let output = cluster.pollux("n2", &lost);
        if output.code == exit::OK {
            return Ok(output);
        }
        output.assert_refused(exit::CONFLICT, &["n3", "unresponsive", "try again in"]);
        Err(output.err)
    });
    assert!(removed.out.contains("web"), "it says what was released: {removed:?}");

    let vm = cluster.vm("n1", "web");
    assert_eq!((vm.phase.as_str(), vm.desired.as_str()), ("stopped", "stopped"));
    assert!(vm.stop_cause.is_some_and(|cause| cause.contains("carol")), "the log keeps the name");
    let _: Vm = cluster.run("n1", "vm start web --node n1 --wait").json();
    let elsewhere = guest.boot_id();
    assert_ne!(elsewhere, boot);

    // When it returns, it starts no VM and exits with an explanation.
    let run = ["node", "run", "--dir", directory.to_str().expect("a path in UTF-8")];
    let returned = cluster.pollux("n3", &run);
    assert_eq!(returned.code, exit::CONFLICT, "{returned:?}");
    for text in ["n3 was removed", "new token"] {
        assert!(returned.err.contains(text), "it does not say {text:?}: {returned:?}");
    }
    assert_eq!(guest.boot_id(), elsewhere);
    cluster.run("n1", "node show n3").assert_refused(exit::NOT_FOUND, &["n3"]);
}
