//! A network namespace of a test's own, with one bridge in it. It belongs to the thread that runs the test and vanishes
//! with it, whatever happens: nothing is ever given a name outside.

use std::{
    fs::File,
    io::{ErrorKind, Read as _, Write as _},
    process::Command,
    time::Duration,
};

use nix::sched::{CloneFlags, unshare};
use pollux_net::{Fence, OFFLOAD_BYTES, Port, PortConfig, PortHandle, Tap, Wire, tap_name};
use pollux_wire::id::{Generation, MacAddr, VmId};
use tokio_util::task::TaskTracker;

pub(crate) const BRIDGE: &str = "br0";
pub(crate) const MTU: u32 = 1500;
pub(crate) const GUEST: MacAddr = MacAddr([0x52, 0x54, 0, 0xaa, 0xbb, 1]);
pub(crate) const WORLD: MacAddr = MacAddr([0x52, 0x54, 0, 0xaa, 0xbb, 2]);
/// Longer than anything here takes, so that a test that hangs ends and says where.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);
/// Set aside for local experiments: tells the test's frames from the host's own.
const ETHERTYPE: [u8; 2] = [0x88, 0xb5];

/// Runs `story` in a new network namespace with the bridge up.
pub(crate) fn in_a_namespace<S, F>(story: S)
where
    S: FnOnce() -> F + Send + 'static,
    F: Future<Output = ()>,
{
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("these tests need root: they make a network namespace");
        ip(&["link", "add", BRIDGE, "type", "bridge", "mcast_snooping", "0"]);
        ip(&["link", "set", BRIDGE, "addrgenmode", "none"]); // the host itself stays silent on it
        ip(&["link", "set", BRIDGE, "up"]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { tokio::time::timeout(PATIENCE, story()).await.expect("the test hangs") });
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Runs `ip` in the namespace of the calling thread.
pub(crate) fn ip(arguments: &[&str]) {
    let done = Command::new("ip").args(arguments).output().expect("iproute2 is installed");
    assert!(done.status.success(), "ip {arguments:?}: {}", String::from_utf8_lossy(&done.stderr));
}

/// Runs `nft` in the namespace of the calling thread, and returns its output.
pub(crate) fn nft(script: &str) -> String {
    let done = Command::new("nft").arg(script).output().expect("nftables is installed");
    assert!(done.status.success(), "nft {script}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

/// Number of interfaces in the calling thread's namespace.
pub(crate) fn interfaces() -> usize {
    std::fs::read_to_string("/proc/thread-self/net/dev").unwrap().matches(':').count()
}

/// Does the calling thread's namespace have this interface?
pub(crate) fn has_interface(name: &str) -> bool {
    packets_received(name).is_some()
}

/// Number of frames that the kernel has taken from this TAP, by its own count.
pub(crate) fn packets_received(name: &str) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let line = table.lines().find_map(|line| line.trim().strip_prefix(&format!("{name}:")))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// On which of its ports the bridge has seen `mac`.
pub(crate) fn learnt_port(mac: MacAddr) -> Option<String> {
    let done = Command::new("bridge").args(["fdb", "show", "br", BRIDGE]).output().unwrap();
    let table = String::from_utf8(done.stdout).unwrap();
    let line = table.lines().find(|line| line.starts_with(&mac.to_string()) && !line.contains("permanent"))?;
    line.split_whitespace().skip_while(|word| *word != "dev").nth(1).map(str::to_owned)
}

/// A frame that carries a number.
pub(crate) fn frame(to: MacAddr, from: MacAddr, number: u32, bytes: usize) -> Vec<u8> {
    let mut frame = [&to.0[..], &from.0, &ETHERTYPE, &number.to_be_bytes()].concat();
    frame.resize(bytes.max(60), 0);
    frame
}

/// The number in a frame of the test's own.
pub(crate) fn number(frame: &[u8]) -> Option<u32> {
    (frame.get(12..14)? == ETHERTYPE).then(|| u32::from_be_bytes(frame[14..18].try_into().unwrap()))
}

/// A frame behind an offload header that asks for nothing.
pub(crate) fn plain(frame: &[u8]) -> Vec<u8> {
    [&[0; OFFLOAD_BYTES], frame].concat()
}

/// `payload` bytes of a TCP stream in one frame with this VLAN tag or none, behind the offload header that has them cut into
/// segments of 1,000.
pub(crate) fn stream(to: MacAddr, from: MacAddr, tag: &[u8], payload: u16) -> Vec<u8> {
    let tcp_at = 34 + u16::try_from(tag.len()).unwrap();
    let header =
        [[1, 1], (tcp_at + 20).to_ne_bytes(), 1_000_u16.to_ne_bytes(), tcp_at.to_ne_bytes(), 16_u16.to_ne_bytes()];
    let mut ip =
        [&[0x45, 0][..], &(40 + payload).to_be_bytes(), &[0, 1, 0x40, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]]
            .concat();
    let sum: u32 = ip.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    ip[10..12].copy_from_slice(&(!u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap()).to_be_bytes());
    let tcp = [0, 1, 0, 2, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0];
    [header.as_flattened(), &to.0, &from.0, tag, &[8, 0], &ip, &tcp, &vec![0x5a; payload.into()]].concat()
}

/// Waits for a condition of the world that nothing announces.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(PATIENCE / 2, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert!(waited.await.is_ok(), "never happened: {what}");
}

/// The other end of the bridge: everybody a guest might talk to.
pub(crate) struct World {
    tap: Tap,
}

impl World {
    pub(crate) fn join() -> Self {
        Self::join_with(MTU)
    }

    pub(crate) fn join_with(mtu: u32) -> Self {
        Self { tap: Tap::open("world", BRIDGE, mtu).unwrap() }
    }

    /// The next frame, whatever it is.
    pub(crate) async fn sees(&self) -> Vec<u8> {
        let mut frame = vec![0; pollux_net::FRAME_BYTES_MAX];
        let bytes = self.tap.recv(&mut frame).await.unwrap();
        frame.truncate(bytes);
        frame
    }

    /// The number in the next frame of the test's own.
    pub(crate) async fn sees_number(&self) -> u32 {
        loop {
            if let Some(number) = number(&self.sees().await) {
                return number;
            }
        }
    }

    pub(crate) async fn says(&self, number: u32, bytes: usize) {
        self.hands_over(&frame(GUEST, WORLD, number, bytes)).await;
    }

    pub(crate) async fn hands_over(&self, frame: &[u8]) {
        self.tap.send(frame).await.unwrap();
    }
}

/// A port with a stand-in for QEMU at its other end.
pub(crate) struct Guest {
    pub(crate) port: PortHandle,
    /// QEMU's end of the wire.
    pub(crate) qemu: File,
    pub(crate) tap: String,
    pub(crate) tasks: TaskTracker,
}

impl Guest {
    /// Repeats a frame until the port has written one to a TAP. A new TAP is visible before the port uses it.
    pub(crate) async fn repeats_until_written(&self, number: u32) {
        while self.port.frames_out() == 0 {
            self.says(number);
            self.port.drained().await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// A guest whose QEMU runs under `generation`; its gate is closed.
    pub(crate) async fn start(generation: Generation) -> Self {
        Self::start_with(generation, MTU).await
    }

    pub(crate) async fn start_with(generation: Generation, mtu: u32) -> Self {
        let tap = Tap::open(&tap_name(VmId(1), 0).unwrap(), BRIDGE, mtu).unwrap();
        Self::behind(tap, None, generation).await
    }

    pub(crate) async fn behind(tap: Tap, fence: Option<Fence>, generation: Generation) -> Self {
        let (tasks, name) = (TaskTracker::new(), tap.name().to_owned());
        let (wire, qemu) = Wire::open(true).await.unwrap();
        let config = PortConfig { vm: VmId(1), nic: 0, runs_under: generation };
        Self { port: Port::start(config, wire, tap, fence, &tasks), qemu: qemu.into(), tap: name, tasks }
    }

    pub(crate) fn says(&self, number: u32) {
        self.emits(number, 60);
    }

    pub(crate) fn emits(&self, number: u32, bytes: usize) {
        self.hands_over(&plain(&frame(WORLD, GUEST, number, bytes)));
    }

    /// Sends a frame that has its offload header.
    pub(crate) fn hands_over(&self, frame: &[u8]) {
        assert_eq!((&self.qemu).write(frame).unwrap(), frame.len());
    }

    /// The next frame handed to the guest, without its offload header. Its driver takes no large ones.
    pub(crate) async fn sees(&self) -> Vec<u8> {
        let mut frame = vec![0; OFFLOAD_BYTES + pollux_net::FRAME_BYTES_MAX];
        loop {
            match (&self.qemu).read(&mut frame) {
                Ok(bytes) => return frame[OFFLOAD_BYTES..bytes].to_vec(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    tokio::time::sleep(Duration::from_millis(1)).await
                }
                Err(error) => panic!("the wire is gone: {error}"),
            }
        }
    }
}
