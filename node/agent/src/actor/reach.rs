//! The interface of an actor: its mail, and its status.

use std::sync::Arc;

use pollux_link::{Peer, RecvStream, SendStream};
use pollux_replication::ConsoleLog;
use pollux_state::{UnixMs, id::Generation, vm::Device};
use pollux_vm::{
    Activity, Event, Leave,
    event::Progress,
    message::{Greeting, StreamGreeting},
};
use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    time::Instant,
};

use super::super::{error::VmError, host::Guest};

/// A message to an actor.
pub(crate) enum Mail {
    /// An event for the core.
    Event(Event),
    /// An event for the core about one machine: dropped if that is no longer the current one.
    Machine { number: u64, event: Event },
    /// The worker is pausing the guest, at this time.
    Pausing(Instant),
    /// The worker has made this machine.
    Guest(Arc<dyn Guest>),
    /// The worker has ended the machine.
    GuestGone,
    /// A stream of a move's source.
    Stream(Stream),
    /// A user asks for a failover to the secondary: orderly, or, if `hard`, by killing the guest's process.
    FailOver { hard: bool, answer: oneshot::Sender<Result<(), VmError>> },
    /// A user asks for a comparison of the secondary's copy.
    Compare { answer: oneshot::Sender<Result<(), VmError>> },
    /// The secondary is to have a standby with the log's devices, except for this one. Answered when it has.
    Refit { without: Option<Device>, answer: oneshot::Sender<Result<(), VmError>> },
}

/// A stream that the source of a move, or the owner of a pair, has opened.
pub(crate) enum Stream {
    /// The control stream.
    Control { peer: Peer, greeting: Greeting, send: SendStream, recv: RecvStream },
    /// One of the page streams.
    Pages { peer: Peer, greeting: StreamGreeting, recv: RecvStream },
}

/// The status of an actor, for the API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The current activity.
    pub doing: Activity,
    /// The generation whose frames may leave this node now.
    pub gate: Option<Generation>,
    /// The progress of leaving its guest to the next incarnation of this daemon.
    pub leave: Leave,
    /// The progress of its move, if it is the source of one, and the time of its beginning by this host's clock.
    pub progress: Option<(Progress, UnixMs)>,
}

/// The channels through which the rest of the daemon uses an actor.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) post: mpsc::Sender<Mail>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) guest: watch::Receiver<Option<Arc<dyn Guest>>>,
    pub(crate) log: watch::Receiver<ConsoleLog>,
    /// The number of viewers of its screen.
    pub(crate) viewers: Arc<watch::Sender<u64>>,
    /// The number of attached consoles.
    pub(crate) attached: Arc<watch::Sender<u64>>,
    /// Locked while a device of the guest comes or goes, until the log knows.
    pub(crate) plugging: Arc<Mutex<()>>,
    /// Locked while the guest stands still for somebody, from before its file systems are frozen until they are thawed.
    pub(crate) stillness: Arc<Mutex<()>>,
}

impl Handle {
    /// The guest's console output, even if it does not run now.
    pub(crate) fn log(&self) -> ConsoleLog {
        let guest = self.guest.borrow().clone();
        guest.map_or_else(|| self.log.borrow().clone(), |guest| guest.log())
    }
}
