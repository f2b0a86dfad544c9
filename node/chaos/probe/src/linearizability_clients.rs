//! Clients that concurrently write and read the same values in the guest, checked for
//! [linearizability](crate::linearizability).
//!
//! The [ledger](crate::ledger) uses separate keys per connection, so it finds lost writes. This also finds stale reads,
//! such as from an instance that was left behind. Each boot has its own registers, since they live in guest memory.

use std::{
    io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use crate::{
    guest_connection::{GuestProbeConnection, RETRY_PAUSE, unexpected_response},
    instrument_interface::{ProbeInstrument, TOTAL},
    linearizability::RegisterHistories,
    threads::{ProbeThreads, SharedProbeState},
};

/// Number of shared values. Few, to force contention.
const REGISTERS: usize = 2;
/// One in this many requests is a write.
const WRITES_EVERY: usize = 3;
/// The guest's response for an unwritten key.
const NO_KEY: &str = "ERR no such key";

/// The load: its target and its rate.
#[derive(Clone, Copy, Debug)]
pub struct LinearizabilityOptions {
    /// The guest's TCP port.
    pub target: SocketAddr,
    /// Clients at the same time.
    pub clients: usize,
    /// Requests a second of each client, at least 1.
    pub requests_per_second: u32,
    /// Response timeout. The client then continues, and the request's outcome stays unknown.
    pub timeout: Duration,
    /// Times in reports count from here.
    pub since: Instant,
}

/// The figures of one window, or of all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinearizabilityReport {
    pub window: String,
    /// Responses checked.
    pub answers: u64,
    /// Linearizability violations, one message per register.
    pub misfits: Vec<String>,
}

/// The running instrument. Dropping it stops its clients, too.
#[derive(Debug)]
pub struct LinearizabilityProbe {
    clients: ProbeThreads<LinearizabilityCallLog>,
}

/// All calls of all clients.
#[derive(Debug, Default)]
struct LinearizabilityCallLog {
    histories: RegisterHistories,
    total: LinearizabilityReport,
}

impl LinearizabilityCallLog {
    fn close_window(&mut self, name: &str) -> LinearizabilityReport {
        let (answers, misfits) = self.histories.check();
        self.total.answers += answers;
        self.total.misfits.extend(misfits.iter().cloned());
        LinearizabilityReport { window: name.to_owned(), answers, misfits }
    }
}

impl LinearizabilityProbe {
    /// Starts the clients. They try until the guest answers.
    #[must_use]
    pub fn start(options: LinearizabilityOptions) -> Self {
        let mut clients = ProbeThreads::new(LinearizabilityCallLog::default());
        for number in 0..options.clients {
            clients.spawn(move |state| LinearizabilityClient { options, number, state }.run());
        }
        Self { clients }
    }
}

impl ProbeInstrument for LinearizabilityProbe {
    type Report = LinearizabilityReport;

    fn mark(&self, name: &str) -> LinearizabilityReport {
        self.clients.lock().close_window(name)
    }

    fn finish(mut self) -> LinearizabilityReport {
        self.clients.stop();
        let mut state = self.clients.lock();
        state.close_window("rest");
        LinearizabilityReport { window: TOTAL.to_owned(), ..state.total.clone() }
    }
}

struct LinearizabilityClient<'a> {
    options: LinearizabilityOptions,
    number: usize,
    state: &'a SharedProbeState<LinearizabilityCallLog>,
}

impl LinearizabilityClient<'_> {
    fn run(&self) {
        while !self.state.is_stopped() {
            // An unanswered request may still apply, so a reconnect counts as a new client.
            if self.run_session().is_err() {
                thread::sleep(RETRY_PAUSE);
            }
        }
    }

    /// One connection, which is to one boot, for as long as it lasts.
    fn run_session(&self) -> io::Result<()> {
        let mut guest = GuestProbeConnection::connect(self.options.target, self.options.timeout)?;
        let boot = guest.hello()?.boot;
        let pause = Duration::from_secs(1) / self.options.requests_per_second.max(1);
        // Each client starts at its own number, which staggers their writes.
        for round in self.number.. {
            if self.state.is_stopped() {
                break;
            }
            let key = format!("register{}", round / WRITES_EVERY % REGISTERS);
            let register = format!("{key} of boot {boot}");
            if round.is_multiple_of(WRITES_EVERY) {
                self.write(&mut guest, &key, &register)?;
            } else {
                self.read(&mut guest, &key, &register)?;
            }
            thread::sleep(pause);
        }
        Ok(())
    }

    fn write(&self, guest: &mut GuestProbeConnection, key: &str, register: &str) -> io::Result<()> {
        let value = self.state.lock().histories.register(register).write(self.options.since.elapsed());
        let response = guest.request(&format!("PUT {key} {value}"))?;
        let now = self.options.since.elapsed();
        let mut state = self.state.lock();
        let history = state.histories.register(register);
        match response.split(' ').next() {
            Some("OK") => history.ack_write(value, now),
            Some("ERR") => history.refuse_write(value),
            _ => return Err(unexpected_response("PUT", &response)),
        }
        Ok(())
    }

    fn read(&self, guest: &mut GuestProbeConnection, key: &str, register: &str) -> io::Result<()> {
        let sent = self.options.since.elapsed();
        let response = guest.request(&format!("GET {key}"))?;
        let now = self.options.since.elapsed();
        let value = if response == NO_KEY { Ok(0) } else { response.parse::<usize>() };
        let value = value.map_err(|_| unexpected_response("GET", &response))?;
        self.state.lock().histories.register(register).read(value, sent, now);
        Ok(())
    }
}
