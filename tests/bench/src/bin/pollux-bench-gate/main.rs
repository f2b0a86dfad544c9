//! `pollux-bench-gate`: compares frame throughput through a VM's gate with a plain TAP, using the same guest.
//!
//! There is one network namespace with one bridge. The guest boots repeatedly: with its NIC on the product's port (gate,
//! guard and kernel fence, as in a daemon), and on QEMU's own TAP with and without the offload header, each with the
//! standard MTU and with jumbo frames. The kernel and the guest count the frames that pass the TAP.

mod without_guest;

use std::{
    io::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use nix::sched::{CloneFlags, unshare};
use pollux_bench::{BenchRow, median};
use pollux_chaos::cancellation_flag::ChaosRunCancellationFlag;
use pollux_guard::{GuardPolicy, IpClaims};
use pollux_net::{
    GuardRules, KernelNicFence, MTU_DEFAULT, NicPortConfig, NicPortHandle, NicPortQemuEndpoint, NicPortTask, PortGuard,
    Tap,
};
use pollux_probe::{
    guest_connection::{GuestProbeConnection, TCP_PORT, UDP_PORT},
    interface_counters,
};
use pollux_wire::id::{Generation, MacAddr, VmId};
use rustix::io::FdFlags;
use tokio_util::task::TaskTracker;

const BRIDGE: &str = "br0";
const TAP: &str = "px1n0";
const HOST: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 1);
const GUEST: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 10);
const MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0xbe, 0x7c, 0x11]);
/// The number of addresses that other NICs have declared: one for each VM of a large cluster.
const CLAIMED_IPS: u32 = 5000;
const DISCARD_PORT: u16 = 7002;
const MTU: u32 = MTU_DEFAULT;
const LARGE_MTU: u32 = 9000;
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which counting begins in a flood.
const WARM_UP: Duration = Duration::from_millis(500);
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// UDP payloads, in bytes: of the smallest Ethernet frame, and of full frames at each MTU.
const SMALL: usize = 18;
const FULL: usize = 1472;
const LARGE: usize = 8972;
const STREAM_BYTES: usize = 32 << 10;

/// Compares the gate with plain TAPs. Needs root: it runs in its own network namespace.
#[derive(Parser)]
#[command(name = "pollux-bench-gate", version)]
struct NicGateBenchCli {
    /// Boots per backend.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Only that case; may be given several times.
    #[arg(long = "case", value_parser = case)]
    cases: Vec<NicTrafficCase>,
    /// Write frames in QEMU's place, to find the limit of the gate itself.
    #[arg(long, conflicts_with = "cases")]
    without_guest: bool,
    /// Turn the NIC's guard off, to find its cost.
    #[arg(long)]
    without_guard: bool,
    /// Print a JSON array of rows instead of the table.
    #[arg(long)]
    json: bool,
    /// The directory of the test guest: vmlinuz and initrd.img.
    #[arg(long, env = "GUEST", default_value = "deploy/guest/out")]
    guest: PathBuf,
    /// The QEMU binary to use.
    #[arg(long, env = "POLLUX_QEMU", default_value = "/usr/bin/qemu-system-x86_64")]
    qemu: PathBuf,
}

impl NicGateBenchCli {
    /// The guard at its most expensive: the NIC declares no address, so each frame's is looked up among all others.
    #[expect(clippy::single_range_in_vec_init, reason = "VLANs are a list of ranges")]
    fn guard_rules(&self) -> GuardRules {
        if self.without_guard {
            return GuardRules::Off;
        }
        let mut claims = IpClaims::default();
        for number in 1..=CLAIMED_IPS {
            let address = IpAddr::from(Ipv4Addr::from_bits(GUEST.to_bits() + number));
            claims.insert(address.into(), Some((BRIDGE, vec![1..=1])));
        }
        let claims = Arc::new(claims);
        GuardRules::Enforce(GuardPolicy {
            macs: vec![MAC],
            bridge: BRIDGE.into(),
            untagged_vlan: 1,
            claims,
            ..GuardPolicy::default()
        })
    }
}

/// The path from the guest's NIC to the bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BenchedNicBackend {
    /// Through the product's port.
    Gate,
    /// QEMU's own TAP, with its defaults.
    Tap,
    /// The same without the offload header: the guest makes checksums and segments itself.
    TapPlain,
}

impl BenchedNicBackend {
    const ALL: [Self; 3] = [Self::Gate, Self::TapPlain, Self::Tap];

    fn name(self) -> &'static str {
        match self {
            Self::Gate => "pollux",
            Self::Tap => "qemu-tap-vnet-hdr",
            Self::TapPlain => "qemu-tap",
        }
    }
}

/// The traffic of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NicTrafficCase {
    name: &'static str,
    /// TCP instead of UDP.
    stream: bool,
    /// The guest sends.
    outbound: bool,
    /// The size of each write or datagram.
    bytes: usize,
    mtu: u32,
}

const CASES: [NicTrafficCase; 10] = [
    NicTrafficCase { name: "udp-small-out", stream: false, outbound: true, bytes: SMALL, mtu: MTU },
    NicTrafficCase { name: "udp-full-out", stream: false, outbound: true, bytes: FULL, mtu: MTU },
    NicTrafficCase { name: "udp-small-in", stream: false, outbound: false, bytes: SMALL, mtu: MTU },
    NicTrafficCase { name: "udp-full-in", stream: false, outbound: false, bytes: FULL, mtu: MTU },
    NicTrafficCase { name: "tcp-out", stream: true, outbound: true, bytes: STREAM_BYTES, mtu: MTU },
    NicTrafficCase { name: "tcp-in", stream: true, outbound: false, bytes: STREAM_BYTES, mtu: MTU },
    NicTrafficCase { name: "udp-9000-out", stream: false, outbound: true, bytes: LARGE, mtu: LARGE_MTU },
    NicTrafficCase { name: "udp-9000-in", stream: false, outbound: false, bytes: LARGE, mtu: LARGE_MTU },
    NicTrafficCase { name: "tcp-9000-out", stream: true, outbound: true, bytes: STREAM_BYTES, mtu: LARGE_MTU },
    NicTrafficCase { name: "tcp-9000-in", stream: true, outbound: false, bytes: STREAM_BYTES, mtu: LARGE_MTU },
];

fn case(name: &str) -> Result<NicTrafficCase, String> {
    let found = CASES.into_iter().find(|case| case.name == name);
    found.ok_or_else(|| format!("unknown case {name}; use one of {}", CASES.map(|case| case.name).join(", ")))
}

#[derive(Debug, Clone, Copy)]
struct NicFrameThroughput {
    frames_per_s: f64,
    mb_per_s: f64,
    /// CPU time per frame, in QEMU and in this process, which runs the gate and the host's end of the traffic.
    cpu_us_per_frame: f64,
}

impl NicFrameThroughput {
    /// Computes the rates over `elapsed` seconds, and the CPU time per frame.
    fn new(frames: u64, bytes: u64, elapsed: f64, cpu: f64) -> Self {
        Self {
            frames_per_s: frames as f64 / elapsed,
            mb_per_s: bytes as f64 / 1e6 / elapsed,
            cpu_us_per_frame: cpu * 1e6 / frames.max(1) as f64,
        }
    }
}

/// The traffic that an interface has counted so far.
#[derive(Debug, Clone, Copy)]
struct FrameCounters {
    frames: u64,
    bytes: u64,
}

/// The result of one case in one boot.
struct Measurement {
    backend: BenchedNicBackend,
    case: NicTrafficCase,
    flow: NicFrameThroughput,
}

fn main() -> Result<()> {
    let cli = NicGateBenchCli::parse();
    let kernel = guest_file(&cli, "vmlinuz")?;
    let initrd = guest_file(&cli, "initrd.img")?;

    // Before spawning threads, so that all inherit the namespace. It disappears with the last of them.
    unshare(CloneFlags::CLONE_NEWNET).context("run it as root: it creates a network namespace")?;
    create_bridge()?;

    let runtime = tokio::runtime::Runtime::new().context("cannot start the runtime")?;
    let rows = if cli.without_guest {
        without_guest::run(&runtime, cli.runs, Duration::from_secs(cli.seconds), cli.guard_rules())?
    } else {
        run_with_guest(&cli, &kernel, &initrd, &runtime)?
    };
    print(&rows, cli.json)
}

fn guest_file(cli: &NicGateBenchCli, name: &str) -> Result<PathBuf> {
    let path = cli.guest.join(name);
    path.canonicalize().with_context(|| format!("there is no {}; build the guest: deploy/guest/build", path.display()))
}

fn create_bridge() -> Result<()> {
    let address = format!("{HOST}/24");
    ip(&["link", "add", BRIDGE, "type", "bridge", "mcast_snooping", "0"])?;
    ip(&["address", "add", &address, "dev", BRIDGE])?;
    ip(&["link", "set", BRIDGE, "up"])?;
    ip(&["link", "set", "lo", "up"])
}

/// Boots the guest once per run, MTU and backend, and measures the cases of that MTU.
fn run_with_guest(
    cli: &NicGateBenchCli,
    kernel: &Path,
    initrd: &Path,
    runtime: &tokio::runtime::Runtime,
) -> Result<Vec<BenchRow>> {
    let cases: Vec<NicTrafficCase> =
        CASES.into_iter().filter(|case| cli.cases.is_empty() || cli.cases.contains(case)).collect();
    let mut measurements = Vec::new();
    for run in 1..=cli.runs {
        for mtu in [MTU, LARGE_MTU] {
            let cases_of_mtu: Vec<NicTrafficCase> = cases.iter().filter(|case| case.mtu == mtu).copied().collect();
            if cases_of_mtu.is_empty() {
                continue;
            }
            for backend in BenchedNicBackend::ALL {
                eprintln!("bench: run {run} of {}, {}, an MTU of {mtu}", cli.runs, backend.name());
                let machine = NicGateBenchGuest::boot(backend, mtu, cli, kernel, initrd, runtime)?;
                for &case in &cases_of_mtu {
                    let flow = measure(&machine, case, Duration::from_secs(cli.seconds))?;
                    measurements.push(Measurement { backend, case, flow });
                }
            }
        }
    }
    Ok(rows(&cases, &measurements))
}

/// Measures one case, and prints the result as progress.
fn measure(machine: &NicGateBenchGuest, case: NicTrafficCase, length: Duration) -> Result<NicFrameThroughput> {
    let flow = if case.outbound { from_guest(machine, case, length)? } else { to_guest(machine, case, length)? };
    let NicFrameThroughput { frames_per_s, mb_per_s, cpu_us_per_frame } = flow;
    eprintln!(
        "bench:   {:14} {frames_per_s:9.0} frames/s {mb_per_s:8.1} MB/s {cpu_us_per_frame:7.1} us of CPU per frame",
        case.name
    );
    Ok(flow)
}

fn print(rows: &[BenchRow], json: bool) -> Result<()> {
    let mut out = std::io::stdout();
    if json {
        writeln!(out, "{}", serde_json::to_string(&rows)?)?;
    } else {
        writeln!(out, "{:15} {:16} {:>10} {:>10} {:>6}  PEER'S NAME", "CASE", "METRIC", "POLLUX", "PEER", "RATIO")?;
        for BenchRow { case, metric, pollux, peer, peer_name, ratio } in rows {
            writeln!(out, "{case:15} {metric:16} {pollux:>10.1} {peer:>10.1} {ratio:>6.2}  {peer_name}")?;
        }
    }
    Ok(())
}

/// A booted guest on one NIC backend, killed on drop.
struct NicGateBenchGuest {
    qemu: Child,
    port: Option<NicFenceRenewer>,
}

impl NicGateBenchGuest {
    fn boot(
        backend: BenchedNicBackend,
        mtu: u32,
        cli: &NicGateBenchCli,
        kernel: &Path,
        initrd: &Path,
        runtime: &tokio::runtime::Runtime,
    ) -> Result<Self> {
        let mut command = qemu_command(&cli.qemu, kernel, initrd, mtu);
        // Match the host's frame size to the guest's.
        ip(&["link", "set", BRIDGE, "mtu", &mtu.to_string()])?;

        let mut inherited = None;
        let port = match backend {
            BenchedNicBackend::Gate => {
                let (port, theirs) = open_gate(runtime, mtu, cli.guard_rules())?;
                // Clear close-on-exec, so that QEMU inherits its end.
                rustix::io::fcntl_setfd(&theirs, FdFlags::empty())?;
                command.args(["-netdev", &format!("tap,id=net0,fd={}", theirs.as_raw_fd())]);
                inherited = Some(theirs);
                Some(port)
            }
            BenchedNicBackend::Tap | BenchedNicBackend::TapPlain => {
                let header = if backend == BenchedNicBackend::Tap { "on" } else { "off" };
                let options = format!("tap,id=net0,ifname={TAP},script=no,downscript=no,vhost=off,vnet_hdr={header}");
                command.args(["-netdev", &options]);
                None
            }
        };
        let qemu = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().context("cannot start QEMU")?;
        drop(inherited);

        // From here on, an error kills QEMU.
        let machine = Self { qemu, port };
        if backend != BenchedNicBackend::Gate {
            add_qemu_tap_to_bridge(mtu)?;
        }
        GuestProbeConnection::wait((GUEST, TCP_PORT).into(), BOOT_TIMEOUT).context("the guest does not respond")?;
        Ok(machine)
    }

    /// The CPU time of this process and of QEMU so far, in seconds.
    fn cpu(&self) -> Result<f64> {
        let ticks = cpu_ticks("self")? + cpu_ticks(&self.qemu.id().to_string())?;
        Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }
}

/// QEMU's command line without the NIC's backend, which the caller adds as `net0`.
fn qemu_command(qemu: &Path, kernel: &Path, initrd: &Path, mtu: u32) -> Command {
    let mut command = Command::new(qemu);
    command.args(["-nodefaults", "-no-user-config", "-display", "none"]);
    command.args(["-machine", "pc-q35-7.2", "-cpu", "qemu64"]);
    // Without a console the guest's program could not say that it is ready, and would end.
    command.args(["-serial", "null"]);
    command.args(["-accel", if pollux_qemu::kvm_usable() { "kvm" } else { "tcg" }, "-smp", "1", "-m", "224M"]);
    command.arg("-kernel").arg(kernel).arg("-initrd").arg(initrd);
    command.args(["-append", &format!("console=ttyS0 quiet pollux.ip={GUEST}/24")]);
    let mtu_option = if mtu == MTU { String::new() } else { format!(",host_mtu={mtu}") };
    command.args(["-device", &format!("virtio-net-pci,netdev=net0,mac={MAC},romfile={mtu_option}")]);
    command
}

/// Retries until the QEMU that is starting has created its TAP.
fn add_qemu_tap_to_bridge(mtu: u32) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while ip(&["link", "set", TAP, "mtu", &mtu.to_string(), "master", BRIDGE, "up"]).is_err() {
        ensure!(Instant::now() < deadline, "QEMU did not create a TAP");
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Starts a port on the bridge with its gate open. Returns it with QEMU's end of its wire.
fn open_gate(runtime: &tokio::runtime::Runtime, mtu: u32, rules: GuardRules) -> Result<(NicFenceRenewer, OwnedFd)> {
    let _entered = runtime.enter();
    let (ours, theirs) = runtime.block_on(NicPortQemuEndpoint::open(true))?;
    let tap = Tap::open(TAP, BRIDGE, mtu)?;
    let fence = runtime.block_on(KernelNicFence::install(&tap, FENCE_TIMEOUT))?;
    fence.stamp_request(1);
    fence.unlock(1)?;
    let config =
        NicPortConfig { vm: VmId(1), nic: 0, generation: Generation(1), mac: MAC, guard: PortGuard::new(rules) };
    let port = NicPortTask::start(config, ours, tap, Some(fence.clone()), &TaskTracker::new());
    runtime.block_on(port.open_gate(Generation(1)))?;
    Ok((NicFenceRenewer::start(port, fence), theirs))
}

/// Renews a port's fence, as a live daemon does.
struct NicFenceRenewer {
    stop: ChaosRunCancellationFlag,
    thread: Option<thread::JoinHandle<()>>,
}

impl NicFenceRenewer {
    fn start(port: NicPortHandle, fence: KernelNicFence) -> Self {
        let stop = ChaosRunCancellationFlag::default();
        let stopped = stop.clone();
        let renew = move || {
            // The port ends with its handle.
            let _port = port;
            while !stopped.is_set() {
                if let Err(error) = fence.renew() {
                    eprintln!("bench: {error}");
                }
                thread::park_timeout(RENEW_INTERVAL);
            }
        };
        Self { stop, thread: Some(thread::spawn(renew)) }
    }
}

impl Drop for NicFenceRenewer {
    fn drop(&mut self) {
        self.stop.set();
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

impl Drop for NicGateBenchGuest {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
        self.port = None;
        // The TAP ends with its task, a moment later.
        let deadline = Instant::now() + TIMEOUT;
        while tap_counters().is_ok() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// The CPU time of the process with this name in `/proc`, in clock ticks.
fn cpu_ticks(process: &str) -> Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("no process")?;
    // Fields 14 and 15 of all, in user and in kernel mode.
    Ok(fields.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum())
}

/// The guest sends; the kernel counts what passes the TAP.
fn from_guest(machine: &NicGateBenchGuest, case: NicTrafficCase, length: Duration) -> Result<NicFrameThroughput> {
    let received = Arc::new(AtomicU64::new(0));
    // Nobody reads it: what does not fit is dropped at little cost, after it was counted.
    let datagrams = UdpSocket::bind((HOST, 0))?;
    let streams = TcpListener::bind((HOST, 0))?;
    let to = if case.stream { streams.local_addr()? } else { datagrams.local_addr()? };
    if case.stream {
        let received = received.clone();
        thread::spawn(move || discard_stream(&streams, &received));
    }

    // The flood lasts longer than the warm-up and the measurement together.
    let seconds = (length + WARM_UP * 2).as_secs() + 1;
    let kind = if case.stream { "tcp" } else { "udp" };
    let request = format!("FLOOD {kind} {to} {} {seconds}", case.bytes);
    let requester = thread::spawn(move || guest_request(&request));
    thread::sleep(WARM_UP);

    let started = Instant::now();
    let before = tap_counters()?;
    let bytes_before = received.load(Ordering::Relaxed);
    let cpu_before = machine.cpu()?;
    thread::sleep(length);
    let elapsed = started.elapsed().as_secs_f64();
    let after = tap_counters()?;
    let cpu = machine.cpu()? - cpu_before;
    let bytes = if case.stream { received.load(Ordering::Relaxed) - bytes_before } else { after.bytes - before.bytes };

    let response = requester.join().ok().context("the guest request thread panicked")??;
    ensure!(response.starts_with("OK "), "the guest answered {response}");
    Ok(NicFrameThroughput::new(after.frames - before.frames, bytes, elapsed, cpu))
}

/// Accepts one connection, and counts its bytes until it ends.
fn discard_stream(listener: &TcpListener, received: &AtomicU64) {
    let Ok((mut stream, _)) = listener.accept() else { return };
    let mut buffer = vec![0; 256 << 10];
    while let Ok(bytes @ 1..) = std::io::Read::read(&mut stream, &mut buffer) {
        received.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The host sends; the guest counts what its NIC received.
fn to_guest(machine: &NicGateBenchGuest, case: NicTrafficCase, length: Duration) -> Result<NicFrameThroughput> {
    let to = SocketAddr::from((GUEST, DISCARD_PORT));
    let stop = ChaosRunCancellationFlag::default();
    let stopped = stop.clone();

    // Read before and after, since a flooded guest cannot respond.
    let before = guest_counters()?;
    let started = Instant::now();
    let cpu_before = machine.cpu()?;
    let sender = thread::spawn(move || flood(to, case, &stopped));
    thread::sleep(length);
    stop.set();
    sender.join().ok().context("the sender panicked")??;

    // Queued frames still count: stop the clock once the guest has drained the queue.
    wait_for_echo()?;
    let elapsed = started.elapsed().as_secs_f64();
    let cpu = machine.cpu()? - cpu_before;
    let after = guest_counters()?;
    Ok(NicFrameThroughput::new(after.frames - before.frames, after.bytes - before.bytes, elapsed, cpu))
}

/// Sends as fast as possible until `stop` is set.
fn flood(to: SocketAddr, case: NicTrafficCase, stop: &ChaosRunCancellationFlag) -> Result<()> {
    let payload = vec![0x5a; case.bytes];
    if case.stream {
        let mut stream = TcpStream::connect(to)?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        while !stop.is_set() {
            stream.write_all(&payload)?;
        }
    } else {
        let socket = UdpSocket::bind((HOST, 0))?;
        socket.connect(to)?;
        while !stop.is_set() {
            // A full queue is expected in a flood.
            let _ = socket.send(&payload);
        }
    }
    Ok(())
}

/// Waits for the guest to echo a datagram, which it handles after all earlier ones.
fn wait_for_echo() -> Result<()> {
    let socket = UdpSocket::bind((HOST, 0))?;
    socket.connect((GUEST, UDP_PORT))?;
    socket.set_read_timeout(Some(Duration::from_millis(10)))?;
    let deadline = Instant::now() + TIMEOUT;
    let mut response = [0; 64];
    while Instant::now() < deadline {
        let _ = socket.send(b"end");
        if socket.recv(&mut response).is_ok() {
            return Ok(());
        }
    }
    bail!("the guest did not drain the flood in time")
}

fn guest_request(request: &str) -> Result<String> {
    Ok(GuestProbeConnection::connect((GUEST, TCP_PORT).into(), TIMEOUT)?.request(request)?)
}

/// Frames and bytes that the guest's NIC has received.
fn guest_counters() -> Result<FrameCounters> {
    let response = guest_request("NET")?;
    let mut fields = response.split_whitespace().skip(1).map(str::parse);
    match (fields.next(), fields.next()) {
        (Some(Ok(frames)), Some(Ok(bytes))) => Ok(FrameCounters { frames, bytes }),
        _ => bail!("unexpected guest response to NET: {response}"),
    }
}

/// Frames and bytes that came in by the TAP.
fn tap_counters() -> Result<FrameCounters> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev")?;
    let tap = interface_counters::parse(&table).find(|interface| interface.name == TAP).context("no TAP")?;
    Ok(FrameCounters { frames: tap.rx_frames, bytes: tap.rx_bytes })
}

fn ip(arguments: &[&str]) -> Result<()> {
    let done = Command::new("ip").args(arguments).output().context("cannot start `ip`; install iproute2")?;
    ensure!(done.status.success(), "ip {}: {}", arguments.join(" "), String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}

/// Extracts one metric from a measurement.
type MetricFn = fn(&NicFrameThroughput) -> f64;

fn rows(cases: &[NicTrafficCase], measurements: &[Measurement]) -> Vec<BenchRow> {
    let median_of = |backend, case: NicTrafficCase, metric: MetricFn| {
        let runs = measurements.iter().filter(|run| run.backend == backend && run.case == case);
        median(runs.map(|run| metric(&run.flow)))
    };
    let metrics: [(&'static str, MetricFn); 3] = [
        ("frames_per_s", |flow| flow.frames_per_s),
        ("mb_per_s", |flow| flow.mb_per_s),
        ("cpu_us_per_frame", |flow| flow.cpu_us_per_frame),
    ];
    let mut rows = Vec::new();
    for case in cases.iter().copied() {
        for (name, metric) in metrics {
            // A stream's frames are as large as its offloads make them: only its bytes compare.
            if case.stream && name != "mb_per_s" {
                continue;
            }
            let Some(pollux) = median_of(BenchedNicBackend::Gate, case, metric) else { continue };
            for peer in [BenchedNicBackend::TapPlain, BenchedNicBackend::Tap] {
                if let Some(other) = median_of(peer, case, metric) {
                    rows.push(BenchRow::new(case.name, name, pollux, other, peer.name()));
                }
            }
        }
    }
    rows
}
