//! A client of the test guest, in the lab's client namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pollux_lab::LabNamespaceHost;
use pollux_probe::guest_connection::{GuestHelloReply, GuestProbeConnection, GuestShellOutput, TCP_PORT};

use crate::{TestCluster, wait_for};

/// A boot takes about 10 s without KVM on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than any downtime, and shorter than the test timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);

/// Timeout for the reply of a guest that is about to go down.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a shell command in the small guest.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// The guest of one VM, as clients see it.
#[derive(Clone, Debug)]
pub struct TestGuestClient {
    lan: LabNamespaceHost,
    address: SocketAddr,
}

impl TestGuestClient {
    /// Creates a client for the guest at `address`.
    ///
    /// # Panics
    /// If the client namespace does not exist.
    #[track_caller]
    #[must_use]
    pub fn at(cluster: &TestCluster, address: Ipv4Addr) -> Self {
        Self { lan: cluster.host("lan"), address: (address, TCP_PORT).into() }
    }

    /// Waits until the guest responds, and returns its boot ID.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn boot_id(&self) -> String {
        self.hello().boot
    }

    /// Waits until the guest responds with another boot ID than `boot`, and returns that.
    #[track_caller]
    pub fn wait_reboot(&self, boot: &str, limit: Duration) -> String {
        wait_for("the guest to reboot", limit, || Some(self.boot_id()).filter(|now| now != boot).ok_or(boot.to_owned()))
    }

    /// Waits until the guest responds, and returns its greeting.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn hello(&self) -> GuestHelloReply {
        self.hello_within(BOOT_TIMEOUT)
    }

    /// Like [`hello`](Self::hello), for a guest whose boot takes longer.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn hello_within(&self, limit: Duration) -> GuestHelloReply {
        let hello = self.in_namespace(|| GuestProbeConnection::wait(self.address, limit));
        hello.unwrap_or_else(|error| panic!("no guest answers at {}: {error}", self.address))
    }

    /// True if the guest does not respond right now.
    ///
    /// # Panics
    /// If the client namespace is gone.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        self.in_namespace(|| GuestProbeConnection::wait(self.address, Duration::ZERO)).is_err()
    }

    /// One request on a connection of its own, and its answer. Waits for a guest that does not answer yet.
    ///
    /// # Panics
    /// If the guest refuses it or does not answer.
    #[track_caller]
    pub fn request(&self, request: &str) -> String {
        let reply = self.reply_to(request);
        assert!(!reply.starts_with("ERR"), "{} refused {request}: {reply}", self.address);
        reply
    }

    /// The same, but returns a refusal too.
    ///
    /// # Panics
    /// If the guest does not answer.
    #[track_caller]
    pub fn reply_to(&self, request: &str) -> String {
        let reply = self.in_namespace(|| {
            GuestProbeConnection::wait(self.address, REPLY_TIMEOUT)?;
            GuestProbeConnection::connect(self.address, REPLY_TIMEOUT)?.request(request)
        });
        reply.unwrap_or_else(|error| panic!("{} did not answer {request}: {error}", self.address))
    }

    /// Runs a shell command in the guest as root, for at most `limit`.
    ///
    /// # Panics
    /// If the guest returns no result.
    #[track_caller]
    pub fn run(&self, command: &str, limit: Duration) -> GuestShellOutput {
        let ran = self.in_namespace(|| {
            GuestProbeConnection::wait(self.address, REPLY_TIMEOUT)?;
            GuestProbeConnection::connect(self.address, limit)?.run(command)
        });
        ran.unwrap_or_else(|error| panic!("{} returned no result for {command}: {error}", self.address))
    }

    /// Runs a quick shell command in the guest, and returns its trimmed output.
    ///
    /// # Panics
    /// If it fails.
    #[track_caller]
    pub fn shell(&self, command: &str) -> String {
        let ran = self.run(command, COMMAND_TIMEOUT);
        assert_eq!(ran.code, 0, "{command}: {}", ran.output);
        ran.output.trim().to_owned()
    }

    /// Sends a request that takes the guest down, so no reply is required.
    ///
    /// # Panics
    /// If the guest is unreachable.
    #[track_caller]
    pub fn send(&self, request: &str) {
        let sent = self.in_namespace(|| {
            GuestProbeConnection::wait(self.address, REPLY_TIMEOUT)?;
            let mut guest = GuestProbeConnection::connect(self.address, LAST_REPLY_TIMEOUT)?;
            // Its answer may be cut off with it.
            let _ = guest.request(request);
            Ok(())
        });
        sent.unwrap_or_else(|error| panic!("{} did not receive {request}: {error}", self.address));
    }

    /// Has the guest verify its entire memory buffer.
    ///
    /// # Panics
    /// If it is corrupt.
    #[track_caller]
    pub fn check_memory(&self) {
        let reply = self.request("CHECK");
        assert!(reply.starts_with("OK "), "the guest's memory is not what it wrote: {reply}");
    }

    /// The lag of the guest's clock behind this host's, in milliseconds; negative: it is ahead.
    ///
    /// # Panics
    /// If the guest does not tell its time.
    #[must_use]
    pub fn clock_lag_ms(&self) -> i64 {
        let reply = self.request("TIME");
        let guest_time: i64 = reply.strip_prefix("OK ").and_then(|time| time.parse().ok()).expect("a time");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis();
        i64::try_from(now).expect("it fits in i64") - guest_time
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn in_namespace<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        self.lan.in_netns(work).expect("the client namespace exists")
    }
}
