//! A local replica, used by one session.
//!
//! ```text
//!   submit --> inbox --poll--> SessionSlot: ReplicaServer (the open replica, its log) --> reply
//!                                ^ taken by a newer session, with the requests in flight
//! ```
//!
//! [`crate::ReplicaRegistry`] creates a [`LocalReplica`]. Its user's task drives it directly. It uses a
//! [`server::ReplicaServer`], held in a [`SessionSlot`] that the registry knows, behind a lock that is taken once per
//! poll. A newer session can therefore take the server immediately, whatever the other task does, and waits for the
//! requests in flight. From then on nothing from the older session reaches the disk (safety rule 4).

pub(crate) mod server;
pub(crate) mod shared_state;
pub(crate) mod slot;
mod space_backoff;
mod undo_log;

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use self::slot::{SessionRevoked, SessionSlot};
use crate::client::{ReplicaClient, ReplicaReply, ReplicaRequest, SessionLost};

/// One session's client for a replica on this node.
#[derive(Debug)]
pub struct LocalReplica {
    slot: Arc<SessionSlot>,
    inbox: Vec<ReplicaRequest>,
}

impl LocalReplica {
    pub(crate) fn new(slot: Arc<SessionSlot>) -> Self {
        Self { slot, inbox: Vec::new() }
    }
}

impl ReplicaClient for LocalReplica {
    fn submit(&mut self, request: ReplicaRequest) {
        self.inbox.push(request);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) -> Poll<Result<(), SessionLost>> {
        match self.slot.poll(cx, &mut self.inbox, done) {
            Ok(true) => Poll::Ready(Ok(())),
            Ok(false) => Poll::Pending,
            Err(SessionRevoked { reason }) => Poll::Ready(Err(SessionLost { reason })),
        }
    }
}

impl Drop for LocalReplica {
    fn drop(&mut self) {
        self.slot.leave();
    }
}
