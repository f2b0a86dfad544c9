//! Hotplug in lockstep (safety rule 27): the owner has the secondary replace its standby.

use pollux_state::{feature_level::LOCKSTEP_HOTPLUG_SINCE, vm::HotpluggableDevice};
use pollux_vm::migration_messages::MigrationStandbyDevices;
use tokio::sync::oneshot;

use super::VmActor;
use crate::{error::VmRequestError, hypervisor_traits::GuestInitialState};

impl VmActor {
    /// Owner: replies once the protecting secondary has a standby with the committed devices, except `omitted_device`.
    pub(super) fn request_standby_rebuild(
        &self,
        omitted_device: Option<HotpluggableDevice>,
        reply: oneshot::Sender<Result<(), VmRequestError>>,
    ) {
        let view = self.core.view();
        let protects = view.vm.as_ref().is_some_and(|seen| seen.protecting_pair().is_some());
        let is_supported = self.applied.borrow().state.level >= LOCKSTEP_HOTPLUG_SINCE;
        let devices = MigrationStandbyDevices { index: view.index, omitted_device };
        let rebuilding = self.primary.as_ref().map(|primary| primary.rebuild_standby(devices));

        self.shared.spawn(async move {
            let result = match rebuilding {
                // A pair that starts now builds its standby from the committed state.
                _ if !protects || !is_supported => Ok(()),
                Some(rebuilding) => rebuilding.await.map_err(VmRequestError::from),
                None => Err(VmRequestError::ConnectionLost),
            };
            // The caller may have stopped waiting.
            let _ = reply.send(result);
        });
    }

    /// Secondary: replaces the standby.
    pub(super) async fn rebuild_standby(&mut self, devices: MigrationStandbyDevices) {
        let generation = self.core.view().vm.as_ref().map(|seen| seen.generation).unwrap_or_default();
        self.launch_with(GuestInitialState::SameMemory, generation, devices).await;
    }
}
