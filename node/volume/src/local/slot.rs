//! Holds the server of a replica for a session, until the session leaves or a newer one takes it.

use std::{
    future::poll_fn,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use pollux_mirror::{Failure, Tag};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::server::ReplicaServer;
use crate::{
    claim::Claim,
    client::{Ask, Done},
};

/// See the module's text.
#[derive(Debug)]
pub(crate) struct SessionSlot {
    pub(crate) claim: Claim,
    /// Runs the cleanup after a session has left.
    tasks: TaskTracker,
    /// Lock order: the replica's registry entry, this, then the server's tail or shortage.
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    /// The session has the server. The waker tells it when it is taken.
    Has { server: Box<ReplicaServer>, waker: Option<Waker> },
    /// A newer generation has the server: everything is refused. These requests have not been answered yet.
    Fenced(Vec<Tag>),
    /// The session has ended; `told` once it knows.
    Ended { why: String, told: bool },
    /// The session has left.
    Empty,
}

/// The reason why the server is taken from a session.
#[derive(Debug, Clone)]
pub(crate) enum Why {
    /// A newer generation needs it.
    Fenced,
    /// Any other reason.
    Ended(String),
}

/// The server was taken: the session is over.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) why: String,
}

impl SessionSlot {
    pub(crate) fn new(claim: Claim, server: Box<ReplicaServer>, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self { claim, tasks, state: Mutex::new(State::Has { server, waker: None }) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins the requests in the inbox, continues with all others, and appends results. `true` if there was anything
    /// to do.
    pub(super) fn poll(&self, cx: &mut Context<'_>, inbox: &mut Vec<Ask>, done: &mut Vec<Done>) -> Result<bool, Taken> {
        let before = done.len();
        let mut state = self.state();
        match &mut *state {
            State::Has { server, waker } => {
                for ask in inbox.drain(..) {
                    server.begin(ask, done);
                }
                server.poll(cx, done);
                match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => {}
                    _ => *waker = Some(cx.waker().clone()),
                }
            }
            State::Fenced(tags) => {
                let tags = tags.drain(..).chain(inbox.drain(..).map(|ask| ask.tag));
                done.extend(tags.map(|tag| Done { tag, outcome: Err(Failure::Fenced) }));
            }
            State::Ended { why, told } => {
                inbox.clear();
                if !mem::replace(told, true) {
                    return Err(Taken { why: mem::take(why) });
                }
            }
            State::Empty => unreachable!("who has left does not come back"),
        }
        Ok(done.len() > before)
    }

    /// Takes the server from the session, with its requests in flight, and wakes it. `None`: it has left, or it was
    /// taken before.
    pub(crate) fn take(&self, why: Why) -> Option<Box<ReplicaServer>> {
        let mut state = self.state();
        let next = match (&*state, why) {
            (State::Has { server, .. }, Why::Fenced) => State::Fenced(server.tags()),
            (State::Has { .. }, Why::Ended(why)) => State::Ended { why, told: false },
            // A newer session of the same generation took it, and now there is a newer generation.
            (State::Ended { .. }, Why::Fenced) => State::Fenced(Vec::new()),
            (State::Fenced(_) | State::Ended { .. } | State::Empty, _) => return None,
        };
        let State::Has { server, waker } = mem::replace(&mut *state, next) else { return None };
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
            State::Has { server, .. } if !server.is_idle() => {}
            State::Has { .. } | State::Fenced(_) | State::Ended { .. } | State::Empty => {
                let left = mem::replace(&mut *state, State::Empty);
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
                let State::Has { server, waker } = &mut *state else { return Poll::Ready(()) };
                server.poll(cx, &mut done);
                *waker = Some(cx.waker().clone());
                if server.is_idle() {
                    let left = mem::replace(&mut *state, State::Empty);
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
