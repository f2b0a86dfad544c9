//! The leases of this node's guests: a guest that is restarted elsewhere when this host falls silent acts only while
//! the leader answers (safety rules 6 and 7). The leader judges them in `consensus/raft/src/leases.rs`.
//!
//! A single task renews all of them with one question, however many guests the node has. The kernel measures the time:
//! it is told of the question before that is sent, and lets frames pass for a while after the answer. An
//! [actor](super::actor) pauses its guest when the lease has expired.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use pollux_hooks::protections::{self, Protection};
use pollux_state::{
    id::{Generation, VmId},
    limits::{ANSWER_MS, FENCE_MS},
};
use pollux_vm::Ticket;
use pollux_wire::fault::BoxError;
use tokio::time::{Instant, sleep};

use super::{host::Guest, log::Log};

/// Interval between two questions, in milliseconds, also after a failed one.
const RENEW_MS: u64 = 500;
const AGAIN_MS: u64 = 100;
// Several questions may fail before a guest has to be paused.
const _: () = assert!(4 * RENEW_MS <= FENCE_MS);
// The leader and the kernel use the same time.
const _: () = assert!(pollux_net::ANSWER.as_millis() == ANSWER_MS as u128);
/// The first number of these questions, kept apart from those of the cores, which begin at 1, and of guests that leave
/// lockstep.
const QUESTIONS: u64 = 1 << 29;

/// The guests of a node that need a lease.
#[derive(Default)]
pub struct Leases(Mutex<HashMap<VmId, Held>>);

struct Held {
    generation: Generation,
    guest: Weak<dyn Guest>,
    /// The time until which the kernel lets its frames pass.
    until: Instant,
}

impl Leases {
    /// Registers a guest whose lease has to be renewed. The actor calls this repeatedly; `false` means that the lease
    /// has expired.
    pub(crate) fn register(&self, vm: VmId, generation: Generation, guest: &Arc<dyn Guest>) -> bool {
        let now = Instant::now();
        let mut all = self.all();
        let begun = || Held {
            generation,
            guest: Arc::downgrade(guest),
            // Counted from the answer by which it was just resumed.
            until: now + Duration::from_millis(FENCE_MS),
        };
        let held = all.entry(vm).or_insert_with(begun);
        held.generation = generation;
        held.until > now
    }

    /// The guest no longer runs here, or needs no lease.
    pub(crate) fn forget(&self, vm: VmId) {
        self.all().remove(&vm);
    }

    fn all(&self) -> MutexGuard<'_, HashMap<VmId, Held>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews the leases for as long as the daemon lives.
    pub(crate) async fn run(&self, log: &dyn Log) {
        for question in (QUESTIONS..).map(Ticket) {
            let renewed = self.renew(log, question).await;
            if let Err(why) = &renewed {
                tracing::debug!(%why, "the leases of this node's guests were not renewed; asking again");
            }
            sleep(Duration::from_millis(if renewed.is_ok() { RENEW_MS } else { AGAIN_MS })).await;
        }
    }

    async fn renew(&self, log: &dyn Log, question: Ticket) -> Result<(), BoxError> {
        let of = |(vm, held): (&VmId, &Held)| Some((*vm, held.generation, held.guest.upgrade()?));
        let guests: Vec<(VmId, Generation, Arc<dyn Guest>)> = self.all().iter().filter_map(of).collect();
        if guests.is_empty() {
            return Ok(());
        }
        guests.iter().for_each(|(.., guest)| guest.note(question));
        let asked = guests.iter().map(|(vm, generation, _)| (*vm, *generation)).collect();
        let granted = if protections::is_off(Protection::Leases) {
            guests.iter().map(|(vm, ..)| *vm).collect()
        } else {
            log.lease(asked, Duration::from_millis(ANSWER_MS)).await?
        };
        for (vm, _, guest) in guests.iter().filter(|(vm, ..)| granted.contains(vm)) {
            let until = Instant::now() + Duration::from_millis(FENCE_MS);
            if guest.unlock(question) {
                self.all().entry(*vm).and_modify(|held| held.until = until);
            }
        }
        Ok(())
    }
}
