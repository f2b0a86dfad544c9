//! QEMU's guest agent: a program inside the guest that answers questions about it, where one is installed.
//!
//! Requests and answers are lines of JSON on a channel of their own. The guest may have no agent, or one that was
//! restarted in the middle of an answer. So each conversation begins with a number that the agent returns; everything
//! before that is skipped. The guest is not trusted: the length of an answer and the time for it are limited.

use std::{net::IpAddr, os::fd::OwnedFd, os::unix::net::UnixStream as StdUnixStream, sync::Arc, time::Duration};

use rustix::{
    io::Errno,
    net::{SendFlags, send},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt, net::UnixStream, sync::Mutex, time::timeout};

use crate::sys;

/// The channel's name, by which the agent finds it.
pub(crate) const CHANNEL: &str = "org.qemu.guest_agent.0";

/// Time within which a running agent answers.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Time for setting the clock. It also sets the guest's hardware clock, which waits for the next full second.
const SET_TIME_MAX: Duration = Duration::from_secs(5);
/// Time for freezing file systems, which writes out everything that the guest has in memory for them.
const FREEZE_MAX: Duration = Duration::from_secs(3);
/// Longest answer, in bytes: thousands of addresses, or of network cards in a guest that runs containers.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Precedes the answer to the first request of a conversation.
const SENTINEL: u8 = 0xff;

/// The agent did not carry out the request.
#[derive(Debug, thiserror::Error)]
pub enum GuestAgentError {
    /// No agent answers.
    #[error("no guest agent answers")]
    Silent,
    /// The agent's reason.
    #[error("the guest agent refuses: {0}")]
    Refused(String),
    /// The answer does not fit the request.
    #[error("unexpected answer of the guest agent: {0}")]
    Odd(String),
    /// The channel closed together with the machine.
    #[error("the guest agent's channel is gone")]
    Gone,
}

/// The daemon's end of a guest's channel.
#[derive(Debug)]
pub struct GuestAgent {
    channel: Mutex<Channel>,
}

#[derive(Debug)]
struct Channel {
    stream: UnixStream,
    /// The beginning of an incomplete line.
    read: Vec<u8>,
    /// Number of the last conversation.
    number: u32,
    /// See [`GuestAgent::between_halts`].
    /// Lock order: the channel, then this. Its holder must not call the agent.
    halting: Arc<Mutex<()>>,
}

impl GuestAgent {
    /// Sends nothing while somebody holds `halting`. QEMU writes a request to the guest's memory also while the guest is stopped, and that
    /// memory would no longer fit a device state that was saved before.
    #[must_use]
    pub fn between_halts(mut self, halting: Arc<Mutex<()>>) -> Self {
        self.channel.get_mut().halting = halting;
        self
    }

    /// Makes a new channel, and returns QEMU's end of it too.
    ///
    /// # Errors
    /// The kernel's answer.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn channel() -> std::io::Result<(Self, OwnedFd)> {
        let (ours, qemus) = StdUnixStream::pair()?;
        ours.set_nonblocking(true)?;
        qemus.set_nonblocking(true)?;
        let channel =
            Channel { stream: UnixStream::from_std(ours)?, read: Vec::new(), number: 0, halting: Arc::default() };
        Ok((Self { channel: Mutex::new(channel) }, qemus.into()))
    }

    /// The time of the guest's clock, since 1970.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn time(&self) -> Result<Duration, GuestAgentError> {
        let told = self.ask("guest-get-time", || json!({}), ANSWER_MAX).await?;
        told.as_u64().map(Duration::from_nanos).ok_or_else(|| GuestAgentError::Odd(format!("the time is {told}")))
    }

    /// Sets the guest's clock once an agent listens, to the time that `now` then returns, since 1970.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn set_time(&self, now: impl FnOnce() -> Duration + Send) -> Result<(), GuestAgentError> {
        let time = move || json!({ "time": u64::try_from(now().as_nanos()).unwrap_or(u64::MAX) });
        self.ask("guest-set-time", time, SET_TIME_MAX).await.map(drop)
    }

    /// The addresses of the guest's network cards, without those that only the guest itself can use.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn addresses(&self) -> Result<Vec<IpAddr>, GuestAgentError> {
        let told = self.ask("guest-network-get-interfaces", || json!({}), ANSWER_MAX).await?;
        let cards: Vec<Card> = serde_json::from_value(told).map_err(|error| GuestAgentError::Odd(error.to_string()))?;
        Ok(cards.into_iter().flat_map(|card| card.addresses).filter_map(Address::outside).collect())
    }

    /// Writes out the guest's file systems and keeps it from writing to them until [`Self::thaw`]. Returns their number.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn freeze(&self) -> Result<u64, GuestAgentError> {
        let told = self.ask("guest-fsfreeze-freeze", || json!({}), FREEZE_MAX).await?;
        told.as_u64().ok_or_else(|| GuestAgentError::Odd(format!("it has frozen {told} file systems")))
    }

    /// Lets the guest write again.
    ///
    /// # Errors
    /// See [`GuestAgentError`].
    pub async fn thaw(&self) -> Result<(), GuestAgentError> {
        self.ask("guest-fsfreeze-thaw", || json!({}), FREEZE_MAX).await.map(drop)
    }

    async fn ask(
        &self,
        what: &str,
        arguments: impl FnOnce() -> Value + Send,
        patience: Duration,
    ) -> Result<Value, GuestAgentError> {
        let mut channel = self.channel.lock().await;
        let silent = |_| GuestAgentError::Silent;
        timeout(ANSWER_MAX, channel.greet()).await.map_err(silent)??;
        timeout(patience, channel.ask(what, arguments())).await.map_err(silent)?
    }
}

impl Channel {
    /// Begins a conversation, and skips everything that was sent before.
    async fn greet(&mut self) -> Result<(), GuestAgentError> {
        // QEMU reads nothing while no agent has the port open. Further greetings would only fill the socket.
        if !sys::unread(&self.stream).map_err(|_| GuestAgentError::Gone)? {
            self.number = self.number.wrapping_add(1);
            let request = json!({ "execute": "guest-sync-delimited", "arguments": { "id": self.number } });
            self.say(&[&[SENTINEL], request.to_string().as_bytes()].concat()).await?;
        }
        loop {
            let line = self.line().await?;
            let Some(at) = line.iter().rposition(|byte| *byte == SENTINEL) else { continue };
            let answer: Result<Answer, _> = serde_json::from_slice(&line[at + 1..]);
            if answer.is_ok_and(|answer| answer.value.as_ref().and_then(Value::as_u64) == Some(self.number.into())) {
                return Ok(());
            }
        }
    }

    async fn ask(&mut self, what: &str, arguments: Value) -> Result<Value, GuestAgentError> {
        self.say(json!({ "execute": what, "arguments": arguments }).to_string().as_bytes()).await?;
        let line = self.line().await?;
        let answer: Answer = serde_json::from_slice(&line).map_err(|error| GuestAgentError::Odd(error.to_string()))?;
        match (answer.value, answer.error) {
            (_, Some(Refusal { desc })) => Err(GuestAgentError::Refused(desc)),
            (Some(value), None) => Ok(value),
            (None, None) => Err(GuestAgentError::Odd("neither an answer nor an error".into())),
        }
    }

    async fn say(&mut self, request: &[u8]) -> Result<(), GuestAgentError> {
        let line = [request, b"\n"].concat();
        let _runs = self.halting.lock().await;
        // The next epoch needs this lock, and the guest decides when the socket has room: never wait for that. The next
        // greeting makes the agent discard a partial request.
        match send(&self.stream, &line, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(sent) if sent == line.len() => Ok(()),
            Ok(_) | Err(Errno::AGAIN) => Err(GuestAgentError::Silent),
            Err(_) => Err(GuestAgentError::Gone),
        }
    }

    async fn line(&mut self) -> Result<Vec<u8>, GuestAgentError> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.read[searched..].iter().position(|byte| *byte == b'\n') {
                let rest = self.read.split_off(searched + end + 1);
                return Ok(std::mem::replace(&mut self.read, rest));
            }
            searched = self.read.len();
            if self.read.len() > LINE_BYTES_MAX {
                self.read.clear();
                return Err(GuestAgentError::Odd(format!("a line of more than {LINE_BYTES_MAX} bytes")));
            }
            let mut bytes = [0; 4096];
            match self.stream.read(&mut bytes).await {
                Ok(0) | Err(_) => return Err(GuestAgentError::Gone),
                Ok(count) => self.read.extend_from_slice(&bytes[..count]),
            }
        }
    }
}

#[derive(Deserialize)]
struct Answer {
    #[serde(rename = "return")]
    value: Option<Value>,
    error: Option<Refusal>,
}

#[derive(Deserialize)]
struct Refusal {
    desc: String,
}

#[derive(Deserialize)]
struct Card {
    #[serde(rename = "ip-addresses", default)]
    addresses: Vec<Address>,
}

#[derive(Deserialize)]
struct Address {
    #[serde(rename = "ip-address")]
    address: String,
}

impl Address {
    /// The address, unless only the guest itself can use it.
    fn outside(self) -> Option<IpAddr> {
        let address: IpAddr = self.address.parse().ok()?;
        let own = match address {
            IpAddr::V4(address) => address.is_loopback() || address.is_link_local(),
            IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local(),
        };
        (!own).then_some(address)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt, time::Instant};

    use super::*;

    /// An agent that answers so to each request after the greeting, behind whatever `before` is.
    async fn agent(before: &'static [u8], answer: &'static str) -> GuestAgent {
        let (agent, qemus) = GuestAgent::channel().unwrap();
        answer_on(qemus, before, answer);
        agent
    }

    fn answer_on(qemus: OwnedFd, before: &'static [u8], answer: &'static str) {
        let mut guest = UnixStream::from_std(qemus.into()).unwrap();
        tokio_util::task::TaskTracker::new().spawn(async move {
            guest.write_all(before).await.unwrap();
            let mut heard = Vec::new();
            let mut number = 0;
            while guest.read_buf(&mut heard).await.is_ok_and(|count| count > 0) {
                while let Some(end) = heard.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = heard.drain(..=end).collect();
                    let said = if line[0] == SENTINEL {
                        number += 1;
                        [&[SENTINEL], format!("{{\"return\": {number}}}\n").as_bytes()].concat()
                    } else {
                        format!("{answer}\n").into_bytes()
                    };
                    guest.write_all(&said).await.unwrap();
                }
            }
        });
    }

    #[tokio::test]
    async fn the_time_is_told_behind_whatever_was_said_before() {
        let agent = agent(b"{\"return\": 7}\n half a li", r#"{"return": 1800000000123456789}"#).await;
        for _ in 0..2 {
            assert_eq!(agent.time().await.unwrap(), Duration::from_nanos(1_800_000_000_123_456_789));
        }
    }

    #[tokio::test]
    async fn addresses_are_those_that_others_can_use() {
        let told = r#"{"return": [{"name": "lo", "ip-addresses": [{"ip-address": "127.0.0.1", "prefix": 8}]},
            {"name": "eth1"}, {"name": "eth0", "ip-addresses": [{"ip-address": "10.78.0.10"}, {"ip-address": "fe80::1"}]}]}"#;
        let told: &'static str = told.replace('\n', " ").leak();
        assert_eq!(agent(b"", told).await.addresses().await.unwrap(), ["10.78.0.10".parse::<IpAddr>().unwrap()]);
    }

    #[tokio::test]
    async fn a_guest_may_have_thousands_of_addresses() {
        let one = |at: u32| {
            let address = std::net::Ipv4Addr::from(0x0a00_0001 + at);
            format!(r#"{{"ip-address-type": "ipv4", "ip-address": "{address}", "prefix": 24}}"#)
        };
        let all: Vec<String> = (0..4_000).map(one).collect();
        let told = format!(r#"{{"return": [{{"name": "eth0", "ip-addresses": [{}]}}]}}"#, all.join(", "));
        assert_eq!(agent(b"", told.leak()).await.addresses().await.unwrap().len(), 4_000);
    }

    #[tokio::test]
    async fn a_refusal_and_nonsense_are_told_apart() {
        let refused = agent(b"", r#"{"error": {"class": "GenericError", "desc": "not root"}}"#).await.time().await;
        assert!(matches!(refused, Err(GuestAgentError::Refused(why)) if why == "not root"));
        assert!(matches!(agent(b"", "[]").await.time().await, Err(GuestAgentError::Odd(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn greetings_do_not_pile_up_and_an_agent_that_starts_late_is_found() {
        let (agent, qemus) = GuestAgent::channel().unwrap();
        for _ in 0..1_000 {
            assert!(matches!(agent.time().await, Err(GuestAgentError::Silent)));
        }
        assert!(rustix::io::ioctl_fionread(&qemus).unwrap() < 100, "more than one greeting waits");

        tokio::time::resume();
        answer_on(qemus, b"", r#"{"return": 7}"#);
        assert_eq!(agent.time().await.unwrap(), Duration::from_nanos(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_socket_does_not_delay_an_epoch() {
        let (agent, _qemus) = GuestAgent::channel().unwrap();
        let mut channel = agent.channel.lock().await;
        while send(&channel.stream, &[0; 64], SendFlags::DONTWAIT).is_ok() {}
        let (halting, began) = (channel.halting.clone(), Instant::now());

        let epoch = async { drop(halting.lock().await) };
        let (sent, ()) = tokio::join!(biased; timeout(ANSWER_MAX, channel.say(b"{}")), epoch);

        assert!(matches!(sent, Ok(Err(GuestAgentError::Silent))));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
