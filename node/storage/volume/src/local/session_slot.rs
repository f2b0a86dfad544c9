//! Holds the server of a replica for a session, until the session leaves or a newer one takes it.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;
use pollux_mirror::{ReplicaOpError, ReplicaOpTag};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use self::ReplicaSessionSlotState::{Active, Empty, Ended, Fenced};
use super::replica_server::LocalReplicaIoHandler;
use crate::{
    replica_client::{ReplicaReply, ReplicaRequest, ReplicaSessionLost},
    session_claim::ReplicaClaim,
};

/// A session's revocable hold on a replica server.
#[derive(Debug)]
pub(crate) struct ReplicaServerSessionHold {
    pub(crate) claim: ReplicaClaim,
    /// Runs the cleanup after a session has left.
    tasks: TaskTracker,
    /// Lock order: the replica's registry entry, this, then the server's undo log or space backoff.
    state: Mutex<ReplicaSessionSlotState>,
}

#[derive(Debug)]
enum ReplicaSessionSlotState {
    /// The session has the server. The waker tells it when it is taken.
    Active { server: Box<LocalReplicaIoHandler>, waker: Option<Waker> },
    /// A newer generation has the server: everything is refused. These requests have not been answered yet.
    Fenced(Vec<ReplicaOpTag>),
    /// The session has ended; `reported` once it knows.
    Ended { reason: String, reported: bool },
    /// The session has left.
    Empty,
}

/// The reason why the server is taken from a session.
#[derive(Debug, Clone)]
pub(crate) enum ReplicaSessionRevokeReason {
    /// A newer generation needs it.
    Fenced,
    /// Any other reason.
    Ended(String),
}

impl ReplicaServerSessionHold {
    pub(crate) fn new(claim: ReplicaClaim, server: Box<LocalReplicaIoHandler>, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self { claim, tasks, state: Mutex::new(Active { server, waker: None }) })
    }

    /// Begins the requests in the inbox, continues with all others, and appends results. `Ready` if there were any.
    pub(super) fn poll(
        &self,
        cx: &mut Context<'_>,
        inbox: &mut Vec<ReplicaRequest>,
        done: &mut Vec<ReplicaReply>,
    ) -> Poll<Result<(), ReplicaSessionLost>> {
        let before = done.len();
        let mut state = self.state.lock();
        match &mut *state {
            Active { server, waker } => {
                for request in inbox.drain(..) {
                    server.begin(request, done);
                }
                server.poll(cx, done);
                // A newer session that takes the server has to wake this task.
                if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                    *waker = Some(cx.waker().clone());
                }
            }
            Fenced(tags) => {
                let tags = tags.drain(..).chain(inbox.drain(..).map(|request| request.tag));
                done.extend(tags.map(|tag| ReplicaReply { tag, outcome: Err(ReplicaOpError::Fenced) }));
            }
            Ended { reason, reported } => {
                inbox.clear();
                if !*reported {
                    *reported = true;
                    return Poll::Ready(Err(ReplicaSessionLost { reason: mem::take(reason) }));
                }
            }
            Empty => unreachable!("polled after the session left"),
        }
        if done.len() > before { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Takes the server from the session, with its requests in flight, and wakes it. `None`: it has left, or it was
    /// taken before.
    pub(crate) fn take(&self, reason: ReplicaSessionRevokeReason) -> Option<Box<LocalReplicaIoHandler>> {
        let mut state = self.state.lock();
        let next = match (&*state, reason) {
            (Active { server, .. }, ReplicaSessionRevokeReason::Fenced) => Fenced(server.tags()),
            (Active { .. }, ReplicaSessionRevokeReason::Ended(reason)) => Ended { reason, reported: false },
            // A newer session of the same generation took it, and now there is a newer generation.
            (Ended { .. }, ReplicaSessionRevokeReason::Fenced) => Fenced(Vec::new()),
            (Fenced(_) | Ended { .. } | Empty, _) => return None,
        };
        let Active { server, waker } = mem::replace(&mut *state, next) else { return None };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Some(server)
    }

    /// The session leaves. Its requests in flight are completed; then the replica is closed.
    pub(super) fn leave(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let is_busy = matches!(&*state, Active { server, .. } if !server.is_idle());
        if !is_busy {
            let left = mem::replace(&mut *state, Empty);
            drop(state);
            drop(left);
            return;
        }
        drop(state);

        // When the runtime ends, the kernel ends the requests in flight and releases the lock.
        let Ok(runtime) = Handle::try_current() else { return };
        let slot = Arc::clone(self);
        self.tasks.spawn_on(poll_fn(move |cx| slot.poll_leave(cx)), &runtime);
    }

    /// Completes the requests of a session that has left, and then closes the replica.
    fn poll_leave(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut done = Vec::new();
        let mut state = self.state.lock();
        // If a newer session has taken the server meanwhile, that one drains it.
        let Active { server, waker } = &mut *state else { return Poll::Ready(()) };
        server.poll(cx, &mut done);
        *waker = Some(cx.waker().clone());
        if !server.is_idle() {
            return Poll::Pending;
        }

        let left = mem::replace(&mut *state, Empty);
        drop(state);
        drop(left);
        Poll::Ready(())
    }
}

/// Waits until nothing is in flight.
pub(crate) async fn drain(server: &mut LocalReplicaIoHandler) {
    let mut done = Vec::new();
    poll_fn(|cx| {
        server.poll(cx, &mut done);
        // The old session is over or fenced, so nobody waits for these replies.
        done.clear();
        if server.is_idle() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
