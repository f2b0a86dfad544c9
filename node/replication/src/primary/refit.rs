//! The secondary gets a standby with other devices, while the epochs go on (safety rule 27).

use pollux_hooks::fault_points::{self, Place};
use pollux_vm::message::{Refit, ToTarget};

use super::Primary;
use crate::ReplicationError;

impl Primary {
    /// Waits until the secondary has a standby with these devices, which has passed its trial. No new pair begins meanwhile.
    ///
    /// # Errors
    /// The reason why the secondary is lost. The standby may have either devices then.
    pub fn refit(&self, refit: Refit) -> impl Future<Output = Result<(), ReplicationError>> + Send + use<> {
        let session = self.session.clone();
        async move {
            if fault_points::once(Place::SkipRefit) {
                return Ok(());
            }
            let refitted = async {
                let _alone = session.changing.lock().await;
                session.has_been_tried().await;
                let mut refitted = session.refitted.subscribe();
                session.say(&ToTarget::Refit(refit)).await?;
                // The sender lives as long as the session.
                let _ = refitted.changed().await;
                fault_points::at(Place::Refitted).await;
                Ok(())
            };
            session.unless_lost(refitted).await
        }
    }
}
