//! One viewer, whose [`Relay`] is connected to whichever node runs the VM. One task, which ends with the viewer, the VM or the daemon.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, SinkExt, StreamExt, future::BoxFuture};
use pollux_api::console::{Heard, News};
use pollux_http::console::{self, Duplex};
use pollux_link::To;
use pollux_screen::Relay;
use pollux_state::{
    id::{Owner, VmId},
    vm::{Desired, Vm},
};
use pollux_wire::{fault::RemoteError, limits::Limit, method, record};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::{
    frames::{self, Call, PIPE_BYTES},
    serving,
};
use crate::daemon::Daemon;

/// Time without a machine after which the screen goes black: longer than a failover, and shorter than a restart on another host.
const DARK_AFTER: Duration = Duration::from_secs(3);
/// Pause before the owner is asked again.
const AGAIN: Duration = Duration::from_millis(50);
/// Time limit for opening a session to the owner, and for a message to it.
const OWNER_MAX: Duration = Duration::from_secs(2);
/// Time for a former owner to confirm the last input.
const CONFIRM_MAX: Duration = Duration::from_millis(200);
/// Pictures go before pages, and after consoles.
const PRIORITY: i32 = 4;

type Session = Framed<Box<dyn Duplex>, LengthDelimitedCodec>;

/// The reason why a viewer was disconnected.
#[derive(Debug, thiserror::Error)]
enum ViewerError {
    #[error("the screen is gone")]
    NoScreen,
    #[error(transparent)]
    Stopping(#[from] tokio::sync::watch::error::RecvError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Protocol(#[from] pollux_screen::Broken),
    #[error(transparent)]
    Refused(#[from] RemoteError),
}

/// The way to the VM's machine.
enum Link {
    Off,
    Opening(BoxFuture<'static, Event>),
    Open(Box<Session>),
}

enum Event {
    Opened(Session),
    Refused(String),
    Heard(Option<Heard>),
}

/// True if the VM has a screen, or gets one at its next start.
pub(super) fn has_screen(vm: &Vm) -> bool {
    vm.spec.screen || vm.next.as_ref().is_some_and(|next| next.screen)
}

struct Following {
    daemon: Arc<Daemon>,
    vm: VmId,
    name: String,
    relay: Relay,
    /// The owner to which `link` leads.
    owner: Option<Owner>,
    link: Link,
    /// The time at which the screen goes black without a machine.
    dark_at: Option<Instant>,
    /// The time since which the machine has not confirmed some input.
    unconfirmed: Option<Instant>,
}

pub(super) async fn follow(daemon: Arc<Daemon>, vm: VmId, viewer: DuplexStream) {
    let (relay, name) = (Relay::default(), String::new());
    let mut following =
        Following { daemon, vm, name, relay, owner: None, link: Link::Off, dark_at: None, unconfirmed: None };
    if let Err(why) = following.run(viewer).await {
        tracing::debug!(vm = following.name, %why, "a viewer of its screen is gone");
    }
}

impl Following {
    async fn run(&mut self, viewer: DuplexStream) -> Result<(), ViewerError> {
        let ((mut viewer, mut shown), mut unsent) = (tokio::io::split(viewer), Bytes::new());
        let mut applied = self.daemon.consensus.watch();
        applied.mark_changed();
        let (mut typed, mut has_left) = (vec![0; 4096], false);
        // A viewer that has said all leaves once the guest has that.
        while !(has_left && self.relay.has_delivered()) {
            tokio::select! {
                biased;
                changed = applied.changed() => {
                    changed?;
                    let state = applied.borrow_and_update().state.clone();
                    self.look(state.vms.get(&self.vm).filter(|vm| has_screen(vm)).ok_or(ViewerError::NoScreen)?).await;
                }
                read = viewer.read(&mut typed), if !has_left && self.relay.hears_viewer() => {
                    let read = read?;
                    has_left = read == 0;
                    if has_left {
                        self.relay.release_all();
                    }
                    self.relay.heard_viewer(&typed[..read])?;
                }
                // Keys do not wait for a picture on a slow line.
                written = shown.write_buf(&mut unsent), if !unsent.is_empty() => if written.is_err() {
                    unsent.clear();
                },
                event = self.link.next() => match event {
                    Event::Refused(why) => {
                        tracing::warn!(vm = self.name, why, "a viewer of its screen was refused");
                        return Err(RemoteError(why).into());
                    }
                    Event::Opened(_) | Event::Heard(_) => self.on(event),
                },
                () = sleep_until(self.dark_at.unwrap_or_else(Instant::now)), if self.dark_at.is_some() => {
                    self.dark_at = None;
                    self.relay.darken(&format!("{} (no picture from its host)", self.name));
                }
            }
            self.tell_machine().await;
            self.unconfirmed = self.relay.awaits_machine().then(|| self.unconfirmed.unwrap_or_else(Instant::now));
            if unsent.is_empty() {
                unsent = self.relay.for_viewer().unwrap_or_default();
            }
        }
        Ok(())
    }

    /// Follows the VM to its owner.
    async fn look(&mut self, vm: &Vm) {
        self.name.clone_from(&vm.spec.name);
        let owner = vm.phase.owner().filter(|_| vm.spec.screen);
        if owner != self.owner {
            // It paused the guest before the log changed, so its last word is on the way, or it is dead.
            let confirmed = async {
                while self.relay.awaits_machine() {
                    let event = self.link.next().await;
                    self.on(event);
                }
            };
            let _ = timeout(CONFIRM_MAX, confirmed).await;
            self.owner = owner;
            self.reconnect(false, Duration::ZERO);
            // That was no move and no failover: these keys were not meant for a guest that boots.
            if self.unconfirmed.is_some_and(|since| since.elapsed() > DARK_AFTER) {
                self.relay.darken(&self.name);
            }
        }
        if owner.is_none() {
            let state = match vm.desired {
                _ if !vm.spec.screen => "has a screen after its restart",
                Desired::Running => "starting",
                Desired::Stopped { .. } => "stopped",
            };
            self.dark_at = None;
            self.relay.darken(&format!("{} ({state})", self.name));
        }
    }

    fn on(&mut self, event: Event) {
        match event {
            Event::Opened(session) => {
                (self.link, self.dark_at) = (Link::Open(Box::new(session)), None);
                self.relay.connected(&self.name);
            }
            Event::Heard(Some(Heard::Output { bytes, .. })) => {
                if let Err(error) = self.relay.heard_machine(&bytes) {
                    tracing::warn!(vm = self.name, %error, "its screen is connected anew");
                    self.reconnect(true, OWNER_MAX);
                }
            }
            Event::Heard(Some(Heard::News(News::Taken { .. }))) => {
                self.unconfirmed = None;
                self.relay.taken();
            }
            Event::Refused(_) | Event::Heard(Some(Heard::News(News::Over { .. }))) => self.reconnect(false, AGAIN),
            Event::Heard(Some(Heard::News(_))) => {}
            Event::Heard(None) => self.reconnect(true, AGAIN),
        }
    }

    fn reconnect(&mut self, may_have_arrived: bool, after: Duration) {
        self.relay.disconnected(may_have_arrived);
        self.dark_at = self.dark_at.or(Some(Instant::now() + DARK_AFTER));
        let opening = |owner| Link::Opening(open(self.daemon.clone(), self.vm, owner, after).boxed());
        self.link = self.owner.map_or(Link::Off, opening);
    }

    async fn tell_machine(&mut self) {
        while let Link::Open(session) = &mut self.link
            && let Some(message) = self.relay.for_machine()
        {
            if !matches!(timeout(OWNER_MAX, session.send(frames::encode(message))).await, Ok(Ok(()))) {
                self.reconnect(false, AGAIN);
            }
        }
    }
}

impl Link {
    /// Cancelling it loses nothing.
    async fn next(&mut self) -> Event {
        match self {
            Self::Off => std::future::pending().await,
            Self::Opening(opening) => opening.await,
            Self::Open(session) => Event::Heard(hear(session).await),
        }
    }
}

async fn hear(session: &mut Session) -> Option<Heard> {
    Heard::decode(&session.next().await?.ok()?).ok()
}

/// Asks the owner until it has a picture.
async fn open(daemon: Arc<Daemon>, vm: VmId, owner: Owner, mut after: Duration) -> Event {
    loop {
        sleep(std::mem::replace(&mut after, AGAIN)).await;
        let Some(stream) = reach(&daemon, vm, owner).await else { continue };
        let mut session = Framed::new(stream, console::codec());
        match hear(&mut session).await {
            Some(Heard::News(News::Attached { .. })) => return Event::Opened(session),
            Some(Heard::News(News::Over { again: false, why })) => return Event::Refused(why),
            Some(_) | None => {}
        }
    }
}

async fn reach(daemon: &Arc<Daemon>, vm: VmId, Owner { node, .. }: Owner) -> Option<Box<dyn Duplex>> {
    if node == daemon.identity.node() {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        daemon.vms()?.spawn(serving::serve(daemon.clone(), vm, Box::new(theirs)));
        return Some(Box::new(ours));
    }
    let to = To { node, address: daemon.applied().nodes.get(&node)?.address };
    let header = Bytes::from(record::encode(&Call { vm }, Limit::Control).ok()?);
    let (send, recv) = daemon.endpoint.open(&to, method::SCREEN, header, PRIORITY, OWNER_MAX).await.ok()?;
    Some(Box::new(tokio::io::join(recv, send)))
}
