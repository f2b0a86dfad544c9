//! Writes to QEMU in order: immediately if the socket has space, otherwise from a background task.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use rustix::net::{SendFlags, Shutdown};
use tokio::{
    net::UnixStream,
    sync::{mpsc, watch},
};
use tokio_util::task::TaskTracker;

use crate::fd_passing;

/// The write side of a QMP socket. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct QmpOutbox {
    socket: Arc<UnixStream>,
    queue: mpsc::Sender<QueuedQmpWrite>,
    /// Number of texts that the task has not written to their end.
    queued: Arc<AtomicUsize>,
}

struct QueuedQmpWrite {
    text: Vec<u8>,
    descriptor: Option<OwnedFd>,
}

impl QmpOutbox {
    /// Starts the task, which ends with this or when `closed` has a reason. The caller never has more than `queued_max`
    /// texts under way.
    pub(super) fn start(
        socket: Arc<UnixStream>,
        queued_max: usize,
        closed: watch::Receiver<Option<String>>,
        tasks: &TaskTracker,
    ) -> Self {
        let (queue, outgoing) = mpsc::channel(queued_max);
        let outbox = Self { socket, queue, queued: Arc::default() };
        tasks.spawn(write(Arc::clone(&outbox.socket), outgoing, Arc::clone(&outbox.queued), closed));
        outbox
    }

    /// Sends a text, and the descriptor with its first byte. `false`: the connection has ended.
    pub(super) fn send(&mut self, mut text: Vec<u8>, descriptor: Option<OwnedFd>) -> bool {
        // The task would only run at the caller's next await, which could add a millisecond to the guest's pause.
        if descriptor.is_none() && self.queued.load(Ordering::Acquire) == 0 {
            // The task finds any error again.
            let sent = rustix::net::send(&*self.socket, &text, SendFlags::NOSIGNAL | SendFlags::DONTWAIT).unwrap_or(0);
            text.drain(..sent);
        }
        if text.is_empty() {
            return true;
        }
        self.queued.fetch_add(1, Ordering::AcqRel);
        self.queue.try_send(QueuedQmpWrite { text, descriptor }).is_ok()
    }
}

async fn write(
    socket: Arc<UnixStream>,
    mut outgoing: mpsc::Receiver<QueuedQmpWrite>,
    queued: Arc<AtomicUsize>,
    mut closed: watch::Receiver<Option<String>>,
) {
    loop {
        let next = tokio::select! {
            next = outgoing.recv() => next,
            _ = closed.wait_for(Option::is_some) => None,
        };
        let Some(QueuedQmpWrite { text, descriptor }) = next else { break };
        if let Err(error) = fd_passing::send(&socket, &text, descriptor).await {
            tracing::debug!(%error, "QMP: cannot send a command");
            break;
        }
        queued.fetch_sub(1, Ordering::AcqRel);
    }
    // Shut both directions down, so that QEMU sees the end and the reading task ends too.
    let _ = rustix::net::shutdown(&*socket, Shutdown::Both);
}
