//! The guest's PostgreSQL: a table of real text, and external clients that read and update its rows.

use std::{
    ops::Range,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use pollux_chaos::cancellation_flag::ChaosRunCancellationFlag;
use postgres::{Client, Config, NoTls};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{Corpus, run_in_guest};
use crate::testbed::{BenchTestbed, GUEST};

const TEXT_BYTES: u64 = 400 << 20;
const CLIENTS: u32 = 4;
/// Between the transactions of one client.
const INTERVAL: Duration = Duration::from_millis(80);
/// The transactions of each client before a migration, so that the server has its plans, and TCG its code.
const WARM_UP_TRANSACTIONS: u32 = 50;
/// A transaction of its own: it reads ten rows, and updates another.
const TRANSACTION: &str = "WITH viewed AS (UPDATE notes SET views = views + 1 WHERE id = $1) \
                           SELECT body FROM notes WHERE id BETWEEN $2 AND $2 + 9";

/// Creates the table.
pub(super) fn fill(testbed: &BenchTestbed, corpus: &Corpus) -> Result<()> {
    let mut server = connect(testbed)?;
    server.batch_execute("ALTER SYSTEM SET shared_buffers = '256MB'")?;
    // The log must fit on the disk beside the table.
    server.batch_execute("ALTER SYSTEM SET max_wal_size = '128MB'")?;
    server.batch_execute("SELECT pg_reload_conf()")?;
    server.batch_execute(
        "CREATE EXTENSION pg_prewarm;
         CREATE TABLE notes (id serial, views integer NOT NULL DEFAULT 0, body text NOT NULL) WITH (fillfactor = 90)",
    )?;

    let mut copy = server.copy_in("COPY notes (body) FROM STDIN")?;
    corpus.write_rows(TEXT_BYTES, &mut copy)?;
    copy.finish()?;

    server.batch_execute("ALTER TABLE notes ADD PRIMARY KEY (id)")?;
    Ok(server.batch_execute("VACUUM FREEZE ANALYZE notes")?)
}

/// A checksum of all that the clients do not change.
pub(super) fn checksum(testbed: &BenchTestbed) -> Result<String> {
    Ok(connect(testbed)?.query_one("SELECT sum(hashtext(body)::bigint # id)::text FROM notes", &[])?.get(0))
}

/// Connects from the clients' network, as soon as the server has started.
fn connect(testbed: &BenchTestbed) -> Result<Client> {
    run_in_guest(testbed, "until pg_isready --quiet; do sleep 1; done")?;
    let connect = || Config::new().hostaddr(GUEST.into()).user("postgres").connect(NoTls);
    testbed.client.in_netns(connect)?.context("cannot connect to the guest's PostgreSQL")
}

fn committed_updates(server: &mut Client) -> Result<i64> {
    Ok(server.query_one("SELECT sum(views) FROM notes", &[])?.get(0))
}

/// Clients that start transactions at a fixed rate, each on one connection that has to survive.
pub(crate) struct DatabaseClients {
    server: Client,
    updates_before: i64,
    stop: ChaosRunCancellationFlag,
    clients: Vec<JoinHandle<Result<Vec<TransactionTiming>>>>,
}

/// The latency counts from when the transaction was due, so a pause shows in all those that it delays.
pub(crate) struct TransactionTiming {
    due: Instant,
    latency: Duration,
}

/// The 99th percentile of the latencies of the transactions that were due in `window`.
pub(crate) fn p99_within(timings: &[TransactionTiming], window: &Range<Instant>) -> Option<Duration> {
    let measured = timings.iter().filter(|timing| window.contains(&timing.due));
    let mut latencies: Vec<Duration> = measured.map(|timing| timing.latency).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() * 99 / 100).copied()
}

impl DatabaseClients {
    /// Fills the server's buffers, as hours of work would, and starts the clients.
    pub(crate) fn start(testbed: &BenchTestbed) -> Result<Self> {
        let mut server = connect(testbed)?;
        server.batch_execute("SELECT pg_prewarm('notes'), pg_prewarm('notes_pkey')")?;
        let rows: i32 = server.query_one("SELECT max(id) FROM notes", &[])?.get(0);

        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let mut client = DatabaseClient::new(connect(testbed)?, rows, number)?;
            (0..WARM_UP_TRANSACTIONS).try_for_each(|_| client.transact())?;
            clients.push(client);
        }
        let updates_before = committed_updates(&mut server)?;

        let stop = ChaosRunCancellationFlag::default();
        let now = Instant::now();
        let spawn = |(client, number): (DatabaseClient, u32)| {
            let stop = stop.clone();
            thread::spawn(move || client.run(now + INTERVAL * number / CLIENTS, &stop))
        };
        let clients = clients.into_iter().zip(0..).map(spawn).collect();
        Ok(Self { server, updates_before, stop, clients })
    }

    /// Stops the clients, and checks that the server has each of their commits once.
    pub(crate) fn finish(mut self) -> Result<Vec<TransactionTiming>> {
        self.stop.set();
        let mut timings = Vec::new();
        for client in self.clients {
            timings.extend(client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }

        let found = committed_updates(&mut self.server)? - self.updates_before;
        ensure!(found == i64::try_from(timings.len())?, "the database has {found} of {} commits", timings.len());
        Ok(timings)
    }
}

struct DatabaseClient {
    server: Client,
    statement: postgres::Statement,
    rows: i32,
    random: StdRng,
}

impl DatabaseClient {
    fn new(mut server: Client, rows: i32, seed: u32) -> Result<Self> {
        let statement = server.prepare(TRANSACTION)?;
        Ok(Self { server, statement, rows, random: StdRng::seed_from_u64(seed.into()) })
    }

    fn transact(&mut self) -> Result<()> {
        let updated = self.random.random_range(1..=self.rows);
        let read = self.random.random_range(1..=self.rows);
        self.server.query(&self.statement, &[&updated, &read]).context("a transaction failed").map(drop)
    }

    fn run(mut self, mut due: Instant, stop: &ChaosRunCancellationFlag) -> Result<Vec<TransactionTiming>> {
        let mut timings = Vec::new();
        let mut stopped_at = None;
        loop {
            // A client that is behind still makes the transactions that were due, or its slowest would be missing.
            if stop.is_set() && due >= *stopped_at.get_or_insert_with(Instant::now) {
                return Ok(timings);
            }
            thread::sleep(due.saturating_duration_since(Instant::now()));
            self.transact()?;
            timings.push(TransactionTiming { due, latency: due.elapsed() });
            due += INTERVAL;
        }
    }
}
