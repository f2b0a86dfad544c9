//! Holds the server of a replica for a session, until the session leaves or a newer one takes it.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::{Mutex, MutexGuard};
use pollux_mirror::{OpTag, ReplicaFailure};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::server::ReplicaServer;
use crate::{
    claim::ReplicaClaim,
    client::{ReplicaReply, ReplicaRequest},
};

/// A session's revocable hold on a replica server.
#[derive(Debug)]
pub(crate) struct SessionSlot {
    pub(crate) claim: ReplicaClaim,
    /// Runs the cleanup after a session has left.
    tasks: TaskTracker,
    /// Lock order: the replica's registry entry, this, then the server's undo log or space backoff.
    state: Mutex<SlotState>,
}

#[derive(Debug)]
enum SlotState {
    /// The session has the server. The waker tells it when it is taken.
    Active { server: Box<ReplicaServer>, waker: Option<Waker> },
    /// A newer generation has the server: everything is refused. These requests have not been answered yet.
    Fenced(Vec<OpTag>),
    /// The session has ended; `reported` once it knows.
    Ended { reason: String, reported: bool },
    /// The session has left.
    Empty,
}

/// The reason why the server is taken from a session.
#[derive(Debug, Clone)]
pub(crate) enum RevokeReason {
    /// A newer generation needs it.
    Fenced,
    /// Any other reason.
    Ended(String),
}

/// The server was taken: the session is over.
#[derive(Debug)]
pub(crate) struct SessionRevoked {
    pub(crate) reason: String,
}

impl SessionSlot {
    pub(crate) fn new(claim: ReplicaClaim, server: Box<ReplicaServer>, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self { claim, tasks, state: Mutex::new(SlotState::Active { server, waker: None }) })
    }

    fn state(&self) -> MutexGuard<'_, SlotState> {
        self.state.lock()
    }

    /// Begins the requests in the inbox, continues with all others, and appends results. `true` if there was anything
    /// to do.
    pub(super) fn poll(
        &self,
        cx: &mut Context<'_>,
        inbox: &mut Vec<ReplicaRequest>,
        done: &mut Vec<ReplicaReply>,
    ) -> Result<bool, SessionRevoked> {
        let before = done.len();
        let mut state = self.state();
        match &mut *state {
            SlotState::Active { server, waker } => {
                for request in inbox.drain(..) {
                    server.begin(request, done);
                }
                server.poll(cx, done);
                match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => {}
                    _ => *waker = Some(cx.waker().clone()),
                }
            }
            SlotState::Fenced(tags) => {
                let tags = tags.drain(..).chain(inbox.drain(..).map(|request| request.tag));
                done.extend(tags.map(|tag| ReplicaReply { tag, outcome: Err(ReplicaFailure::Fenced) }));
            }
            SlotState::Ended { reason, reported } => {
                inbox.clear();
                if !mem::replace(reported, true) {
                    return Err(SessionRevoked { reason: mem::take(reason) });
                }
            }
            SlotState::Empty => unreachable!("polled after the session left"),
        }
        Ok(done.len() > before)
    }

    /// Takes the server from the session, with its requests in flight, and wakes it. `None`: it has left, or it was
    /// taken before.
    pub(crate) fn take(&self, reason: RevokeReason) -> Option<Box<ReplicaServer>> {
        let mut state = self.state();
        let next = match (&*state, reason) {
            (SlotState::Active { server, .. }, RevokeReason::Fenced) => SlotState::Fenced(server.tags()),
            (SlotState::Active { .. }, RevokeReason::Ended(reason)) => SlotState::Ended { reason, reported: false },
            // A newer session of the same generation took it, and now there is a newer generation.
            (SlotState::Ended { .. }, RevokeReason::Fenced) => SlotState::Fenced(Vec::new()),
            (SlotState::Fenced(_) | SlotState::Ended { .. } | SlotState::Empty, _) => return None,
        };
        let SlotState::Active { server, waker } = mem::replace(&mut *state, next) else { return None };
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
            SlotState::Active { server, .. } if !server.is_idle() => {}
            SlotState::Active { .. } | SlotState::Fenced(_) | SlotState::Ended { .. } | SlotState::Empty => {
                let left = mem::replace(&mut *state, SlotState::Empty);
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
                let SlotState::Active { server, waker } = &mut *state else { return Poll::Ready(()) };
                server.poll(cx, &mut done);
                *waker = Some(cx.waker().clone());
                if server.is_idle() {
                    let left = mem::replace(&mut *state, SlotState::Empty);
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
