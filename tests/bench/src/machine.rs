//! `machine`: what an epoch costs in QEMU alone, and how fast a guest's disk is, with the devices that Pollux gives a guest
//! and with others. No daemon takes part: this is the floor under lockstep, and tells whether other devices would lower it.

use std::{
    fs::{self, File},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_bench::{Row, Spread};
use serde_json::json;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::{
    mover::{
        command::{Disk, Machine, Role},
        qemu::{Qemu, plug},
    },
    server::Server,
    stage::{Stage, WorkspaceHandle},
};

const MEMORY_MIB: u32 = 256;
const DISK_BYTES: u64 = 64 << 20;
/// Number of halts for one figure, and the time for which the guest runs between two.
const HALTS: usize = 200;
const BETWEEN: Duration = Duration::from_millis(5);
/// Number of writes in one attempt, of 4 KiB and one at a time, and of attempts. The best counts: the first waits for QEMU's
/// translator, and others for whatever else the machine does.
const WRITES: u32 = 1_500;
const ATTEMPTS: usize = 8;
/// Longest wait for the guest.
const ANSWER_MAX: Duration = Duration::from_secs(60);
const METRICS: [&str; 2] = ["halt_ms", "writes_per_s"];

/// The machines to measure.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Boots of each.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Only this one beside Pollux's; may be given several times [default: all of them].
    #[arg(long = "case", value_enum)]
    cases: Vec<Other>,
}

/// A machine that differs from Pollux's in one way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Other {
    /// Virtio devices save the registers of all their possible queues, as by default.
    AllQueues,
    /// Virtio devices hear of requests by eventfds, as by default.
    Ioeventfd,
    /// The chipset lacks what no guest of Pollux needs: SATA, SMBus, HPET and VMware's port.
    Slim,
    /// The disk's server reads the guest's queue itself.
    VhostUserBlk,
}

impl Other {
    fn name(self) -> &'static str {
        match self {
            Self::AllQueues => "all-queues",
            Self::Ioeventfd => "ioeventfd",
            Self::Slim => "slim",
            Self::VhostUserBlk => "vhost-user-blk",
        }
    }
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, runtime: &Handle, wish: &Wish) -> Result<Vec<Row>> {
    let stage = Stage::set_up(workspace)?;
    plug(&stage.source)?;
    let others = if wish.cases.is_empty() { Other::value_variants() } else { &wish.cases };
    let mut taken = Vec::new();
    for run in 1..=wish.runs {
        for other in [None].into_iter().chain(others.iter().copied().map(Some)) {
            let what = format!("{run}/{} {:14}", wish.runs, other.map_or("pollux", Other::name));
            let figures @ [halt, writes] = measure(&stage, runtime, other).with_context(|| format!("{what} failed"))?;
            eprintln!("bench: {what} a halt takes {halt:.2} ms; {writes:.0} writes a second");
            taken.push((other, figures));
        }
    }
    let median =
        |of, at: usize| Spread::of(taken.iter().filter(|it| it.0 == of).map(|it| it.1[at])).map(|it| it.median);
    let row = |at, other: Other| {
        Some(Row::of("idle", METRICS[at], median(None, at)?, median(Some(other), at)?, other.name()))
    };
    Ok((0..METRICS.len()).flat_map(|at| others.iter().filter_map(move |other| row(at, *other))).collect())
}

/// One line a row.
pub(crate) fn table(rows: &[Row]) -> String {
    let line = |Row { metric, pollux, peer, peer_name, ratio, .. }: &Row| {
        format!("\n{metric:13} {pollux:8.2} {peer:8.2} {ratio:6.2}  {peer_name}")
    };
    format!("{:13} {:>8} {:>8} {:>6}  OTHER'S NAME", "METRIC", "POLLUX", "OTHER", "RATIO")
        + &rows.iter().map(line).collect::<String>()
}

/// Boots one machine, and takes its [`METRICS`].
fn measure(stage: &Stage, runtime: &Handle, other: Option<Other>) -> Result<[f64; 2]> {
    let socket = stage.files.join("disk.socket");
    let by_vhost = other == Some(Other::VhostUserBlk);
    let _server = serve(stage, &socket, by_vhost)?;
    let can_shorten = runtime.block_on(pollux_qemu::known_virtio_options(&stage.programs.qemu))?.short_states;
    let machine = Machine {
        disk: Some(if by_vhost { Disk::VhostUser(&socket) } else { Disk::Nbd(&socket) }),
        chipset: if other == Some(Other::Slim) { ",sata=off,smbus=off,hpet=off,vmport=off" } else { "" },
        virtio: match other {
            Some(Other::AllQueues) => ",ioeventfd=off",
            Some(Other::Ioeventfd) if !can_shorten => "",
            _ if !can_shorten => ",ioeventfd=off",
            Some(Other::Ioeventfd) => ",migrate-extra=off",
            Some(Other::Slim | Other::VhostUserBlk) | None => ",migrate-extra=off,ioeventfd=off",
        },
        ..Machine::plain(MEMORY_MIB, Role::Source)
    };
    let qemu = Qemu::start(stage, runtime, &TaskTracker::new(), &machine, Vec::new())?;
    stage.booted()?;
    let fastest = (0..ATTEMPTS).try_fold(Duration::MAX, |fastest, _| write(stage).map(|took| took.min(fastest)))?;
    let writes_per_s = f64::from(WRITES) / fastest.as_secs_f64();
    Ok([runtime.block_on(halt_ms(&qemu, &stage.files.join("state")))?, writes_per_s])
}

/// Time for the writes of one attempt.
fn write(stage: &Stage) -> Result<Duration> {
    let (mut guest, begun) = (stage.talk(ANSWER_MAX)?, Instant::now());
    let ran = guest.run(&format!("dd if=/dev/zero of=/dev/vda bs=4k count={WRITES} oflag=direct"))?;
    ensure!(ran.code == 0, "the guest could not write: {ran:?}");
    Ok(begun.elapsed())
}

/// Median time to stop the guest, save its devices and continue it. Each command is sent ahead, as in an epoch.
async fn halt_ms(qemu: &Qemu, state: &Path) -> Result<f64> {
    let save = json!({ "filename": state, "live": false });
    let mut halts = Vec::new();
    for _ in 0..HALTS {
        let mut halt = Duration::ZERO;
        for (command, arguments) in [("stop", json!({})), ("xen-save-devices-state", save.clone()), ("cont", json!({}))]
        {
            qemu.qmp.expect(command, arguments.clone());
            tokio::time::sleep(if command == "stop" { BETWEEN } else { BETWEEN / 2 }).await;
            let begun = Instant::now();
            qemu.execute(command, arguments).await?;
            halt += begun.elapsed();
        }
        halts.push(halt.as_secs_f64() * 1e3);
    }
    Ok(Spread::of(halts).context("no halt was measured")?.median)
}

/// Starts the `qemu-storage-daemon` that serves the guest's disk either way.
fn serve(stage: &Stage, socket: &Path, by_vhost: bool) -> Result<Server> {
    let file = stage.files.join("disk");
    File::create(&file)?.set_len(DISK_BYTES)?;
    let ready = socket.with_extension("pid");
    for of_the_one_before in [socket, &ready] {
        let _ = fs::remove_file(of_the_one_before);
    }
    let address = format!("addr.type=unix,addr.path={}", socket.display());
    let mut command = stage.source.command(&["qemu-storage-daemon"]);
    command.args(["--blockdev", &format!("driver=file,node-name=disk,filename={}", file.display())]);
    if by_vhost {
        command.args(["--export", &format!("type=vhost-user-blk,id=disk,node-name=disk,writable=on,{address}")]);
    } else {
        command.args(["--nbd-server", &address, "--export", "type=nbd,id=disk,node-name=disk,name=,writable=on"]);
    }
    command.arg("--pidfile").arg(&ready);
    Server::start("qemu-storage-daemon", command, || Ok(ready.exists()))
}
