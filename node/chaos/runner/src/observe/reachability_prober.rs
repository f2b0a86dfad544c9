//! Probes addresses continuously on a background thread and feeds the results to [`OutageTracker`].

use std::{
    io,
    net::{IpAddr, SocketAddr},
    process::Stdio,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pollux_state::whole_ms;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
    runtime,
    task::JoinSet,
    time,
};

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    observe::outage_tracker::{OutageTracker, PROBE_INTERVAL_MS},
    scenario::scenario_file::{ProbeAddress, ProbeUrl},
};

/// Timeout of one probe. Later probes do not wait for it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts per address in the reachability check before a run.
const TRIES: u32 = 3;
/// Length of the response prefix that contains the status: `HTTP/1.1 200`.
const STATUS_BYTES: usize = 12;

/// Probes until dropped.
#[derive(Debug)]
pub struct GuestReachabilityProber {
    tracker: Arc<Mutex<OutageTracker>>,
    started: Instant,
    stop: ChaosRunCancellationFlag,
}

impl GuestReachabilityProber {
    /// Starts probing `addresses`, indexed from 0; one may be the reference. `started` is the start of the run.
    ///
    /// # Errors
    /// The runtime cannot be created.
    pub fn start(addresses: Vec<ProbeAddress>, reference: Option<usize>, started: Instant) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let tracker = OutageTracker::new(addresses.len(), reference, ms_since(started));
        let prober =
            Self { tracker: Arc::new(Mutex::new(tracker)), started, stop: ChaosRunCancellationFlag::default() };
        let tracker = Arc::clone(&prober.tracker);
        let stop = prober.stop.clone();
        thread::spawn(move || runtime.block_on(probe_loop(&addresses, &tracker, started, &stop)));
        Ok(prober)
    }

    /// Calls the closure with the results so far and the milliseconds since the start of the run.
    pub fn with_tracker<T>(&self, inspect: impl FnOnce(&mut OutageTracker, u64) -> T) -> T {
        inspect(&mut self.tracker.lock(), ms_since(self.started))
    }
}

impl Drop for GuestReachabilityProber {
    fn drop(&mut self) {
        self.stop.set();
    }
}

fn ms_since(started: Instant) -> u64 {
    whole_ms(started.elapsed())
}

async fn probe_loop(
    addresses: &[ProbeAddress],
    tracker: &Mutex<OutageTracker>,
    started: Instant,
    stop: &ChaosRunCancellationFlag,
) {
    let mut probes = JoinSet::new();
    let mut ticks = time::interval(Duration::from_millis(PROBE_INTERVAL_MS));
    ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    while !stop.is_set() {
        tokio::select! {
            _ = ticks.tick() => {
                tracker.lock().record_probe(ms_since(started));
                for (number, address) in addresses.iter().cloned().enumerate() {
                    probes.spawn(async move { probe(&address).await.is_ok().then_some(number) });
                }
            }
            // Without an answer there is nothing to note.
            Some(answer) = probes.join_next() => {
                if let Ok(Some(number)) = answer {
                    tracker.lock().record_response(number, ms_since(started));
                }
            }
        }
    }
}

/// An address did not answer.
#[derive(Debug, thiserror::Error)]
pub enum ReachabilityProbeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no response within a second")]
    Timeout,
    #[error("it responded with {0:?}")]
    Status(String),
    #[error("cannot start `ping`: {0}")]
    SpawnPing(#[source] io::Error),
    #[error("no reply")]
    NoReply,
}

/// Probes each address until it responds, at most [`TRIES`] times.
///
/// # Errors
/// The index of the first unreachable address, and the reason.
pub fn check_reachable(addresses: &[ProbeAddress]) -> Result<(), (usize, ReachabilityProbeError)> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(|error| (0, error.into()))?;
    for (number, address) in addresses.iter().enumerate() {
        let mut tries = 0;
        while let Err(error) = runtime.block_on(probe(address)) {
            tries += 1;
            if tries == TRIES {
                return Err((number, error));
            }
        }
    }
    Ok(())
}

/// True if a host has this address, whether or not it listens on the port.
#[must_use]
pub fn is_address_in_use(address: SocketAddr) -> bool {
    let Ok(runtime) = runtime::Builder::new_current_thread().enable_all().build() else { return false };
    runtime.block_on(async {
        let listens = match time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            Err(_) => false,
        };
        listens || probe(&ProbeAddress::Ping(address.ip())).await.is_ok()
    })
}

/// Probes an address once.
///
/// # Errors
/// There was no valid response.
pub async fn probe(address: &ProbeAddress) -> Result<(), ReachabilityProbeError> {
    let answer = async {
        match address {
            ProbeAddress::Http(url) => http(url).await,
            ProbeAddress::Tcp(at) => TcpStream::connect(at).await.map(drop).map_err(ReachabilityProbeError::Io),
            ProbeAddress::Ping(host) => ping(*host).await,
        }
    };
    time::timeout(PROBE_TIMEOUT, answer).await.unwrap_or(Err(ReachabilityProbeError::Timeout))
}

/// A redirect counts as success. It is not followed, as it may lead anywhere.
async fn http(url: &ProbeUrl) -> Result<(), ReachabilityProbeError> {
    let mut stream = TcpStream::connect(url.at).await?;
    let path = &url.path;
    let host = url.host();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: pollux\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; STATUS_BYTES];
    stream.read_exact(&mut status).await?;
    if status.starts_with(b"HTTP/1.") && matches!(status[9], b'2' | b'3') {
        return Ok(());
    }
    Err(ReachabilityProbeError::Status(String::from_utf8_lossy(&status).into_owned()))
}

/// Uses the system's `ping`, which works for any user.
async fn ping(host: IpAddr) -> Result<(), ReachabilityProbeError> {
    let mut ping = Command::new("ping");
    ping.args(["-n", "-q", "-c", "1", "-W", "1"]).arg(host.to_string());
    // A separate process group shields it from Ctrl-C.
    ping.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).kill_on_drop(true);
    let ended = ping.status().await.map_err(ReachabilityProbeError::SpawnPing)?;
    if ended.success() { Ok(()) } else { Err(ReachabilityProbeError::NoReply) }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        net::TcpListener,
    };

    use super::*;

    /// A server that gives each client this answer, for as long as the test runs.
    fn server(answer: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        thread::spawn(move || {
            for mut client in listener.incoming().map_while(Result::ok) {
                // The client may have disconnected.
                let _ = client.read(&mut [0; 512]);
                let _ = client.write_all(answer.as_bytes());
            }
        });
        address
    }

    fn http(answer: &'static str) -> ProbeAddress {
        ProbeAddress::Http(ProbeUrl { at: server(answer), path: "/health".to_owned() })
    }

    #[tokio::test]
    async fn only_healthy_server_passes_probe() {
        assert!(probe(&http("HTTP/1.1 200 OK\r\n\r\n")).await.is_ok());
        assert!(probe(&http("HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\n\r\n")).await.is_ok(), "it is not followed");
        let ill = probe(&http("HTTP/1.1 503 Service Unavailable\r\n\r\n")).await.unwrap_err();
        assert!(ill.to_string().contains("HTTP/1.1 503"), "{ill}");
        assert!(probe(&http("")).await.is_err());
        assert!(probe(&ProbeAddress::Tcp(server(""))).await.is_ok());
    }

    #[test]
    fn closed_port_counts_as_address_in_use() {
        assert!(is_address_in_use(server("")));
        let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
        closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        assert!(is_address_in_use(closed.local_addr().expect("an address")), "it refuses");
    }

    #[test]
    fn stopped_server_is_detected_as_outage() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addresses =
            vec![ProbeAddress::Tcp(listener.local_addr().expect("an address")), ProbeAddress::Tcp(server(""))];
        let prober = GuestReachabilityProber::start(addresses, Some(1), Instant::now()).expect("a thread");
        let silent_ms = || prober.with_tracker(|tracker, now_ms| tracker.outage_ms(0, now_ms));
        thread::sleep(Duration::from_secs(1));
        assert!(silent_ms() < 500);
        drop(listener);
        let started = Instant::now();
        while silent_ms() < 500 {
            assert!(started.elapsed() < Duration::from_secs(20), "the outage was not detected");
            thread::sleep(Duration::from_millis(50));
        }
    }
}
