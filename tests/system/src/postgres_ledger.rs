//! An external ledger of the commits that a guest's PostgreSQL acknowledged. Each must survive any fault.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use parking_lot::Mutex;
use postgres::{Config, NoTls, error::SqlState};

use crate::{TestGuestClient, wait_for};

/// Clients at the same time, each on a connection of its own.
const WRITERS: i64 = 4;
/// Size of each writer's ID range.
const IDS_PER_WRITER: i64 = 1 << 32;
/// Timeouts for connecting and for unacknowledged TCP data.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause before a connection is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Pause of a writer before each commit. Without one, the writers take both of an emulated guest's vCPUs from its other work.
const THINK_TIME: Duration = Duration::from_millis(200);
/// Number of commits that counts as progress.
const PROGRESS_COMMITS: usize = 20;

/// The entries of a ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PostgresLedgerEntries {
    /// The server has said that these are committed.
    pub acknowledged: BTreeSet<i64>,
    /// The connection broke before the reply, so these may or may not be committed.
    pub unknown: BTreeSet<i64>,
    /// Its refusals; there never should be any.
    pub refused: Vec<String>,
}

/// Clients that commit, one transaction after the other, until they are told to end.
#[derive(Debug)]
pub struct PostgresCommitLedger {
    shared: Arc<SharedPostgresLedger>,
    writers: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct SharedPostgresLedger {
    stop: AtomicBool,
    entries: Mutex<PostgresLedgerEntries>,
}

impl PostgresCommitLedger {
    /// Makes the table in the guest, and starts.
    ///
    /// # Panics
    /// If PostgreSQL does not answer.
    #[track_caller]
    #[must_use]
    pub fn start(client: &TestGuestClient) -> Self {
        let made = client.in_namespace(|| {
            let mut server = connect(client.ip()).map_err(io::Error::other)?;
            server.batch_execute("CREATE TABLE ledger (entry bigint PRIMARY KEY)").map_err(io::Error::other)
        });
        made.unwrap_or_else(|error| panic!("the ledger's table cannot be made: {error}"));
        let shared = Arc::new(SharedPostgresLedger::default());
        let write = |writer: i64| {
            let shared = Arc::clone(&shared);
            let client = client.clone();
            thread::spawn(move || {
                let written = client.in_namespace(|| {
                    run_writer(&client, writer * IDS_PER_WRITER, &shared);
                    Ok(())
                });
                // The client namespace only disappears when the test is over.
                drop(written);
            })
        };
        let writers = (0..WRITERS).map(write).collect();
        Self { shared, writers }
    }

    /// The number of acknowledged commits.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.shared.entries.lock().acknowledged.len()
    }

    /// Waits until some more commits are acknowledged.
    ///
    /// # Panics
    /// If they are not within `limit`, or one was refused.
    #[track_caller]
    pub fn wait_progress(&self, limit: Duration) {
        let before = self.acknowledged();
        wait_for("PostgreSQL to commit", limit, || {
            let entries = self.shared.entries.lock();
            assert_eq!(entries.refused, Vec::<String>::new(), "PostgreSQL refused");
            let now = entries.acknowledged.len();
            if now >= before + PROGRESS_COMMITS { Ok(()) } else { Err(format!("{before}, then {now}")) }
        });
    }

    /// Ends the clients, and returns what they wrote down.
    ///
    /// # Panics
    /// If one has panicked.
    #[must_use]
    pub fn close(self) -> PostgresLedgerEntries {
        self.shared.stop.store(true, Ordering::Relaxed);
        for writer in self.writers {
            writer.join().expect("a client of PostgreSQL has ended");
        }
        self.shared.entries.lock().clone()
    }
}

impl PostgresLedgerEntries {
    /// Checks that the guest's table has what it acknowledged, and nothing that nobody wrote.
    ///
    /// # Errors
    /// Commits are lost, are there that should not, or were refused; or nothing was ever acknowledged.
    pub fn compare(&self, found: &BTreeSet<i64>) -> Result<(), String> {
        let lost: Vec<_> = self.acknowledged.difference(found).collect();
        let phantom: Vec<_> =
            found.iter().filter(|row| !self.acknowledged.contains(row) && !self.unknown.contains(row)).collect();
        if self.acknowledged.is_empty() {
            return Err("nothing was acknowledged, so that nothing could be lost".to_owned());
        }
        if lost.is_empty() && phantom.is_empty() && self.refused.is_empty() {
            return Ok(());
        }
        Err(format!(
            "of {} acknowledged commits {} are lost ({lost:?}); nobody wrote {phantom:?}; refused: {:?}",
            self.acknowledged.len(),
            lost.len(),
            self.refused
        ))
    }

    /// Compares the ledger with the guest's current table.
    ///
    /// # Panics
    /// If they differ, or PostgreSQL does not respond.
    #[track_caller]
    pub fn assert_present(&self, client: &TestGuestClient) {
        let found = client.in_namespace(|| {
            let mut server = connect(client.ip()).map_err(io::Error::other)?;
            let rows = server.query("SELECT entry FROM ledger", &[]).map_err(io::Error::other)?;
            Ok(rows.iter().map(|row| row.get(0)).collect::<BTreeSet<i64>>())
        });
        let found = found.unwrap_or_else(|error| panic!("the ledger cannot be read back: {error}"));
        let acknowledged = self.acknowledged.len();
        let unknown = self.unknown.len();
        eprintln!("    {acknowledged} commits acknowledged, {unknown} unknown, {} there", found.len());
        if let Err(why) = self.compare(&found) {
            panic!("{why}");
        }
    }
}

fn connect(address: IpAddr) -> Result<postgres::Client, postgres::Error> {
    let mut config = Config::new();
    config.user("postgres").dbname("postgres").host(&address.to_string());
    config.connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(TCP_USER_TIMEOUT);
    // Only keepalives detect a server that died between a request and its reply.
    config.keepalives_idle(CONNECT_TIMEOUT).keepalives_interval(CONNECT_TIMEOUT);
    config.connect(NoTls)
}

fn run_writer(client: &TestGuestClient, first: i64, shared: &SharedPostgresLedger) {
    let mut next = first;
    while !shared.stop.load(Ordering::Relaxed) {
        let Ok(mut server) = connect(client.ip()) else {
            thread::sleep(RETRY_DELAY);
            continue;
        };
        while !shared.stop.load(Ordering::Relaxed) {
            thread::sleep(THINK_TIME);
            let entry = next;
            next += 1;
            let committed = server.batch_execute(&format!("INSERT INTO ledger VALUES ({entry})"));
            let mut entries = shared.entries.lock();
            match committed {
                Ok(()) => drop(entries.acknowledged.insert(entry)),
                Err(error) => {
                    entries.unknown.insert(entry);
                    // Errors from a server that is stopping or starting are expected.
                    let is_restarting = |state: &SqlState| state.code().starts_with("57P");
                    if error.code().is_some_and(|state| !is_restarting(state)) {
                        entries.refused.push(error.to_string());
                    }
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_phantom_commits_are_detected() {
        let entries =
            PostgresLedgerEntries { acknowledged: [1, 2, 3].into(), unknown: [4, 5].into(), refused: Vec::new() };
        assert_eq!(entries.compare(&[1, 2, 3].into()), Ok(()));
        assert_eq!(entries.compare(&[1, 2, 3, 5].into()), Ok(()), "a commit with an unknown outcome may be present");
        assert!(entries.compare(&[1, 3, 4].into()).unwrap_err().contains("1 are lost ([2])"));
        assert!(entries.compare(&[1, 2, 3, 6].into()).unwrap_err().contains("nobody wrote [6]"));
        let refused = PostgresLedgerEntries { refused: vec!["could not extend file".into()], ..entries };
        assert!(refused.compare(&[1, 2, 3].into()).unwrap_err().contains("could not extend"));
        assert!(
            PostgresLedgerEntries::default().compare(&BTreeSet::new()).is_err(),
            "a ledger without entries proves nothing"
        );
    }
}
