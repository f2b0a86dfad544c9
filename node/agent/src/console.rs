//! The actor's interface for its guest's console. Users come and go without affecting the actor.
//!
//! Each attached console has a [`ConsolePort`]. It sees what the actor publishes, and ends when the actor does; it
//! holds nothing that the actor needs.

use std::sync::Arc;

use pollux_replication::ConsoleLog;
use pollux_vm::Activity;
use tokio::sync::watch;

use super::{
    actor::{Handle, Status},
    host::Guest,
};

/// Maximum number of consoles attached to one VM at the same time, whether or not they may type; and of its viewers.
pub const CONSOLES_MAX: u64 = 16;

/// The console of one VM on this node.
pub struct ConsolePort {
    handle: Handle,
}

/// Counts an attached console for as long as it exists.
pub struct Attached {
    count: Arc<watch::Sender<u64>>,
}

/// Waits for changes of the console.
pub struct Changes {
    guest: watch::Receiver<Option<Arc<dyn Guest>>>,
    status: watch::Receiver<Status>,
    written: Option<watch::Receiver<u64>>,
}

impl ConsolePort {
    pub(super) fn new(handle: Handle) -> Self {
        Self { handle }
    }

    /// The guest's recent output, from this and earlier machines.
    #[must_use]
    pub fn log(&self) -> ConsoleLog {
        self.handle.log()
    }

    /// The guest, if it has a machine here.
    #[must_use]
    pub fn guest(&self) -> Option<Arc<dyn Guest>> {
        self.handle.guest.borrow().clone()
    }

    /// The guest, if its machine here has the picture that a user expects: not that of a standby.
    #[must_use]
    pub fn shown_guest(&self) -> Option<Arc<dyn Guest>> {
        let doing = self.handle.status.borrow().doing;
        let has_run =
            [Activity::Running, Activity::Fenced, Activity::OutputHeld, Activity::WaitingForLease, Activity::Suspended];
        self.guest().filter(|_| has_run.contains(&doing))
    }

    /// Counts one more attached console; `None` if the limit is reached.
    #[must_use]
    pub fn attach(&self) -> Option<Attached> {
        Self::admit(self.handle.attached.clone())
    }

    /// The same for a viewer of its screen.
    #[must_use]
    pub fn attach_viewer(&self) -> Option<Attached> {
        Self::admit(self.handle.viewers.clone())
    }

    fn admit(count: Arc<watch::Sender<u64>>) -> Option<Attached> {
        let admitted = count.send_if_modified(|count| {
            let admitted = *count < CONSOLES_MAX;
            *count += u64::from(admitted);
            admitted
        });
        // A refused one must not be made at all: dropping it would free a place.
        admitted.then(|| Attached { count })
    }

    /// The number of attached consoles.
    #[must_use]
    pub fn attached(&self) -> watch::Receiver<u64> {
        self.handle.attached.subscribe()
    }

    /// A way to wait for changes.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes { guest: self.handle.guest.clone(), status: self.handle.status.clone(), written: None }
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.count.send_modify(|count| *count = count.saturating_sub(1));
    }
}

impl Changes {
    /// Marks everything up to now as seen.
    pub fn mark(&mut self) {
        self.status.mark_unchanged();
        let written = self.guest.borrow_and_update().as_ref().map(|guest| guest.written());
        self.written = written;
    }

    /// Waits until its machine is replaced, or it is paused or resumed. `false`: the actor has ended.
    pub async fn of_machine(&mut self) -> bool {
        self.written = None;
        self.changed().await
    }

    /// Waits until the guest writes, its machine is replaced, or it is paused or resumed. `false`: the actor has ended.
    pub async fn changed(&mut self) -> bool {
        let written = async {
            // A machine that writes no more will be replaced, or the actor will end.
            let writes = match &mut self.written {
                Some(written) => written.changed().await.is_ok(),
                None => false,
            };
            if !writes {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            changed = self.guest.changed() => changed.is_ok(),
            changed = self.status.changed() => changed.is_ok(),
            () = written => true,
        }
    }
}
