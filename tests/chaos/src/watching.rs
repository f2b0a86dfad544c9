//! The clients outside, for one guest: they measure silence, and hold the guest to its answers and its flushed blocks.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use pollux_lab::Host;
use pollux_probe::{
    blackout::{Blackout, BlackoutReport},
    guest::{Guest, Hello, TCP_PORT, UDP_PORT},
    instrument::Instrument as _,
    ledger::{Ledger, LedgerOptions, LedgerReport},
    registers::{Registers, RegistersOptions, RegistersReport},
};

use crate::{
    heard::{Heard, Listener, now_ms},
    interrupt::Interrupt,
    workload::{Findings, Workload},
};

/// Longest wait for a guest to boot and answer. Without hardware virtualisation, on busy processors, that alone takes a minute.
pub const BOOT: Duration = Duration::from_secs(300);
/// Time between two datagrams: silence is known that exactly.
pub const PROBE_EVERY: Duration = Duration::from_millis(50);
/// Connections of the ledger, and requests a second on each.
const CONNECTIONS: usize = 2;
const REQUESTS: u32 = 10;
/// Longest wait for an answer before a connection counts as lost: a guest may stand still for a minute, and a kernel doubles the time between
/// two attempts.
const PATIENCE: Duration = Duration::from_secs(300);
/// Clients that write and read the same values at once, requests a second of each, and their longest wait for an answer.
const CLIENTS: usize = 3;
const CLIENT_REQUESTS: u32 = 3;
const CLIENT_PATIENCE: Duration = Duration::from_secs(10);
/// Longest wait for each answer of an examination.
const ANSWER: Duration = Duration::from_secs(60);
/// Longest time for one look whether a guest answers.
const LOOK: Duration = Duration::from_secs(2);

/// Time for which a guest writes as fast as it can when a fault is about to hit it.
const HURRY: Duration = Duration::from_millis(800);

/// The instruments of one guest, running.
#[derive(Debug)]
pub struct Watcher {
    lan: Host,
    address: Ipv4Addr,
    /// Its Ethernet address.
    mac: String,
    /// The guest's name for the disk that it works on.
    disk: &'static str,
    workload: Workload,
    /// `None` only while this is dropped.
    ledger: Option<Ledger>,
    /// Likewise.
    registers: Option<Registers>,
    silence: Blackout,
    /// The time at which measuring silence began, in milliseconds since 1970.
    began_ms: u64,
}

/// Their observations in a round.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// New boots, and what was wrong with the disk.
    pub workload: Findings,
    /// Answers, and those that were lost.
    pub ledger: LedgerReport,
    /// Answers that have to fit one order.
    pub registers: RegistersReport,
    /// Silence.
    pub silence: BlackoutReport,
    /// The time from which on it was asked, in milliseconds since 1970.
    pub asking_since_ms: u64,
    /// The nodes from which it was heard.
    pub heard: Vec<Heard>,
    /// The time from which on the switch was listened to, in milliseconds since 1970.
    pub listening_since_ms: u64,
    /// The time at which a boot before the last one was heard last, in milliseconds since 1970.
    pub earlier_boot_ms: Option<u64>,
}

impl Watcher {
    /// Starts them for the guest with these addresses, in a run that began at `began`.
    ///
    /// # Errors
    /// A socket or the namespace cannot be had.
    pub fn start(lan: &Host, address: Ipv4Addr, mac: &str, disk: &'static str, began: Instant) -> io::Result<Self> {
        let outside = || {
            let silence = Blackout::start((address, UDP_PORT).into(), PROBE_EVERY)?;
            let workload = Workload::start((address, TCP_PORT).into(), disk);
            Ok::<_, io::Error>((workload, ledger_with(address, PATIENCE), registers(address, began), silence))
        };
        let began_ms = now_ms();
        let (workload, ledger, registers, silence) = lan.within(outside).map_err(io::Error::other)??;
        let (lan, mac, ledger, registers) = (lan.clone(), mac.to_owned(), Some(ledger), Some(registers));
        Ok(Self { lan, address, mac, disk, workload, ledger, registers, silence, began_ms })
    }

    /// Ends a round. A guest that booted anew in it gets a new ledger: what the former boot acknowledged is gone with that.
    ///
    /// # Errors
    /// The clients' network is gone.
    pub fn mark(&mut self, round: u32, listener: &Listener) -> io::Result<Seen> {
        let name = format!("round {round}");
        let ledger = self.ledger.as_ref().map(|ledger| ledger.mark(&name)).unwrap_or_default();
        let silence = self.silence.mark(&name);
        let boots = self.workload.boots();
        let earlier = boots.split_last().map(|(_, earlier)| earlier).unwrap_or_default();
        let last = earlier.iter().filter_map(|boot| silence.last_answer_ms.get(boot)).max();
        let seen = Seen {
            workload: self.workload.take(),
            earlier_boot_ms: last.map(|ms| self.began_ms + ms),
            heard: listener.take(&self.mac),
            listening_since_ms: listener.since_ms(),
            asking_since_ms: self.began_ms,
            registers: self.registers.as_ref().map(|registers| registers.mark(&name)).unwrap_or_default(),
            ledger,
            silence,
        };
        if !seen.workload.boots.is_empty() {
            let_go(self.ledger.take());
            self.ledger = Some(self.lan.within(|| ledger_with(self.address, PATIENCE)).map_err(io::Error::other)?);
        }
        Ok(seen)
    }

    /// Forgets how long the guest was silent so far. It stands still while its protection begins, which is no outage by a fault.
    pub fn forget_silence(&self) {
        drop(self.silence.mark("beginning"));
    }

    /// Has the guest write to its disk as fast as it can, for a moment. One that does not answer now writes as before.
    pub fn hurry(&self) {
        let hurry = format!("DISKHURRY {}", HURRY.as_millis());
        let _ = self.lan.within(|| Guest::connect((self.address, TCP_PORT).into(), LOOK)?.ask(&hurry));
    }

    /// Reads back everything that was acknowledged since the last boot; how much of it is lost, or cannot be read.
    #[must_use]
    pub fn finish(mut self) -> u64 {
        read_back(self.ledger.take())
    }

    /// Waits until the workload runs in the guest that answers, has the ledger ask for its last answers, and has it read its disk and its memory. What is not as it must be.
    #[must_use]
    pub fn examine(&self, size_bytes_min: u64, interrupt: &Interrupt) -> Vec<String> {
        let met = |hello: &Hello| self.workload.boots().last() == Some(&hello.boot);
        if let Err(why) = answers(&self.lan, self.address, interrupt, met) {
            return vec![why.to_string()];
        }
        let examined = self.lan.within(|| {
            self.ledger.iter().try_for_each(|ledger| ledger.audit(ANSWER))?;
            examine((self.address, TCP_PORT).into(), self.disk, size_bytes_min)
        });
        examined
            .map_err(io::Error::other)
            .flatten()
            .unwrap_or_else(|error| vec![format!("it does not answer: {error}")])
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let_go(self.ledger.take());
        let_go(self.registers.take());
    }
}

/// Ends an instrument. That waits for a guest that is gone, and a ledger reads everything back first: it need not hold up anybody.
pub(crate) fn let_go(instrument: Option<impl Send + 'static>) {
    if let Some(instrument) = instrument {
        thread::spawn(move || drop(instrument));
    }
}

/// A guest was not ready in time. Causes are in the message and not a `source`, or `anyhow` would print them twice.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum GuestTimeout {
    #[error("its boot {0} answers, without its workload, after {1} s")]
    NoWorkload(String, u64),
    #[error("it does not answer: {0}, after {1} s")]
    NoAnswer(io::Error, u64),
}

/// Waits until a guest gives an answer that will do, for as long as a boot may take.
///
/// # Errors
/// The guest's last answer, or the reason why there is none.
pub fn answers(
    lan: &Host,
    address: Ipv4Addr,
    interrupt: &Interrupt,
    will_do: impl Fn(&Hello) -> bool,
) -> Result<(), GuestTimeout> {
    let began = Instant::now();
    loop {
        let hello = lan.within(|| Guest::wait((address, TCP_PORT).into(), LOOK)).map_err(io::Error::other).flatten();
        let why = match hello {
            Ok(hello) if will_do(&hello) => return Ok(()),
            Ok(hello) => GuestTimeout::NoWorkload(hello.boot, began.elapsed().as_secs()),
            Err(error) => GuestTimeout::NoAnswer(error, began.elapsed().as_secs()),
        };
        if interrupt.is_set() || began.elapsed() > BOOT {
            return Err(why);
        }
        interrupt.sleep(LOOK / 10);
    }
}

/// A ledger with a guest, which may be silent for up to `patience`.
pub(crate) fn ledger_with(address: Ipv4Addr, patience: Duration) -> Ledger {
    let target = (address, TCP_PORT).into();
    Ledger::start(LedgerOptions { target, connections: CONNECTIONS, requests_per_second: REQUESTS, patience })
}

/// Ends a ledger. The number of acknowledged answers since the last boot that are lost, or cannot be read.
pub(crate) fn read_back(ledger: Option<Ledger>) -> u64 {
    let report = ledger.map(Ledger::finish).unwrap_or_default();
    report.lost_acks + report.unverified
}

fn registers(address: Ipv4Addr, since: Instant) -> Registers {
    let (target, patience) = ((address, TCP_PORT).into(), CLIENT_PATIENCE);
    let (clients, requests_per_second) = (CLIENTS, CLIENT_REQUESTS);
    Registers::start(RegistersOptions { target, clients, requests_per_second, patience, since })
}

fn examine(address: SocketAddr, disk: &str, size_bytes_min: u64) -> io::Result<Vec<String>> {
    let mut guest = Guest::reach(address, ANSWER)?;
    let mut wrong = Vec::new();
    for (request, what) in [("DISKCHECK", "its disk"), ("DISK", "its disk"), ("CHECK", "its memory")] {
        let answer = guest.ask(request)?;
        if !answer.starts_with("OK ") {
            wrong.push(format!("{what} is not what it wrote: {answer}"));
        }
    }
    let told = guest.run(&format!("cat /sys/block/{disk}/size"))?;
    let sectors: u64 = told.output.trim().parse().unwrap_or_default();
    if sectors * 512 < size_bytes_min {
        wrong.push(format!("it has not noticed that its disk has grown to {size_bytes_min} bytes: {}", told.output));
    }
    Ok(wrong)
}
