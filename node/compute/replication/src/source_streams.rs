//! The streams from a guest's node to the receiver of its copy: one for control, several for pages.
//!
//! The pages of a running guest are spread over the connections for copies. Epochs have the connection of the control
//! stream, where no copy delays them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::try_join_all;
use parking_lot::Mutex as SyncMutex;
use pollux_link::{BULK_IDLE, COPY_CONNECTIONS, PeerAddress, RecvStream, SendStream};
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

/// Page streams per migration: one for each connection.
pub const STREAMS: u16 = COPY_CONNECTIONS as u16;
/// Maximum time to open one stream. It outlasts a dead connection, which is then replaced: QUIC restarts its idle timer
/// at the first packet that it sends after the last that it received, and so may take twice the idle timeout.
const OPEN_TIMEOUT: Duration = BULK_IDLE.saturating_mul(3);
/// Maximum time to send the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Control messages go before the pages of epochs. Other pages share their connections equally with the copies of
/// replicas.
const CONTROL_PRIORITY: i32 = 10;
const PAGES_PRIORITY: i32 = 0;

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

/// The pages that a set of streams carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageTraffic {
    /// A migration, or the initial copy for lockstep.
    Copy,
    Epochs,
}

pub(crate) type PageStreams = Arc<[Arc<Mutex<PageStream>>]>;

pub(crate) struct ReplicationStreams {
    /// Lock order: this, then one of `pages`.
    pub(crate) control: Mutex<SendStream>,
    pages: SyncMutex<PageStreams>,
    /// Frames of the page streams that have ended.
    earlier_frames: AtomicU64,
}

async fn open_page_streams(
    services: &ReplicationServices,
    to: &PeerAddress,
    session: &ControlStreamHeader,
    traffic: PageTraffic,
) -> Result<PageStreams> {
    let open = async |stream: u8| -> Result<_> {
        // Streams may arrive in any order, so each names its session, and the log `index` that the receiver must have
        // applied to know of it.
        let ControlStreamHeader { vm, op, index, .. } = *session;
        let header = PageStreamHeader { vm, op, index, stream: stream.into() };
        let header = cbor_record::encode(&header, EncodedSizeLimit::Control)?;
        let endpoint = match traffic {
            PageTraffic::Copy => services.endpoint.for_copy(stream),
            PageTraffic::Epochs => services.endpoint.clone(),
        };
        let (send, _) = endpoint.open_with_retry(to, VM_PAGES, header.into(), PAGES_PRIORITY, OPEN_TIMEOUT).await?;
        Ok(Arc::new(Mutex::new(PageStream::new(send, session))))
    };
    Ok(try_join_all((0..COPY_CONNECTIONS).map(open)).await?.into())
}

impl ReplicationStreams {
    /// Opens all streams. Also returns the receiving half of the control stream.
    pub(crate) async fn open(
        services: &ReplicationServices,
        to: &PeerAddress,
        session: &ControlStreamHeader,
        traffic: PageTraffic,
    ) -> Result<(Self, RecvStream)> {
        let header = cbor_record::encode(session, EncodedSizeLimit::Control)?;
        let (control, replies) =
            services.endpoint.open_with_retry(to, VM_CONTROL, header.into(), CONTROL_PRIORITY, OPEN_TIMEOUT).await?;
        let pages = SyncMutex::new(open_page_streams(services, to, session, traffic).await?);
        Ok((Self { control: Mutex::new(control), pages, earlier_frames: AtomicU64::new(0) }, replies))
    }

    pub(crate) fn pages(&self) -> PageStreams {
        self.pages.lock().clone()
    }

    /// Replaces the streams of the initial copy with those for epochs. The receiver must have confirmed all frames so
    /// far, and none may be sent meanwhile: an older copy of a page could otherwise arrive after a newer one.
    pub(crate) async fn switch_to_epochs(
        &self,
        services: &ReplicationServices,
        to: &PeerAddress,
        session: &ControlStreamHeader,
    ) -> Result<()> {
        let for_epochs = open_page_streams(services, to, session, PageTraffic::Epochs).await?;
        let ended = std::mem::replace(&mut *self.pages.lock(), for_epochs);
        for stream in ended.iter() {
            let mut stream = stream.lock().await;
            stream.finish();
            self.earlier_frames.fetch_add(stream.frames(), Ordering::Relaxed);
        }
        Ok(())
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
                for stream in self.pages().iter() {
                    stream.lock().await.finish();
                }
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, closing).await;
    }

    /// Frames sent over all page streams so far.
    pub(crate) async fn frames(&self) -> u64 {
        let mut frames = self.earlier_frames.load(Ordering::Relaxed);
        for stream in self.pages().iter() {
            frames += stream.lock().await.frames();
        }
        frames
    }
}
