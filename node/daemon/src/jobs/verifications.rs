//! Comparisons of replicas that run or ran.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use pollux_api::{ApiError, ErrorCode, VerificationView};
use pollux_state::id::OpId;
use tokio::sync::watch;

/// Most comparisons that one daemon runs at once.
const RUNNING_MAX: usize = 4;
/// Most comparisons that one daemon remembers, including ended ones.
const KEPT_MAX: usize = 64;

/// The comparisons that this daemon runs or ran for users.
/// Lock order: the list, then the watch channel of one comparison.
#[derive(Debug, Default)]
pub(crate) struct Verifications(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    /// In the order of their start.
    order: Vec<OpId>,
    told: BTreeMap<OpId, watch::Receiver<VerificationView>>,
}

impl Verifications {
    /// Its progress.
    pub(crate) fn find(&self, op: OpId) -> Option<VerificationView> {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.told.get(&op).map(|told| told.borrow().clone())
    }

    /// Adds a comparison, unless too many are running.
    pub(crate) fn keep(&self, op: OpId, view: VerificationView) -> Result<watch::Sender<VerificationView>, ApiError> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let goes_on = |told: &watch::Receiver<VerificationView>| told.borrow().ended.is_none();
        if kept.told.values().filter(|told| goes_on(told)).count() >= RUNNING_MAX {
            let why = format!("{} is already comparing the replicas of {RUNNING_MAX} volumes", view.node);
            return Err(ApiError::new(ErrorCode::LimitExceeded, why)
                .node(view.node)
                .todo("wait until one of them is done"));
        }
        let (teller, told) = watch::channel(view);
        kept.order.push(op);
        kept.told.insert(op, told);
        while kept.order.len() > KEPT_MAX {
            let old = kept.order.iter().position(|op| kept.told.get(op).is_none_or(|told| !goes_on(told)));
            let Some(old) = old else { break };
            let old = kept.order.remove(old);
            kept.told.remove(&old);
        }
        Ok(teller)
    }
}
