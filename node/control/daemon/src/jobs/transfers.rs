//! Running and recent imports and exports.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use pollux_api::{ApiError, ErrorCode, TransferKind, TransferView};
use pollux_state::UnixMs;
use tokio::sync::watch;

/// Most imports and exports that one daemon runs at once.
const RUNNING_MAX: usize = 4;
/// Most imports and exports that one daemon remembers, including ended ones.
const RETAINED_MAX: usize = 64;

/// The imports and exports of this daemon.
/// Lock order: the list, then the watch channel of one transfer.
#[derive(Debug, Default)]
pub(crate) struct ImportExportJobs(Mutex<ImportExportJobTable>);

#[derive(Debug, Default)]
struct ImportExportJobTable {
    last: u64,
    transfers: BTreeMap<u64, watch::Receiver<TransferView>>,
}

/// Publishes the progress of a transfer.
pub(crate) type TransferProgress = watch::Sender<TransferView>;

impl ImportExportJobs {
    /// Adds one that begins `now`, unless too many are running.
    pub(crate) fn begin(
        &self,
        kind: TransferKind,
        volume: &str,
        path: &str,
        total_bytes: u64,
        now: UnixMs,
    ) -> Result<TransferProgress, ApiError> {
        let mut table = self.0.lock();
        let running = table.transfers.values().filter(|transfer| !transfer.borrow().ended()).count();
        if running >= RUNNING_MAX {
            let message = format!("{RUNNING_MAX} imports and exports are already running on this node");
            return Err(ApiError::new(ErrorCode::LimitExceeded, message)
                .todo("wait until one of them has ended, or use another node"));
        }
        table.last += 1;
        let (sender, receiver) = watch::channel(TransferView {
            id: table.last,
            kind,
            volume: volume.to_owned(),
            vm: None,
            path: super::uploads::display_paths(path),
            phase: "preparing".to_owned(),
            read_bytes: 0,
            total_bytes,
            written_bytes: 0,
            started: now,
            error: None,
        });
        let id = table.last;
        table.transfers.insert(id, receiver);
        while table.transfers.len() > RETAINED_MAX {
            let old = table.transfers.iter().find(|(_, transfer)| transfer.borrow().ended()).map(|(id, _)| *id);
            let Some(old) = old else { break };
            table.transfers.remove(&old);
        }
        Ok(sender)
    }

    /// Its progress.
    pub(crate) fn find(&self, id: u64) -> Option<TransferView> {
        let table = self.0.lock();
        table.transfers.get(&id).map(|transfer| transfer.borrow().clone())
    }
}
