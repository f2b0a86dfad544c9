//! The actor's part in lockstep after a decision of the log: the generation of the guest's frames, and the condition
//! for releasing them.

use std::time::Duration;

use pollux_replication::Primary;
use pollux_state::{
    id::{Generation, Owner, VmId},
    limits::{FENCE_MS, PAIR_FENCE_MS},
    vm::Vm,
};
use pollux_vm::{Event, Ticket};

use super::{Actor, Mail};
use crate::{error::VmError, host::Guest, log::Log};

/// Time limit of one question to the log whether the guest may be heard again, in milliseconds, and the delay before
/// the next.
const ASK_MS: u64 = 2_000;
const ASK_AGAIN_MS: u64 = 100;
/// The first number of such questions, kept apart from those of the core, which begin at 1.
const QUESTIONS: u64 = 1 << 30;

impl Actor {
    /// The log has recorded that the secondary protects the guest: only output that it has acknowledged is released.
    pub(super) async fn protected(&mut self, generation: Generation) {
        // From here on it acts by the acknowledgements of its secondary.
        self.shared.leases.forget(self.vm);
        let Some(guest) = self.guest.borrow().clone() else { return };
        match (guest.advance(generation, Duration::from_millis(PAIR_FENCE_MS)).await, &self.primary) {
            (Ok(()), Some(primary)) => primary.protected(),
            (Ok(()), None) => self.fail_later(Event::SessionLost("the connection is gone".into())),
            (Err(error), _) => self.fail_later(Event::SessionLost(error.to_string())),
        }
    }

    /// The session with a secondary that could take over the guest now.
    fn heard_secondary(&self) -> Result<&Primary, VmError> {
        let primary = self.primary.as_ref().filter(|primary| self.core.is_protected() && primary.is_heard());
        primary.ok_or(VmError::NoSecondary)
    }

    /// A user asks for a comparison of the secondary's copy with the guest.
    pub(super) fn compare(&self) -> Result<(), VmError> {
        let primary = self.heard_secondary()?;
        let seen = self.guest.borrow().as_ref().and_then(|guest| guest.comparison());
        primary.compare();
        if let Some(mut seen) = seen {
            // Observers of the VM see the progress.
            let shared = self.shared.clone();
            self.shared.spawn(self.ended.child_token().run_until_cancelled_owned(async move {
                while seen.changed().await.is_ok() {
                    shared.changed();
                    if seen.borrow_and_update().is_none_or(|compared| compared.pages == compared.of) {
                        return;
                    }
                }
            }));
        }
        Ok(())
    }

    /// A user asks for a failover to the secondary.
    pub(super) fn fail_over(&self, hard: bool) -> Result<(), VmError> {
        let primary = self.heard_secondary()?;
        let guest = self.guest.borrow().clone().ok_or(VmError::Gone)?;
        tracing::warn!(hard, "a user asked for a failover to the secondary");
        if hard {
            guest.kill()
        } else {
            primary.offer("a user wants it to")
        }
        Ok(())
    }

    /// The log has recorded that the guest runs without a secondary: held output is released, once the kernel allows
    /// it.
    pub(super) async fn go_alone(&mut self, generation: Generation) {
        if let Some(primary) = self.primary.take() {
            primary.end("the owner goes on alone");
        }
        self.end_successor(Some("its pair has ended"));
        let Some(guest) = self.guest.borrow().clone() else { return };
        if let Err(error) = guest.advance(generation, Duration::from_millis(FENCE_MS)).await {
            return self.fail_later(Event::MachineEnded(format!("cannot leave lockstep: {error}")));
        }
        let (log, alone, vm, me) = (self.shared.log.clone(), self.ended.child_token(), self.vm, self.me);
        // This continues while the next secondary is being copied to: no output is held for that before its first
        // epoch.
        let number = guest.holds();
        let (post, machine) = (self.post.clone(), self.machine);
        self.shared.spawn(alone.run_until_cancelled_owned(async move {
            let_out_alone(&*log, &*guest, (vm, me, generation), number).await;
            // If the actor is gone, the machine has ended, too.
            let _ = post.send(Mail::Machine { number: machine, event: Event::Parted }).await;
        }));
    }
}

/// Releases held output, once the log has confirmed that this node runs the guest and the kernel has accepted that
/// answer.
async fn let_out_alone(log: &dyn Log, guest: &dyn Guest, (vm, me, generation): (VmId, Owner, Generation), number: u64) {
    for question in QUESTIONS.. {
        guest.note(Ticket(question));
        if log.catch_up(Duration::from_millis(ASK_MS)).await.is_ok() {
            let owns = |vm: &Vm| (vm.phase.owner(), vm.generation) == (Some(me), generation);
            if !log.watch().borrow().state.vms.get(&vm).is_some_and(owns) {
                // Another node has the right to run it now. The core learns that from the log as well, perhaps later.
                return;
            }
            if guest.unlock(Ticket(question)) {
                return guest.let_go(number).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(ASK_AGAIN_MS)).await;
    }
}
