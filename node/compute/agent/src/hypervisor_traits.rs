//! The host interface of a VM's actor. The product's host is QEMU ([`super::qemu`]); the simulator implements the same
//! traits, and nothing else differs.

use std::{net::IpAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_net::ViolationRecord;
use pollux_qemu::{GuestAgentError, GuestProbe, GuestProbeReply, VncConnection};
use pollux_replication::{
    ConsoleLog, EpochStats, GuestResult, MemoryVerifyProgress, ReplicableGuest, ReplicatedGuestError,
};
use pollux_state::{
    hot_add::DimmSlots,
    id::{Generation, MacAddr, VmId, VolumeId},
    vm::{HotpluggableDevice, Nic, VmSpec},
    vm_generation_id::VmGenerationId,
    vm_limits::VmLimits,
};
use pollux_vm::VmEffectTicket;
use pollux_volume::DriveStats;
use tokio::sync::{mpsc, watch};

use crate::guard_context::GuardContext;

/// Resuming a guest failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum GuestResumeError {
    /// It has not executed anything with an effect, and its gate is closed.
    #[error("{0}")]
    StillPaused(ReplicatedGuestError),
    /// The same, while the shared storage of one of its volumes is down or full.
    #[error("{0}")]
    StorageUnavailable(ReplicatedGuestError),
    /// Like [`Self::StillPaused`], and its machine has ended.
    #[error("{0}")]
    Ended(ReplicatedGuestError),
    /// It may have executed something.
    #[error("{0}")]
    Unknown(ReplicatedGuestError),
}

/// Plugging in a device failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HotplugError {
    /// The guest does not have it.
    #[error("{0}")]
    NotAttached(ReplicatedGuestError),
    /// The guest may have it.
    #[error("{0}")]
    Unknown(ReplicatedGuestError),
}

/// A guest's cumulative resource usage in one machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GuestResourceUsage {
    /// The machine's process. Counters restart with each.
    pub pid: i32,
    /// CPU time of its threads.
    pub cpu_time: Duration,
    /// The mean time for which its vCPUs have waited for a core.
    pub cpu_wait: Duration,
    /// Guest memory that is allocated on the host.
    pub memory_bytes: u64,
    /// The traffic of the disks that it has now.
    pub disks: DriveStats,
    /// Bytes received by its current NICs.
    pub received_bytes: u64,
    /// Bytes sent by its current NICs.
    pub sent_bytes: u64,
}

/// Creates guests.
#[async_trait]
pub trait GuestLauncher: Send + Sync + 'static {
    /// Creates a machine with a paused guest, either to boot or as a standby. Its events go to the request's `events`
    /// until it stops. Leaves nothing behind on failure.
    async fn launch(&self, request: GuestLaunchRequest) -> GuestResult<Arc<dyn Guest>>;

    /// The paused guest of `vm` that an earlier incarnation kept ([`Guest::keep`]).
    fn kept_guest(&self, _vm: VmId) -> Option<KeptGuestInfo> {
        None
    }

    /// Discards the kept guest: the VM now has another owner, or none.
    async fn discard_kept_guest(&self, _vm: VmId) {}
}

/// A kept guest, without its memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptGuestInfo {
    /// The generation under which it ran last. Only the owner at the following generation can continue with it.
    pub generation: Generation,
    /// Its console output, as far as it may be shown.
    pub console: ConsoleLog,
    /// Later output that was held for a secondary. It may be shown once the log has decided that this guest resumes,
    /// rather than the secondary's.
    pub held_console: Vec<u8>,
    /// When it was paused, by the host's monotonic clock; `None` if an older version kept it.
    pub paused_at: Option<Duration>,
}

impl KeptGuestInfo {
    /// All console output, for a guest that resumes.
    #[must_use]
    pub fn full_log(self) -> ConsoleLog {
        let ConsoleLog { start, mut bytes } = self.console;
        bytes.extend(self.held_console);
        ConsoleLog { start, bytes }
    }
}

/// The parameters of a machine.
#[derive(Debug, Clone)]
pub struct GuestLaunchRequest {
    pub vm: VmId,
    pub spec: VmSpec,
    /// The generation for which it is made, for names and logs.
    pub generation: Generation,
    /// The VM generation ID that its guest sees.
    pub generation_id: Option<VmGenerationId>,
    /// Its slots for more memory.
    pub dimm_slots: DimmSlots,
    /// The initial state of the guest.
    pub initial_state: GuestInitialState,
    /// Its NICs offer checksum and segmentation offload. It can then only migrate to nodes that offer them too.
    pub offloads: bool,
    /// What the guards of its NICs know of the cluster at first.
    pub guard_context: GuardContext,
    /// The receiver of its events.
    pub events: mpsc::Sender<GuestEvent>,
}

/// The initial state of a machine's guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestInitialState {
    /// The guest boots.
    Boot,
    /// A copy of the guest will be loaded.
    Standby,
    /// The same for a pair, reusing the VM's [retained memory](ReplicableGuest::retained_memory) if this node has it.
    RetainedMemory,
    /// Resumes a guest kept by an earlier incarnation.
    Kept,
    /// A standby with the memory of the machine before it: see [`Guest::step_down`].
    SameMemory,
}

/// An event of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestEvent {
    /// The guest powered itself off and is kept, paused.
    Off,
    /// The guest cannot continue and is kept, paused, for this reason.
    Failed(String),
    /// The guest's watchdog has expired. The machine runs on.
    Hung,
    /// The guest is waiting for an unresponsive volume, or was until now.
    DiskStalled,
    /// The machine ended, for this reason.
    Ended(String),
}

/// One machine with its guest.
#[async_trait]
pub trait Guest: ReplicableGuest {
    /// Opens the gate for frames of `generation`, then lets the guest run.
    async fn resume(&self, generation: Generation) -> Result<(), GuestResumeError>;

    /// Probes the machine, for at most a second. True if it is certainly dead, even if its exit has not been reported
    /// yet.
    async fn is_dead(&self) -> bool {
        false
    }

    /// Prepares for the next pause while the guest runs, so that it is shorter.
    async fn before_pause(&self) {}

    /// Pauses the guest, lets its earlier frames leave, and closes the gate. Being slow is not a failure.
    async fn pause(&self) -> GuestResult<()>;

    /// Has the kernel timestamp a log request. Call before sending it.
    fn stamp_request(&self, _ticket: VmEffectTicket) {}

    /// Unlocks the fence for another period, after the request was answered within the kernel's time limit. The next
    /// [`Guest::renew_fence`] reports a failure. Returns `false` if the response came too late.
    fn unlock_fence(&self, _ticket: VmEffectTicket) -> bool {
        true
    }

    /// Renews the kernel's fence, which still lets frames leave. `false`: it has expired, because this process slept;
    /// only [`Guest::unlock_fence`] opens it again (safety rule 5).
    fn renew_fence(&self) -> bool {
        true
    }

    /// Advances the running guest to `generation`. From now on each fence renewal lasts for `time`; earlier ones
    /// expire, and so do all timestamped requests but `keep`.
    async fn advance(
        &self,
        _generation: Generation,
        _time: Duration,
        _keep: Option<VmEffectTicket>,
    ) -> GuestResult<()> {
        Err(ReplicatedGuestError::new("this guest cannot be protected"))
    }

    /// The number of secondaries for which its output was held, including the current one.
    fn hold_count(&self) -> u64 {
        0
    }

    /// Releases all held output and stops holding it, unless it is held for a later secondary than the `number`th by
    /// now.
    async fn stop_holding(&self, _number: u64) {}

    /// Closes the gate permanently: after this returns, no frame leaves and no resume reopens it.
    async fn close_gate(&self);

    /// Announces the new location of the guest's NICs to the bridges.
    async fn announce(&self);

    /// Throttles the vCPU threads by this percentage; 0 restores full speed.
    async fn throttle(&self, percent: u8) -> GuestResult<()>;

    /// Waits until a guest frame has passed this machine's gate. Never returns without a NIC.
    async fn first_frame(&self) -> tokio::time::Instant;

    /// Presses the power button.
    async fn power_button(&self) -> GuestResult<()>;

    /// The guest is off: puts its writes on stable storage, within a few seconds or not at all.
    async fn flush_disks(&self) {}

    /// Call before [`Self::load`] with the time when the guest, and its clock, stopped in another machine.
    fn set_paused_since(&self, _since: tokio::time::Instant) {}

    /// Loads device state into a standby whose memory is complete.
    async fn load(&self, state: Bytes) -> GuestResult<()>;

    /// This machine has the guest at `generation`, which survives a crash of the daemon from here on (safety rule 37).
    /// [`Self::resume`] implies this.
    ///
    /// # Errors
    /// If it would not survive.
    fn enable_rescue(&self, _generation: Generation) -> GuestResult<()> {
        Ok(())
    }

    /// Saves all that the next incarnation needs to resume this paused guest, which last ran at `generation`. The saved
    /// state outlives this machine.
    async fn keep(&self, _generation: Generation) -> GuestResult<()> {
        Err(ReplicatedGuestError::new("this guest cannot be kept"))
    }

    /// Replaces the machine with a standby on the same memory, which the owner's epochs may change meanwhile. The
    /// machine must be a standby, or paused at the end of its last epoch behind a closed gate.
    async fn step_down(&self, _request: GuestLaunchRequest) -> GuestResult<Arc<dyn Guest>> {
        self.destroy().await;
        Err(ReplicatedGuestError::new("this guest cannot be protected"))
    }

    /// Destroys the machine, leaving no process, TAP, socket or memory. Idempotent.
    async fn destroy(&self);

    /// Measures a checkpoint pause by pausing the guest and saving its device state. Not cancel safe: the guest would
    /// stay paused.
    async fn measure_pause(&self) -> GuestResult<Duration> {
        Err(ReplicatedGuestError::new("this guest cannot be protected"))
    }

    /// Changes the limits on its resources.
    fn set_limits(&self, _limits: VmLimits) {}

    /// Changes the guards of these NICs, from their next frame on.
    fn set_guards(&self, _nics: &[Nic], _context: GuardContext) {}

    /// The frames that its guards have found, by NIC.
    fn guard_violations(&self) -> Vec<(MacAddr, ViolationRecord)> {
        Vec::new()
    }

    /// Kills its process, to simulate a failure. The machine reports its end as usual.
    fn kill(&self) {}

    /// The volumes that stall an otherwise runnable guest, each with a readable reason.
    fn stalled_volumes(&self) -> Vec<(VolumeId, String)> {
        Vec::new()
    }

    /// The volume and reason, if a firmware write has been unsaved for a while. The guest does not notice, and
    /// continues.
    fn unsaved_firmware(&self) -> Option<(VolumeId, String)> {
        None
    }

    /// The cost of lockstep, if it is in lockstep.
    fn cost(&self) -> Option<EpochStats> {
        None
    }

    /// The progress of comparing its secondary's copy, if a user asked for that.
    fn comparison(&self) -> Option<watch::Receiver<Option<MemoryVerifyProgress>>> {
        None
    }

    /// Grows a running guest's disk after the resize was committed.
    async fn grow(&self, _volume: VolumeId) -> GuestResult<()> {
        Err(ReplicatedGuestError::new("its disks cannot grow while it runs"))
    }

    /// Hotplugs a committed device from `spec` into the guest running at `generation`. Does nothing if already
    /// attached.
    async fn plug(
        &self,
        _generation: Generation,
        _spec: &VmSpec,
        _device: &HotpluggableDevice,
    ) -> Result<(), HotplugError> {
        Err(HotplugError::NotAttached(ReplicatedGuestError::new("its devices cannot change while it runs")))
    }

    /// Hot-unplugs a device from `spec`; afterwards this machine does not use it. `force` ejects an ISO even if the
    /// guest has locked the tray.
    async fn unplug(&self, _spec: &VmSpec, _device: &HotpluggableDevice, _force: bool) -> GuestResult<()> {
        Err(ReplicatedGuestError::new("its devices cannot change while it runs"))
    }

    /// Asks its guest agent a question.
    async fn probe(&self, _probe: &GuestProbe) -> Result<GuestProbeReply, GuestAgentError> {
        Err(GuestAgentError::Closed)
    }

    /// Has its guest agent write out and freeze its file systems. `false`: it has no agent, or one that cannot.
    async fn freeze(&self) -> bool {
        false
    }

    /// Thaws them.
    async fn thaw(&self) {}

    /// Waits a moment until everything that its firmware wrote is on its volume. `false`: it is not.
    async fn wait_firmware_saved(&self) -> bool {
        true
    }

    /// Its addresses, from its guest agent; `None`: there is no answer.
    fn addresses(&self) -> Option<Vec<IpAddr>> {
        None
    }

    /// When a previously responsive guest agent stopped responding, in Unix milliseconds.
    fn agent_unresponsive_since(&self) -> Option<u64> {
        None
    }

    /// NICs that pass no frames regardless of the gate, each with a readable reason.
    fn disconnected_nics(&self) -> Vec<(MacAddr, String)> {
        Vec::new()
    }

    /// Its resource usage, if known.
    async fn usage(&self) -> Option<GuestResourceUsage> {
        None
    }

    /// Connects to its screen.
    async fn screen(&self) -> GuestResult<VncConnection> {
        Err(ReplicatedGuestError::new("it has no screen"))
    }

    /// Sends key or pointer input between two pauses. `false`: nothing was sent, as the guest is not running behind an
    /// open gate.
    async fn send_input(&self, _screen: &VncConnection, _input: &[u8]) -> GuestResult<bool> {
        Ok(false)
    }

    /// Changes whenever the guest writes to its console: the position after the last byte.
    fn console_position(&self) -> watch::Receiver<u64>;

    /// Writes as much of `bytes` as the serial console accepts immediately; nothing unless the guest runs behind an
    /// open gate.
    fn write_console(&self, bytes: &[u8]) -> ConsoleWriteResult;
}

/// The result of a console write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsoleWriteResult {
    /// The machine has accepted this many bytes.
    Accepted(usize),
    /// The machine has not read the earlier input yet.
    Full,
    /// The guest is paused.
    Paused,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_output_is_shown_after_resume() {
        let console = ConsoleLog { start: 7, bytes: b"login: ".to_vec() };
        let kept =
            KeptGuestInfo { generation: Generation(5), console, held_console: b"root\n".to_vec(), paused_at: None };
        let full = kept.full_log();
        assert_eq!((full.start, full.bytes.as_slice()), (7, b"login: root\n".as_slice()));
    }
}
