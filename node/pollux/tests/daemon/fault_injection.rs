//! Fault injection: it needs a permission in the log, and every fault takes effect and expires.

use std::{
    fs,
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use pollux_api::{ApiError, ErrorKind, FaultKind, FaultView, InjectFault, Problem, ProblemCode};
use serde_json::Value;

use crate::{
    harness::{TestCluster, wait_for, wait_until},
    process_harness::DaemonProcess,
};

fn fault(node: &str, fault: FaultKind, for_ms: u64) -> InjectFault {
    InjectFault { restarted_by_caller: true, ..InjectFault::new(node, fault, for_ms) }
}

fn inject(cluster: &TestCluster, request: &InjectFault) -> Result<FaultView, ApiError> {
    cluster.block_on(cluster.client("n1").inject_fault(request))
}

fn allow(cluster: &TestCluster, node: &str) {
    cluster.run(&format!("chaos allow 10m --operator ada --node {node} --at-most 9")).success();
}

/// Waits until the cluster is healthy, so that the next fault may begin.
fn wait_for_recovery(cluster: &TestCluster) {
    wait_for("the fault to be over", || {
        let chaos = cluster.block_on(cluster.client("n1").chaos()).map_err(|error| error.to_string())?;
        chaos.fault.map_or(Ok(()), |fault| Err(format!("{fault:?}")))
    });
    cluster.wait_healthy();
}

fn problems(cluster: &TestCluster) -> String {
    cluster.json("cluster status")["problems"].to_string()
}

#[test]
fn fault_needs_permission_and_is_reported() {
    let cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    let slow = |node| fault(node, FaultKind::Slow, 60_000);

    let refused = ["nothing would restart the daemon of n2", "VM web would be down", "Restart=on-failure"];
    let forecast = cluster.run("chaos inject n2 kill --dry-run").failed(4, &refused);
    assert_eq!(forecast.out, "kill n2: web would be down\n");
    assert_eq!(cluster.run("chaos inject n2 cut --dry-run").success().out, "cut n2: no VM is affected\n");

    let refused = inject(&cluster, &slow("n2")).unwrap_err();
    assert!(refused.kind == ErrorKind::Conflict && refused.message.contains("no faults are allowed"), "{refused:?}");
    allow(&cluster, "n2");
    let refused = inject(&cluster, &slow("n3")).unwrap_err();
    assert!(refused.message.contains("no faults are allowed on n3"), "{refused:?}");
    assert_eq!(problems(&cluster), "[]", "no fault was injected");

    let injected = cluster.run("chaos inject n2 slow --for 1m").success().out;
    assert!(
        injected.starts_with("n2 is slow to send due to an injected fault until ") && injected.ends_with("(ada)\n"),
        "{injected}"
    );
    let report = problems(&cluster);
    assert!(report.contains("node n2 is slow to send due to an injected fault until "), "{report}");
    let all: Vec<Problem> = serde_json::from_str(&report).unwrap();
    assert!(
        all.iter().any(|problem| problem.code == ProblemCode::FaultInjected && problem.subjects.nodes == ["n2"]),
        "{report}"
    );
    let why: Value = cluster.json("vm why web");
    assert!(why["troubles"].to_string().contains("which is slow to send due to an injected fault"), "{why}");
    let refused = inject(&cluster, &slow("n2")).unwrap_err();
    assert!(refused.message.starts_with("no fault was injected: node n2 is slow"), "{refused:?}");
    let refused =
        inject(&cluster, &InjectFault { accept: vec!["slow".into()], ..fault("n2", FaultKind::Kill, 60_000) });
    assert!(refused.unwrap_err().message.contains("VM web would be down"), "nothing protects it");
    let refused = inject(&cluster, &InjectFault { accept: vec!["n2".into()], ..slow("n2") }).unwrap_err();
    assert!(refused.message.contains("already"), "{refused:?}");

    let aborted = cluster.run("chaos abort --operator bob").success();
    assert!(aborted.out.contains("no faults"), "{aborted:?}");
    wait_for_recovery(&cluster);
    let recovered = "n2 is no longer slow to send due to an injected fault";
    cluster.wait_json("events", |events| events.to_string().contains(recovered));
}

#[test]
fn partitioned_host_aborts_its_fault_locally() {
    let cluster = TestCluster::new(3);
    allow(&cluster, "n2");
    let began = Instant::now();
    inject(&cluster, &fault("n2", FaultKind::Cut, 300_000)).unwrap();
    let signs = ["n2 is down due to an injected fault", "no heartbeat"];
    wait_until("the others to lose it", || problems(&cluster), |report| signs.iter().any(|sign| report.contains(sign)));
    cluster.run_on("n2", "chaos abort").success();
    wait_for_recovery(&cluster);
    assert!(began.elapsed() < Duration::from_secs(300), "it ended by itself");
}

#[test]
fn vm_restarts_after_injected_kill() {
    let cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    cluster.run("vm create cron --kernel /boot/vmlinuz --no-start").success();
    assert_eq!(cluster.run("chaos inject web kill-vm --dry-run").success().out, "kill-vm n2: web restarts on n2\n");
    allow(&cluster, "n2");
    cluster.run("chaos inject cron kill-vm").failed(4, &["VM cron is not running"]);
    cluster.run("chaos inject n2 kill-vm").failed(3, &["n2"]);

    let injected = cluster.run("chaos inject web kill-vm").success().out;
    assert_eq!(injected, "n2 is killing a VM due to an injected fault (ada): web\n");
    wait_until("the VM to boot again", || cluster.fake_state().boots["web"], |boots| *boots == 2);
    wait_for_recovery(&cluster);
    let events = cluster.json("events").to_string();
    assert!(events.contains("VM web is killed by fault injection on n2 (ada)"), "{events}");
}

#[test]
fn peers_detect_injected_clock_skew() {
    let cluster = TestCluster::new(3);
    allow(&cluster, "n2");
    cluster.run("chaos inject n2 clock --for 10m").failed(4, &["faults are allowed until"]);
    cluster.run("chaos inject n2 clock --for 2m").success();
    wait_until("somebody to notice", || problems(&cluster), |report| report.contains("the clock of node n2 is"));
    // The skewed clock must not make the fault and the permission look expired.
    let report = cluster.block_on(cluster.client("n2").chaos()).unwrap();
    assert!(report.fault.is_some() && report.permission.is_some(), "{report:?}");

    cluster.run("chaos abort").success();
    wait_for_recovery(&cluster);
}

#[test]
fn reset_needs_explicit_permission_and_configuration() {
    let cluster = TestCluster::new(3);
    cluster.run("chaos allow 1h --operator ada").success();
    let chaos = cluster.block_on(cluster.client("n1").chaos()).unwrap();
    let allowed = chaos.permission.unwrap().faults;
    assert!(!allowed.contains(&FaultKind::Reset), "nobody has named it");
    assert!(!allowed.contains(&FaultKind::Crash), "older clients could not read it");
    cluster.run("chaos abort").success();
    cluster.run("chaos allow 1h --operator ada --faults reset").success();
    cluster.run("chaos inject n2 reset").failed(4, &["cannot reset the host of n2", "has no reset trigger configured"]);
}

#[test]
fn daemon_recovers_from_injected_pause_restart_and_kill() {
    let cluster = TestCluster::new(2);
    cluster.join("w3", &["--witness"]);
    let witness = DaemonProcess::start(&cluster, "w3");
    cluster.wait_healthy();
    allow(&cluster, "w3");

    inject(&cluster, &fault("w3", FaultKind::Pause, 3_000)).unwrap();
    wait_until("it to pause", || witness.state(), |state| *state == 'T');
    wait_until("it to resume", || witness.state(), |state| *state != 'T');
    wait_for_recovery(&cluster);

    inject(&cluster, &fault("w3", FaultKind::Restart, 1_000)).unwrap();
    witness.wait_exit();
    let witness = DaemonProcess::start(&cluster, "w3");
    wait_for_recovery(&cluster);

    let asked = Instant::now();
    let away = Duration::from_secs(4);
    inject(&cluster, &fault("w3", FaultKind::Kill, 4_000)).unwrap();
    witness.wait_exit();
    let _again = DaemonProcess::start(&cluster, "w3");
    // The end time is stored in whole milliseconds.
    assert!(asked.elapsed() + Duration::from_millis(5) >= away, "it came back too early: {:?}", asked.elapsed());
    wait_for_recovery(&cluster);
}

#[test]
fn daemon_recovers_from_an_injected_crash() {
    let cluster = TestCluster::new(2);
    cluster.join("w3", &["--witness"]);
    let witness = DaemonProcess::start(&cluster, "w3");
    cluster.wait_healthy();
    cluster.run("chaos allow 1h --operator ada --faults crash").success();
    cluster.run("chaos inject w3 crash").failed(4, &["nothing would restart the daemon of w3"]);

    inject(&cluster, &fault("w3", FaultKind::Crash, 1_000)).unwrap();
    witness.wait_exit();
    let _again = DaemonProcess::start(&cluster, "w3");
    wait_for_recovery(&cluster);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn run_that_hits_no_vm_is_inconclusive() {
    let cluster = TestCluster::new(2);
    cluster.join("w3", &["--witness"]);
    let _witness = DaemonProcess::start(&cluster, "w3");
    cluster.run("vm create web --kernel /boot/vmlinuz --wait").success();
    cluster.wait_healthy();
    // It answers in place of the VM.
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    thread::spawn(move || server.incoming().for_each(drop));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("monthly.toml");
    let fault = "[[fault]]\ndo = \"pause\"\non = \"w3\"\nfor = \"3s\"\nafter = \"0s\"\n";
    fs::write(&file, format!("[[watch]]\nvm = \"web\"\ntcp = \"{address}\"\n{fault}")).unwrap();

    let run = format!("chaos run {} --out {}", file.display(), dir.path().join("out").display());
    assert_eq!(cluster.run(&format!("{run} --dry-run")).success().out, "pause w3: no VM is affected\n");
    cluster.run(&run).failed(4, &["no faults are allowed now"]);
    allow(&cluster, "w3");
    let report = cluster.run(&run).failed(12, &["the test was inconclusive"]).out;
    assert!(report.contains("pause w3 3s") && report.contains("INCONCLUSIVE  no protected VM was hit"), "{report}");
    let record = fs::read_to_string(dir.path().join("out/record.json")).unwrap();
    assert!(record.contains("\"missed\": null") && record.contains("faults on n1"), "{record}");
}

#[test]
fn heavy_loss_and_long_delays_have_the_forecast_of_a_failure() {
    let cluster = TestCluster::new(3);
    ["n1", "n2"].iter().for_each(|node| drop(cluster.pool(node, "main")));
    for (name, pools) in [("local", "--pool n1:main"), ("mirrored", "--pool n1:main --pool n2:main")] {
        cluster.run(&format!("volume create {name} --size 1M {pools}")).success();
        cluster.run(&format!("vm create {name} --node n1 --volume {name} --wait")).success();
    }
    let down = |fault: &str, loss_percent: u8, delay_ms: u32| {
        let request =
            serde_json::json!({ "node": "n1", "fault": fault, "loss_percent": loss_percent, "delay_ms": delay_ms });
        let forecast =
            cluster.block_on(cluster.client("n1").forecast_fault(&serde_json::from_value(request).unwrap())).unwrap();
        forecast.problems.into_iter().flat_map(|problem| problem.subjects.vms).collect::<Vec<_>>().join(" ")
    };
    let faults = ["cut", "lose", "slow", "io-slow"];
    assert_eq!(faults.map(|fault| down(fault, 10, 200)), ["mirrored", "", "", ""]);
    assert_eq!(faults.map(|fault| down(fault, 100, 10_000)), ["mirrored", "mirrored", "mirrored", "local"]);
}
