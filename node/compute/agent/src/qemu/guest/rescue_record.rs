//! Keeps the record current from which a guest's rescuer works (safety rule 37).
//!
//! The first record is written before the guest runs, and names every volume before the guest can write to it. Later
//! changes may lag behind: an old generation or an unknown replica can only make the guest reboot.

use std::{sync::Arc, time::Duration};

use pollux_replication::{ConsoleLog, GuestResult, ReplicableGuest};
use pollux_state::id::Generation;
use tokio::time::sleep;

use super::{
    super::{error_context, rescuer::RescueRecord},
    QemuGuest,
};

/// Interval at which changes of the replicas and new console output are recorded.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

impl QemuGuest {
    /// Brings the record up to date, if there is one.
    pub(super) fn refresh_rescue_record(&self) -> GuestResult<()> {
        self.write_rescue_record(None)
    }

    /// Raises the record's generation, if there is a record: a successor's pair may change before it has the guest.
    pub(super) fn advance_rescue_record(&self, generation: Generation) -> GuestResult<()> {
        let has_record = self.rescue_record.lock().is_some();
        self.write_rescue_record(has_record.then_some(generation))
    }

    /// Writes the record for this generation, or else for that of the last record.
    pub(super) fn write_rescue_record(&self, generation: Option<Generation>) -> GuestResult<()> {
        let Some(rescuer) = &self.rescuer else { return Ok(()) };
        // The lock covers the write too, so that an older record cannot replace a newer one.
        let mut written = self.rescue_record.lock();
        let Some(generation) = generation.or(written.as_ref().map(|record| record.generation)) else { return Ok(()) };

        let handovers = self.drives.handovers_after_crash();
        let console_end = *self.machine.console().written().borrow();
        let is_current = |record: &RescueRecord| {
            let recorded_end = record.console_start + record.console.len() as u64;
            record.generation == generation && record.handovers == handovers && recorded_end == console_end
        };
        if written.as_ref().is_some_and(is_current) {
            return Ok(());
        }

        let ConsoleLog { start: console_start, bytes: console } = self.log();
        let record = RescueRecord { generation, handovers, console, console_start };
        rescuer.record.write(&record).map_err(error_context("the record for its rescuer"))?;
        *written = Some(record);
        Ok(())
    }

    /// From here on the guest dies with the daemon.
    pub(in crate::qemu) fn disable_rescue(&self) {
        if let Some(rescuer) = &self.rescuer {
            rescuer.record.withdraw();
        }
    }

    /// Refreshes the record until the machine ends.
    pub(in crate::qemu) async fn maintain_rescue_record(self: Arc<Self>) {
        loop {
            sleep(REFRESH_INTERVAL).await;
            if let Err(error) = self.refresh_rescue_record() {
                tracing::warn!(vm = self.name(), %error, "the guest may not survive a crash of the daemon");
            }
        }
    }
}
