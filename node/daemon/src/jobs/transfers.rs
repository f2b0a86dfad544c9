//! Imports and exports that run or ran.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use pollux_api::{ApiError, ErrorCode, TransferKind, TransferView};
use pollux_state::UnixMs;
use tokio::sync::watch;

/// Most imports and exports that one daemon runs at once.
const RUNNING_MAX: usize = 4;
/// Most imports and exports that one daemon remembers, including ended ones.
const KEPT_MAX: usize = 64;

/// The imports and exports of this daemon.
/// Lock order: the list, then the watch channel of one transfer.
#[derive(Debug, Default)]
pub(crate) struct Transfers(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    last: u64,
    transfers: BTreeMap<u64, watch::Receiver<TransferView>>,
}

/// The sender of the progress of one of them.
pub(crate) type Teller = watch::Sender<TransferView>;

impl Transfers {
    /// Adds one that begins `now`, unless too many are running.
    pub(crate) fn begin(
        &self,
        kind: TransferKind,
        volume: &str,
        path: &str,
        total_bytes: u64,
        now: UnixMs,
    ) -> Result<Teller, ApiError> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let running = kept.transfers.values().filter(|transfer| !transfer.borrow().ended()).count();
        if running >= RUNNING_MAX {
            let why = format!("{RUNNING_MAX} imports and exports are already running on this node");
            return Err(ApiError::new(ErrorCode::LimitExceeded, why)
                .todo("wait until one of them has ended, or use another node"));
        }
        kept.last += 1;
        let (teller, told) = watch::channel(TransferView {
            id: kept.last,
            kind,
            volume: volume.to_owned(),
            vm: None,
            path: super::uploads::for_people(path),
            phase: "preparing".to_owned(),
            read_bytes: 0,
            total_bytes,
            written_bytes: 0,
            started: now,
            error: None,
        });
        let id = kept.last;
        kept.transfers.insert(id, told);
        while kept.transfers.len() > KEPT_MAX {
            let old = kept.transfers.iter().find(|(_, transfer)| transfer.borrow().ended()).map(|(id, _)| *id);
            let Some(old) = old else { break };
            kept.transfers.remove(&old);
        }
        Ok(teller)
    }

    /// Its progress.
    pub(crate) fn find(&self, id: u64) -> Option<TransferView> {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.transfers.get(&id).map(|transfer| transfer.borrow().clone())
    }
}
