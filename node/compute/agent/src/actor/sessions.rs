//! Begins and ends the actor's sessions with other nodes, for a migration or a pair, and routes incoming streams.

use pollux_link::{LinkPurpose, PeerAddress};
use pollux_replication::{
    ExpectedSourceSession, LockstepPrimary, MigrationSource, ReplicationServices, ReplicationSink,
    ReplicationSourceParams, STREAMS, STREAMS_MAX, refuse,
};
use pollux_state::{
    id::{Generation, OpId, Owner},
    operation::MigrationReport,
};
use pollux_vm::{VmEvent, migration_messages::ControlStreamHeader};
use tokio::sync::mpsc;

use super::{IncomingReplicationStream, MAILBOX_CAPACITY, VmActor, VmActorMessage};

/// Maximum number of streams waiting for their migration to be admitted: the control stream and all page streams.
const EARLY_STREAMS_MAX: usize = STREAMS_MAX as usize + 1;

impl VmActor {
    pub(super) fn connect(&mut self, op: OpId, to: Owner, generation: Generation, bandwidth: Option<u64>) {
        self.begin_session();
        self.progress = None;
        if let Some(params) = self.source_params(op, to, generation, LinkPurpose::Migration) {
            self.source = Some(MigrationSource::start(params, bandwidth));
        }
    }

    /// Has the migration source hand the paused guest to the target, and reports the result to the core.
    pub(super) fn hand_over(&self, mut report: MigrationReport) {
        report.pause_breakdown = self.pause_timer.parts();
        let Some(source) = &self.source else {
            return self.fail_later(VmEvent::HandOverFailed("the connection was lost".into()));
        };

        let handing_over = source.hand_over(report, self.pause_timer.paused_at());
        let sender = self.sender.clone();
        let number = self.machine_number;
        self.shared.spawn(async move {
            let event = handing_over.await;
            // If the actor is gone, the machine has ended, too.
            let _ = sender.send(VmActorMessage::Machine { number, event }).await;
        });
    }

    pub(super) fn start_pair(&mut self, op: OpId, to: Owner, generation: Generation) {
        self.begin_session();
        let Some(params) = self.source_params(op, to, generation, LinkPurpose::Lockstep) else { return };
        let primary = self.primary.insert(LockstepPrimary::start(params));
        primary.set_policy(self.lockstep_policy);
    }

    /// The parameters of a session with `to`; `None` if it cannot begin, which is reported to the core.
    pub(super) fn source_params(
        &self,
        op: OpId,
        to: Owner,
        generation: Generation,
        purpose: LinkPurpose,
    ) -> Option<ReplicationSourceParams> {
        let Some(guest) = self.guest() else {
            self.fail_later(VmEvent::SessionLost("the machine is gone".into()));
            return None;
        };
        let Some(address) = self.applied.borrow().state.nodes.get(&to.node).map(|node| node.address) else {
            self.fail_later(VmEvent::SessionLost(format!("{} is not in the cluster", to.node)));
            return None;
        };

        let header = ControlStreamHeader {
            vm: self.vm,
            op,
            generation,
            from: self.me,
            index: self.core.view().index,
            pages: guest.memory().pages(),
            streams: STREAMS,
            traced_pairs: None,
        };
        let to = PeerAddress { node: to.node, address };
        Some(ReplicationSourceParams {
            services: self.shared.services(purpose),
            guest,
            header,
            to,
            events: self.reporter.clone(),
        })
    }

    /// Begins a session with a new sink, and gives it the streams that came early.
    pub(super) fn admit(
        &mut self,
        expected: ExpectedSourceSession,
        new_sink: impl FnOnce(ReplicationServices, ExpectedSourceSession, mpsc::Sender<VmEvent>) -> ReplicationSink,
    ) {
        self.begin_session();
        let services = self.shared.services(LinkPurpose::Migration);
        self.sink = Some(new_sink(services, expected, self.reporter.clone()));

        for stream in std::mem::take(&mut self.early_streams) {
            self.route_stream(stream);
        }
    }

    /// Routes a source's stream to its migration, now or once that is admitted.
    pub(super) fn route_stream(&mut self, stream: IncomingReplicationStream) {
        let op = match &stream {
            IncomingReplicationStream::Control { header, .. } => header.op,
            IncomingReplicationStream::Pages { header, .. } => header.op,
        };
        let admitted = self.sink.as_ref().is_some_and(|sink| sink.is_for(op));
        let decided = self.core.view().vm.as_ref().is_some_and(|seen| seen.is_copied_by(op));
        if !admitted && decided && self.early_streams.len() < EARLY_STREAMS_MAX {
            return self.early_streams.push(stream);
        }

        match (stream, &mut self.sink) {
            (IncomingReplicationStream::Control { peer, header, send, recv }, Some(sink)) => {
                sink.accept_control_stream(peer, header, send, recv)
            }
            (IncomingReplicationStream::Control { send, .. }, None) => {
                refuse(send, "no incoming migration is expected")
            }
            (IncomingReplicationStream::Pages { peer, header, recv }, Some(sink)) => {
                sink.accept_page_stream(peer, header, recv)
            }
            // Dropping a page stream tells its source to stop.
            (IncomingReplicationStream::Pages { .. }, None) => {}
        }
    }

    /// Replaces the report channel, which drops late reports of the previous session.
    pub(super) fn begin_session(&mut self) {
        (self.reporter, self.reports) = mpsc::channel(MAILBOX_CAPACITY);
    }

    /// Ends every session with another node.
    pub(super) fn disconnect(&mut self, reason: &str) {
        self.begin_session();
        self.early_streams.clear();
        if let Some(source) = self.source.take() {
            source.end(reason);
        }
        if let Some(sink) = self.sink.take() {
            sink.end(reason);
        }
        if let Some(primary) = self.primary.take() {
            primary.end(reason);
        }
        self.end_successor(Some(reason));
        self.progress = None;
    }
}
