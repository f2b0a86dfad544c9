//! Tests the network, faults and cleanup with labs that run `sleep` instead of a daemon. Needs root.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use pollux_lab::{
    CLIENT_ADDRESS, Lab, LabConfig, LabDaemonProgram, LabDaemonState, LabError, LabLinkSelector, LabName,
    LabTeardownGuard, leftovers,
};

/// A name no other test has, nor any other run at the same time.
fn unique(letter: char) -> LabName {
    format!("t{letter}{}", std::process::id()).parse().unwrap()
}

fn config(name: &LabName, nodes: u8, daemon: &[&str]) -> LabConfig {
    let daemon = LabDaemonProgram::Command(daemon.iter().map(|word| (*word).to_owned()).collect());
    LabConfig { name: name.clone(), nodes, links: 1, daemon, dir: None }
}

fn up(letter: char, nodes: u8) -> LabTeardownGuard {
    Lab::up(&config(&unique(letter), nodes, &["sleep", "600"])).unwrap().guard()
}

fn cable(text: &str) -> LabLinkSelector {
    text.parse().unwrap()
}

/// True if packets from `from` reach `to` on the cluster network. Retries, since the first may be lost during ARP
/// resolution.
fn can_reach(lab: &Lab, from: u8, to: u8) -> bool {
    const TIMEOUT: Duration = Duration::from_millis(500);
    let address = Ipv4Addr::new(10, 77, 0, to);
    let receiver = lab.host(&format!("n{to}")).unwrap().in_netns(|| UdpSocket::bind((address, 0)).unwrap()).unwrap();
    let sender = lab.host(&format!("n{from}")).unwrap().in_netns(|| UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    receiver.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    let since = Instant::now();
    while since.elapsed() < TIMEOUT {
        sender.send_to(b"hello", receiver.local_addr().unwrap()).unwrap();
        if receiver.recv(&mut [0; 16]).is_ok() {
            return true;
        }
    }
    false
}

fn daemon(lab: &Lab, node: usize) -> LabDaemonState {
    lab.status().unwrap().nodes[node - 1].daemon
}

fn pid(state: LabDaemonState) -> i32 {
    match state {
        LabDaemonState::Running { pid } | LabDaemonState::Paused { pid } => pid,
        LabDaemonState::Stopped => panic!("the daemon does not run"),
    }
}

#[test]
fn nodes_connect_and_teardown_leaves_nothing() {
    let addresses = || Command::new("ip").args(["-o", "address"]).output().unwrap().stdout;
    let routes = || Command::new("ip").args(["route"]).output().unwrap().stdout;
    let before = (addresses(), routes());
    let lab = up('a', 3);

    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 2)] {
        assert!(can_reach(&lab, from, to), "n{from} does not reach n{to}");
    }
    assert_eq!((addresses(), routes()), before, "the host's own network was changed");
    assert!(!leftovers(lab.name()).is_empty(), "a running lab has resources");

    let name = lab.name().clone();
    let daemon = pid(daemon(&lab, 1));
    drop(lab);
    assert_eq!(leftovers(&name), Vec::<String>::new());
    assert!(!Path::new(&format!("/proc/{daemon}")).exists(), "the daemon is still there");
    Lab::down(&name).expect("teardown is idempotent");
}

#[test]
fn guest_network_is_isolated_from_cluster_network() {
    let lab = up('b', 2);
    let clients = lab.host("lan").unwrap();
    let node = lab.host("n2").unwrap();
    // Stands in for a guest: an address on the node's bridge.
    assert_eq!(node.exec(&["ip", "address", "add", "10.78.0.50/24", "dev", "br0"]).unwrap().code, Some(0));

    let server = node.in_netns(|| TcpListener::bind("10.78.0.50:0").unwrap()).unwrap();
    let address = server.local_addr().unwrap();
    let client = clients.in_netns(|| TcpStream::connect_timeout(&address, Duration::from_secs(5))).unwrap().unwrap();
    assert_eq!(client.local_addr().unwrap().ip(), CLIENT_ADDRESS);

    let cluster = SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, 2), 7700).into();
    let crossing = clients.in_netns(|| TcpStream::connect_timeout(&cluster, Duration::from_secs(5))).unwrap();
    assert_eq!(crossing.unwrap_err().kind(), io::ErrorKind::NetworkUnreachable);
}

#[test]
fn links_are_cut_and_healed_per_direction() {
    let lab = up('c', 3);

    lab.cut(cable("n1>n2")).unwrap();
    assert!(!can_reach(&lab, 1, 2) && can_reach(&lab, 2, 1), "only one direction is cut");

    assert_eq!(lab.cut(cable("n1:n2")).unwrap().cuts, ["n1>n2", "n2>n1"]);
    assert!(!can_reach(&lab, 1, 2) && !can_reach(&lab, 2, 1) && can_reach(&lab, 1, 3));

    lab.heal(Some(cable("n2>n1"))).unwrap();
    assert!(can_reach(&lab, 2, 1) && !can_reach(&lab, 1, 2));

    lab.cut(cable("n3")).unwrap();
    assert!(!can_reach(&lab, 3, 1) && !can_reach(&lab, 2, 3) && can_reach(&lab, 2, 1));

    assert_eq!(lab.heal(None).unwrap().cuts, Vec::<String>::new());
    assert!(can_reach(&lab, 1, 2) && can_reach(&lab, 3, 1) && can_reach(&lab, 2, 3));
    assert!(matches!(lab.cut(cable("n4")), Err(LabError::BadCable(_))));
}

#[test]
fn daemon_state_changes_are_persisted() {
    let lab = up('d', 2);
    let first = pid(daemon(&lab, 1));

    lab.pause("n1", false).unwrap();
    assert_eq!(daemon(&lab, 1), LabDaemonState::Paused { pid: first });
    lab.resume("n1").unwrap();
    assert_eq!(daemon(&lab, 1), LabDaemonState::Running { pid: first });
    assert!(matches!(lab.start("n1"), Err(LabError::Running { .. })));

    lab.kill("n1").unwrap();
    assert_eq!(daemon(&lab, 1), LabDaemonState::Stopped);
    assert!(matches!(lab.kill("n1"), Err(LabError::NotRunning { .. })));
    assert!(matches!(lab.pause("n1", true), Err(LabError::NotRunning { .. })));

    assert!(matches!(lab.restart("n1"), Err(LabError::NotRunning { .. })));
    assert_eq!(lab.running_node().as_deref(), Some("n2"));

    lab.start("n1").unwrap();
    let second = pid(daemon(&lab, 1));
    assert_ne!(second, first);
    lab.restart("n1").unwrap();
    assert_ne!(pid(daemon(&lab, 1)), second);
    assert_eq!(Lab::open(lab.name()).unwrap().status().unwrap(), lab.status().unwrap());
}

#[test]
fn a_pause_with_vms_stops_what_the_daemon_started_too() {
    let lab = Lab::up(&config(&unique('e'), 1, &["sh", "-c", "sleep 600 & wait"])).unwrap().guard();
    let parent = pid(daemon(&lab, 1));
    let child = || {
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap();
        // The wrapper script spawns other children first.
        let sleeps =
            |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "sleep");
        children.split_whitespace().map(|pid| pid.parse::<i32>().unwrap()).find(sleeps)
    };
    let since = Instant::now();
    while child().is_none() {
        assert!(since.elapsed() < Duration::from_secs(10), "the daemon never started its child");
    }
    let child = child().unwrap();
    let state =
        || fs::read_to_string(format!("/proc/{child}/stat")).unwrap().split_whitespace().nth(2).unwrap().to_owned();

    lab.pause("n1", false).unwrap();
    assert_ne!(state(), "T", "only the daemon was to be paused");
    lab.pause("n1", true).unwrap();
    while state() != "T" {
        assert!(since.elapsed() < Duration::from_secs(10), "the child was never paused");
    }

    // Paused processes do not keep a lab up.
    let name = lab.name().clone();
    drop(lab);
    assert_eq!(leftovers(&name), Vec::<String>::new());
}

#[test]
fn commands_get_the_lab_environment() {
    let lab = up('f', 1);
    let node = lab.host("n1").unwrap();

    let output = node.exec(&["sh", "-c", "echo $POLLUX_LAB $POLLUX_SOCKET; exit 7"]).unwrap();

    assert_eq!(output.code, Some(7));
    assert_eq!(output.stdout.trim(), format!("{} {}", lab.name(), lab.dir().join("n1/api.sock").display()));
    let error = lab.host("n2").unwrap_err().to_string();
    assert!(error.contains("'n2'") && error.contains("n1, lan"), "unhelpful: {error}");
}

#[test]
fn failed_setup_tears_down_and_reports_cause() {
    let name = unique('g');
    let script = "echo this is why >&2; exit 1";
    let binary = tempfile::tempdir().unwrap();
    let pollux = binary.path().join("pollux");
    fs::write(&pollux, format!("#!/bin/sh\n[ \"$1\" = cluster ] || {{ {script}; }}\n")).unwrap();
    fs::set_permissions(&pollux, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

    let config =
        LabConfig { name: name.clone(), nodes: 2, links: 1, daemon: LabDaemonProgram::Pollux(pollux), dir: None };
    let error = Lab::up(&config).unwrap_err();

    assert!(
        matches!(&error, LabError::DaemonExited { node, tail, .. } if node == "n1" && tail.contains("this is why")),
        "{error}"
    );
    assert_eq!(leftovers(&name), Vec::<String>::new());
}

#[test]
fn prepared_nodes_start_from_supplied_state() {
    let sleeps = ["sh", "-c", "read -r seconds < notes && exec sleep $seconds"];
    let lab = Lab::prepare(&config(&unique('m'), 2, &sleeps)).unwrap().guard();
    assert_eq!([1, 2].map(|node| daemon(&lab, node)), [LabDaemonState::Stopped; 2]);
    assert!(can_reach(&lab, 1, 2), "the network is there");

    fs::write(lab.host("n1").unwrap().dir().unwrap().join("notes"), "600\n").unwrap();
    lab.launch("n1").unwrap();

    let running = pid(daemon(&lab, 1));
    assert!(matches!(lab.launch("n1"), Err(LabError::Running { pid, .. }) if pid == running));
    assert_eq!(daemon(&lab, 2), LabDaemonState::Stopped);
}

#[test]
fn install_replaces_binary_on_one_node() {
    let lab = up('n', 2);
    let home = tempfile::tempdir().unwrap();
    let pollux = home.path().join("pollux");
    fs::write(&pollux, "#!/bin/sh\necho this is another: $1\n").unwrap();
    fs::set_permissions(&pollux, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

    lab.install("n1", &pollux).unwrap();

    let version = |node: &str| lab.host(node).unwrap().exec(&["sh", "-c", "pollux --version"]).unwrap().stdout;
    assert_eq!(version("n1"), "this is another: --version\n");
    assert_ne!(version("n2"), version("n1"));
    // Its daemon is the old one until it is started again.
    lab.kill("n1").unwrap();
    assert!(matches!(lab.start("n1"), Err(LabError::DaemonExited { tail, .. }) if tail.contains("another: node")));
    assert!(matches!(lab.install("n1", &home.path().join("none")), Err(LabError::Io { .. })));
}

#[test]
fn teardown_works_without_state_file() {
    let lab = up('h', 2);
    let name = lab.name().clone();
    fs::remove_file(lab.dir().join("lab.json")).unwrap();
    assert!(matches!(Lab::open(&name), Err(LabError::NotUp { .. })));
    assert!(matches!(Lab::up(&config(&name, 1, &["sleep", "600"])), Err(LabError::Exists(_))));

    Lab::down(&name).unwrap();

    assert_eq!(leftovers(&name), Vec::<String>::new());
}

#[test]
fn teardown_removes_a_partial_lab() {
    let name = unique('i');
    let status = Command::new("ip").args(["netns", "add", &format!("plx-{name}-n1")]).status().unwrap();
    assert!(status.success());

    Lab::down(&name).unwrap();

    assert_eq!(leftovers(&name), Vec::<String>::new());
}

#[test]
fn teardown_leaves_other_labs_alone() {
    let one = up('j', 1);
    let other = up('k', 1);
    let survivor = daemon(&other, 1);

    drop(one);

    assert_eq!(daemon(&other, 1), survivor);
    assert!(matches!(survivor, LabDaemonState::Running { .. }));
}

#[test]
fn custom_directory_keeps_foreign_files() {
    let home = tempfile::tempdir().unwrap();
    let name = unique('l');
    let dir = home.path().join("lab");
    let at = |dir: &Path| LabConfig { dir: Some(dir.to_owned()), ..config(&name, 1, &["sleep", "600"]) };

    let lab = Lab::up(&at(&dir)).unwrap().guard();
    assert_eq!(Lab::open(&name).unwrap().dir(), dir);
    fs::write(dir.join("notes.txt"), "mine").unwrap();
    drop(lab);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "only what is not the lab's is left");

    fs::create_dir(dir.join("n1")).unwrap();
    assert!(matches!(Lab::up(&at(&dir)), Err(LabError::BadDir { .. })));
    assert!(dir.join("n1").exists(), "a directory that was refused was cleaned");
    assert_eq!(leftovers(&name), Vec::<String>::new());
}

#[test]
fn teardown_refuses_to_empty_foreign_mount() {
    let lab = up('o', 1);
    let name = lab.name().clone();
    let at = lab.dir().join("n1").join("small disk");
    fs::create_dir(&at).unwrap();
    let mount = |words: &[&str]| Command::new(words[0]).args(&words[1..]).arg(&at).status().unwrap().success();
    assert!(mount(&["mount", "-t", "tmpfs", "none"]));
    fs::write(at.join("precious"), "data").unwrap();

    let refused = Lab::down(&name);
    let kept = at.join("precious").exists();
    let runs = daemon(&lab, 1);
    assert!(mount(&["umount"]));
    assert!(matches!(refused, Err(LabError::Mounted { at: named }) if named == at));
    assert!(kept && matches!(runs, LabDaemonState::Running { .. }), "{runs:?}");
}
