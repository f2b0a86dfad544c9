//! A guest with a TPM: a value in it is there wherever and however the VM goes on.

use std::{fs, net::Ipv4Addr};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_system_tests::{
    World, census,
    cli::exit,
    tpm,
    waiting::{SETTLE, until},
};
use serde_json::Value;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);

fn swtpms(world: &World, node: &str) -> Vec<i32> {
    census::processes(&world.host(node), "swtpm").unwrap()
}

fn has_none(world: &World, node: &str) {
    until("its swtpm to end", SETTLE, || match &swtpms(world, node)[..] {
        [] => Ok(()),
        left => Err(format!("{left:?}")),
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_a_value_in_a_tpm_outlives_daemon_move_host_and_stop() {
    let world = World::start(3);
    let pollux = |line: &str| world.pollux("n3", &line.split(' ').collect::<Vec<_>>());
    world.have_pools();
    world.make_volume("data", "8M", &["n1", "n2"]);
    world.run_with("n1", &["--keep-guests", "2m"]);
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data", "--tpm", "--protect", "restart"]);
    let boot = guest.boot();
    pollux("vm protect web lockstep").refused(exit::USAGE, &["cannot protect a VM with a TPM"]);

    // A new TPM has nothing. Its process is as confined as QEMU.
    assert_eq!(tpm::read(&guest), None);
    tpm::define(&guest);
    tpm::write(&guest, 1);
    let cleared = tpm::measurement(&guest);
    tpm::extend(&guest);
    let measured = tpm::measurement(&guest);
    assert_ne!(measured, cleared);
    let confinement = |process: i32| {
        let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
        let user = status.lines().find(|line| line.starts_with("Uid:")).map(str::to_owned);
        (user, fs::read_to_string(format!("/proc/{process}/cgroup")).unwrap())
    };
    assert_eq!(confinement(swtpms(&world, "n1")[0]), confinement(census::qemus(&world.host("n1")).unwrap()[0]));

    // All of it goes on with the next daemon, and on another host.
    world.stop("n1");
    world.start_again("n1");
    assert_eq!((guest.boot(), tpm::read(&guest), tpm::measurement(&guest)), (boot.clone(), Some(1), measured.clone()));
    world.moves("n3", "n2");
    assert_eq!((guest.boot(), tpm::read(&guest), tpm::measurement(&guest)), (boot.clone(), Some(1), measured));
    has_none(&world, "n1");

    // Its host dies right after the TPM has answered.
    tpm::write(&guest, 3);
    world.kill("n2");
    has_none(&world, "n2");
    world.runs_on("n1");
    assert_ne!(guest.boot(), boot);
    assert_eq!((tpm::read(&guest), tpm::measurement(&guest)), (Some(3), cleared));
    world.start_again("n2");
    ["data", "web-tpm"].iter().for_each(|volume| world.in_sync("n3", volume, &["n1", "n2"]));

    // It is stopped, and starts on the other host.
    tpm::write(&guest, 2);
    let _: Value = pollux("vm stop web --force").json();
    has_none(&world, "n1");
    let _: Value = pollux("vm start web --node n2 --wait").json();
    guest.boot();
    assert_eq!(tpm::read(&guest), Some(2));

    // A guest does not go on without its TPM.
    kill(Pid::from_raw(swtpms(&world, "n2")[0]), Signal::SIGTERM).unwrap();
    until("the reason to be told", SETTLE, || {
        let events = pollux("events").json::<Value>().to_string();
        if events.contains("its TPM failed: swtpm ended with") { Ok(()) } else { Err(events) }
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_tpm_is_in_snapshots_and_returns_from_their_backups() {
    let world = World::start(1);
    let pollux = |line: &str| world.pollux("n1", &line.split(' ').collect::<Vec<_>>());
    let _pool = world.sharing_pool("n1");
    world.make_volume_in("small", "data", "8M", &["n1"]);
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data", "--tpm"]);
    guest.boot();
    tpm::define(&guest);
    tpm::write(&guest, 1);
    let _: Value = pollux("snapshot create web mon").json();
    tpm::write(&guest, 2);
    for line in ["vm stop web --force", "snapshot rollback web mon --yes", "vm start web --wait"] {
        let _: Value = pollux(line).json();
    }
    guest.boot();
    assert_eq!(tpm::read(&guest), Some(1));
    tpm::write(&guest, 3);

    let backup = world.host("n1").dir().unwrap().join("tpm.qcow2");
    let _: Value = pollux(&format!("volume export web-tpm@mon --to {}", backup.display())).json();
    let _: Value = pollux(&format!("volume import back --from {} --pool n1:small", backup.display())).json();
    for line in ["vm stop web --force", "vm set web --tpm-state back", "vm start web --wait"] {
        let _: Value = pollux(line).json();
    }
    guest.boot();
    assert_eq!(tpm::read(&guest), Some(1));
}

#[test]
fn a_tpm_comes_and_goes_and_overwrites_no_other_data() {
    let world = World::start(1);
    let pollux = |line: &str| world.pollux("n1", &line.split(' ').collect::<Vec<_>>());
    world.have_pools();
    ["root", "other"].iter().for_each(|name| world.make_volume(name, "1M", &["n1"]));
    pollux("vm create web --kernel /vmlinuz --tpm").refused(exit::USAGE, &["VM web has none"]);

    let _: Value = pollux("vm create web --volume root --no-start").json();
    assert_eq!(pollux("vm set web --tpm yes").json::<Value>()["tpm"], "web-tpm");
    pollux("volume detach web-tpm").refused(exit::CONFLICT, &["keeps its state in it"]);
    assert_eq!(pollux("vm set web --tpm no").json::<Value>()["tpm"], Value::Null);
    pollux("vm set web --tpm yes").refused(exit::CONFLICT, &["volume web-tpm already"]);

    // Like many file systems, this begins with zeros.
    let (file, data) = (world.replica_file("n1", "other", "n1"), [vec![0; 1 << 16], vec![7; 15 << 16]].concat());
    fs::write(&file, &data).unwrap();
    let _: Value = pollux("vm set web --tpm-state other").json();
    let _ = pollux("vm start web");
    until("the VM not to start", SETTLE, || {
        let why = world.vm("n1", "web").stop_cause.unwrap_or_default();
        if why.contains("volume other: it holds something else than the state of a TPM") { Ok(()) } else { Err(why) }
    });
    assert!(fs::read(&file).unwrap() == data);
}
