//! The actor's part in a change of devices in lockstep (safety rule 27): the owner has the secondary's standby replaced.

use pollux_state::{level::PLUGS_IN_LOCKSTEP_SINCE, vm::Device};
use pollux_vm::message::Refit;
use tokio::sync::oneshot;

use super::Actor;
use crate::{error::VmError, host::Origin};

impl Actor {
    /// Owner: answers once a secondary that protects the guest has a standby with the log's devices, `without` one.
    pub(super) fn have_refitted(&self, without: Option<Device>, answer: oneshot::Sender<Result<(), VmError>>) {
        let view = self.core.view();
        let protects = view.vm.as_ref().is_some_and(|seen| seen.protecting().is_some());
        let is_understood = self.applied.borrow().state.level >= PLUGS_IN_LOCKSTEP_SINCE;
        let refitted = self.primary.as_ref().map(|primary| primary.refit(Refit { index: view.index, without }));
        self.shared.spawn(async move {
            let refitted = match refitted {
                // The standby of a pair that begins now is made by the log.
                _ if !protects || !is_understood => Ok(()),
                Some(refitted) => refitted.await.map_err(VmError::from),
                None => Err(VmError::ConnectionLost),
            };
            // The caller may have stopped waiting.
            let _ = answer.send(refitted);
        });
    }

    /// Secondary: replaces the standby.
    pub(super) async fn refit(&mut self, devices: Refit) {
        let generation = self.core.view().vm.as_ref().map(|seen| seen.generation).unwrap_or_default();
        self.launch_with(Origin::Own, generation, devices).await;
    }
}
