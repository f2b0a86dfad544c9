//! Running and recent replica verifications.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use pollux_api::{ApiError, ErrorCode, VerificationView};
use pollux_state::id::OpId;
use tokio::sync::watch;

/// Most comparisons that one daemon runs at once.
const RUNNING_MAX: usize = 4;
/// Most comparisons that one daemon remembers, including ended ones.
const RETAINED_MAX: usize = 64;

/// The comparisons that this daemon runs or ran for users.
/// Lock order: the list, then the watch channel of one comparison.
#[derive(Debug, Default)]
pub(crate) struct ReplicaVerifyJobs(Mutex<ReplicaVerifyJobTable>);

#[derive(Debug, Default)]
struct ReplicaVerifyJobTable {
    /// In the order of their start.
    order: Vec<OpId>,
    progress: BTreeMap<OpId, watch::Receiver<VerificationView>>,
}

impl ReplicaVerifyJobs {
    /// Its progress.
    pub(crate) fn find(&self, op: OpId) -> Option<VerificationView> {
        let table = self.0.lock();
        table.progress.get(&op).map(|receiver| receiver.borrow().clone())
    }

    /// Adds a comparison, unless too many are running.
    pub(crate) fn register(
        &self,
        op: OpId,
        view: VerificationView,
    ) -> Result<watch::Sender<VerificationView>, ApiError> {
        let mut table = self.0.lock();
        let is_running = |receiver: &watch::Receiver<VerificationView>| receiver.borrow().ended.is_none();
        if table.progress.values().filter(|receiver| is_running(receiver)).count() >= RUNNING_MAX {
            let message = format!("{} is already comparing the replicas of {RUNNING_MAX} volumes", view.node);
            return Err(ApiError::new(ErrorCode::LimitExceeded, message)
                .node(view.node)
                .todo("wait until one of them is done"));
        }
        let (sender, receiver) = watch::channel(view);
        table.order.push(op);
        table.progress.insert(op, receiver);
        while table.order.len() > RETAINED_MAX {
            let old =
                table.order.iter().position(|op| table.progress.get(op).is_none_or(|receiver| !is_running(receiver)));
            let Some(old) = old else { break };
            let old = table.order.remove(old);
            table.progress.remove(&old);
        }
        Ok(sender)
    }
}
