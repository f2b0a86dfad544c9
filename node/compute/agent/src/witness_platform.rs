//! The platform of a witness, which runs no VMs and so needs no QEMU, bridges, control groups or privileges for them.

use std::{io, sync::Arc};

use async_trait::async_trait;
use pollux_api::Blocker;
use pollux_net::FrameCounters;
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::{node::HostCapabilities, placement::HostRequirement, vm::VmSpec};
use pollux_volume::VolumeProvider;

use super::{
    hypervisor_traits::{Guest, GuestLaunchRequest, GuestLauncher},
    platform::{DaemonCrashReport, HostHypervisorBackend, KeptGuestStoreConfig},
};

/// The reason given for rejecting a VM.
const NO_VMS: &str = "it is a witness: it votes, and runs no VMs";

/// The host of a witness.
#[derive(Debug, Clone, Copy, Default)]
pub struct WitnessPlatform;

#[async_trait]
impl GuestLauncher for WitnessPlatform {
    async fn launch(&self, _: GuestLaunchRequest) -> GuestResult<Arc<dyn Guest>> {
        Err(ReplicatedGuestError::new(NO_VMS))
    }
}

#[async_trait]
impl HostHypervisorBackend for WitnessPlatform {
    async fn probe_host(&self, info: HostCapabilities) -> HostCapabilities {
        info
    }

    async fn blockers(&self, _: &VmSpec) -> Vec<Blocker> {
        vec![Blocker::new("witness", NO_VMS)]
    }

    async fn unmet_requirements(&self, required: Vec<HostRequirement>) -> Vec<(HostRequirement, Blocker)> {
        required.into_iter().map(|requirement| (requirement, Blocker::new("witness", NO_VMS))).collect()
    }

    fn set_volume_provider(&self, _: Arc<dyn VolumeProvider>) {}

    async fn enable_kept_guests(&self, _: KeptGuestStoreConfig) -> io::Result<Option<DaemonCrashReport>> {
        Ok(None)
    }

    fn can_keep_guests(&self) -> bool {
        false
    }

    fn machine_count(&self) -> usize {
        0
    }

    async fn frame_counters(&self) -> FrameCounters {
        FrameCounters::default()
    }

    fn close(&self) {}
}
