//! Checks that the cluster state is linearizable: clients on all lab nodes write and read the same labels while nodes
//! fail.
//!
//! Each node has a client that uses its daemon. A refused change must not take effect; one with an unknown outcome may.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pollux_api::{ErrorKind, SetNodeLabelsRequest};
use pollux_http::client::ApiClient;
use pollux_lab::LabNamespaceHost;
use pollux_probe::linearizability::RegisterHistories;
use tokio::{runtime, task::JoinSet, time};

use crate::{cancellation_flag::ChaosRunCancellationFlag, judge::record::LinearizabilityResult};

/// Nodes whose labels they write.
pub(crate) const LABELLED: [&str; 2] = ["n1", "n2"];
/// Time between two requests of all of them together. Each change is an entry of the log.
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);
/// One in this many requests is a write.
const WRITES_EVERY: usize = 3;
/// Each value is a label of its own.
const PREFIX: &str = "order-";

/// The clients of all nodes, stopped on drop.
#[derive(Debug)]
pub struct LabelLinearizabilityProbe {
    histories: Arc<Mutex<RegisterHistories>>,
    stop: ChaosRunCancellationFlag,
}

struct LabelLinearizabilityClient {
    number: usize,
    client: ApiClient,
    pause: Duration,
    histories: Arc<Mutex<RegisterHistories>>,
    /// Times count from here.
    started: Instant,
}

impl LabelLinearizabilityProbe {
    /// Starts a client on each node. `started` is the start of the run.
    ///
    /// # Errors
    /// The runtime cannot be created.
    pub fn start(hosts: &[LabNamespaceHost], started: Instant) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let users = Self { histories: Arc::default(), stop: ChaosRunCancellationFlag::default() };
        let sockets: Vec<PathBuf> = hosts.iter().filter_map(LabNamespaceHost::socket).collect();
        let pause = REQUEST_INTERVAL * u32::try_from(sockets.len()).unwrap_or(u32::MAX);
        let user = |(number, socket): (usize, PathBuf)| LabelLinearizabilityClient {
            number,
            client: ApiClient::new(socket),
            pause,
            histories: Arc::clone(&users.histories),
            started,
        };
        let all: Vec<LabelLinearizabilityClient> = sockets.into_iter().enumerate().map(user).collect();
        let stop = users.stop.clone();
        thread::spawn(move || {
            runtime.block_on(async {
                let _tasks: JoinSet<()> = all.into_iter().map(LabelLinearizabilityClient::run).collect();
                while !stop.is_set() {
                    time::sleep(REQUEST_INTERVAL).await;
                }
                // Dropping the set cancels the requests in flight.
            });
        });
        Ok(users)
    }

    /// The response count and linearizability violations since the last check.
    #[must_use]
    pub fn check(&self) -> LinearizabilityResult {
        let (answers, misfits) = self.histories.lock().check();
        LinearizabilityResult { answers, misfits }
    }
}

impl Drop for LabelLinearizabilityProbe {
    fn drop(&mut self) {
        self.stop.set();
    }
}

impl LabelLinearizabilityClient {
    async fn run(self) {
        for round in self.number..=usize::MAX {
            let node = LABELLED[round / WRITES_EVERY % LABELLED.len()];
            if round.is_multiple_of(WRITES_EVERY) {
                self.write(node).await;
            } else {
                self.read(node).await;
            }
            time::sleep(self.pause).await;
        }
    }

    async fn write(&self, node: &str) {
        let register = format!("the labels of {node}");
        let value = self.histories.lock().register(&register).write(self.started.elapsed());
        let labels = SetNodeLabelsRequest { labels: vec![format!("{PREFIX}{value}")] };
        let outcome = self.client.label_node(node, &labels).await;
        let now = self.started.elapsed();
        let mut histories = self.histories.lock();
        match outcome.map_err(|error| error.kind) {
            Ok(_) => histories.register(&register).ack_write(value, now),
            Err(
                ErrorKind::Invalid
                | ErrorKind::NotFound
                | ErrorKind::Conflict
                | ErrorKind::Unavailable
                | ErrorKind::Unauthorized
                | ErrorKind::Forbidden,
            ) => histories.register(&register).refuse_write(value),
            // The write may still take effect, so it stays open in the history.
            Err(ErrorKind::Unknown | ErrorKind::Internal) => {}
        }
    }

    async fn read(&self, node: &str) {
        let sent = self.started.elapsed();
        // A node that cannot confirm that it is up to date returns an error.
        let Ok(nodes) = self.client.nodes().await else { return };
        let now = self.started.elapsed();
        // A dead node is removed.
        let Some(labels) = nodes.into_iter().find(|view| view.name == node).map(|view| view.labels) else { return };
        let value = match labels.first() {
            Some(label) => label.strip_prefix(PREFIX).and_then(|number| number.parse().ok()),
            // Value 0 is what a register has before its first write.
            None => Some(0),
        };
        if let Some(value) = value {
            self.histories.lock().register(&format!("the labels of {node}")).read(value, sent, now);
        }
    }
}
