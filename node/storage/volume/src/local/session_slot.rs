//! Holds the server of a replica for a session, until the session leaves or a newer one takes it.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::{Mutex, MutexGuard};
use pollux_mirror::{ReplicaFailure, ReplicaOpTag};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::replica_server::ReplicaServer;
use crate::{
    replica_client::{ReplicaReply, ReplicaRequest},
    session_claim::ReplicaClaim,
};

/// A session's revocable hold on a replica server.
#[derive(Debug)]
pub(crate) struct ReplicaSessionSlot {
    pub(crate) claim: ReplicaClaim,
    /// Runs the cleanup after a session has left.
    tasks: TaskTracker,
    /// Lock order: the replica's registry entry, this, then the server's undo log or space backoff.
    state: Mutex<ReplicaSessionSlotState>,
}

#[derive(Debug)]
enum ReplicaSessionSlotState {
    /// The session has the server. The waker tells it when it is taken.
    Active { server: Box<ReplicaServer>, waker: Option<Waker> },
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

/// The server was taken: the session is over.
#[derive(Debug)]
pub(crate) struct ReplicaSessionRevoked {
    pub(crate) reason: String,
}

impl ReplicaSessionSlot {
    pub(crate) fn new(claim: ReplicaClaim, server: Box<ReplicaServer>, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self { claim, tasks, state: Mutex::new(ReplicaSessionSlotState::Active { server, waker: None }) })
    }

    fn state(&self) -> MutexGuard<'_, ReplicaSessionSlotState> {
        self.state.lock()
    }

    /// Begins the requests in the inbox, continues with all others, and appends results. `true` if there was anything
    /// to do.
    pub(super) fn poll(
        &self,
        cx: &mut Context<'_>,
        inbox: &mut Vec<ReplicaRequest>,
        done: &mut Vec<ReplicaReply>,
    ) -> Result<bool, ReplicaSessionRevoked> {
        let before = done.len();
        let mut state = self.state();
        match &mut *state {
            ReplicaSessionSlotState::Active { server, waker } => {
                for request in inbox.drain(..) {
                    server.begin(request, done);
                }
                server.poll(cx, done);
                match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => {}
                    _ => *waker = Some(cx.waker().clone()),
                }
            }
            ReplicaSessionSlotState::Fenced(tags) => {
                let tags = tags.drain(..).chain(inbox.drain(..).map(|request| request.tag));
                done.extend(tags.map(|tag| ReplicaReply { tag, outcome: Err(ReplicaFailure::Fenced) }));
            }
            ReplicaSessionSlotState::Ended { reason, reported } => {
                inbox.clear();
                if !mem::replace(reported, true) {
                    return Err(ReplicaSessionRevoked { reason: mem::take(reason) });
                }
            }
            ReplicaSessionSlotState::Empty => unreachable!("polled after the session left"),
        }
        Ok(done.len() > before)
    }

    /// Takes the server from the session, with its requests in flight, and wakes it. `None`: it has left, or it was
    /// taken before.
    pub(crate) fn take(&self, reason: ReplicaSessionRevokeReason) -> Option<Box<ReplicaServer>> {
        let mut state = self.state();
        let next = match (&*state, reason) {
            (ReplicaSessionSlotState::Active { server, .. }, ReplicaSessionRevokeReason::Fenced) => {
                ReplicaSessionSlotState::Fenced(server.tags())
            }
            (ReplicaSessionSlotState::Active { .. }, ReplicaSessionRevokeReason::Ended(reason)) => {
                ReplicaSessionSlotState::Ended { reason, reported: false }
            }
            // A newer session of the same generation took it, and now there is a newer generation.
            (ReplicaSessionSlotState::Ended { .. }, ReplicaSessionRevokeReason::Fenced) => {
                ReplicaSessionSlotState::Fenced(Vec::new())
            }
            (
                ReplicaSessionSlotState::Fenced(_)
                | ReplicaSessionSlotState::Ended { .. }
                | ReplicaSessionSlotState::Empty,
                _,
            ) => return None,
        };
        let ReplicaSessionSlotState::Active { server, waker } = mem::replace(&mut *state, next) else { return None };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Some(server)
    }

    /// The session leaves. Its requests in flight are completed; then the replica is closed.
    pub(super) fn leave(self: &Arc<Self>) {
        let mut state = self.state();
        match &*state {
            ReplicaSessionSlotState::Active { server, .. } if !server.is_idle() => {}
            ReplicaSessionSlotState::Active { .. }
            | ReplicaSessionSlotState::Fenced(_)
            | ReplicaSessionSlotState::Ended { .. }
            | ReplicaSessionSlotState::Empty => {
                let left = mem::replace(&mut *state, ReplicaSessionSlotState::Empty);
                drop(state);
                drop(left);
                return;
            }
        }
        drop(state);
        // When the runtime ends, the kernel ends the requests in flight and releases the lock.
        let Ok(runtime) = Handle::try_current() else { return };
        let slot = Arc::clone(self);
        self.tasks.spawn_on(
            poll_fn(move |cx| {
                let mut done = Vec::new();
                let mut state = slot.state();
                let ReplicaSessionSlotState::Active { server, waker } = &mut *state else { return Poll::Ready(()) };
                server.poll(cx, &mut done);
                *waker = Some(cx.waker().clone());
                if server.is_idle() {
                    let left = mem::replace(&mut *state, ReplicaSessionSlotState::Empty);
                    drop(state);
                    drop(left);
                    return Poll::Ready(());
                }
                Poll::Pending
            }),
            &runtime,
        );
    }
}

/// Waits until nothing is in flight.
pub(crate) async fn drain(server: &mut ReplicaServer) {
    let mut done = Vec::new();
    poll_fn(|cx| {
        server.poll(cx, &mut done);
        done.clear();
        if server.is_idle() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
