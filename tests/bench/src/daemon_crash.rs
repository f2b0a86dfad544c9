//! `crash`: kills the daemon of a host, and measures the outage of its guests. First with one VM, then with many.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_lab::Lab;
use pollux_probe::guest_connection::{GuestProbeConnection, TCP_PORT};
use serde_json::Value;

use crate::{
    restart_daemon::{DaemonRestartStat, follower, leader, measure_pauses, summarize},
    self_healing::wait_until,
    testbed::{BenchTestbed, BenchWorkspace},
    vm_with_volume::pool_on,
};

/// `RestartSec` of `deploy/units/pollux.service`.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The longest wait for one guest of a full host, to boot or to continue.
const GUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// With an HPET, an idle guest's emulated timers take 2.5% of a CPU, and 60 of them most of a small host.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet no_timer_check hpet=disable";
/// The firmware's last words before it halts a guest with a blank disk.
const HALT_MESSAGE: &str = "No bootable device";
/// Interval at which the VMs of a full host are listed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of guests that boot at a time, so that they do not starve their host's daemon.
const BOOTS_AT_ONCE: usize = 2;

/// Size of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct DaemonCrashBenchOptions {
    /// Number of crashes under one VM, half of them on the leader.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..=1000))]
    crashes: u32,
    /// Number of VMs on the full host; 0 skips that part.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u8).range(0..=150))]
    vms: u8,
    /// Number of crashes of the full host, per protection.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// A guest of the full host.
struct IdleGuest {
    name: String,
    address: SocketAddr,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(workspace: &BenchWorkspace, options: &DaemonCrashBenchOptions) -> Result<Vec<DaemonRestartStat>> {
    eprintln!("bench: bringing up three nodes");
    let testbed = BenchTestbed::set_up(workspace)?;
    let mut stats = measure_pauses(&testbed, options.crashes, crash)?;
    if options.vms == 0 {
        return Ok(stats);
    }

    let host = follower(&testbed, &leader(&testbed)?)?;
    stats.extend(measure_halted_guests(&testbed, &host, options)?);

    let guests = fill_host(&testbed, &host, options.vms)?;
    for (protection, metric) in [("none", "all_unprotected_ms"), ("restart", "all_protected_ms")] {
        for guest in &guests {
            testbed.pollux(&["vm", "protect", &guest.name, protection])?;
        }
        let mut times_ms = Vec::new();
        for run in 1..=options.runs {
            let took = crash_full_host(&testbed, &host, &guests)?;
            eprintln!("bench: {run}/{} protection {protection}: all continue after {took:.1?}", options.runs);
            times_ms.push(took.as_secs_f64() * 1e3);
        }
        stats.extend(summarize(metric, times_ms));
    }
    Ok(stats)
}

/// Kills the daemon, and waits as long as systemd does before it starts the next.
fn crash(lab: &Lab, host: &str) -> Result<()> {
    lab.crash(host)?;
    std::thread::sleep(RESTART_DELAY);
    Ok(())
}

/// Measures how long a full host takes to resume guests that execute nothing. That is the part of Pollux and QEMU: a
/// guest under TCG also has all its code translated again.
fn measure_halted_guests(
    testbed: &BenchTestbed,
    host: &str,
    options: &DaemonCrashBenchOptions,
) -> Result<Option<DaemonRestartStat>> {
    eprintln!("bench: starting {} guests with blank disks on {host}", options.vms);
    let names: Vec<String> = (0..options.vms).map(|number| format!("halted{number}")).collect();
    let program = testbed.programs.pollux.to_string_lossy();
    let count_boots = |name: &str| {
        let console = BenchTestbed::run_on(testbed.node(host)?, &[&program, "vm", "log", name])?;
        anyhow::Ok(console.matches(HALT_MESSAGE).count())
    };
    for name in &names {
        create_vm(testbed, host, name, &[])?;
        wait_until("the firmware to halt", || Ok(count_boots(name).is_ok_and(|boots| boots > 0)))?;
    }

    let all_run = || {
        let Ok(Value::Array(vms)) = testbed.pollux(&["vm", "list"]) else { return false };
        vms.iter().filter(|vm| vm["runtime"] == "running").count() == names.len()
    };
    let mut times_ms = Vec::new();
    for run in 1..=options.runs {
        let began = Instant::now();
        crash(&testbed.lab, host)?;
        testbed.lab.start(host)?;
        while !all_run() {
            ensure!(began.elapsed() < GUEST_TIMEOUT, "the halted guests have not all resumed");
            std::thread::sleep(POLL_INTERVAL);
        }
        let took = began.elapsed();
        eprintln!("bench: {run}/{} halted guests: all resume after {took:.1?}", options.runs);
        times_ms.push(took.as_secs_f64() * 1e3);
    }

    for name in &names {
        ensure!(count_boots(name)? == 1, "{name} has rebooted");
        testbed.pollux(&["vm", "stop", name, "--force"])?;
        testbed.pollux(&["vm", "delete", name])?;
    }
    Ok(summarize("all_halted_ms", times_ms))
}

/// Starts a small VM on `host`, with a NIC and a disk that is mirrored to another node.
fn create_vm(testbed: &BenchTestbed, host: &str, name: &str, options: &[&str]) -> Result<()> {
    let other = follower(testbed, host)?;
    testbed.pollux(&[
        "volume",
        "create",
        name,
        "--size",
        "16M",
        "--pool",
        &pool_on(host),
        "--pool",
        &pool_on(&other),
    ])?;
    let args = ["vm", "create", name, "--node", host, "--memory", "128", "--nic", "br0", "--volume", name];
    testbed.pollux(&[&args[..], &["--protect", "none"], options].concat()).map(drop)
}

/// Boots this many Linux guests on `host`.
fn fill_host(testbed: &BenchTestbed, host: &str, count: u8) -> Result<Vec<IdleGuest>> {
    eprintln!("bench: booting {count} guests on {host}");
    let kernel = testbed.programs.kernel.to_string_lossy();
    let initrd = testbed.programs.initrd.to_string_lossy();
    let guest = |number: u8| IdleGuest {
        name: format!("idle{number}"),
        address: (Ipv4Addr::new(10, 78, 0, 50 + number), TCP_PORT).into(),
    };
    let guests: Vec<IdleGuest> = (0..count).map(guest).collect();

    for (number, group) in guests.chunks(BOOTS_AT_ONCE).enumerate() {
        eprintln!("bench: {} of {count} guests run", number * BOOTS_AT_ONCE);
        for IdleGuest { name, address } in group {
            let append = format!("{KERNEL_OPTIONS} pollux.ip={}/24", address.ip());
            create_vm(testbed, host, name, &["--kernel", &kernel, "--initrd", &initrd, "--append", &append])?;
        }
        boot_ids(testbed, group)?;
    }
    Ok(guests)
}

/// Returns the time from the crash until every guest has answered. Fails if one has rebooted.
fn crash_full_host(testbed: &BenchTestbed, host: &str, guests: &[IdleGuest]) -> Result<Duration> {
    let before = boot_ids(testbed, guests)?;
    let began = Instant::now();
    crash(&testbed.lab, host)?;
    testbed.lab.start(host)?;
    let after = boot_ids(testbed, guests)?;
    let took = began.elapsed();

    let rebooted = before.iter().zip(&after).filter(|(before, after)| before != after).count();
    ensure!(rebooted == 0, "{rebooted} of {} guests have rebooted", guests.len());
    Ok(took)
}

/// Waits for each guest in turn.
fn boot_ids(testbed: &BenchTestbed, guests: &[IdleGuest]) -> Result<Vec<String>> {
    let boot_id = |guest: &IdleGuest| {
        let hello = testbed.client.in_netns(|| GuestProbeConnection::wait(guest.address, GUEST_TIMEOUT))?;
        Ok(hello.with_context(|| format!("{} does not answer", guest.name))?.boot)
    };
    guests.iter().map(boot_id).collect()
}
