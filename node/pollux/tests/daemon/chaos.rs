//! Faults on purpose: nobody is broken without a permission in the log, and each fault takes hold and ends by itself.

use std::{
    fs,
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use pollux_api::{ApiError, ErrorKind, FaultKind, FaultView, InjectFault, Problem, ProblemCode};
use serde_json::Value;

use crate::{
    cluster::{Cluster, until},
    process::Process,
};

fn fault(node: &str, fault: FaultKind, for_ms: u64) -> InjectFault {
    InjectFault { restarted_by_caller: true, ..InjectFault::new(node, fault, for_ms) }
}

fn inject(cluster: &Cluster, request: &InjectFault) -> Result<FaultView, ApiError> {
    cluster.wait(cluster.client("n1").inject_fault(request))
}

fn allow(cluster: &Cluster, node: &str) {
    cluster.run(&format!("chaos allow 10m --operator ada --node {node} --at-most 9")).done();
}

/// Waits until the cluster is well, and the next fault may begin.
fn is_well_again(cluster: &Cluster) {
    until("the fault to be over", || {
        let chaos = cluster.wait(cluster.client("n1").chaos()).map_err(|error| error.to_string())?;
        chaos.fault.map_or(Ok(()), |fault| Err(format!("{fault:?}")))
    });
    cluster.is_well();
}

/// The problems of the cluster.
fn problems(cluster: &Cluster) -> String {
    cluster.json("cluster status")["problems"].to_string()
}

#[test]
fn a_node_breaks_only_by_permission_and_says_so_until_it_is_well() {
    let cluster = Cluster::of(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").done();
    let slow = |node| fault(node, FaultKind::Slow, 60_000);

    let refused = ["nothing would start the daemon of n2 again", "VM web would be down", "Restart=on-failure"];
    let forecast = cluster.run("chaos inject n2 kill --dry-run").failed(4, &refused);
    assert_eq!(forecast.out, "kill n2: web would be down\n");
    assert_eq!(cluster.run("chaos inject n2 cut --dry-run").done().out, "cut n2: no VM is concerned\n");

    let refused = inject(&cluster, &slow("n2")).unwrap_err();
    assert!(refused.kind == ErrorKind::Conflict && refused.message.contains("no faults are allowed"), "{refused:?}");
    allow(&cluster, "n2");
    let refused = inject(&cluster, &slow("n3")).unwrap_err();
    assert!(refused.message.contains("no faults are allowed on n3"), "{refused:?}");
    assert_eq!(problems(&cluster), "[]", "nothing was broken");

    let begun = cluster.run("chaos inject n2 slow --for 1m").done().out;
    assert!(begun.starts_with("n2 is slow to send on purpose until ") && begun.ends_with("(ada)\n"), "{begun}");
    let told = problems(&cluster);
    assert!(told.contains("node n2 is slow to send on purpose until "), "{told}");
    let all: Vec<Problem> = serde_json::from_str(&told).unwrap();
    assert!(all.iter().any(|it| it.code == ProblemCode::FaultInjected && it.subjects.nodes == ["n2"]), "{told}");
    let why: Value = cluster.json("vm why web");
    assert!(why["troubles"].to_string().contains("which is slow to send on purpose"), "{why}");
    let refused = inject(&cluster, &slow("n2")).unwrap_err();
    assert!(refused.message.starts_with("nothing was broken: node n2 is slow"), "{refused:?}");
    let refused =
        inject(&cluster, &InjectFault { accept: vec!["slow".into()], ..fault("n2", FaultKind::Kill, 60_000) });
    assert!(refused.unwrap_err().message.contains("VM web would be down"), "nothing protects it");
    let refused = inject(&cluster, &InjectFault { accept: vec!["n2".into()], ..slow("n2") }).unwrap_err();
    assert!(refused.message.contains("already"), "{refused:?}");

    let aborted = cluster.run("chaos abort --operator bob").done();
    assert!(aborted.out.contains("no faults"), "{aborted:?}");
    is_well_again(&cluster);
    until("the node to say that it is well", || {
        let events = cluster.json("events").to_string();
        if events.contains("n2 is not slow to send on purpose any more") { Ok(()) } else { Err(events) }
    });
}

#[test]
fn a_host_that_is_cut_off_ends_its_fault_when_it_is_told_to_there() {
    let cluster = Cluster::of(3);
    allow(&cluster, "n2");
    let began = Instant::now();
    inject(&cluster, &fault("n2", FaultKind::Cut, 300_000)).unwrap();
    until("the others to lose it", || {
        let told = problems(&cluster);
        if told.contains("n2 is down on purpose") || told.contains("no heartbeat") { Ok(()) } else { Err(told) }
    });
    cluster.on("n2", &["chaos", "abort"]).done();
    is_well_again(&cluster);
    assert!(began.elapsed() < Duration::from_secs(300), "it ended by itself");
}

#[test]
fn a_vm_is_killed_on_purpose_and_starts_again() {
    let cluster = Cluster::of(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").done();
    cluster.run("vm create cron --kernel /boot/vmlinuz --no-start").done();
    assert_eq!(cluster.run("chaos inject web kill-vm --dry-run").done().out, "kill-vm n2: web restarts on n2\n");
    allow(&cluster, "n2");
    cluster.run("chaos inject cron kill-vm").failed(4, &["VM cron does not run"]);
    cluster.run("chaos inject n2 kill-vm").failed(3, &["n2"]);

    let begun = cluster.run("chaos inject web kill-vm").done().out;
    assert_eq!(begun, "n2 is killing a VM on purpose (ada): web\n");
    until("the VM to boot again", || match cluster.seen().boots["web"] {
        2 => Ok(()),
        boots => Err(format!("{boots} boots")),
    });
    is_well_again(&cluster);
    let events = cluster.json("events").to_string();
    assert!(events.contains("VM web is killed on purpose on n2 (ada)"), "{events}");
}

#[test]
fn a_daemon_has_a_wrong_clock_on_purpose_and_the_others_notice() {
    let cluster = Cluster::of(3);
    allow(&cluster, "n2");
    cluster.run("chaos inject n2 clock --for 10m").failed(4, &["faults are allowed until"]);
    cluster.run("chaos inject n2 clock --for 2m").done();
    until("somebody to notice", || {
        let told = problems(&cluster);
        if told.contains("the clock of node n2 is") { Ok(()) } else { Err(told) }
    });
    // It would take its own fault and the permission for expired.
    let told = cluster.wait(cluster.client("n2").chaos()).unwrap();
    assert!(told.fault.is_some() && told.permission.is_some(), "{told:?}");

    cluster.run("chaos abort").done();
    is_well_again(&cluster);
}

#[test]
fn a_host_is_reset_only_if_that_was_allowed_by_name_and_its_daemon_knows_how() {
    let cluster = Cluster::of(3);
    cluster.run("chaos allow 1h --operator ada").done();
    let chaos = cluster.wait(cluster.client("n1").chaos()).unwrap();
    assert!(!chaos.permission.unwrap().faults.contains(&FaultKind::Reset), "nobody has named it");
    cluster.run("chaos abort").done();
    cluster.run("chaos allow 1h --operator ada --faults reset").done();
    cluster.run("chaos inject n2 reset").failed(4, &["n2 is not reset", "was not told how"]);
}

#[test]
fn a_daemon_is_paused_restarted_and_killed_on_purpose_and_comes_back_in_time() {
    let cluster = Cluster::of(2);
    cluster.join("w3", &["--witness"]);
    let witness = Process::start(&cluster, "w3");
    cluster.is_well();
    allow(&cluster, "w3");

    inject(&cluster, &fault("w3", FaultKind::Pause, 3_000)).unwrap();
    let is = |state| {
        until("its state to change", || if (witness.state() == 'T') == state { Ok(()) } else { Err(String::new()) })
    };
    is(true);
    is(false);
    is_well_again(&cluster);

    inject(&cluster, &fault("w3", FaultKind::Restart, 1_000)).unwrap();
    witness.ends();
    let witness = Process::start(&cluster, "w3");
    is_well_again(&cluster);

    let (asked, away) = (Instant::now(), Duration::from_secs(4));
    inject(&cluster, &fault("w3", FaultKind::Kill, 4_000)).unwrap();
    witness.ends();
    let _again = Process::start(&cluster, "w3");
    // The note has whole milliseconds.
    assert!(asked.elapsed() + Duration::from_millis(5) >= away, "it came back too early: {:?}", asked.elapsed());
    is_well_again(&cluster);
}

#[test]
fn a_run_breaks_a_node_watches_a_vm_and_admits_that_none_was_hit() {
    let cluster = Cluster::of(2);
    cluster.join("w3", &["--witness"]);
    let _witness = Process::start(&cluster, "w3");
    cluster.run("vm create web --kernel /boot/vmlinuz --wait").done();
    cluster.is_well();
    // It answers in place of the VM.
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    thread::spawn(move || server.incoming().for_each(drop));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("monthly.toml");
    let fault = "[[fault]]\ndo = \"pause\"\non = \"w3\"\nfor = \"3s\"\nafter = \"0s\"\n";
    fs::write(&file, format!("[[watch]]\nvm = \"web\"\ntcp = \"{address}\"\n{fault}")).unwrap();

    let run = format!("chaos run {} --out {}", file.display(), dir.path().join("out").display());
    assert_eq!(cluster.run(&format!("{run} --dry-run")).done().out, "pause w3: no VM is concerned\n");
    cluster.run(&run).failed(4, &["no faults are allowed now"]);
    allow(&cluster, "w3");
    let told = cluster.run(&run).failed(12, &["nobody can tell"]).out;
    assert!(told.contains("pause w3 3s") && told.contains("INCONCLUSIVE  no protected VM was hit"), "{told}");
    let record = fs::read_to_string(dir.path().join("out/record.json")).unwrap();
    assert!(record.contains("\"missed\": null") && record.contains("faults of n1"), "{record}");
}

#[test]
fn heavy_loss_and_long_delays_have_the_forecast_of_a_failure() {
    let cluster = Cluster::of(3);
    ["n1", "n2"].iter().for_each(|node| drop(cluster.pool(node, "main")));
    for (name, pools) in [("local", "--pool n1:main"), ("mirrored", "--pool n1:main --pool n2:main")] {
        cluster.run(&format!("volume create {name} --size 1M {pools}")).done();
        cluster.run(&format!("vm create {name} --node n1 --volume {name} --wait")).done();
    }
    let down = |fault: &str, loss_percent: u8, delay_ms: u32| {
        let request =
            serde_json::json!({ "node": "n1", "fault": fault, "loss_percent": loss_percent, "delay_ms": delay_ms });
        let forecast =
            cluster.wait(cluster.client("n1").forecast_fault(&serde_json::from_value(request).unwrap())).unwrap();
        forecast.problems.into_iter().flat_map(|problem| problem.subjects.vms).collect::<Vec<_>>().join(" ")
    };
    let faults = ["cut", "lose", "slow", "io-slow"];
    assert_eq!(faults.map(|fault| down(fault, 10, 200)), ["mirrored", "", "", ""]);
    assert_eq!(faults.map(|fault| down(fault, 100, 10_000)), ["mirrored", "mirrored", "mirrored", "local"]);
}
