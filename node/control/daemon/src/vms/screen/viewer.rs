//! Connects one viewer's [`VncRelay`] to whichever node runs the VM. The task ends with the viewer, the VM or the
//! daemon.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, SinkExt, StreamExt, future::BoxFuture};
use pollux_api::console::{ConsoleEvent, ConsoleFrame};
use pollux_http::console::{self, Duplex};
use pollux_link::PeerAddress;
use pollux_panics::{WorkKind, contain};
use pollux_state::{
    id::{Owner, VmId},
    vm::{DesiredVmState, Vm},
};
use pollux_vnc::VncRelay;
use pollux_wire::{cbor_record, limits::EncodedSizeLimit, rpc_error_codes::RemoteError, rpc_method_numbers};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::{
    relay_framing::{self, PIPE_BYTES, ScreenRequest},
    server,
};
use crate::services::ConsoleService;

/// Time without a machine after which the screen goes black: longer than a failover, and shorter than a restart on
/// another host.
const BLANK_AFTER: Duration = Duration::from_secs(3);
/// Pause before the owner is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time limit for opening a session to the owner, and for a message to it.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a former owner to confirm the last input.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(200);
/// Screen updates go before pages, and after consoles.
const PRIORITY: i32 = 4;

type Session = Framed<Box<dyn Duplex>, LengthDelimitedCodec>;

/// The reason why a viewer was disconnected.
#[derive(Debug, thiserror::Error)]
enum VncViewerSessionError {
    #[error("the screen is gone")]
    NoScreen,
    #[error(transparent)]
    Stopping(#[from] tokio::sync::watch::error::RecvError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Protocol(#[from] pollux_vnc::RfbError),
    #[error(transparent)]
    Refused(#[from] RemoteError),
}

/// The connection to the VM's owner.
enum VncUpstream {
    Off,
    Opening(BoxFuture<'static, VncUpstreamEvent>),
    Open(Box<Session>),
}

enum VncUpstreamEvent {
    Opened(Session),
    Refused(String),
    Frame(Option<ConsoleFrame>),
}

/// True if the VM has a screen, or gets one at its next start.
pub(super) fn has_screen(vm: &Vm) -> bool {
    vm.spec.screen || vm.next_spec.as_ref().is_some_and(|next| next.screen)
}

struct VncRelaySession {
    service: ConsoleService,
    vm: VmId,
    name: String,
    relay: VncRelay,
    /// The owner to which `link` leads.
    owner: Option<Owner>,
    link: VncUpstream,
    /// The time at which the screen goes black without a machine.
    blank_at: Option<Instant>,
    /// The time since which the machine has not confirmed some input.
    unconfirmed: Option<Instant>,
}

pub(super) async fn follow(service: ConsoleService, vm: VmId, viewer: DuplexStream) {
    let mut session = VncRelaySession {
        service,
        vm,
        name: String::new(),
        relay: VncRelay::default(),
        owner: None,
        link: VncUpstream::Off,
        blank_at: None,
        unconfirmed: None,
    };
    if let Err(why) = session.run(viewer).await {
        tracing::debug!(vm = session.name, %why, "a screen viewer disconnected");
    }
}

impl VncRelaySession {
    /// Relays between a VNC viewer and the VM's current owner, until the viewer has left or the screen is gone.
    async fn run(&mut self, viewer: DuplexStream) -> Result<(), VncViewerSessionError> {
        let (mut viewer, mut writer) = tokio::io::split(viewer);
        let mut unsent = Bytes::new();
        let mut applied = self.service.cluster.consensus.watch();
        applied.mark_changed();
        let mut typed = vec![0; 4096];
        let mut has_left = false;
        let mut outcome = Ok(());
        // After the viewer has left, continue until the guest has all its input.
        while !(has_left && self.relay.has_delivered()) {
            tokio::select! {
                biased;
                changed = applied.changed() => {
                    changed?;
                    let state = applied.borrow_and_update().state.clone();
                    let vm = state.vms.get(&self.vm).filter(|vm| has_screen(vm));
                    self.track_owner(vm.ok_or(VncViewerSessionError::NoScreen)?).await;
                }
                read = viewer.read(&mut typed), if !has_left && self.relay.accepts_input() => {
                    match read {
                        Ok(0) => has_left = true,
                        Ok(bytes) => outcome = self.relay.on_viewer_data(&typed[..bytes]).map_err(Into::into),
                        Err(error) => outcome = Err(error.into()),
                    }
                    has_left |= outcome.is_err();
                    if has_left {
                        // No key or button may stay pressed in the guest, however the viewer has left.
                        self.relay.release_all();
                    }
                }
                // Input must not wait behind a screen update on a slow link.
                written = writer.write_buf(&mut unsent), if !unsent.is_empty() => if written.is_err() {
                    unsent.clear();
                },
                event = self.link.next() => match event {
                    VncUpstreamEvent::Refused(why) => {
                        tracing::warn!(vm = self.name, why, "a screen viewer was refused");
                        return Err(RemoteError(why).into());
                    }
                    VncUpstreamEvent::Opened(_) | VncUpstreamEvent::Frame(_) => self.handle_event(event),
                },
                () = sleep_until(self.blank_at.unwrap_or_else(Instant::now)), if self.blank_at.is_some() => {
                    self.blank_at = None;
                    self.relay.blank(&format!("{} (no picture from its host)", self.name));
                }
            }

            self.flush_input().await;
            // Note since when input has been unconfirmed. `track_owner` discards it if that is too long ago.
            if self.relay.awaits_machine() {
                self.unconfirmed.get_or_insert_with(Instant::now);
            } else {
                self.unconfirmed = None;
            }
            if unsent.is_empty() {
                unsent = self.relay.for_viewer().unwrap_or_default();
            }
        }
        outcome
    }

    /// Follows the VM to its owner.
    async fn track_owner(&mut self, vm: &Vm) {
        self.name.clone_from(&vm.spec.name);
        // A VM that gets its screen only at its next start has nothing to connect to yet.
        let owner = if vm.spec.screen { vm.phase.owner() } else { None };
        if owner != self.owner {
            // The old owner paused the guest before the commit, so its last acknowledgement is in flight, or it is
            // dead.
            let confirmed = async {
                while self.relay.awaits_machine() {
                    let event = self.link.next().await;
                    self.handle_event(event);
                }
            };
            let _ = timeout(CONFIRM_TIMEOUT, confirmed).await;

            self.owner = owner;
            // `false`: a key that is still unconfirmed counts as lost, and is sent to the new owner.
            self.reconnect(false, Duration::ZERO);
            // Too slow for a migration or failover, so the guest is rebooting. `blank` also discards the waiting keys,
            // which were not meant for that.
            if self.unconfirmed.is_some_and(|since| since.elapsed() > BLANK_AFTER) {
                self.relay.blank(&self.name);
            }
        }

        if owner.is_none() {
            let state = match vm.desired {
                _ if !vm.spec.screen => "has a screen after its restart",
                DesiredVmState::Running => "starting",
                DesiredVmState::Stopped { .. } => "stopped",
            };
            self.blank_at = None;
            self.relay.blank(&format!("{} ({state})", self.name));
        }
    }

    /// Handles an event of the connection to the owner. If that has ended, it connects again.
    fn handle_event(&mut self, event: VncUpstreamEvent) {
        match event {
            VncUpstreamEvent::Opened(session) => {
                self.link = VncUpstream::Open(Box::new(session));
                self.blank_at = None;
                self.relay.connected(&self.name);
            }
            VncUpstreamEvent::Frame(Some(ConsoleFrame::Output { bytes, .. })) => {
                if let Err(error) = self.relay.on_machine_data(&bytes) {
                    tracing::warn!(vm = self.name, %error, "reconnecting the screen");
                    self.reconnect(true, OWNER_TIMEOUT);
                }
            }
            VncUpstreamEvent::Frame(Some(ConsoleFrame::Event(ConsoleEvent::Taken { .. }))) => {
                self.unconfirmed = None;
                self.relay.ack_input();
            }
            // The owner refused the session or ended it cleanly, so an unconfirmed key is sent again.
            VncUpstreamEvent::Refused(_)
            | VncUpstreamEvent::Frame(Some(ConsoleFrame::Event(ConsoleEvent::Over { .. }))) => {
                self.reconnect(false, RETRY_DELAY)
            }
            VncUpstreamEvent::Frame(Some(ConsoleFrame::Event(_))) => {}
            // The connection broke. An unconfirmed key may have arrived, and must not be typed twice.
            VncUpstreamEvent::Frame(None) => self.reconnect(true, RETRY_DELAY),
        }
    }

    /// Replaces the connection to the owner `after` a delay. An unconfirmed key is sent again unless it
    /// `may_have_arrived`.
    fn reconnect(&mut self, may_have_arrived: bool, after: Duration) {
        self.relay.disconnected(may_have_arrived);
        self.blank_at = self.blank_at.or(Some(Instant::now() + BLANK_AFTER));
        self.link = match self.owner {
            Some(owner) => VncUpstream::Opening(open(self.service.clone(), self.vm, owner, after).boxed()),
            None => VncUpstream::Off,
        };
    }

    /// Sends the viewer's queued messages to the owner, and connects again if that fails or stalls.
    async fn flush_input(&mut self) {
        while let VncUpstream::Open(session) = &mut self.link
            && let Some(message) = self.relay.for_machine()
        {
            let sent = timeout(OWNER_TIMEOUT, session.send(relay_framing::encode(message))).await;
            if !matches!(sent, Ok(Ok(()))) {
                self.reconnect(false, RETRY_DELAY);
            }
        }
    }
}

impl VncUpstream {
    /// Cancel-safe.
    async fn next(&mut self) -> VncUpstreamEvent {
        match self {
            Self::Off => std::future::pending().await,
            Self::Opening(opening) => opening.await,
            Self::Open(session) => VncUpstreamEvent::Frame(receive(session).await),
        }
    }
}

async fn receive(session: &mut Session) -> Option<ConsoleFrame> {
    ConsoleFrame::decode(&session.next().await?.ok()?).ok()
}

/// Retries until the owner has a screen to show.
async fn open(service: ConsoleService, vm: VmId, owner: Owner, mut after: Duration) -> VncUpstreamEvent {
    loop {
        sleep(after).await;
        after = RETRY_DELAY;

        let Some(stream) = connect(&service, vm, owner).await else { continue };
        let mut session = Framed::new(stream, console::codec());
        match receive(&mut session).await {
            Some(ConsoleFrame::Event(ConsoleEvent::Attached { .. })) => return VncUpstreamEvent::Opened(session),
            Some(ConsoleFrame::Event(ConsoleEvent::Over { again: false, why })) => {
                return VncUpstreamEvent::Refused(why);
            }
            Some(_) | None => {}
        }
    }
}

/// Opens a screen session to the owner: through a pipe if that is this node, or else over the link.
async fn connect(service: &ConsoleService, vm: VmId, Owner { node, .. }: Owner) -> Option<Box<dyn Duplex>> {
    if node == service.cluster.identity.node() {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let serving = server::serve(service.clone(), vm, Box::new(theirs));
        service.local.vms()?.spawn(contain(WorkKind::Console, serving).map(drop));
        return Some(Box::new(ours));
    }
    let to = PeerAddress { node, address: service.cluster.applied().nodes.get(&node)?.address };
    let header = Bytes::from(cbor_record::encode(&ScreenRequest { vm }, EncodedSizeLimit::Control).ok()?);
    let (send, recv) =
        service.peers.endpoint.open(&to, rpc_method_numbers::SCREEN, header, PRIORITY, OWNER_TIMEOUT).await.ok()?;
    Some(Box::new(tokio::io::join(recv, send)))
}
