//! Tests whether a guest's state can be loaded, in a throwaway machine (safety rule 8).
//!
//! The machine is created like a standby, from the same specification. It sees a private copy of the standby's memory;
//! its disks are never served, and its NICs are not connected.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use parking_lot::Mutex as SyncMutex;
use pollux_memory::GuestMemory;
use pollux_qemu::{DeviceStateLayout, QemuLaunchPurpose};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use tokio::sync::mpsc;

use super::{
    super::hypervisor_traits::GuestInitialState, GuestLaunchRequest, MachineSupervision, QemuMachineFactory,
    drives::GuestDrives, nics::create_nic, video_memory_copy,
};

/// Trial-loads the states of one VM.
pub(super) struct DeviceStateTrialLoader {
    factory: Arc<QemuMachineFactory>,
    request: GuestLaunchRequest,
    /// The layout of the last state that loaded.
    loaded: SyncMutex<Option<DeviceStateLayout>>,
}

impl DeviceStateTrialLoader {
    pub(super) fn new(factory: Arc<QemuMachineFactory>, request: &GuestLaunchRequest) -> Self {
        // Nobody needs its events.
        let request = GuestLaunchRequest {
            initial_state: GuestInitialState::Standby,
            events: mpsc::channel(1).0,
            ..request.clone()
        };
        Self { factory, request, loaded: SyncMutex::default() }
    }

    /// Loads `state` with a copy of `memory`, which nobody may write meanwhile. Once begun it cleans up after itself,
    /// even if nobody waits for the answer.
    pub(super) async fn load(&self, memory: Arc<GuestMemory>, state: Bytes) -> GuestResult<()> {
        let layout = DeviceStateLayout::parse(&state).map_err(ReplicatedGuestError::new)?;
        let factory = self.factory.clone();
        let request = self.request.clone();
        let loading = self.factory.tasks.spawn(async move { factory.trial_load(&request, &memory, state).await });
        loading.await.unwrap_or_else(|error| Err(ReplicatedGuestError::new(error)))?;
        *self.loaded.lock() = Some(layout);
        Ok(())
    }

    /// Checks that a state has the same layout as the last one that loaded, if any did.
    pub(super) fn check(&self, state: &[u8]) -> GuestResult<()> {
        let layout = DeviceStateLayout::parse(state).map_err(ReplicatedGuestError::new)?;
        let loaded = self.loaded.lock();
        let Some(loaded) = loaded.as_ref() else { return Ok(()) };
        loaded.check_compatible(&layout).map_err(ReplicatedGuestError::new)
    }
}

impl QemuMachineFactory {
    async fn trial_load(&self, request: &GuestLaunchRequest, memory: &GuestMemory, state: Bytes) -> GuestResult<()> {
        // Each trial has a group of its own: an abandoned one may still be running.
        let number = self.trials.fetch_add(1, Ordering::Relaxed);
        let cgroup = self.create_cgroup(&format!("trial-{number}"), request).await?;
        let supervision = MachineSupervision { cgroup, rescuer: None };
        let loaded = self.load_and_drop(request, memory, &supervision, state).await;
        supervision.end().await;
        loaded
    }

    async fn load_and_drop(
        &self,
        request: &GuestLaunchRequest,
        memory: &GuestMemory,
        supervision: &MachineSupervision,
        state: Bytes,
    ) -> GuestResult<()> {
        let mut nics = Vec::new();
        let mut wires = Vec::new();
        for nic in request.spec.nic_slots() {
            let (wire, nic_fd) = create_nic(nic, request.offloads).await?;
            wires.push(wire);
            nics.push(nic_fd);
        }

        let state = if request.spec.screen { video_memory_copy::append_to_state(state, memory) } else { state };
        let (drives, sockets) = GuestDrives::create(request, self.disks.get().cloned(), &self.uefi).await?;
        let loaded = match self.start(request, memory, QemuLaunchPurpose::Trial, nics, sockets, supervision).await {
            Ok((machine, _agent)) => {
                let loaded = machine.load_state(state).await.map_err(ReplicatedGuestError::with_causes);
                machine.kill();
                machine.child().exited().await;
                loaded
            }
            Err(error) => Err(error),
        };
        drives.shutdown().await;
        loaded
    }
}
