//! Asks addresses all the time, on a thread of its own, and has [`Silences`] judge their answers.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    process::Stdio,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
    runtime,
    task::JoinSet,
    time,
};

use crate::{
    figures::whole_ms,
    file::{Address, Url},
    interrupt::Interrupt,
    silence::{ASK_EVERY_MS, Silences},
};

/// Longest wait for an answer. The next questions do not wait for it.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Questions to an address that does not answer, before a run begins.
const TRIES: u32 = 3;
/// Length of the answer's beginning that has its status: `HTTP/1.1 200`.
const STATUS_BYTES: usize = 12;

/// Asks until it is dropped.
#[derive(Debug)]
pub struct Asker {
    silences: Arc<Mutex<Silences>>,
    began: Instant,
    stop: Interrupt,
}

impl Asker {
    /// Asks these addresses from now on, by their numbers from 0; one of them may be the reference. The run began at `began`.
    ///
    /// # Errors
    /// The thread's timers cannot be had.
    pub fn start(addresses: Vec<Address>, reference: Option<usize>, began: Instant) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let silences = Silences::new(addresses.len(), reference, ms_since(began));
        let asker = Self { silences: Arc::new(Mutex::new(silences)), began, stop: Interrupt::default() };
        let (silences, stop) = (Arc::clone(&asker.silences), asker.stop.clone());
        thread::spawn(move || runtime.block_on(ask_all(&addresses, &silences, began, &stop)));
        Ok(asker)
    }

    /// Looks at the answers so far. `look` gets the time, too, in milliseconds since the beginning of the run.
    pub fn look<T>(&self, look: impl FnOnce(&mut Silences, u64) -> T) -> T {
        look(&mut lock(&self.silences), ms_since(self.began))
    }
}

impl Drop for Asker {
    fn drop(&mut self) {
        self.stop.set();
    }
}

fn lock(silences: &Mutex<Silences>) -> MutexGuard<'_, Silences> {
    silences.lock().unwrap_or_else(PoisonError::into_inner)
}

fn ms_since(began: Instant) -> u64 {
    whole_ms(began.elapsed())
}

async fn ask_all(addresses: &[Address], silences: &Mutex<Silences>, began: Instant, stop: &Interrupt) {
    let (mut asked, mut ticks) = (JoinSet::new(), time::interval(Duration::from_millis(ASK_EVERY_MS)));
    ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    while !stop.is_set() {
        tokio::select! {
            _ = ticks.tick() => {
                lock(silences).asked(ms_since(began));
                for (number, address) in addresses.iter().cloned().enumerate() {
                    asked.spawn(async move { ask(&address).await.is_ok().then_some(number) });
                }
            }
            // Without an answer there is nothing to note.
            Some(answer) = asked.join_next() => {
                if let Ok(Some(number)) = answer {
                    lock(silences).answered(number, ms_since(began));
                }
            }
        }
    }
}

/// An address did not answer.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ProbeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no answer within a second")]
    Timeout,
    #[error("it answered {0:?}")]
    Status(String),
    #[error("cannot start `ping`: {0}")]
    SpawnPing(#[source] io::Error),
    #[error("no reply")]
    NoReply,
}

/// Asks each address until it answers, [`TRIES`] times at most.
///
/// # Errors
/// The number of the first that does not, from 0, with the reason.
pub fn each_answers(addresses: &[Address]) -> Result<(), (usize, ProbeError)> {
    let runtime =
        runtime::Builder::new_current_thread().enable_all().build().map_err(|error| (0, ProbeError::Io(error)))?;
    for (number, address) in addresses.iter().enumerate() {
        let mut tries = 0;
        while let Err(error) = runtime.block_on(ask(address)) {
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
pub fn is_anybody_at(address: SocketAddr) -> bool {
    let Ok(runtime) = runtime::Builder::new_current_thread().enable_all().build() else { return false };
    runtime.block_on(async {
        let listens = match time::timeout(ANSWER_MAX, TcpStream::connect(address)).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            Err(_) => false,
        };
        listens || ask(&Address::Ping(address.ip())).await.is_ok()
    })
}

/// Asks an address once.
///
/// # Errors
/// The reason why that is no answer.
pub async fn ask(address: &Address) -> Result<(), ProbeError> {
    let answer = async {
        match address {
            Address::Http(url) => http(url).await,
            Address::Tcp(at) => TcpStream::connect(at).await.map(drop).map_err(ProbeError::Io),
            Address::Ping(host) => ping(*host).await,
        }
    };
    time::timeout(ANSWER_MAX, answer).await.unwrap_or(Err(ProbeError::Timeout))
}

/// A redirect is an answer: it is not followed, as it may lead anywhere.
async fn http(url: &Url) -> Result<(), ProbeError> {
    let mut stream = TcpStream::connect(url.at).await?;
    let (path, host) = (&url.path, url.host());
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: pollux\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; STATUS_BYTES];
    stream.read_exact(&mut status).await?;
    if status.starts_with(b"HTTP/1.") && matches!(status[9], b'2' | b'3') {
        return Ok(());
    }
    Err(ProbeError::Status(String::from_utf8_lossy(&status).into_owned()))
}

/// The system's own `ping` may send echo requests whoever calls it.
async fn ping(host: IpAddr) -> Result<(), ProbeError> {
    let mut ping = Command::new("ping");
    ping.args(["-n", "-q", "-c", "1", "-W", "1"]).arg(host.to_string());
    // In a group of its own: Ctrl-C is not for it.
    ping.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).kill_on_drop(true);
    let ended = ping.status().await.map_err(ProbeError::SpawnPing)?;
    if ended.success() { Ok(()) } else { Err(ProbeError::NoReply) }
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
                // One that has gone is no matter.
                let _ = client.read(&mut [0; 512]);
                let _ = client.write_all(answer.as_bytes());
            }
        });
        address
    }

    fn http(answer: &'static str) -> Address {
        Address::Http(Url { at: server(answer), path: "/health".to_owned() })
    }

    #[tokio::test]
    async fn only_a_server_that_is_well_answers() {
        assert!(ask(&http("HTTP/1.1 200 OK\r\n\r\n")).await.is_ok());
        assert!(ask(&http("HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\n\r\n")).await.is_ok(), "it is not followed");
        let ill = ask(&http("HTTP/1.1 503 Service Unavailable\r\n\r\n")).await.unwrap_err();
        assert!(ill.to_string().contains("HTTP/1.1 503"), "{ill}");
        assert!(ask(&http("")).await.is_err());
        assert!(ask(&Address::Tcp(server(""))).await.is_ok());
    }

    #[test]
    fn a_host_is_there_whether_or_not_it_listens() {
        assert!(is_anybody_at(server("")));
        let deaf = tokio::net::TcpSocket::new_v4().expect("a socket");
        deaf.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        assert!(is_anybody_at(deaf.local_addr().expect("an address")), "it refuses");
    }

    #[test]
    fn a_server_that_ends_falls_silent() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addresses = vec![Address::Tcp(listener.local_addr().expect("an address")), Address::Tcp(server(""))];
        let asker = Asker::start(addresses, Some(1), Instant::now()).expect("a thread");
        let silent_ms = || asker.look(|silences, now_ms| silences.silent_ms(0, now_ms));
        thread::sleep(Duration::from_secs(1));
        assert!(silent_ms() < 500);
        drop(listener);
        let began = Instant::now();
        while silent_ms() < 500 {
            assert!(began.elapsed() < Duration::from_secs(20), "nobody noticed");
            thread::sleep(Duration::from_millis(50));
        }
    }
}
