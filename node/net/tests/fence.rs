//! Tests the kernel fence against a process stopped by a signal. Needs root: each test creates a network namespace.

use std::{
    fs::File,
    io::Write as _,
    os::fd::AsRawFd as _,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use crate::fixture::*;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_net::{KernelNicFence, SendPermitExpired, Tap, tap_name};
use pollux_wire::id::VmId;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::{UnixListener, UnixStream, unix},
};

/// The time of the fences here.
const FENCE_PERIOD: Duration = Duration::from_millis(600);
/// Environment variables that tell the sleeper its parent's socket, and whether it has a fence.
const SOCKET: &str = "POLLUX_TEST_SLEEPER";
const UNFENCED: &str = "POLLUX_TEST_UNFENCED";

async fn fenced_tap(period: Duration) -> (Tap, KernelNicFence) {
    let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
    let fence = KernelNicFence::install(&tap, period).await.unwrap();
    (tap, fence)
}

/// A port in a process of its own, which keeps its fence unlocked as long as it is awake.
struct NicPortTestProcess {
    process: Child,
    /// QEMU's end of its wire.
    qemu: File,
    replies: Lines<BufReader<unix::OwnedReadHalf>>,
    commands: unix::OwnedWriteHalf,
    _dir: tempfile::TempDir,
}

impl NicPortTestProcess {
    /// Returns once its first frame has reached `peer`.
    async fn start(fenced: bool, peer: &BridgePeer) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sleeper");
        let listener = UnixListener::bind(&path).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "fence::sleeper", "--ignored", "--nocapture"]).env(SOCKET, &path);
        if !fenced {
            command.env(UNFENCED, "yes");
        }
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        let (replies, commands) = listener.accept().await.unwrap().0.into_split();
        let mut replies = BufReader::new(replies).lines();
        let number = replies.next_line().await.unwrap().expect("the sleeper lives").parse().unwrap();
        let pidfd = pidfd_open(rustix::process::Pid::from_child(&process), PidfdFlags::empty()).unwrap();
        let qemu = pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty()).unwrap().into();
        let mut sleeper = Self { process, qemu, replies, commands, _dir: dir };
        sleeper.send_frame(1);
        assert_eq!(peer.recv_number().await, 1);
        sleeper
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().try_into().unwrap()), signal).unwrap();
    }

    /// Each of its threads is stopped: a signal that was sent is not one that has arrived.
    fn is_stopped(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id())).unwrap();
        threads.flatten().all(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap();
            stat.rsplit_once(')').is_some_and(|(_, rest)| rest.starts_with(" T"))
        })
    }

    /// Sends it a one-line command, and returns the one-line reply.
    async fn request(&mut self, message: &str) -> String {
        self.commands.write_all(format!("{message}\n").as_bytes()).await.unwrap();
        self.replies.next_line().await.unwrap().expect("the sleeper lives")
    }

    fn send_frame(&mut self, number: u32) {
        self.qemu.write_all(&plain(&frame(PEER, GUEST, number, 60))).unwrap();
    }

    /// Waits until its own gate has let that many frames out.
    async fn wait_written(&mut self, frames: u64) {
        let deadline = Instant::now() + TIMEOUT / 2;
        while self.request("written").await != frames.to_string() {
            assert!(Instant::now() < deadline, "the sleeper never wrote {frames} frames");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops it, lets its guest emit frame 2 and time pass, wakes it.
    async fn stall_with_frame(&mut self, pause: Duration) {
        self.signal(Signal::SIGSTOP);
        wait_until("it stopped", || self.is_stopped()).await;
        self.send_frame(2);
        tokio::time::sleep(pause).await; // the kernel's clock is what is tested
        self.signal(Signal::SIGCONT);
        self.wait_written(2).await;
    }
}

impl Drop for NicPortTestProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Not a test: the process that these tests stop. Its first line is the descriptor of QEMU's end of its wire.
#[test]
#[ignore = "a part of other tests, which start it"]
fn sleeper() {
    let Ok(path) = std::env::var(SOCKET) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let tap = Tap::open(&tap_name(VmId(1), 0).unwrap(), BRIDGE, MTU).unwrap();
        let fence = match std::env::var(UNFENCED) {
            Ok(_) => None,
            Err(_) => Some(KernelNicFence::install(&tap, FENCE_PERIOD).await.unwrap()),
        };
        let NicPortWithFakeQemu { port, qemu, .. } = NicPortWithFakeQemu::with_tap(tap, fence.clone(), G1).await;
        port.open_gate(G1).await.unwrap();
        let mut requests = 1;
        // The negative control has no fence, and so nothing that could expire.
        let renew = || fence.as_ref().map_or(Ok(()), KernelNicFence::renew);
        let ask_the_log = |request: u32| {
            let Some(fence) = &fence else { return Ok(()) };
            fence.stamp_request(request);
            fence.unlock(request)
        };
        ask_the_log(requests).unwrap();
        let (commands, mut replies) = UnixStream::connect(path).await.unwrap().into_split();
        replies.write_all(format!("{}\n", qemu.as_raw_fd()).as_bytes()).await.unwrap();
        let mut commands = BufReader::new(commands).lines();
        let mut renewed = Ok(());
        let mut renewal = tokio::time::interval(FENCE_PERIOD / 6);
        loop {
            let message = tokio::select! {
                message = commands.next_line() => message.unwrap(),
                _ = renewal.tick() => {
                    if renewed.is_ok() {
                        renewed = renew();
                    }
                    continue;
                }
            };
            let reply = match message.as_deref() {
                Some("written") => port.counters().frames_out.to_string(),
                Some("dropped") => fence.as_ref().unwrap().dropped().to_string(),
                Some("kept") => renewed.is_ok().to_string(),
                Some("ask the log") => {
                    requests += 1;
                    renewed = ask_the_log(requests);
                    renewed.is_ok().to_string()
                }
                _ => return,
            };
            replies.write_all(format!("{reply}\n").as_bytes()).await.unwrap();
        }
    });
}

#[test]
fn stalled_daemon_emits_nothing_until_reconfirmed() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let mut sleeper = NicPortTestProcess::start(true, &peer).await;

        sleeper.stall_with_frame(FENCE_PERIOD * 2).await;
        assert_eq!(sleeper.request("dropped").await, "1");
        assert_eq!(sleeper.request("kept").await, "false", "only a log request reopens the fence");
        assert_eq!(sleeper.request("ask the log").await, "true");
        sleeper.send_frame(3);

        assert_eq!(peer.recv_number().await, 3, "the frame of the sleep was let out");
    });
}

#[test]
fn short_stall_loses_no_frame() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let mut sleeper = NicPortTestProcess::start(true, &peer).await;

        sleeper.stall_with_frame(Duration::from_millis(1)).await;

        assert_eq!(peer.recv_number().await, 2);
        assert_eq!(sleeper.request("kept").await, "true");
    });
}

/// Negative control: the first test without the fence.
#[test]
fn without_the_fence_a_daemon_that_slept_emits_when_it_wakes() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let mut sleeper = NicPortTestProcess::start(false, &peer).await;

        sleeper.stall_with_frame(FENCE_PERIOD * 2).await;

        assert_eq!(peer.recv_number().await, 2, "the control itself is broken");
    });
}

/// Lockstep shortens the fence's timeout (safety rule 11).
#[test]
fn a_recreated_tap_is_fenced_and_keeps_the_shorter_timeout() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let (tap, fence) = fenced_tap(Duration::from_secs(3600)).await;
        let guest = NicPortWithFakeQemu::with_tap(tap, Some(fence.clone()), G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.reset_fence(FENCE_PERIOD, None);

        ip(&["link", "delete", "px1n0"]);
        guest.send_until_written(1).await;
        guest.port.drain().await.unwrap();
        let dropped = fence.dropped();
        assert!(dropped > 0);

        fence.stamp_request(1);
        fence.unlock(1).unwrap();
        guest.send(2);
        assert_eq!(peer.recv_number().await, 2);
        wait_until("the permission has expired", || {
            guest.send(3);
            fence.dropped() > dropped
        })
        .await;
    });
}

#[test]
fn killed_daemon_leaves_no_fence() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let open = || Tap::open(&tap_name(VmId(1), 0).unwrap(), BRIDGE, MTU);
        let mut sleeper = NicPortTestProcess::start(true, &peer).await;
        sleeper.stall_with_frame(FENCE_PERIOD * 2).await;
        assert_eq!(sleeper.request("dropped").await, "1");
        assert!(open().is_err(), "the TAP is there as long as its process");

        drop(sleeper);
        let tap = open().expect("the TAP went with its process");
        tap.send(&frame(PEER, GUEST, 3, 60)).await.unwrap();
        assert_eq!(peer.recv_number().await, 3);
    });
}

/// A second fence stands in for the BPF program of other software. Only the first program sees a frame that both would drop.
#[test]
fn a_fence_moves_back_in_front_of_another_bpf_program() {
    in_namespace(|| async {
        let (tap, fence) = fenced_tap(FENCE_PERIOD).await;
        let other = KernelNicFence::install(&tap, FENCE_PERIOD).await.unwrap();
        tap.send(&frame(PEER, GUEST, 1, 60)).await.unwrap();
        assert_eq!((other.dropped(), fence.dropped()), (1, 0));

        let guest = NicPortWithFakeQemu::with_tap(tap, Some(fence.clone()), G1).await;
        guest.port.open_gate(G1).await.unwrap();
        wait_until("the fence is first again", || {
            guest.send(2);
            fence.dropped() > 0
        })
        .await;
    });
}

#[test]
fn a_frame_of_many_segments_is_fenced_like_any_other() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let (tap, fence) = fenced_tap(TIMEOUT).await;
        let guest = NicPortWithFakeQemu::with_tap(tap, Some(fence.clone()), G1).await;
        guest.port.open_gate(G1).await.unwrap();

        guest.send_raw(&stream(PEER, GUEST, &[], 65_000));
        wait_until("its fence has refused it", || fence.dropped() == 1).await;
        fence.stamp_request(1);
        fence.unlock(1).unwrap();
        guest.send_raw(&stream(PEER, GUEST, &[], 64_000));

        assert_eq!(peer.recv().await.len(), 54 + 64_000);
    });
}

#[test]
fn whether_a_host_can_do_it_is_tried_without_a_trace() {
    in_namespace(|| async {
        let before = interfaces();
        KernelNicFence::preflight().await.expect("this host can");

        assert_eq!(interfaces(), before);
    });
}

#[test]
fn a_shifted_boot_clock_is_refused() {
    for shift in ["--boottime=1", "--boottime=-1"] {
        let mut preflight = Command::new("unshare");
        preflight.args(["--time", shift, "--fork"]).arg(std::env::current_exe().unwrap());
        let output =
            preflight.args(["--exact", "fence::whether_a_host_can_do_it_is_tried_without_a_trace"]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("OtherClock"), "{shift}: {output:?}");
    }
}

#[test]
fn response_unlocks_once_and_only_while_fresh() {
    in_namespace(|| async {
        let (_tap, fence) = fenced_tap(FENCE_PERIOD).await;

        assert!(matches!(fence.unlock(1), Err(SendPermitExpired)), "nobody asked that");
        fence.stamp_request(1);
        fence.stamp_request(1);
        tokio::time::sleep(FENCE_PERIOD + FENCE_PERIOD / 4).await;
        assert!(matches!(fence.unlock(1), Err(SendPermitExpired)), "that was asked too long ago");

        fence.stamp_request(2);
        fence.stamp_request(3);
        fence.unlock(2).unwrap();
        assert!(matches!(fence.unlock(2), Err(SendPermitExpired)), "that answer was used");
        fence.renew().unwrap();
        fence.lock();
        fence.lock();
        assert!(matches!(fence.renew(), Err(SendPermitExpired)), "what is locked cannot be renewed");
        fence.unlock(3).unwrap();
    });
}

#[test]
fn fence_expires_unless_renewed() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let (tap, fence) = fenced_tap(FENCE_PERIOD).await;
        tap.send(&frame(PEER, GUEST, 1, 60)).await.unwrap(); // locked
        fence.stamp_request(1);
        fence.unlock(1).unwrap();
        for _ in 0..8 {
            tokio::time::sleep(FENCE_PERIOD / 4).await;
            fence.renew().unwrap();
        }
        tap.send(&frame(PEER, GUEST, 2, 60)).await.unwrap();
        tokio::time::sleep(FENCE_PERIOD + FENCE_PERIOD / 4).await;
        tap.send(&frame(PEER, GUEST, 3, 60)).await.unwrap();
        fence.stamp_request(2);
        fence.unlock(2).unwrap();
        tap.send(&frame(PEER, GUEST, 4, 60)).await.unwrap();

        assert_eq!((peer.recv_number().await, peer.recv_number().await), (2, 4));
    });
}

#[test]
fn the_fence_and_the_hosts_firewall_do_not_see_each_other() {
    in_namespace(|| async {
        let (tap, fence) = fenced_tap(FENCE_PERIOD).await;
        assert_eq!(nft("list ruleset"), "");

        nft("flush ruleset");

        tap.send(&frame(PEER, GUEST, 1, 60)).await.unwrap();
        assert_eq!(fence.dropped(), 1);
    });
}
