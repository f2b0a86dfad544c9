//! The streams from a guest's node to the receiver of its copy: one for control, several for pages.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pollux_link::{PeerAddress, PeerSessionOpenError, RecvStream, SendStream};
use pollux_vm::{
    VmEvent,
    migration_messages::{ControlStreamHeader, MessageToTarget, PageStreamHeader},
};
use pollux_wire::{
    cbor_record,
    limits::EncodedSizeLimit,
    rpc_method_numbers::{VM_CONTROL, VM_PAGES},
};
use tokio::{
    sync::{Mutex, mpsc},
    time::timeout,
};

use super::{ReplicableGuest, ReplicationServices, Result, control_stream::send_message, page_stream::PageStream};

/// Page streams per migration: as many as a small host can encode in parallel, with some margin for the link.
pub const STREAMS: u16 = 4;
/// Maximum time to open one stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to send the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Control messages go before requests between daemons (priority 0), and those before pages.
const CONTROL_PRIORITY: i32 = 10;
const PAGES_PRIORITY: i32 = -10;

/// The parameters of a session that sends a guest to another node.
pub struct ReplicationSourceParams {
    /// This node's services.
    pub services: ReplicationServices,
    /// The guest to copy.
    pub guest: Arc<dyn ReplicableGuest>,
    /// Identifies the session to its receiver.
    pub header: ControlStreamHeader,
    /// The receiver.
    pub to: PeerAddress,
    /// Carries the session's events to the VM's core.
    pub events: mpsc::Sender<VmEvent>,
}

pub(crate) struct ReplicationStreams {
    /// Lock order: this, then one of `streams`.
    pub(crate) control: Mutex<SendStream>,
    pub(crate) streams: Vec<Arc<Mutex<PageStream>>>,
}

impl ReplicationStreams {
    /// Opens all streams. Also returns the receiving half of the control stream.
    pub(crate) async fn open(
        services: &ReplicationServices,
        to: &PeerAddress,
        session: &ControlStreamHeader,
    ) -> Result<(Self, RecvStream)> {
        let header = cbor_record::encode(session, EncodedSizeLimit::Control)?;
        let open = |kind, header: Vec<u8>, priority| {
            services.endpoint.open(to, kind, Bytes::from(header), priority, OPEN_TIMEOUT)
        };
        // The first attempt may hit the old connection of a daemon that has restarted.
        let opened = match open(VM_CONTROL, header.clone(), CONTROL_PRIORITY).await {
            Err(PeerSessionOpenError::Lost { .. }) => open(VM_CONTROL, header, CONTROL_PRIORITY).await,
            opened => opened,
        };
        let (control, replies) = opened?;

        let mut streams = Vec::new();
        for stream in 0..STREAMS {
            // Streams may arrive in any order, so each names its session, and the log `index` that the receiver must
            // have applied to know of it.
            let ControlStreamHeader { vm, op, index, .. } = *session;
            let header = cbor_record::encode(&PageStreamHeader { vm, op, index, stream }, EncodedSizeLimit::Control)?;
            let (send, _) = open(VM_PAGES, header, PAGES_PRIORITY).await?;
            streams.push(Arc::new(Mutex::new(PageStream::new(send, session))));
        }
        Ok((Self { control: Mutex::new(control), streams }, replies))
    }

    /// Sends a final message and closes. Nothing depends on its delivery, since the log decides.
    pub(crate) async fn close(&self, last_message: &MessageToTarget) {
        let closing = async {
            let mut control = self.control.lock().await;
            let _ = send_message(&mut control, last_message).await;
            let _ = control.finish();
            // `PairChanged` says that a new pair takes over and this node is alive. Page streams that are merely
            // dropped would be reset, and the peer could consider this node lost before it reads the message.
            if *last_message == MessageToTarget::PairChanged {
                for stream in &self.streams {
                    stream.lock().await.finish();
                }
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, closing).await;
    }

    /// Frames sent over all page streams so far.
    pub(crate) async fn frames(&self) -> u64 {
        let mut frames = 0;
        for stream in &self.streams {
            frames += stream.lock().await.frames();
        }
        frames
    }
}
