//! A client for the QEMU guest agent.
//!
//! Requests and replies are JSON lines on a dedicated channel. The guest may have no agent, or one that restarted
//! mid-reply, so each exchange starts with a sync ID that the agent echoes; everything before it is skipped. The guest
//! is untrusted: replies are limited in length and time.

use std::{net::IpAddr, os::fd::OwnedFd, os::unix::net::UnixStream as StdUnixStream, sync::Arc, time::Duration};

use rustix::{
    io::Errno,
    net::{SendFlags, send},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt, net::UnixStream, sync::Mutex, time::timeout};

use crate::{fd_passing, sys};

/// The channel's name, by which the agent finds it.
pub(crate) const CHANNEL: &str = "org.qemu.guest_agent.0";

/// Time within which a running agent answers.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for setting the clock. It also sets the guest's hardware clock, which waits for the next full second.
const SET_TIME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for freezing file systems, which writes out everything that the guest has in memory for them.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum reply length in bytes: enough for thousands of addresses, or of NICs in a guest that runs containers.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Precedes the reply to a sync request.
const SENTINEL: u8 = 0xff;

/// The agent did not carry out the request.
#[derive(Debug, thiserror::Error)]
pub enum GuestAgentError {
    /// No agent answers.
    #[error("the guest agent is not responding")]
    Timeout,
    /// The agent's reason.
    #[error("the guest agent refused: {0}")]
    Refused(String),
    /// The answer does not fit the request.
    #[error("unexpected reply from the guest agent: {0}")]
    BadReply(String),
    /// The channel closed together with the machine.
    #[error("the guest agent's channel is closed")]
    Closed,
}

/// A question to a guest agent in a restore test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestProbe {
    /// Respond.
    Ping,
    /// Start a program.
    Start {
        /// Its path.
        program: String,
        arguments: Vec<String>,
    },
    /// Tell whether it has exited.
    Status {
        /// Its process ID.
        pid: u64,
    },
}

/// The answer to a [`GuestProbe`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestProbeReply {
    /// The ID of the process that was started.
    pub pid: Option<u64>,
    /// The process has ended.
    pub exited: bool,
    /// Its exit code, unless a signal ended it.
    pub exitcode: Option<i64>,
}

/// The daemon's end of a guest's channel.
#[derive(Debug)]
pub struct GuestAgent {
    channel: Mutex<GuestAgentChannel>,
}

#[derive(Debug)]
struct GuestAgentChannel {
    stream: UnixStream,
    /// The beginning of an incomplete line.
    read: Vec<u8>,
    /// ID of the last sync request.
    sync_id: u32,
    /// See [`GuestAgent::with_halt_lock`].
    /// Lock order: the channel, then this. Its holder must not call the agent.
    halt_lock: Arc<Mutex<()>>,
}

impl GuestAgent {
    /// Sends nothing while somebody holds `halt_lock`. QEMU writes a request to the guest's memory also while the guest
    /// is stopped, and that memory would no longer fit a device state that was saved before.
    #[must_use]
    pub fn with_halt_lock(mut self, halt_lock: Arc<Mutex<()>>) -> Self {
        self.channel.get_mut().halt_lock = halt_lock;
        self
    }

    /// Creates a channel, and also returns QEMU's end.
    ///
    /// # Errors
    /// The OS error.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn channel() -> std::io::Result<(Self, OwnedFd)> {
        let (ours, qemu_end) = StdUnixStream::pair()?;
        qemu_end.set_nonblocking(true)?;
        let stream = fd_passing::into_async(ours)?;
        let channel = GuestAgentChannel { stream, read: Vec::new(), sync_id: 0, halt_lock: Arc::default() };
        Ok((Self { channel: Mutex::new(channel) }, qemu_end.into()))
    }

    /// The time of the guest's clock, since 1970.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn time(&self) -> Result<Duration, GuestAgentError> {
        let reply = self.execute("guest-get-time", || json!({}), REPLY_TIMEOUT).await?;
        let nanos = reply.as_u64().ok_or_else(|| GuestAgentError::BadReply(format!("the time is {reply}")))?;
        Ok(Duration::from_nanos(nanos))
    }

    /// Sets the guest's clock once an agent listens, to the time that `now` then returns, since 1970.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn set_time(&self, now: impl FnOnce() -> Duration + Send) -> Result<(), GuestAgentError> {
        let time = move || json!({ "time": u64::try_from(now().as_nanos()).unwrap_or(u64::MAX) });
        self.execute("guest-set-time", time, SET_TIME_TIMEOUT).await.map(drop)
    }

    /// The guest's IP addresses, except loopback and link-local ones.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn addresses(&self) -> Result<Vec<IpAddr>, GuestAgentError> {
        let reply = self.execute("guest-network-get-interfaces", || json!({}), REPLY_TIMEOUT).await?;
        let nics: Vec<GuestNetworkInterface> =
            serde_json::from_value(reply).map_err(|error| GuestAgentError::BadReply(error.to_string()))?;
        Ok(nics.into_iter().flat_map(|nic| nic.addresses).filter_map(GuestReportedIpAddress::routable).collect())
    }

    /// Writes out the guest's file systems and keeps it from writing to them until [`Self::thaw`]. Returns their
    /// number.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn freeze(&self) -> Result<u64, GuestAgentError> {
        let reply = self.execute("guest-fsfreeze-freeze", || json!({}), FREEZE_TIMEOUT).await?;
        reply.as_u64().ok_or_else(|| GuestAgentError::BadReply(format!("it has frozen {reply} file systems")))
    }

    /// Lets the guest write again.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn thaw(&self) -> Result<(), GuestAgentError> {
        self.execute("guest-fsfreeze-thaw", || json!({}), FREEZE_TIMEOUT).await.map(drop)
    }

    /// Asks one question of a restore test.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn probe(&self, probe: &GuestProbe) -> Result<GuestProbeReply, GuestAgentError> {
        let (command, arguments) = match probe {
            GuestProbe::Ping => ("guest-ping", json!({})),
            GuestProbe::Start { program, arguments } => ("guest-exec", json!({ "path": program, "arg": arguments })),
            GuestProbe::Status { pid } => ("guest-exec-status", json!({ "pid": pid })),
        };
        let reply = self.execute(command, || arguments, REPLY_TIMEOUT).await?;
        serde_json::from_value(reply).map_err(|error| GuestAgentError::BadReply(error.to_string()))
    }

    async fn execute(
        &self,
        command: &str,
        arguments: impl FnOnce() -> Value + Send,
        limit: Duration,
    ) -> Result<Value, GuestAgentError> {
        let mut channel = self.channel.lock().await;
        let timed_out = |_| GuestAgentError::Timeout;
        timeout(REPLY_TIMEOUT, channel.sync()).await.map_err(timed_out)??;
        // The arguments are computed only after the sync, so that a time among them is fresh.
        timeout(limit, channel.execute(command, arguments())).await.map_err(timed_out)?
    }
}

impl GuestAgentChannel {
    /// Synchronizes with the agent, skipping all earlier output.
    async fn sync(&mut self) -> Result<(), GuestAgentError> {
        // QEMU reads nothing while no agent has the port open. More sync requests would only fill the socket.
        if !sys::has_unread(&self.stream).map_err(|_| GuestAgentError::Closed)? {
            self.sync_id = self.sync_id.wrapping_add(1);
            let request = json!({ "execute": "guest-sync-delimited", "arguments": { "id": self.sync_id } });
            let line = [&[SENTINEL], request.to_string().as_bytes()].concat();
            self.send_line(&line).await?;
        }
        loop {
            let line = self.read_line().await?;
            let Some(at) = line.iter().rposition(|byte| *byte == SENTINEL) else { continue };
            let Ok(reply) = serde_json::from_slice::<GuestAgentReply>(&line[at + 1..]) else { continue };
            // A reply with another ID belongs to an earlier sync.
            let echoed_id = reply.value.as_ref().and_then(Value::as_u64);
            if echoed_id == Some(self.sync_id.into()) {
                return Ok(());
            }
        }
    }

    async fn execute(&mut self, command: &str, arguments: Value) -> Result<Value, GuestAgentError> {
        let request = json!({ "execute": command, "arguments": arguments });
        self.send_line(request.to_string().as_bytes()).await?;

        let line = self.read_line().await?;
        let reply: GuestAgentReply =
            serde_json::from_slice(&line).map_err(|error| GuestAgentError::BadReply(error.to_string()))?;
        match (reply.value, reply.error) {
            (_, Some(GuestAgentErrorReply { desc })) => Err(GuestAgentError::Refused(desc)),
            (Some(value), None) => Ok(value),
            (None, None) => Err(GuestAgentError::BadReply("neither an answer nor an error".into())),
        }
    }

    async fn send_line(&mut self, request: &[u8]) -> Result<(), GuestAgentError> {
        let line = [request, b"\n"].concat();
        let _not_halted = self.halt_lock.lock().await;
        // The next epoch needs this lock, and the guest controls when the socket has space: never wait for that. The
        // next sync makes the agent discard a partial request.
        match send(&self.stream, &line, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(sent) if sent == line.len() => Ok(()),
            Ok(_) | Err(Errno::AGAIN) => Err(GuestAgentError::Timeout),
            Err(_) => Err(GuestAgentError::Closed),
        }
    }

    async fn read_line(&mut self) -> Result<Vec<u8>, GuestAgentError> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.read[searched..].iter().position(|byte| *byte == b'\n') {
                let rest = self.read.split_off(searched + end + 1);
                return Ok(std::mem::replace(&mut self.read, rest));
            }
            searched = self.read.len();
            if self.read.len() > LINE_BYTES_MAX {
                self.read.clear();
                return Err(GuestAgentError::BadReply(format!("a line of more than {LINE_BYTES_MAX} bytes")));
            }
            let mut bytes = [0; 4096];
            match self.stream.read(&mut bytes).await {
                Ok(0) | Err(_) => return Err(GuestAgentError::Closed),
                Ok(count) => self.read.extend_from_slice(&bytes[..count]),
            }
        }
    }
}

#[derive(Deserialize)]
struct GuestAgentReply {
    #[serde(rename = "return")]
    value: Option<Value>,
    error: Option<GuestAgentErrorReply>,
}

#[derive(Deserialize)]
struct GuestAgentErrorReply {
    desc: String,
}

#[derive(Deserialize)]
struct GuestNetworkInterface {
    #[serde(rename = "ip-addresses", default)]
    addresses: Vec<GuestReportedIpAddress>,
}

#[derive(Deserialize)]
struct GuestReportedIpAddress {
    #[serde(rename = "ip-address")]
    address: String,
}

impl GuestReportedIpAddress {
    /// The address, unless only the guest itself can use it.
    fn routable(self) -> Option<IpAddr> {
        let address: IpAddr = self.address.parse().ok()?;
        let is_local = match address {
            IpAddr::V4(address) => address.is_loopback() || address.is_link_local(),
            IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local(),
        };
        if is_local { None } else { Some(address) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt, time::Instant};

    use super::*;

    /// A fake agent that first sends `before`, then gives this reply to every request after a sync.
    async fn agent(before: &'static [u8], reply: &'static str) -> GuestAgent {
        let (agent, qemu_end) = GuestAgent::channel().unwrap();
        answer_on(qemu_end, before, reply);
        agent
    }

    fn answer_on(qemu_end: OwnedFd, before: &'static [u8], reply: &'static str) {
        let mut guest = UnixStream::from_std(qemu_end.into()).unwrap();
        tokio_util::task::TaskTracker::new().spawn(async move {
            guest.write_all(before).await.unwrap();
            let mut received = Vec::new();
            let mut number = 0;
            while guest.read_buf(&mut received).await.is_ok_and(|count| count > 0) {
                while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = received.drain(..=end).collect();
                    let output = if line[0] == SENTINEL {
                        number += 1;
                        [&[SENTINEL], format!("{{\"return\": {number}}}\n").as_bytes()].concat()
                    } else {
                        format!("{reply}\n").into_bytes()
                    };
                    guest.write_all(&output).await.unwrap();
                }
            }
        });
    }

    #[tokio::test]
    async fn stale_output_before_reply_is_skipped() {
        let agent = agent(b"{\"return\": 7}\n half a li", r#"{"return": 1800000000123456789}"#).await;
        for _ in 0..2 {
            assert_eq!(agent.time().await.unwrap(), Duration::from_nanos(1_800_000_000_123_456_789));
        }
    }

    #[tokio::test]
    async fn loopback_and_link_local_addresses_are_omitted() {
        let reply = r#"{"return": [{"name": "lo", "ip-addresses": [{"ip-address": "127.0.0.1", "prefix": 8}]},
            {"name": "eth1"}, {"name": "eth0", "ip-addresses": [{"ip-address": "10.78.0.10"}, {"ip-address": "fe80::1"}]}]}"#;
        let reply: &'static str = reply.replace('\n', " ").leak();
        assert_eq!(agent(b"", reply).await.addresses().await.unwrap(), ["10.78.0.10".parse::<IpAddr>().unwrap()]);
    }

    #[tokio::test]
    async fn a_guest_may_have_thousands_of_addresses() {
        let one = |at: u32| {
            let address = std::net::Ipv4Addr::from(0x0a00_0001 + at);
            format!(r#"{{"ip-address-type": "ipv4", "ip-address": "{address}", "prefix": 24}}"#)
        };
        let all: Vec<String> = (0..4_000).map(one).collect();
        let reply = format!(r#"{{"return": [{{"name": "eth0", "ip-addresses": [{}]}}]}}"#, all.join(", "));
        assert_eq!(agent(b"", reply.leak()).await.addresses().await.unwrap().len(), 4_000);
    }

    #[tokio::test]
    async fn refusal_differs_from_bad_reply() {
        let refused = agent(b"", r#"{"error": {"class": "GenericError", "desc": "not root"}}"#).await.time().await;
        assert!(matches!(refused, Err(GuestAgentError::Refused(why)) if why == "not root"));
        assert!(matches!(agent(b"", "[]").await.time().await, Err(GuestAgentError::BadReply(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn syncs_do_not_pile_up_before_agent_starts() {
        let (agent, qemu_end) = GuestAgent::channel().unwrap();
        for _ in 0..1_000 {
            assert!(matches!(agent.time().await, Err(GuestAgentError::Timeout)));
        }
        assert!(rustix::io::ioctl_fionread(&qemu_end).unwrap() < 100, "more than one greeting waits");

        tokio::time::resume();
        answer_on(qemu_end, b"", r#"{"return": 7}"#);
        assert_eq!(agent.time().await.unwrap(), Duration::from_nanos(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_socket_does_not_delay_an_epoch() {
        let (agent, _qemus) = GuestAgent::channel().unwrap();
        let mut channel = agent.channel.lock().await;
        while send(&channel.stream, &[0; 64], SendFlags::DONTWAIT).is_ok() {}
        let halt_lock = channel.halt_lock.clone();
        let began = Instant::now();

        let epoch = async { drop(halt_lock.lock().await) };
        let (sent, ()) = tokio::join!(biased; timeout(REPLY_TIMEOUT, channel.send_line(b"{}")), epoch);

        assert!(matches!(sent, Ok(Err(GuestAgentError::Timeout))));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
