//! Rebuilds the secondary's standby with different devices while epochs continue (safety rule 27).

use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_vm::migration_messages::{MessageToTarget, MigrationStandbyDevices};

use super::LockstepPrimary;
use crate::ReplicationError;

impl LockstepPrimary {
    /// Waits until the secondary has a standby with these devices that has passed its trial load. No new pair starts
    /// meanwhile.
    ///
    /// # Errors
    /// Why the secondary is lost. The standby may then have either set of devices.
    pub fn rebuild_standby(
        &self,
        devices: MigrationStandbyDevices,
    ) -> impl Future<Output = Result<(), ReplicationError>> + Send + use<> {
        let session = self.session.clone();
        async move {
            // Only in tests: leaves the standby with its old devices.
            if failpoints::once(Failpoint::SkipRefit) {
                return Ok(());
            }
            let rebuilding = async {
                // Excludes a pair change, which needs the standby to stay as it is.
                let _guard = session.change_lock.lock().await;
                // A trial load is the secondary's test that it can load the guest. One that is in progress finishes
                // first.
                session.wait_for_trial().await;
                // Subscribed before the request, so that a fast reply is not missed.
                let mut rebuilt = session.standby_rebuilt.subscribe();
                session.send_control(&MessageToTarget::RebuildStandby(devices)).await?;
                // The sender lives as long as the session.
                let _ = rebuilt.changed().await;
                failpoints::at(Failpoint::Refitted).await;
                Ok(())
            };
            session.unless_lost(rebuilding).await
        }
    }
}
