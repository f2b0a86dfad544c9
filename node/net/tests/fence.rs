//! The kernel's fence on a TAP, against a process that is put to sleep. Needs root: each test makes a network namespace.

use std::{
    fs::File,
    io::Write as _,
    os::fd::AsRawFd as _,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use crate::world::*;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_net::{Expired, Fence, Tap, tap_name};
use pollux_wire::id::{Generation, VmId};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::{UnixListener, UnixStream, unix},
};

const G1: Generation = Generation(1);
/// The time of the fences here.
const TIME: Duration = Duration::from_millis(600);
/// Environment variables that tell the sleeper its parent's socket, and whether it has a fence.
const SOCKET: &str = "POLLUX_TEST_SLEEPER";
const UNFENCED: &str = "POLLUX_TEST_UNFENCED";

/// A port in a process of its own, which keeps its fence unlocked as long as it is awake.
struct Sleeper {
    process: Child,
    /// QEMU's end of its wire.
    qemu: File,
    says: Lines<BufReader<unix::OwnedReadHalf>>,
    hears: unix::OwnedWriteHalf,
    _dir: tempfile::TempDir,
}

impl Sleeper {
    async fn start(fenced: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sleeper");
        let listener = UnixListener::bind(&path).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "fence::sleeper", "--ignored", "--nocapture"]).env(SOCKET, &path);
        if !fenced {
            command.env(UNFENCED, "yes");
        }
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        let (says, hears) = listener.accept().await.unwrap().0.into_split();
        let mut says = BufReader::new(says).lines();
        let number = says.next_line().await.unwrap().expect("the sleeper lives").parse().unwrap();
        let pidfd = pidfd_open(rustix::process::Pid::from_child(&process), PidfdFlags::empty()).unwrap();
        let qemu = pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty()).unwrap().into();
        Self { process, qemu, says, hears, _dir: dir }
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

    /// Asks it something; each question is one word and each answer one line.
    async fn ask(&mut self, word: &str) -> String {
        self.hears.write_all(format!("{word}\n").as_bytes()).await.unwrap();
        self.says.next_line().await.unwrap().expect("the sleeper lives")
    }

    fn emits(&mut self, number: u32) {
        self.qemu.write_all(&plain(&frame(WORLD, GUEST, number, 60))).unwrap();
    }

    /// Waits until its own gate has let that many frames out.
    async fn has_written(&mut self, frames: u64) {
        let deadline = Instant::now() + PATIENCE / 2;
        while self.ask("written").await != frames.to_string() {
            assert!(Instant::now() < deadline, "the sleeper never wrote {frames} frames");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops it, lets its guest emit frame 2 and time pass, wakes it.
    async fn sleeps_over_a_frame(&mut self, pause: Duration) {
        self.signal(Signal::SIGSTOP);
        until("it stopped", || self.is_stopped()).await;
        self.emits(2);
        tokio::time::sleep(pause).await; // the kernel's clock is what is tested
        self.signal(Signal::SIGCONT);
        self.has_written(2).await;
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Not a test: the process that the tests here put to sleep. Its first word is the descriptor of QEMU's end of its wire.
#[test]
#[ignore = "a part of other tests, which start it"]
fn sleeper() {
    let Ok(path) = std::env::var(SOCKET) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let tap = Tap::open(&tap_name(VmId(1), 0).unwrap(), BRIDGE, MTU).unwrap();
        let fence = match std::env::var(UNFENCED) {
            Ok(_) => None,
            Err(_) => Some(Fence::raise(&tap, TIME).await.unwrap()),
        };
        let Guest { port, qemu, .. } = Guest::behind(tap, fence.clone(), G1).await;
        port.open_gate(G1).await.unwrap();
        let mut questions = 1;
        port.note(questions);
        port.unlock(questions).unwrap();
        let (hears, mut says) = UnixStream::connect(path).await.unwrap().into_split();
        says.write_all(format!("{}\n", qemu.as_raw_fd()).as_bytes()).await.unwrap();
        let mut hears = BufReader::new(hears).lines();
        let mut kept = Ok(());
        let mut beat = tokio::time::interval(TIME / 6);
        loop {
            let word = tokio::select! {
                word = hears.next_line() => word.unwrap(),
                _ = beat.tick() => {
                    if kept.is_ok() {
                        kept = port.renew();
                    }
                    continue;
                }
            };
            let answer = match word.as_deref() {
                Some("written") => port.counters().frames_out.to_string(),
                Some("dropped") => fence.as_ref().unwrap().dropped().to_string(),
                Some("kept") => kept.is_ok().to_string(),
                Some("ask the log") => {
                    questions += 1;
                    port.note(questions);
                    kept = port.unlock(questions);
                    kept.is_ok().to_string()
                }
                _ => return,
            };
            says.write_all(format!("{answer}\n").as_bytes()).await.unwrap();
        }
    });
}

#[test]
fn a_daemon_that_slept_too_long_emits_nothing_until_it_has_asked_again() {
    in_a_namespace(|| async {
        let world = World::join();
        let mut sleeper = Sleeper::start(true).await;
        sleeper.emits(1);
        assert_eq!(world.sees_number().await, 1);

        sleeper.sleeps_over_a_frame(TIME * 2).await;
        assert_eq!(sleeper.ask("dropped").await, "1");
        assert_eq!(sleeper.ask("kept").await, "false", "nothing but a question opens the fence again");
        assert_eq!(sleeper.ask("ask the log").await, "true");
        sleeper.emits(3);

        assert_eq!(world.sees_number().await, 3, "the frame of the sleep was let out");
    });
}

#[test]
fn a_short_nap_costs_nothing() {
    in_a_namespace(|| async {
        let world = World::join();
        let mut sleeper = Sleeper::start(true).await;
        sleeper.emits(1);
        assert_eq!(world.sees_number().await, 1);

        sleeper.sleeps_over_a_frame(Duration::from_millis(1)).await;

        assert_eq!(world.sees_number().await, 2);
        assert_eq!(sleeper.ask("kept").await, "true");
    });
}

/// Negative control: the first story without the fence.
#[test]
fn without_the_fence_a_daemon_that_slept_emits_when_it_wakes() {
    in_a_namespace(|| async {
        let world = World::join();
        let mut sleeper = Sleeper::start(false).await;
        sleeper.emits(1);
        assert_eq!(world.sees_number().await, 1);

        sleeper.sleeps_over_a_frame(TIME * 2).await;

        assert_eq!(world.sees_number().await, 2, "the control itself is broken");
    });
}

/// Lockstep shortens the fence's timeout (safety rule 11).
#[test]
fn a_recreated_tap_is_fenced_and_keeps_the_shorter_timeout() {
    in_a_namespace(|| async {
        let world = World::join();
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        let fence = Fence::raise(&tap, Duration::from_secs(3600)).await.unwrap();
        let guest = Guest::behind(tap, Some(fence.clone()), G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.fence_for(TIME);

        ip(&["link", "delete", "px1n0"]);
        guest.repeats_until_written(1).await;
        guest.port.drained().await.unwrap();
        let dropped = fence.dropped();
        assert!(dropped > 0);

        fence.note(1);
        fence.unlock(1).unwrap();
        guest.says(2);
        assert_eq!(world.sees_number().await, 2);
        until("the permission has expired", || {
            guest.says(3);
            fence.dropped() > dropped
        })
        .await;
    });
}

#[test]
fn nothing_of_a_killed_daemons_fence_stays() {
    in_a_namespace(|| async {
        let world = World::join();
        let open = || Tap::open(&tap_name(VmId(1), 0).unwrap(), BRIDGE, MTU);
        let mut sleeper = Sleeper::start(true).await;
        sleeper.emits(1);
        assert_eq!(world.sees_number().await, 1);
        sleeper.sleeps_over_a_frame(TIME * 2).await;
        assert_eq!(sleeper.ask("dropped").await, "1");
        assert!(open().is_err(), "the TAP is there as long as its process");

        drop(sleeper);
        let tap = open().expect("the TAP went with its process");
        tap.send(&frame(WORLD, GUEST, 3, 60)).await.unwrap();
        assert_eq!(world.sees_number().await, 3);
    });
}

/// A second fence stands in for the BPF program of other software. Only the first program sees a frame that both would drop.
#[test]
fn a_fence_moves_back_in_front_of_another_bpf_program() {
    in_a_namespace(|| async {
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        let fence = Fence::raise(&tap, TIME).await.unwrap();
        let other = Fence::raise(&tap, TIME).await.unwrap();
        tap.send(&frame(WORLD, GUEST, 1, 60)).await.unwrap();
        assert_eq!((other.dropped(), fence.dropped()), (1, 0));

        let guest = Guest::behind(tap, Some(fence.clone()), G1).await;
        guest.port.open_gate(G1).await.unwrap();
        until("the fence is first again", || {
            guest.says(2);
            fence.dropped() > 0
        })
        .await;
    });
}

#[test]
fn a_frame_of_many_segments_is_fenced_like_any_other() {
    in_a_namespace(|| async {
        let world = World::join();
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        let fence = Fence::raise(&tap, PATIENCE).await.unwrap();
        let guest = Guest::behind(tap, Some(fence.clone()), G1).await;
        guest.port.open_gate(G1).await.unwrap();

        guest.hands_over(&stream(WORLD, GUEST, &[], 65_000));
        until("its fence has refused it", || fence.dropped() == 1).await;
        guest.port.note(1);
        guest.port.unlock(1).unwrap();
        guest.hands_over(&stream(WORLD, GUEST, &[], 64_000));

        assert_eq!(world.sees().await.len(), 54 + 64_000);
    });
}

#[test]
fn whether_a_host_can_do_it_is_tried_without_a_trace() {
    in_a_namespace(|| async {
        let before = interfaces();
        Fence::preflight().await.expect("this host can");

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
fn an_answer_unlocks_once_and_only_while_it_is_young() {
    in_a_namespace(|| async {
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        let fence = Fence::raise(&tap, TIME).await.unwrap();

        assert!(matches!(fence.unlock(1), Err(Expired)), "nobody asked that");
        fence.note(1);
        fence.note(1);
        tokio::time::sleep(TIME + TIME / 4).await;
        assert!(matches!(fence.unlock(1), Err(Expired)), "that was asked too long ago");

        fence.note(2);
        fence.note(3);
        fence.unlock(2).unwrap();
        assert!(matches!(fence.unlock(2), Err(Expired)), "that answer was used");
        fence.renew().unwrap();
        fence.lock();
        fence.lock();
        assert!(matches!(fence.renew(), Err(Expired)), "what is locked cannot be renewed");
        fence.unlock(3).unwrap();
    });
}

#[test]
fn what_is_kept_lasts_longer_than_its_time_and_what_is_not_ends() {
    in_a_namespace(|| async {
        let world = World::join();
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        let fence = Fence::raise(&tap, TIME).await.unwrap();
        tap.send(&frame(WORLD, GUEST, 1, 60)).await.unwrap(); // locked
        fence.note(1);
        fence.unlock(1).unwrap();
        for _ in 0..8 {
            tokio::time::sleep(TIME / 4).await;
            fence.renew().unwrap();
        }
        tap.send(&frame(WORLD, GUEST, 2, 60)).await.unwrap();
        tokio::time::sleep(TIME + TIME / 4).await;
        tap.send(&frame(WORLD, GUEST, 3, 60)).await.unwrap();
        fence.note(2);
        fence.unlock(2).unwrap();
        tap.send(&frame(WORLD, GUEST, 4, 60)).await.unwrap();

        assert_eq!((world.sees_number().await, world.sees_number().await), (2, 4));
    });
}

#[test]
fn the_fence_and_the_hosts_firewall_do_not_see_each_other() {
    in_a_namespace(|| async {
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        let fence = Fence::raise(&tap, TIME).await.unwrap();
        assert_eq!(nft("list ruleset"), "");

        nft("flush ruleset");

        tap.send(&frame(WORLD, GUEST, 1, 60)).await.unwrap();
        assert_eq!(fence.dropped(), 1);
    });
}
