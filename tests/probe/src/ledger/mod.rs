//! TCP connections that live as long as the measurement, and a ledger of everything that was acknowledged on them.
//!
//! One thread per connection sends `INC`, `PUT` and `GET` in turn at a steady rate, each of keys of its own, and enters every
//! answer into the one [`book`]. A connection that breaks is counted and set up again. At the end every thread reads all that it
//! has written once more.

mod book;

use std::{
    io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

pub use book::LedgerReport;

use self::book::Book;
use crate::{
    guest::{Guest, RETRY_PAUSE, not_understood},
    instrument::Instrument,
    threads::{Notes, Threads},
};

/// Keys each connection writes in turn. They are all read back in the end.
const KEYS_PER_CONNECTION: u64 = 256;
/// After so many rounds a connection asks again which boot it talks to.
const HELLO_EVERY: u64 = 32;

/// The load: its target and its rate.
#[derive(Clone, Copy, Debug)]
pub struct LedgerOptions {
    /// The guest's TCP port.
    pub target: SocketAddr,
    /// Connections at the same time.
    pub connections: usize,
    /// Requests a second on each connection, at least 1.
    pub requests_per_second: u32,
    /// Longest wait for an answer; a connection without one in this time is given up and counts as reset.
    pub patience: Duration,
}

/// The running instrument. Dropping it stops its threads, too.
#[derive(Debug)]
pub struct Ledger {
    connections: Threads<Book>,
    target: SocketAddr,
}

impl Ledger {
    /// Starts the connections. They try until the guest answers.
    pub fn start(options: LedgerOptions) -> Self {
        let mut connections = Threads::new(Book::new(options.connections));
        for number in 0..options.connections {
            connections.spawn(move |book| Connection { options, number, life: 0, book, keys: Vec::new() }.run());
        }
        Self { connections, target: options.target }
    }

    /// Asks for the counter and for each connection's last value, over a new connection. A guest that has forgotten answers has
    /// forgotten their bytes, too, so the old connections hang and would tell only when their patience is over.
    ///
    /// # Errors
    /// The guest does not answer within `patience`.
    pub fn audit(&self, patience: Duration) -> io::Result<()> {
        let mut guest = Guest::reach(self.target, patience)?;
        let boot = guest.hello()?.boot;
        let (sent, keys) = {
            let mut book = self.connections.lock();
            book.booted(boot);
            (book.counter_sent(), book.last_keys())
        };
        let answer = guest.ask("GET")?;
        let number = answer.parse().map_err(|_| not_understood("GET", &answer))?;
        self.connections.lock().counter_read(sent, number);
        for (key, value) in keys {
            let answer = guest.ask(&format!("GET {key}"))?;
            self.connections.lock().last_value_read(&key, &value, value_in(&answer));
        }
        Ok(())
    }
}

impl Instrument for Ledger {
    type Report = LedgerReport;

    fn mark(&self, name: &str) -> LedgerReport {
        self.connections.lock().close_window(name, Instant::now())
    }

    /// Reads everything back first; that takes at most twice the patience where the guest is silent.
    fn finish(mut self) -> LedgerReport {
        self.connections.stop();
        let mut book = self.connections.lock();
        book.close_window("rest", Instant::now());
        book.total()
    }
}

/// The value in an answer to `GET`, unless there is no such key.
fn value_in(answer: &str) -> Option<&str> {
    (!answer.starts_with("ERR ")).then_some(answer)
}

/// One thread's connection, over all its lives.
struct Connection<'a> {
    options: LedgerOptions,
    number: usize,
    /// Number of connections before this one. Keys bear it, so that a late request of a dead connection harms no one.
    life: u64,
    book: &'a Notes<Book>,
    /// Every key written and acknowledged, also by earlier lives.
    keys: Vec<String>,
}

impl Connection<'_> {
    fn run(&mut self) {
        let mut live = None;
        while !self.book.is_over() {
            let Some(guest) = live.as_mut() else {
                live = self.connect();
                if live.is_none() {
                    thread::sleep(RETRY_PAUSE);
                }
                continue;
            };
            if self.work(guest).is_err() {
                self.lost();
                live = None;
            }
        }
        self.read_all_back(live);
    }

    fn connect(&mut self) -> Option<Guest> {
        self.book.lock().wait(self.number, Instant::now());
        let mut guest = Guest::connect(self.options.target, self.options.patience).ok()?;
        let hello = guest.hello().ok()?;
        self.book.lock().connected(self.life > 0, hello.boot);
        Some(guest)
    }

    fn lost(&mut self) {
        self.life += 1;
        self.book.lock().disconnected();
    }

    /// Sends requests until told to stop or until the connection breaks.
    fn work(&mut self, guest: &mut Guest) -> io::Result<()> {
        let pause = Duration::from_secs(1) / self.options.requests_per_second.max(1);
        let mut due = Instant::now();
        for round in 0_u64.. {
            for step in 0..3 {
                if self.book.is_over() {
                    return Ok(());
                }
                match step {
                    0 if round % HELLO_EVERY == 0 => self.hello(guest)?,
                    0 => self.increment(guest)?,
                    1 => self.put(guest, round)?,
                    _ => self.read_one_back(guest, round)?,
                }
                due = (due + pause).max(Instant::now());
                thread::sleep(due.saturating_duration_since(Instant::now()));
            }
        }
        Ok(())
    }

    /// One request and its answer, with the time between them entered.
    fn ask(&self, guest: &mut Guest, request: &str) -> io::Result<String> {
        self.book.lock().wait(self.number, Instant::now());
        let answer = guest.ask(request)?;
        self.book.lock().answer(self.number, Instant::now());
        Ok(answer)
    }

    fn hello(&self, guest: &mut Guest) -> io::Result<()> {
        self.book.lock().wait(self.number, Instant::now());
        let hello = guest.hello()?;
        let mut book = self.book.lock();
        book.answer(self.number, Instant::now());
        book.booted(hello.boot);
        Ok(())
    }

    fn increment(&self, guest: &mut Guest) -> io::Result<()> {
        let sent = self.book.lock().counter_sent();
        let answer = self.ask(guest, "INC")?;
        let number = answer.parse().map_err(|_| not_understood("INC", &answer))?;
        self.book.lock().incremented(sent, number);
        Ok(())
    }

    fn put(&mut self, guest: &mut Guest, round: u64) -> io::Result<()> {
        let key = format!("c{}.{}.{}", self.number, self.life, round % KEYS_PER_CONNECTION);
        let value = format!("v{}.{round}", self.life);
        let sent = self.book.lock().put_sent();
        let answer = match self.ask(guest, &format!("PUT {key} {value}")) {
            Ok(answer) => answer,
            Err(error) => {
                self.book.lock().put_unknown(&key);
                return Err(error);
            }
        };
        let mut book = self.book.lock();
        if answer.starts_with("ERR ") {
            book.refused();
            return Ok(());
        }
        let version = answer.strip_prefix("OK ").and_then(|version| version.parse().ok());
        let Some(version) = version else {
            book.put_unknown(&key);
            return Err(not_understood("PUT", &answer));
        };
        if round < KEYS_PER_CONNECTION {
            self.keys.push(key.clone());
        }
        book.put(sent, version, &key, value);
        book.was_last(self.number, key);
        Ok(())
    }

    /// Reads the key that was written longest ago, just before it is written again.
    fn read_one_back(&self, guest: &mut Guest, round: u64) -> io::Result<()> {
        let count = self.keys.len() as u64;
        if count == 0 {
            return Ok(());
        }
        // Below the number of keys, which is a usize.
        let index = usize::try_from((round + 1) % count).unwrap_or_default();
        self.read_back(guest, &self.keys[index])
    }

    fn read_back(&self, guest: &mut Guest, key: &str) -> io::Result<()> {
        let answer = self.ask(guest, &format!("GET {key}"))?;
        self.book.lock().value_read(key, value_in(&answer));
        Ok(())
    }

    /// The last reading: every key, and the counter.
    fn read_all_back(&mut self, live: Option<Guest>) {
        let deadline = Instant::now() + self.options.patience;
        let mut live = live;
        let mut verified = 0;
        loop {
            if live.is_none() {
                live = self.connect();
            }
            if let Some(guest) = live.as_mut() {
                match self.read_from(guest, &mut verified) {
                    Ok(()) => return,
                    Err(_) => {
                        self.lost();
                        live = None;
                    }
                }
            }
            if Instant::now() >= deadline {
                let mut book = self.book.lock();
                let left = self.keys[verified..].iter().filter(|key| book.knows(key)).count();
                book.unverified(left as u64);
                return;
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    fn read_from(&self, guest: &mut Guest, verified: &mut usize) -> io::Result<()> {
        let sent = self.book.lock().counter_sent();
        let answer = self.ask(guest, "GET")?;
        let number = answer.parse().map_err(|_| not_understood("GET", &answer))?;
        self.book.lock().counter_read(sent, number);
        while let Some(key) = self.keys.get(*verified) {
            self.read_back(guest, key)?;
            *verified += 1;
        }
        Ok(())
    }
}
