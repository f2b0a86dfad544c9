//! Users on all nodes of a lab who write and read the same labels, while nodes fail: whoever is asked, the answers have to fit one order.
//!
//! Each node has a user of its own, who asks its daemon. A refused change must not happen, and one whose outcome is unknown may.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use pollux_api::{ErrorKind, LabelNode};
use pollux_http::client::Client;
use pollux_lab::Host;
use pollux_probe::order::Histories;
use tokio::{runtime, task::JoinSet, time};

use crate::{interrupt::Interrupt, record::Order};

/// Nodes whose labels they write.
const LABELLED: [&str; 2] = ["n1", "n2"];
/// Time between two requests of all of them together. Each change is an entry of the log.
const ASK_EVERY: Duration = Duration::from_millis(300);
/// Every so many requests of a user one writes.
const WRITES_EVERY: usize = 3;
/// Each value is a label of its own.
const PREFIX: &str = "order-";

/// All users, until this is dropped.
#[derive(Debug)]
pub struct Users {
    histories: Arc<Mutex<Histories>>,
    stop: Interrupt,
}

/// One of them.
struct User {
    number: usize,
    client: Client,
    pause: Duration,
    histories: Arc<Mutex<Histories>>,
    /// Times count from here.
    began: Instant,
}

impl Users {
    /// Has somebody on each of these nodes begin. The run began at `began`.
    ///
    /// # Errors
    /// The thread's timers cannot be had.
    pub fn start(hosts: &[Host], began: Instant) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let users = Self { histories: Arc::default(), stop: Interrupt::default() };
        let sockets: Vec<PathBuf> = hosts.iter().filter_map(Host::socket).collect();
        let pause = ASK_EVERY * u32::try_from(sockets.len()).unwrap_or(u32::MAX);
        let user = |(number, socket): (usize, PathBuf)| User {
            number,
            client: Client::new(socket),
            pause,
            histories: Arc::clone(&users.histories),
            began,
        };
        let all: Vec<User> = sockets.into_iter().enumerate().map(user).collect();
        let stop = users.stop.clone();
        thread::spawn(move || {
            runtime.block_on(async {
                let mut tasks = JoinSet::new();
                for user in all {
                    tasks.spawn(user.work());
                }
                while !stop.is_set() {
                    time::sleep(ASK_EVERY).await;
                }
                // Whatever is asked right now ends with the set.
            });
        });
        Ok(users)
    }

    /// Answers since the last look, and those that fit no order.
    #[must_use]
    pub fn look(&self) -> Order {
        let (answers, misfits) = lock(&self.histories).look();
        Order { answers, misfits }
    }
}

impl Drop for Users {
    fn drop(&mut self) {
        self.stop.set();
    }
}

fn lock(histories: &Mutex<Histories>) -> MutexGuard<'_, Histories> {
    histories.lock().unwrap_or_else(PoisonError::into_inner)
}

impl User {
    async fn work(self) {
        for round in self.number.. {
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
        let value = lock(&self.histories).of(&register).write(self.began.elapsed());
        let labels = LabelNode { labels: vec![format!("{PREFIX}{value}")] };
        let outcome = self.client.label_node(node, &labels).await;
        let (now, mut histories) = (self.began.elapsed(), lock(&self.histories));
        match outcome.map_err(|error| error.kind) {
            Ok(_) => histories.of(&register).written(value, now),
            Err(
                ErrorKind::Invalid
                | ErrorKind::NotFound
                | ErrorKind::Conflict
                | ErrorKind::Unavailable
                | ErrorKind::Unauthorized
                | ErrorKind::Forbidden,
            ) => {
                histories.of(&register).refused(value);
            }
            Err(ErrorKind::Unknown | ErrorKind::Internal) => {}
        }
    }

    async fn read(&self, node: &str) {
        let sent = self.began.elapsed();
        // A node that cannot tell what is current says nothing.
        let Ok(nodes) = self.client.nodes().await else { return };
        let now = self.began.elapsed();
        let labels = nodes.into_iter().find(|view| view.name == node).map(|view| view.labels).unwrap_or_default();
        let value = labels.first().map_or(Some(0), |label| label.strip_prefix(PREFIX)?.parse().ok());
        if let Some(value) = value {
            lock(&self.histories).of(&format!("the labels of {node}")).read(value, sent, now);
        }
    }
}
