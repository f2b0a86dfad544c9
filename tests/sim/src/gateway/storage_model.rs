//! The interface of a simulated storage.

use std::{
    cell::{RefCell, RefMut},
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::Poll,
};

use pollux_gateway::GatewayClaim;

use super::oracle::Oracle;
use crate::SeededSimRng;

/// Reads and writes of one gateway, at most.
pub(super) const REQUESTS_MAX: u64 = 20;

/// A worker takes the replica over, reads and writes, and ends, as it does at any refusal. Each poll makes one request.
pub(super) type WorkerLife = Pin<Box<dyn Future<Output = ()>>>;

pub(super) trait StorageModel: Sized {
    fn new(oracle: Oracle) -> Self;

    fn oracle(&mut self) -> &mut Oracle;

    fn start_worker(storage: Rc<RefCell<Self>>, claim: GatewayClaim, rng: SeededSimRng) -> WorkerLife;

    /// Something happens in the storage by itself.
    fn change(&mut self, rng: &mut SeededSimRng);

    /// One of the writes that are on their way makes progress.
    fn deliver_some_write(&mut self, rng: &mut SeededSimRng);
}

/// Lets anything happen before a worker's next request.
pub(super) async fn next_request<M>(storage: &RefCell<M>) -> RefMut<'_, M> {
    let mut has_waited = false;
    poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    storage.borrow_mut()
}
