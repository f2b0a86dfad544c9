//! A guest's NICs. Each has a port that forwards frames between QEMU and a TAP, through a gate and the kernel fence.
//!
//! They start with closed gates, whether created with the machine or hotplugged, and are destroyed with the machine.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex as SyncMutex;
use pollux_failpoints::safeguard_switches::{self, DisableableSafeguard};
use pollux_net::{
    FrameCounters, GuardRules, InnerMac, InnerMacs, KernelNicFence, NicBandwidthLimit, NicPortConfig, NicPortHandle,
    NicPortQemuEndpoint, NicPortTask, PortGateOpenError, PortGuard, SendPermitExpired, Tap, ViolationRecord,
    rtnl_lock_offload, tap_name,
};
use pollux_qemu::NicTapFd;
use pollux_replication::GuestResult;
use pollux_state::{
    id::{Generation, MacAddr, VmId},
    limits::FENCE_MS,
    vm::Nic,
};
use tokio::{
    sync::{Mutex, RwLock, watch},
    time::Instant,
};

use super::{QemuMachineFactory, error_context};
use crate::{guard_context::GuardContext, hypervisor_traits::GuestLaunchRequest};

/// A NIC's MAC address and port.
pub(super) type NicPort = (MacAddr, NicPortHandle);

/// The MAC addresses behind each NIC that has any.
pub(super) type InnerMacsByNic = Vec<(MacAddr, Vec<InnerMac>)>;

type FenceResult = Result<(), SendPermitExpired>;

/// The NIC ports of one guest.
pub(super) struct GuestNics {
    /// The VM's name, for messages.
    vm: String,
    /// Write-locked while NICs are added or removed.
    ports: RwLock<Vec<NicPort>>,
    /// Changes only while `ports` is locked for reading.
    /// Lock order: `ports`, then this.
    settings: SyncMutex<NicSettingsForHotplug>,
    /// The parts of `ports` that are needed during a hotplug too, by callers that cannot wait for its lock.
    /// Lock order: `ports`, then this.
    monitors: SyncMutex<Vec<NicMonitor>>,
    limit: NicBandwidthLimit,
    /// Lock order: this, then `monitors`.
    guards: SyncMutex<GuardSettings>,
}

/// What the rules of the guards were last derived from.
struct GuardSettings {
    nics: Vec<Nic>,
    context: GuardContext,
}

impl GuardSettings {
    /// A NIC that is no longer listed keeps its rules until its port is gone.
    fn apply_to(&self, monitor: &NicMonitor) {
        if let Some(nic) = self.nics.iter().find(|nic| nic.mac == monitor.mac) {
            monitor.guard.set_rules(self.context.rules(nic, &self.nics));
        }
    }
}

/// The parts of a NIC's port that work without its task.
struct NicMonitor {
    mac: MacAddr,
    /// Its verdict on the age of a reply lets a guest send, and extends its lease (safety rules 5 and 7).
    fence: Option<KernelNicFence>,
    held_bytes: watch::Receiver<u64>,
    guard: PortGuard,
    inner_macs: InnerMacs,
}

impl NicMonitor {
    fn of((mac, port): &NicPort) -> Self {
        Self {
            mac: *mac,
            fence: port.kernel_fence(),
            held_bytes: port.held(),
            guard: port.guard().clone(),
            inner_macs: port.inner_macs().clone(),
        }
    }
}

/// The settings applied to all NICs so far, to replay on a hotplugged one.
#[derive(Clone, Copy, Default)]
struct NicSettingsForHotplug {
    /// The generation, and the time for which a renewal of the fence lasts, if they have changed.
    advanced: Option<(Generation, Duration)>,
    /// The number of the secondary for which frames are held, and the current epoch.
    held: Option<(u64, u64)>,
}

impl NicSettingsForHotplug {
    /// Moves on to the next epoch, if frames are held.
    fn count_epoch(&mut self) {
        if let Some((_, epoch)) = &mut self.held {
            *epoch += 1;
        }
    }
}

impl GuestNics {
    pub(super) fn new(request: &GuestLaunchRequest, ports: Vec<NicPort>) -> Self {
        let monitors = ports.iter().map(NicMonitor::of).collect();
        Self {
            vm: request.spec.name.clone(),
            monitors: SyncMutex::new(monitors),
            ports: RwLock::new(ports),
            settings: SyncMutex::default(),
            limit: NicBandwidthLimit::default(),
            guards: SyncMutex::new(GuardSettings {
                nics: request.spec.nics.clone(),
                context: request.guard_context.clone(),
            }),
        }
    }

    /// Changes the guards of these NICs, from their next frame on.
    pub(super) fn set_guards(&self, nics: &[Nic], context: GuardContext) {
        let mut guards = self.guards.lock();
        if guards.nics != nics || guards.context != context {
            *guards = GuardSettings { nics: nics.to_vec(), context };
            self.monitors.lock().iter().for_each(|monitor| guards.apply_to(monitor));
        }
    }

    /// The rules for a NIC that is about to be added, and is one of `nics`.
    pub(super) fn guard_rules(&self, nic: &Nic, nics: &[Nic]) -> GuardRules {
        self.guards.lock().context.rules(nic, nics)
    }

    pub(super) fn guard_violations(&self) -> Vec<(MacAddr, ViolationRecord)> {
        let monitors = self.monitors.lock();
        monitors.iter().flat_map(|nic| nic.guard.records().into_iter().map(|record| (nic.mac, record))).collect()
    }

    /// The addresses to send with the device state: none while another node could not read them.
    pub(super) fn inner_macs(&self) -> InnerMacsByNic {
        if !self.guards.lock().context.shares_inner_macs {
            return Vec::new();
        }
        let monitors = self.monitors.lock();
        monitors.iter().map(|nic| (nic.mac, nic.inner_macs.list())).filter(|(_, inner)| !inner.is_empty()).collect()
    }

    /// Takes over the addresses that came with a device state.
    pub(super) fn restore_inner_macs(&self, by_nic: &InnerMacsByNic) {
        let monitors = self.monitors.lock();
        for nic in &*monitors {
            nic.inner_macs.restore(by_nic.iter().find(|(mac, _)| *mac == nic.mac).map_or(&[], |(_, inner)| inner));
        }
    }

    /// Limits the bandwidth of all NICs together.
    pub(super) async fn set_limit(&self, bytes_per_s: Option<u64>) {
        self.limit.set(bytes_per_s);
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            port.share_limit(self.limit.clone()).await;
        }
    }

    /// Timestamps a request in every NIC's fence, before it is sent.
    pub(super) fn stamp_request(&self, ticket: u32) {
        let monitors = self.monitors.lock();
        for fence in monitors.iter().filter_map(|monitor| monitor.fence.as_ref()) {
            fence.stamp_request(ticket);
        }
    }

    /// Applies an operation to the fence of every NIC; `false`: one has expired.
    pub(super) fn try_each_fence(&self, what: &str, action: impl Fn(&KernelNicFence) -> FenceResult) -> bool {
        let monitors = self.monitors.lock();
        let mut all_succeeded = true;
        for NicMonitor { mac, fence, .. } in &*monitors {
            let Some(fence) = fence else { continue };
            let Err(error) = action(fence) else { continue };
            all_succeeded = false;
            tracing::debug!(vm = self.vm, %mac, %error, "cannot {what}");
        }
        all_succeeded
    }

    /// The same, but waits for a hotplug in progress.
    pub(super) async fn for_each_fence(&self, what: &str, action: impl Fn(&KernelNicFence) -> FenceResult) -> bool {
        let _no_hotplug = self.ports.read().await;
        self.try_each_fence(what, action)
    }

    /// Opens the gates for a guest that is about to run under `generation`.
    pub(super) async fn open(&self, generation: Generation) -> GuestResult<()> {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            match port.set_generation(generation).await {
                Ok(()) => port.open_gate(generation).await.map_err(error_context("a NIC's gate"))?,
                // A stopped port sends nothing; the guest continues without that NIC.
                Err(end) => tracing::error!(vm = self.vm, %end, "a NIC is gone"),
            }
        }
        Ok(())
    }

    /// Advances to `generation`; from now on each fence renewal lasts for `time`. Only the request `keep` stays valid.
    pub(super) async fn advance(&self, generation: Generation, time: Duration, keep: Option<u32>) -> GuestResult<()> {
        let ports = self.ports.read().await;
        self.settings.lock().advanced = Some((generation, time));
        for (_, port) in &*ports {
            match port.advance_generation(generation).await {
                Ok(()) | Err(PortGateOpenError::Ended(_)) => {}
                Err(error) => return Err(error_context("a NIC's gate")(error)),
            }
            port.reset_fence(fence_time(time), keep);
        }
        Ok(())
    }

    /// Closes the gates of a guest that has not run.
    pub(super) async fn close(&self) {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            port.close_gate().await;
        }
    }

    /// Closes the gates of a guest that was just paused, after the frames that QEMU has sent before.
    pub(super) async fn drain_and_close(&self) {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            if let Err(end) = port.drain().await {
                tracing::error!(vm = self.vm, %end, "a NIC is gone");
            }
            port.close_gate().await;
        }
    }

    /// Closes the gates so that no resume opens them again, not even one that is still in the worker's queue.
    pub(super) async fn close_permanently(&self) {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            port.record_committed_generation(Generation(u64::MAX)).await;
        }
    }

    /// Holds all frames from here on, until the `number`th secondary has the guest's state from after them.
    pub(super) async fn hold(&self, number: u64) {
        if safeguard_switches::is_off(DisableableSafeguard::HeldOutput) {
            return;
        }
        let ports = self.ports.read().await;
        self.settings.lock().held = Some((number, 1));
        for (_, port) in &*ports {
            // A stopped port sends nothing; the guest continues without that NIC.
            let _ = port.hold_output(number, 1).await;
        }
    }

    /// Ends the epoch of a paused guest: all frames so far belong to it.
    pub(super) async fn seal(&self) {
        let ports = self.ports.read().await;
        self.settings.lock().count_epoch();
        for (_, port) in &*ports {
            let _ = port.end_epoch().await;
        }
    }

    /// Releases the frames of all epochs up to `epoch`. Returns how long the oldest was held.
    pub(super) async fn release(&self, epoch: u64) -> Option<Duration> {
        let mut waited = None;
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            waited = waited.max(port.release_output(epoch).await);
        }
        waited
    }

    /// Releases all frames held for secondaries up to the `number`th.
    pub(super) async fn stop_holding(&self, number: u64) {
        let ports = self.ports.read().await;
        self.settings.lock().held.take_if(|(held_for, _)| *held_for <= number);
        for (_, port) in &*ports {
            port.stop_holding(number).await;
        }
    }

    /// Watches the number of bytes held by each NIC.
    pub(super) async fn held(&self) -> Vec<watch::Receiver<u64>> {
        self.ports.read().await.iter().map(|(_, port)| port.held()).collect()
    }

    /// The size of all held frames, in bytes.
    pub(super) fn held_bytes(&self) -> u64 {
        self.monitors.lock().iter().map(|monitor| *monitor.held_bytes.borrow()).sum()
    }

    /// The number of frames that ever left.
    pub(super) async fn frames_out(&self) -> u64 {
        self.ports.read().await.iter().map(|(_, port)| port.frames_out()).sum()
    }

    pub(super) async fn counters(&self) -> FrameCounters {
        let mut frames = FrameCounters::default();
        self.ports.read().await.iter().for_each(|(_, port)| frames += port.counters());
        frames
    }

    /// True while a bridge is not yet forwarding a NIC's frames.
    pub(super) async fn is_forwarding_delayed(&self) -> bool {
        let queries: Vec<_> = self.ports.read().await.iter().map(|(_, port)| port.is_blocked()).collect();
        futures::future::join_all(queries).await.contains(&true)
    }

    pub(super) async fn announce(&self) {
        let ports = self.ports.read().await;
        for (mac, port) in &*ports {
            if let Err(error) = port.announce().await {
                tracing::warn!(%mac, %error, "cannot announce the guest's NIC");
            }
        }
    }

    /// Waits until a frame has been sent. Never returns without a NIC.
    pub(super) async fn first_frame(&self) -> Instant {
        let first_frames: Vec<_> = self.ports.read().await.iter().map(|(_, port)| port.first_frame()).collect();
        let mut first_frames: FuturesUnordered<_> = first_frames.into_iter().collect();
        while let Some(first) = first_frames.next().await {
            if let Some(first) = first {
                return first;
            }
        }
        std::future::pending().await
    }

    /// NICs that pass no frames regardless of their gate, each with a readable reason.
    pub(super) fn problems(&self) -> Vec<(MacAddr, String)> {
        // While NICs are being added or removed, a report can wait for the next call.
        let Ok(ports) = self.ports.try_read() else { return Vec::new() };
        ports.iter().filter_map(|(mac, port)| Some((*mac, port.problem()?))).collect()
    }

    pub(super) async fn contains(&self, mac: MacAddr) -> bool {
        self.ports.read().await.iter().any(|(port_mac, _)| *port_mac == mac)
    }

    /// Adds a NIC with a closed gate. From now on it is closed and held along with the others.
    pub(super) async fn add(&self, (mac, port): NicPort) {
        let mut ports = self.ports.write().await;
        let NicSettingsForHotplug { advanced, held } = *self.settings.lock();
        if let Some((_, time)) = advanced {
            port.reset_fence(fence_time(time), None);
        }
        if let Some((number, epoch)) = held {
            // A port that has ended sends nothing.
            let _ = port.hold_output(number, epoch).await;
        }

        let nic = (mac, port);
        let monitor = NicMonitor::of(&nic);
        // Its guard may have changed while its port was being created.
        let guards = self.guards.lock();
        guards.apply_to(&monitor);
        self.monitors.lock().push(monitor);
        ports.push(nic);
    }

    /// Opens the gate of a NIC hotplugged while the guest runs at `generation`.
    pub(super) async fn open_one(&self, mac: MacAddr, generation: Generation) -> GuestResult<()> {
        let ports = self.ports.read().await;
        // Its pair may have changed since.
        let generation = self.settings.lock().advanced.map_or(generation, |(advanced, _)| advanced.max(generation));
        for (_, port) in ports.iter().filter(|(port_mac, _)| *port_mac == mac) {
            port.advance_generation(generation).await.map_err(error_context("a NIC's gate"))?;
        }
        Ok(())
    }

    /// Destroys a NIC and adds its counters to `retired`.
    pub(super) async fn remove(&self, mac: MacAddr, retired: &Mutex<FrameCounters>) {
        let mut retired = retired.lock().await;
        let mut ports = self.ports.write().await;
        let (mut removed, others) = std::mem::take(&mut *ports).into_iter().partition(|(port_mac, _)| *port_mac == mac);
        *ports = others;
        self.monitors.lock().retain(|monitor| monitor.mac != mac);
        drop(ports);
        *retired += stop_ports(&mut removed).await;
    }

    /// The same for all NICs.
    pub(super) async fn destroy(&self, retired: &Mutex<FrameCounters>) {
        let mut retired = retired.lock().await;
        let mut ports = self.ports.write().await;
        self.monitors.lock().clear();
        *retired += stop_ports(&mut ports).await;
    }
}

impl QemuMachineFactory {
    /// Creates a NIC with a closed gate and a guard, for a machine that runs at `generation`.
    pub(super) async fn create_nic(
        &self,
        vm: VmId,
        generation: Generation,
        (nic, slot): (&Nic, usize),
        offloads: bool,
        rules: GuardRules,
    ) -> GuestResult<(NicPort, NicTapFd)> {
        let number = u8::try_from(slot).map_err(error_context("a NIC's index"))?;
        let (wire, nic_fd) = create_nic((nic, slot), offloads).await?;

        let name = tap_name(vm, number).map_err(error_context("a NIC"))?;
        let bridge = nic.bridge.clone();
        let mtu = nic.mtu;
        let vlans = crate::vm_admission_check::vlans(nic);
        let tap = rtnl_lock_offload::run(move || Tap::open_with_vlans(&name, &bridge, mtu, vlans)).await;
        let tap = tap.map_err(error_context("a NIC"))?;
        let fence = KernelNicFence::install(&tap, fence_time(Duration::from_millis(FENCE_MS))).await;
        let fence = fence.map_err(error_context("a NIC"))?;

        let is_guard_late = safeguard_switches::is_off(DisableableSafeguard::GuardBeforeGate);
        let guard = PortGuard::new(if is_guard_late { GuardRules::Off } else { rules });
        let config = NicPortConfig { vm, nic: number, generation, mac: nic.mac, guard };
        let port = NicPortTask::start(config, wire, tap, Some(fence), &self.tasks);
        Ok(((nic.mac, port), nic_fd))
    }
}

/// How long the kernel passes frames after an unlock.
fn fence_time(time: Duration) -> Duration {
    if safeguard_switches::is_off(DisableableSafeguard::Fence) { Duration::from_secs(86_400) } else { time }
}

/// Creates QEMU's side of a NIC, and its wire.
pub(super) async fn create_nic(
    (nic, slot): (&Nic, usize),
    offloads: bool,
) -> GuestResult<(NicPortQemuEndpoint, NicTapFd)> {
    let mtu = nic.advertised_mtu().map(u16::try_from).transpose().map_err(error_context("a NIC's MTU"))?;
    let (wire, tap) = NicPortQemuEndpoint::open(offloads).await.map_err(error_context("a NIC"))?;
    Ok((wire, NicTapFd { slot, mac: nic.mac.to_string(), tap, mtu, e1000e: !nic.model.is_virtio() }))
}

/// Stops NIC ports; their TAPs are gone when this returns.
pub(super) async fn stop_ports(ports: &mut Vec<NicPort>) -> FrameCounters {
    let mut frames = FrameCounters::default();
    for (mac, port) in ports.drain(..) {
        let counters = port.stop().await;
        tracing::info!(%mac, refused = counters.refused(), ?counters, "a NIC is gone");
        frames += counters;
    }
    frames
}
