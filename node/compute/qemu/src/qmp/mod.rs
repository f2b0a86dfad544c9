//! QEMU's control protocol: one JSON object per line, over an inherited socket.
//!
//! Two tasks own the socket and end with it. One writes commands in order, with a descriptor if one belongs to them.
//! The other reads replies, which it gives to the caller of that command, and events, which it puts into a bounded
//! queue ([`event_queue`]). A late reply is no error of QEMU's: the command stays outstanding until its reply comes.
//!
//! QEMU reads commands byte by byte, and needs some microseconds for each. A command that must take effect at once is
//! therefore sent ahead, all but its end ([`QmpClient::send_ahead`]).

mod event_queue;
mod outbox;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    collections::HashMap,
    os::fd::OwnedFd,
    os::unix::net::UnixStream,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tokio_util::task::TaskTracker;

pub use event_queue::{QmpEvent, QmpMigrationError};
pub(crate) use event_queue::{QmpEventQueue, QmpMigrationStatus};
use outbox::QmpOutbox;

/// Maximum number of commands without a reply.
const OUTSTANDING_MAX: usize = 64;

/// The end of a command.
const END: &[u8] = b"}\n";
/// Another end, with a member that no command has: QEMU refuses that command, and does nothing.
const WITHDRAWN: &[u8] = b",\"withdrawn\":1}\n";

/// Time for the greeting, which includes the initialisation of the machine.
const GREETING_TIMEOUT: Duration = Duration::from_secs(60);

/// A command did not get its reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QmpError {
    /// QEMU has not replied yet and may still carry the command out.
    #[error("QEMU has not answered `{command}` within {waited:?}; it may still carry it out")]
    Slow { command: String, waited: Duration },
    /// QEMU refused it.
    #[error("QEMU refused `{command}`: {description}")]
    Rejected { command: String, class: String, description: String },
    /// The connection has ended; the command may or may not have been carried out.
    #[error("the connection to QEMU ended before it answered `{command}`: {reason}")]
    Closed { command: String, reason: String },
    /// Too many commands have no reply.
    #[error("`{command}` was not sent: {OUTSTANDING_MAX} commands have no answer yet")]
    Busy { command: String },
}

/// A command's return value, or the class and description of its error.
type QmpResult = Result<Value, (String, String)>;

#[derive(Debug)]
struct QmpReplyWaiter {
    command: &'static str,
    /// `None`: it was withdrawn.
    reply: Option<oneshot::Sender<QmpResult>>,
}

#[derive(Debug, Default)]
struct QmpShared {
    waiting: Mutex<HashMap<u64, QmpReplyWaiter>>,
    events: QmpEventQueue,
    late: AtomicU64,
}

/// A command that lacks only its end.
#[derive(Debug)]
struct PartlySentQmpCommand {
    id: u64,
    command: &'static str,
    arguments: Value,
}

/// The sending side. Locked before the table of outstanding commands.
#[derive(Debug)]
struct QmpSendHalf {
    outbox: QmpOutbox,
    last_id: u64,
    ahead: Option<PartlySentQmpCommand>,
}

/// A connection to a QEMU whose capabilities are negotiated.
#[derive(Debug)]
pub struct QmpClient {
    shared: Arc<QmpShared>,
    /// Lock order: this, `QmpShared::waiting`, `closed`.
    sending: Mutex<QmpSendHalf>,
    closed: watch::Receiver<Option<String>>,
}

/// An outstanding command. Dropping it does not cancel the command.
#[derive(Debug)]
pub struct PendingQmpReply {
    command: &'static str,
    reply: oneshot::Receiver<QmpResult>,
    closed: watch::Receiver<Option<String>>,
}

impl PendingQmpReply {
    /// Waits for the reply. After [`QmpError::Slow`] the caller may call it again, because the reply may still come;
    /// after any other result it must not.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn wait(&mut self, deadline: Duration) -> Result<Value, QmpError> {
        let command = self.command.to_owned();
        match tokio::time::timeout(deadline, &mut self.reply).await {
            Ok(Ok(Ok(value))) => Ok(value),
            Ok(Ok(Err((class, description)))) => Err(QmpError::Rejected { command, class, description }),
            Ok(Err(_)) => Err(closed(command, &self.closed)),
            Err(_) => Err(QmpError::Slow { command, waited: deadline }),
        }
    }
}

fn closed(command: String, reason: &watch::Receiver<Option<String>>) -> QmpError {
    let reason = reason.borrow().clone().unwrap_or_else(|| "it was closed".to_owned());
    QmpError::Closed { command, reason }
}

impl QmpClient {
    /// Waits for QEMU's greeting and negotiates capabilities; then the machine is initialised and answers commands.
    ///
    /// # Errors
    /// QEMU does not greet, exits, or refuses.
    pub async fn connect(socket: UnixStream, tasks: &TaskTracker) -> Result<Self, QmpError> {
        const GREETING: &str = "the greeting";
        let broken =
            |error: std::io::Error| QmpError::Closed { command: GREETING.to_owned(), reason: error.to_string() };
        let socket = Arc::new(crate::fd_passing::into_async(socket).map_err(broken)?);
        let (closing, closed_why) = watch::channel(None);
        let (greeted, greeting) = oneshot::channel();
        let shared = Arc::new(QmpShared::default());

        let reader = wire::QmpReader::new(Arc::clone(&socket));
        tasks.spawn(read(reader, Arc::clone(&shared), greeted, closing));
        // A command is sent in two parts at most, and one more may be ahead.
        let outbox = QmpOutbox::start(socket, 2 * (OUTSTANDING_MAX + 1), closed_why.clone(), tasks);
        let sending = Mutex::new(QmpSendHalf { outbox, last_id: 0, ahead: None });
        let qmp = Self { shared, sending, closed: closed_why };

        match tokio::time::timeout(GREETING_TIMEOUT, greeting).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(closed(GREETING.to_owned(), &qmp.closed)),
            Err(_) => return Err(QmpError::Slow { command: GREETING.to_owned(), waited: GREETING_TIMEOUT }),
        }
        qmp.execute("qmp_capabilities", json!({}), GREETING_TIMEOUT).await?;
        Ok(qmp)
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// See [`QmpError`]; after [`QmpError::Slow`] it may still be carried out.
    pub async fn execute(
        &self,
        command: &'static str,
        arguments: Value,
        deadline: Duration,
    ) -> Result<Value, QmpError> {
        self.begin(command, arguments, None)?.wait(deadline).await
    }

    /// Sends a command, with a descriptor if it takes one, and returns without waiting. Commands are carried out in the
    /// order of these calls.
    ///
    /// # Errors
    /// The connection has ended or too many commands are outstanding.
    pub fn begin(
        &self,
        command: &'static str,
        arguments: Value,
        descriptor: Option<OwnedFd>,
    ) -> Result<PendingQmpReply, QmpError> {
        let mut sending = self.sending.lock().expect("no holder panics");
        if self.is_busy() {
            return Err(QmpError::Busy { command: command.to_owned() });
        }

        // A descriptor travels with the first byte of its command, so such a command cannot have been sent ahead.
        let is_ahead = descriptor.is_none() && sending.has_ahead(command, &arguments);
        let (id, mut rest) = if is_ahead && let Some(ahead) = sending.ahead.take() {
            (ahead.id, Vec::new())
        } else {
            self.withdraw(&mut sending);
            sending.encode_prefix(command, &arguments)
        };
        rest.extend(END);

        let (reply, receiver) = oneshot::channel();
        self.register_waiter(id, QmpReplyWaiter { command, reply: Some(reply) });
        if !sending.outbox.send(rest, descriptor) {
            return Err(closed(command.to_owned(), &self.closed));
        }
        Ok(PendingQmpReply { command, reply: receiver, closed: self.closed.clone() })
    }

    /// Sends all but the end of a command that is likely to be the next one. It has no effect until [`Self::begin`] is
    /// called for it, and none at all if another command comes first.
    pub fn send_ahead(&self, command: &'static str, arguments: Value) {
        let mut sending = self.sending.lock().expect("no holder panics");
        if sending.has_ahead(command, &arguments) || self.is_busy() {
            return;
        }
        self.withdraw(&mut sending);
        let (id, prefix) = sending.encode_prefix(command, &arguments);
        if sending.outbox.send(prefix, None) {
            sending.ahead = Some(PartlySentQmpCommand { id, command, arguments });
        }
    }

    fn is_busy(&self) -> bool {
        self.shared.waiting.lock().expect("no holder panics").len() >= OUTSTANDING_MAX
    }

    /// Has QEMU refuse the command that was sent ahead, if there is one.
    fn withdraw(&self, sending: &mut QmpSendHalf) {
        let Some(PartlySentQmpCommand { id, command, .. }) = sending.ahead.take() else { return };
        self.register_waiter(id, QmpReplyWaiter { command, reply: None });
        // If the connection has ended, the next command finds that out.
        let _ = sending.outbox.send(WITHDRAWN.to_vec(), None);
    }

    /// Call this before the end of a command is sent, so that the reader finds the entry.
    fn register_waiter(&self, id: u64, entry: QmpReplyWaiter) {
        let mut waiting = self.shared.waiting.lock().expect("no holder panics");
        // The reader clears the table once, when it ends. A later entry would wait for ever.
        if self.closed.borrow().is_none() {
            waiting.insert(id, entry);
        }
    }

    /// Returns the next event, or `None` after the last one if the connection has ended. One consumer at a time: each
    /// event goes to one caller. Cancelling it loses nothing.
    pub async fn next_event(&self) -> Option<QmpEvent> {
        self.shared.events.next().await
    }

    /// The duration of the last pause. `None` if the guest is paused now, never was, or the host's wall clock was set
    /// back meanwhile.
    #[must_use]
    pub fn pause_duration(&self) -> Option<Duration> {
        self.shared.events.pause_duration()
    }

    /// The time since the guest last resumed. `None` if it is paused, or the host's wall clock was set back meanwhile.
    #[must_use]
    pub fn time_since_resume(&self) -> Option<Duration> {
        (std::time::UNIX_EPOCH + self.shared.events.resumed_at()?).elapsed().ok()
    }

    /// Number of replies that came after their caller had stopped waiting.
    #[must_use]
    pub fn late_replies(&self) -> u64 {
        self.shared.late.load(Ordering::Relaxed)
    }

    /// The reason why the connection ended; `None` while it is open.
    #[must_use]
    pub fn closed(&self) -> Option<String> {
        self.closed.borrow().clone()
    }

    /// Waits until the latest migration has ended, with the capability `events` on and after it was begun.
    ///
    /// # Errors
    /// QEMU's last status of a migration that did not complete.
    pub async fn migration_ended(&self) -> Result<(), QmpMigrationError> {
        let mut migration = self.migration();
        let ended = migration.wait_for(|now| now.outcome().is_some()).await.ok().and_then(|run| run.outcome());
        ended.unwrap_or(Err(QmpMigrationError::ConnectionLost))
    }

    pub(crate) fn migration(&self) -> watch::Receiver<QmpMigrationStatus> {
        self.shared.events.migration()
    }
}

impl QmpSendHalf {
    fn has_ahead(&self, command: &str, arguments: &Value) -> bool {
        self.ahead.as_ref().is_some_and(|ahead| ahead.command == command && ahead.arguments == *arguments)
    }

    /// The id of a new command, and its text without the [`END`].
    fn encode_prefix(&mut self, command: &str, arguments: &Value) -> (u64, Vec<u8>) {
        self.last_id += 1;
        let mut request = json!({ "execute": command, "id": self.last_id });
        // Each byte takes time.
        if arguments.as_object().is_none_or(|arguments| !arguments.is_empty()) {
            request["arguments"] = arguments.clone();
        }
        let mut text = request.to_string().into_bytes();
        // Remove the closing brace, which is part of the end.
        text.pop();
        (self.last_id, text)
    }
}

/// Reads replies and events from the socket; ends when it closes, or when QEMU sends something that is not QMP.
async fn read(
    mut reader: wire::QmpReader,
    shared: Arc<QmpShared>,
    greeted: oneshot::Sender<()>,
    closing: watch::Sender<Option<String>>,
) {
    let mut greeted = Some(greeted);
    let reason = loop {
        let message = match reader.next().await {
            Ok(message) => message,
            Err(reason) => break reason,
        };
        match message {
            wire::QmpMessage::Greeting => {
                if let Some(greeted) = greeted.take() {
                    let _ = greeted.send(());
                }
            }
            wire::QmpMessage::Event(event) => shared.events.push(event),
            wire::QmpMessage::Reply { id, outcome } => {
                let waiting = shared.waiting.lock().expect("no holder panics").remove(&id);
                let Some(QmpReplyWaiter { command, reply }) = waiting else {
                    break wire::QmpReadError::UnexpectedReply(id);
                };
                // A withdrawn command has no caller. Sending fails if the caller has stopped waiting.
                if let Some(reply) = reply
                    && let Err(outcome) = reply.send(outcome)
                {
                    shared.late.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(command, ?outcome, "QMP: a late reply");
                }
            }
            wire::QmpMessage::Other(text) => tracing::debug!(text, "QMP: a message of an unknown kind"),
        }
    };

    tracing::debug!(%reason, "QMP: the connection ended");
    {
        let mut waiting = shared.waiting.lock().expect("no holder panics");
        // Both under one lock, so that `register_waiter` adds no entry in between. Clearing wakes every caller.
        closing.send_replace(Some(reason.to_string()));
        waiting.clear();
    }
    shared.events.close();
}

/// See [`crate::fuzzing`].
#[cfg(feature = "fuzzing")]
pub(crate) fn read_line(line: &[u8]) {
    let _ = wire::parse(line);
}
