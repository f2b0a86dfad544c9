//! Passes the streams that another node opens for copies to the replica session that they name.

use std::{
    collections::BTreeMap,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;
use pollux_link::{COPY_CONNECTIONS, RecvStream, SendStream};
use pollux_wire::id::ReplicaId;
use tokio::sync::mpsc;

use crate::session_claim::ReplicaClaim;

/// The halves of a stream.
type Halves = (SendStream, RecvStream);
/// An admitted session, and the way to its inbox.
type Address<Stream> = (ReplicaClaim, mpsc::Sender<Stream>);

/// The inbox of the latest remote session of each replica.
#[derive(Debug)]
pub(crate) struct CopyStreamInboxes<Stream = Halves> {
    by_replica: Arc<Mutex<BTreeMap<ReplicaId, Address<Stream>>>>,
}

/// Receives the streams of one session.
pub(crate) struct CopyStreamInbox<Stream = Halves> {
    inboxes: CopyStreamInboxes<Stream>,
    claim: ReplicaClaim,
    streams: mpsc::Receiver<Stream>,
}

impl<Stream> Default for CopyStreamInboxes<Stream> {
    fn default() -> Self {
        Self { by_replica: Arc::default() }
    }
}

impl<Stream> CopyStreamInboxes<Stream> {
    /// Opens the inbox of a session that has just been admitted.
    pub(crate) fn open(&self, claim: ReplicaClaim) -> CopyStreamInbox<Stream> {
        let (sender, streams) = mpsc::channel(COPY_CONNECTIONS.into());
        self.by_replica.lock().insert(claim.replica, (claim, sender));
        CopyStreamInbox { inboxes: Self { by_replica: self.by_replica.clone() }, claim, streams }
    }

    /// Only the session with exactly this claim gets the stream, so that a late copy of a former writer or session
    /// cannot overwrite newer data (safety rule 4). Any other stream is dropped, which its sender notices.
    pub(crate) fn deliver(&self, claim: &ReplicaClaim, stream: Stream) {
        if let Some((admitted, sender)) = self.by_replica.lock().get(&claim.replica)
            && admitted == claim
        {
            let _ = sender.try_send(stream);
        }
    }
}

impl<Stream> CopyStreamInbox<Stream> {
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Option<Stream> {
        match self.streams.poll_recv(cx) {
            Poll::Ready(stream) => stream,
            Poll::Pending => None,
        }
    }
}

impl<Stream> Drop for CopyStreamInbox<Stream> {
    fn drop(&mut self) {
        let mut by_replica = self.inboxes.by_replica.lock();
        if by_replica.get(&self.claim.replica).is_some_and(|(admitted, _)| *admitted == self.claim) {
            by_replica.remove(&self.claim.replica);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use pollux_wire::id::{Generation, Incarnation, NodeId, Owner, VolumeId};

    use super::*;

    #[test]
    fn stream_reaches_only_the_session_that_it_names() {
        let owner = |node| Owner { node: NodeId(node), incarnation: Incarnation(1) };
        let former = ReplicaClaim::new(VolumeId(1), ReplicaId(2), Generation(3), owner(1), 4096);
        let current = ReplicaClaim::new(VolumeId(1), ReplicaId(2), Generation(3), owner(1), 4096);
        let inboxes = CopyStreamInboxes::default();
        let former_inbox = inboxes.open(former);
        let mut inbox = inboxes.open(current);
        drop(former_inbox);

        inboxes.deliver(&former, "of the former session");
        inboxes.deliver(&ReplicaClaim { owner: owner(2), ..current }, "of another node");
        inboxes.deliver(&current, "its own");

        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!([inbox.poll_next(&mut cx), inbox.poll_next(&mut cx)], [Some("its own"), None]);
    }
}
