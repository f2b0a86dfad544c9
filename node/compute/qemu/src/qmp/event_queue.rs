//! Queues events for the machine's owner: bounded, and the reader of the socket never waits.
//!
//! A full queue first drops an event that does not concern the machine's state; if there is none, the oldest that a
//! later one of the same name supersedes. So the last of each name in [`STATE_EVENTS`] is never lost.
//! MIGRATION does not pass through the queue: its latest status is watched.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use serde_json::Value;
use tokio::sync::{Notify, watch};

/// Maximum number of queued events.
const EVENTS_MAX: usize = 256;

/// Events that report the machine's state.
const STATE_EVENTS: [&str; 6] = ["STOP", "RESUME", "SHUTDOWN", "RESET", "GUEST_PANICKED", "WATCHDOG"];

/// An event that QEMU sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QmpEvent {
    /// QEMU's name for it.
    pub name: String,
    /// Its arguments; null if it has none.
    pub data: Value,
    /// The host's time of day at which it happened, since 1970.
    pub at: Option<Duration>,
}

/// The guest's pause, from the STOP and RESUME timestamps. They are more precise than timing `stop` and `cont`, which
/// includes the replies.
#[derive(Debug, Default)]
struct GuestPauseTimestamps {
    since: Option<Duration>,
    duration: Option<Duration>,
    ended: Option<Duration>,
}

/// A migration did not complete.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum QmpMigrationError {
    /// QEMU's last status.
    #[error("{0}")]
    Status(String),
    #[error("the connection ended")]
    ConnectionLost,
}

/// The status of the latest migration; `run` counts those that began.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct QmpMigrationStatus {
    pub(crate) run: u64,
    pub(crate) status: String,
}

impl QmpMigrationStatus {
    /// The outcome: `Ok` if it completed, or else its last status; `None` while it runs.
    pub(crate) fn outcome(&self) -> Option<Result<(), QmpMigrationError>> {
        match self.status.as_str() {
            "completed" => Some(Ok(())),
            "failed" | "cancelled" | "cancelling" => Some(Err(QmpMigrationError::Status(self.status.clone()))),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct QmpEventQueue {
    queue: Mutex<QueuedQmpEvents>,
    arrived: Notify,
    migration: watch::Sender<QmpMigrationStatus>,
    pause: Mutex<GuestPauseTimestamps>,
}

#[derive(Debug, Default)]
struct QueuedQmpEvents {
    events: VecDeque<QmpEvent>,
    /// The connection has ended, so no more will come.
    is_closed: bool,
}

impl QmpEventQueue {
    pub(crate) fn push(&self, event: QmpEvent) {
        if event.name == "MIGRATION" {
            let status = event.data["status"].as_str().unwrap_or_default().to_owned();
            self.migration.send_modify(|migration| {
                migration.run += u64::from(status == "setup");
                migration.status = status;
            });
            return;
        }
        self.time_pause(&event);

        let mut queue = self.queue.lock().expect("no holder panics");
        queue.events.push_back(event);
        if queue.events.len() > EVENTS_MAX {
            let victim = victim(&queue.events);
            queue.events.remove(victim);
        }
        self.arrived.notify_one();
    }

    /// Notes the beginning or the end of a pause, if the event is one.
    fn time_pause(&self, event: &QmpEvent) {
        match event.name.as_str() {
            "STOP" => *self.pause() = GuestPauseTimestamps { since: event.at, duration: None, ended: None },
            "RESUME" => {
                let mut pause = self.pause();
                pause.ended = event.at;
                pause.duration = match (pause.since.take(), event.at) {
                    (Some(stopped), Some(resumed)) => resumed.checked_sub(stopped),
                    _ => None,
                };
            }
            _ => {}
        }
    }

    /// Marks the end of the connection: no more events will come.
    pub(crate) fn close(&self) {
        self.queue.lock().expect("no holder panics").is_closed = true;
        self.arrived.notify_one();
    }

    pub(crate) async fn next(&self) -> Option<QmpEvent> {
        loop {
            {
                let mut queue = self.queue.lock().expect("no holder panics");
                if let Some(event) = queue.events.pop_front() {
                    return Some(event);
                }
                if queue.is_closed {
                    // Pass the only permit on to the next caller.
                    self.arrived.notify_one();
                    return None;
                }
            }
            self.arrived.notified().await;
        }
    }

    pub(crate) fn migration(&self) -> watch::Receiver<QmpMigrationStatus> {
        self.migration.subscribe()
    }

    fn pause(&self) -> MutexGuard<'_, GuestPauseTimestamps> {
        self.pause.lock().expect("no holder panics")
    }

    /// The duration of the last pause. `None` if the guest is paused now, never was, or the host's wall clock was set
    /// back meanwhile.
    pub(crate) fn pause_duration(&self) -> Option<Duration> {
        self.pause().duration
    }

    /// The host's time of day at which the guest last resumed, since 1970. `None` if it is paused.
    pub(crate) fn resumed_at(&self) -> Option<Duration> {
        self.pause().ended
    }
}

/// The position of the event that a full queue drops.
fn victim(queue: &VecDeque<QmpEvent>) -> usize {
    if let Some(position) = queue.iter().position(|event| !STATE_EVENTS.contains(&event.name.as_str())) {
        return position;
    }
    let is_superseded = |&at: &usize| queue.iter().skip(at + 1).any(|later| later.name == queue[at].name);
    (0..queue.len()).find(is_superseded).expect("more events than names of states")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &str) -> QmpEvent {
        QmpEvent { name: name.to_owned(), data: Value::Null, at: None }
    }

    #[tokio::test]
    async fn a_flood_loses_no_last_state() {
        let queue = QmpEventQueue::default();
        queue.push(event("SHUTDOWN"));
        for _ in 0..2000 {
            queue.push(event("STOP"));
            queue.push(event("RTC_CHANGE"));
            queue.push(event("RESUME"));
        }
        queue.push(event("GUEST_PANICKED"));
        queue.close();

        let mut names = Vec::new();
        while let Some(event) = queue.next().await {
            names.push(event.name);
        }
        assert_eq!(names.len(), EVENTS_MAX);
        assert_eq!(names.first().unwrap(), "SHUTDOWN");
        assert_eq!(names[names.len() - 3..], ["STOP", "RESUME", "GUEST_PANICKED"]);
        assert_eq!(queue.next().await, None, "the end is seen by every later call");
    }

    #[test]
    fn pause_lasts_from_stop_to_resume() {
        let queue = QmpEventQueue::default();
        let emit = |name: &str, at: u64| queue.push(QmpEvent { at: Some(Duration::from_millis(at)), ..event(name) });
        emit("RESUME", 1_000);
        assert_eq!(queue.pause_duration(), None, "it never ran before");
        assert_eq!(queue.resumed_at(), Some(Duration::from_secs(1)));
        for set_back in [false, true] {
            emit("STOP", 5_000);
            assert_eq!(queue.pause_duration(), None);
            emit("RESUME", if set_back { 4_000 } else { 5_007 });
            assert_eq!(queue.pause_duration(), (!set_back).then_some(Duration::from_millis(7)));
        }
    }

    #[test]
    fn a_migration_is_counted_when_it_begins() {
        let queue = QmpEventQueue::default();
        let emit = |status: &str| {
            let data = serde_json::json!({ "status": status });
            queue.push(QmpEvent { name: "MIGRATION".to_owned(), data, at: None });
            queue.migration().borrow().clone()
        };
        assert_eq!(emit("setup").outcome(), None);
        assert_eq!((emit("completed").run, emit("completed").outcome()), (1, Some(Ok(()))));
        assert_eq!(emit("setup").run, 2);
        assert_eq!(emit("failed").outcome(), Some(Err(QmpMigrationError::Status("failed".into()))));
    }
}
