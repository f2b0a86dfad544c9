//! The daemon's interface to its host's machines, apart from creating them ([`GuestLauncher`]). Production uses QEMU
//! ([`super::qemu`]), a witness has none ([`super::WitnessPlatform`]), and daemon tests use fakes.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use pollux_api::Blocker;
use pollux_net::FrameCounters;
use pollux_state::{
    id::{Generation, VmId, VolumeId},
    node::HostCapabilities,
    placement::HostRequirement,
    vm::VmSpec,
};
use pollux_volume::VolumeProvider;

use super::hypervisor_traits::GuestLauncher;

/// The machines of one host, for one incarnation of its daemon.
#[async_trait]
pub trait HostHypervisorBackend: GuestLauncher {
    /// Adds the hypervisor's capabilities to this node's host info.
    async fn probe_host(&self, info: HostCapabilities) -> HostCapabilities;

    /// The blockers that prevent a VM with this specification from running here.
    async fn blockers(&self, spec: &VmSpec) -> Vec<Blocker>;

    /// Those of the `required` things that this host lacks, each with its first blocker.
    async fn unmet_requirements(&self, required: Vec<HostRequirement>) -> Vec<(HostRequirement, Blocker)>;

    /// The memory that this host could give to a new guest now, in MiB; `None`: unknown.
    fn available_mib(&self) -> Option<u64> {
        None
    }

    /// The first UEFI variables of an imported VM. `None`: this node has no such firmware.
    fn uefi_variables_for_import(&self, _secure_boot: bool) -> Option<Vec<u8>> {
        None
    }

    /// Lets guests have disks from here on.
    fn set_volume_provider(&self, disks: Arc<dyn VolumeProvider>);

    /// Enables keeping guests for the next incarnation, and adopts those that an earlier one kept. Returns a report if
    /// that one has crashed while it had machines.
    async fn enable_kept_guests(&self, config: KeptGuestStoreConfig) -> std::io::Result<Option<DaemonCrashReport>>;

    /// True if a machine has a rescuer. Before this daemon's first machine, it is one of a daemon that has crashed.
    fn has_rescuers(&self) -> bool {
        false
    }

    /// Lets the current guests die with the daemon, as they would with their host.
    fn disable_rescues(&self) {}

    /// True if guests can be kept for the next incarnation.
    fn can_keep_guests(&self) -> bool;

    /// True if this node has retained memory of `vm` that its next standby would reuse (safety rule 26).
    fn has_retained_memory(&self, _vm: VmId) -> bool {
        false
    }

    /// Frees retained memory that is old or not `wanted`.
    fn sweep_retained_memory(&self, _wanted: &dyn Fn(VmId) -> bool) {}

    /// Frees all retained memory, because no daemon follows this one.
    async fn free_retained_memory(&self) {}

    /// The number of guests on this node, standbys included.
    fn machine_count(&self) -> usize;

    /// Counts of all frames of guests on this node since the daemon started.
    async fn frame_counters(&self) -> FrameCounters;

    /// Call this when every machine has ended.
    fn close(&self);
}

/// The outcome of the previous daemon's crash.
#[derive(Debug)]
pub struct DaemonCrashReport {
    /// The machines that left no guest to resume, each with the reason. Standbys are among them.
    pub lost: BTreeMap<VmId, String>,
}

/// The storage of guests kept for the next incarnation, and the conditions for resuming them.
pub struct KeptGuestStoreConfig {
    /// The directory with their metadata.
    pub dir: PathBuf,
    /// The current boot of this host.
    pub boot_id: String,
    /// Time for which they wait.
    pub wait: Duration,
    /// The generation at which this incarnation may resume a VM kept at the given one
    /// ([`pollux_vm::replicated_state_view::VmRecordForActor::kept_generation`]). `None` discards the guest.
    pub resume_generation: Box<dyn Fn(VmId, Generation) -> Option<Generation> + Send>,
    /// The current generation of a volume. That of a VM rises with its pair, too.
    pub volume_generation: Box<dyn Fn(VolumeId) -> Option<Generation> + Send>,
}
