//! Fake hosts and guests without QEMU. A guest is some memory, a serial console that echoes in uppercase, and a power
//! button.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use pollux_agent::{
    hypervisor_traits::{
        ConsoleWriteResult, Guest, GuestEvent, GuestInitialState, GuestLaunchRequest, GuestLauncher, GuestResumeError,
        HotplugError, KeptGuestInfo,
    },
    platform::{DaemonCrashReport, HostHypervisorBackend, KeptGuestStoreConfig},
};
use pollux_api::Blocker;
use pollux_memory::{GuestMemory, PageSet};
use pollux_replication::{
    ConsoleLog, PagedMemory, ReplicableGuest, ReplicatedGuestError,
    dirty_page_readers::{DirtyPageReader, DirtyPageReaders},
};
use pollux_state::{
    id::{Generation, VmId, VolumeId},
    node::HostCapabilities,
    placement::HostRequirement,
    vm::{HotpluggableDevice, VmSpec},
};
use pollux_volume::VolumeProvider;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

/// Maximum time for a guest to release a device.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(8);

/// The configured behaviour of the fakes, and the calls they recorded.
#[derive(Debug, Clone, Default)]
pub(crate) struct FakeHostState {
    /// Nodes on which every start fails, with the reason.
    pub(crate) start_errors: BTreeMap<String, String>,
    /// Blockers that each node reports for any VM.
    pub(crate) blockers: BTreeMap<String, Vec<Blocker>>,
    /// Guests do not react to their power button.
    pub(crate) ignores_shutdown: bool,
    /// Guests hang when they are to shut down, and their watchdogs expire.
    pub(crate) hang: bool,
    /// Overrides of the host memory that daemons detect at startup, in MiB.
    pub(crate) memory_mib: BTreeMap<String, u64>,
    /// Guests are stalled because this volume rejects their writes, for this reason.
    pub(crate) disk_stall: Option<(VolumeId, String)>,
    /// Migrations stall before reading the guest's memory.
    pub(crate) stall_copy: bool,
    /// Guests do not release devices.
    pub(crate) blocks_unplug: bool,
    /// Number of unplug requests.
    pub(crate) unplug_requests: u32,
    /// New disk sizes announced to running guests, in bytes.
    pub(crate) grown: Vec<u64>,
    /// The addresses that the agent of each VM reports, by its name.
    pub(crate) addresses: BTreeMap<String, Vec<std::net::IpAddr>>,
    /// Boot count per VM name. A migration does not count.
    pub(crate) boots: BTreeMap<String, u32>,
    /// The names of the VMs that have booted, in order.
    pub(crate) boot_order: Vec<String>,
    /// The names of the VMs whose guests have powered themselves off after a `shutdown_delay`.
    pub(crate) powered_off: Vec<String>,
    /// The time that guests need to power off. They succeed only if they are still running by then.
    pub(crate) shutdown_delay: Duration,
    /// Hosts do not respond when asked whether they could run this VM.
    pub(crate) stall_checks_for: Option<String>,
    /// The VMs that hosts were asked about, and when.
    pub(crate) checks: Vec<(String, Instant)>,
    /// The time that a daemon needs to start after it has announced its incarnation.
    pub(crate) start_delay: Duration,
    /// Number of daemons that have announced their incarnation.
    pub(crate) incarnations: u32,
    /// Daemons can keep their guests for the next incarnation.
    pub(crate) keeps_guests: bool,
    /// Number of guests kept that way.
    pub(crate) kept: u32,
    /// The node and VM of a guest kept by an earlier daemon, until it is discarded.
    pub(crate) kept_guest: Option<(String, VmId)>,
}

/// A test's handle to all fake hosts.
#[derive(Clone, Default)]
pub(crate) struct FakeHosts {
    state: watch::Sender<FakeHostState>,
}

impl FakeHosts {
    pub(crate) fn state(&self) -> FakeHostState {
        self.state.borrow().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut FakeHostState)) {
        self.state.send_modify(change);
    }

    /// The fake host of `node`.
    pub(crate) fn host(&self, node: &str) -> Arc<dyn HostHypervisorBackend> {
        Arc::new(FakeHost { node: node.to_owned(), hosts: self.clone(), disks: OnceLock::new() })
    }
}

struct FakeHost {
    node: String,
    hosts: FakeHosts,
    disks: OnceLock<Arc<dyn VolumeProvider>>,
}

#[async_trait]
impl GuestLauncher for FakeHost {
    async fn launch(&self, order: GuestLaunchRequest) -> Result<Arc<dyn Guest>, ReplicatedGuestError> {
        let broken = self.hosts.state.borrow().start_errors.get(&self.node).cloned();
        if let Some(why) = broken {
            return Err(ReplicatedGuestError(why));
        }
        let memory = GuestMemory::create(&order.spec.name, order.spec.memory_mib << 20)
            .map_err(|error| ReplicatedGuestError(error.to_string()))?;
        if order.initial_state == GuestInitialState::Boot {
            memory.write_page(0, &[1; 4096]);
            self.hosts.change(|state| *state.boots.entry(order.spec.name.clone()).or_default() += 1);
            self.hosts.change(|state| state.boot_order.push(order.spec.name.clone()));
        }
        Ok(Arc::new(DaemonTestFakeGuest {
            name: order.spec.name.clone(),
            hosts: self.hosts.clone(),
            disks: self.disks.get().cloned(),
            memory: Arc::new(memory),
            events: order.events,
            runs: Arc::default(),
            console: Mutex::default(),
            written: watch::Sender::new(0),
        }))
    }

    fn kept_guest(&self, vm: VmId) -> Option<KeptGuestInfo> {
        let left = self.hosts.state.borrow().kept_guest.clone()?;
        let kept_guest = KeptGuestInfo {
            generation: Generation(1),
            console: ConsoleLog::default(),
            held_console: Vec::new(),
            paused_at: None,
        };
        (left == (self.node.clone(), vm)).then_some(kept_guest)
    }

    async fn discard_kept_guest(&self, vm: VmId) {
        self.hosts.change(|state| drop(state.kept_guest.take_if(|left| *left == (self.node.clone(), vm))));
    }
}

#[async_trait]
impl HostHypervisorBackend for FakeHost {
    async fn probe_host(&self, facts: HostCapabilities) -> HostCapabilities {
        let memory_mib = self.hosts.state.borrow().memory_mib.get(&self.node).copied().unwrap_or(facts.memory_mib);
        HostCapabilities { qemu: "QEMU emulator version 10.0.2".into(), accelerator: "tcg".into(), memory_mib, ..facts }
    }

    /// Reports only the configured blockers; start errors appear at launch.
    async fn blockers(&self, spec: &VmSpec) -> Vec<Blocker> {
        self.hosts.change(|state| state.checks.push((spec.name.clone(), Instant::now())));
        // The sender lives as long as this.
        let _ =
            self.hosts.state.subscribe().wait_for(|state| state.stall_checks_for.as_ref() != Some(&spec.name)).await;
        self.hosts.state.borrow().blockers.get(&self.node).cloned().unwrap_or_default()
    }

    async fn unmet_requirements(&self, required: Vec<HostRequirement>) -> Vec<(HostRequirement, Blocker)> {
        let first = self.hosts.state.borrow().blockers.get(&self.node).and_then(|blockers| blockers.first().cloned());
        required.into_iter().filter_map(|requirement| Some((requirement, first.clone()?))).collect()
    }

    fn uefi_variables_for_import(&self, _secure_boot: bool) -> Option<Vec<u8>> {
        Some(b"fallback entries".repeat(256))
    }

    /// A guest writes nothing to its disks, and sees their sizes.
    fn set_volume_provider(&self, disks: Arc<dyn VolumeProvider>) {
        assert!(self.disks.set(disks).is_ok(), "a daemon sets this once");
    }

    async fn enable_kept_guests(&self, _: KeptGuestStoreConfig) -> io::Result<Option<DaemonCrashReport>> {
        self.hosts.change(|state| state.incarnations += 1);
        tokio::time::sleep(self.hosts.state().start_delay).await;
        Ok(None)
    }

    fn can_keep_guests(&self) -> bool {
        self.hosts.state.borrow().keeps_guests
    }

    fn machine_count(&self) -> usize {
        0
    }

    async fn frame_counters(&self) -> pollux_net::FrameCounters {
        pollux_net::FrameCounters::default()
    }

    fn close(&self) {}
}

struct DaemonTestFakeGuest {
    name: String,
    hosts: FakeHosts,
    disks: Option<Arc<dyn VolumeProvider>>,
    memory: Arc<GuestMemory>,
    events: mpsc::Sender<GuestEvent>,
    runs: Arc<AtomicBool>,
    console: Mutex<ConsoleLog>,
    written: watch::Sender<u64>,
}

impl DaemonTestFakeGuest {
    fn print_to_console(&self, text: &[u8]) {
        let end = {
            let mut console = self.console.lock();
            console.bytes.extend(text);
            console.end()
        };
        self.written.send_replace(end);
    }
}

#[async_trait]
impl ReplicableGuest for DaemonTestFakeGuest {
    fn memory(&self) -> Arc<dyn PagedMemory> {
        self.memory.clone()
    }

    async fn populated(&self) -> Result<PageSet, ReplicatedGuestError> {
        // The sender lives as long as this.
        let _ = self.hosts.state.subscribe().wait_for(|state| !state.stall_copy).await;
        let mut pages = PageSet::empty(self.memory.pages());
        let written = self.memory.data_ranges().map_err(|error| ReplicatedGuestError(error.to_string()))?;
        written.into_iter().for_each(|range| pages.insert_range(range));
        Ok(pages)
    }

    async fn track(&self) -> Result<DirtyPageReader, ReplicatedGuestError> {
        Ok(DirtyPageReaders::default().subscribe())
    }

    async fn scan(&self, _: &DirtyPageReader, _: &mut PageSet) -> Result<(), ReplicatedGuestError> {
        Ok(())
    }

    async fn save(&self) -> Result<Bytes, ReplicatedGuestError> {
        Ok(Bytes::from_static(b"device state"))
    }

    fn log(&self) -> ConsoleLog {
        self.console.lock().clone()
    }

    fn prepend_console(&self, log: &ConsoleLog) {
        let mut console = self.console.lock();
        let since = std::mem::take(&mut console.bytes);
        *console = log.clone();
        console.bytes.extend(since);
        self.written.send_replace(console.end());
    }
}

#[async_trait]
impl Guest for DaemonTestFakeGuest {
    fn addresses(&self) -> Option<Vec<std::net::IpAddr>> {
        self.hosts.state.borrow().addresses.get(&self.name).cloned()
    }

    async fn resume(&self, _: Generation) -> Result<(), GuestResumeError> {
        if !self.runs.swap(true, Ordering::AcqRel) {
            self.print_to_console(b"ready\n");
        }
        Ok(())
    }

    async fn pause(&self) -> Result<(), ReplicatedGuestError> {
        self.runs.store(false, Ordering::Release);
        Ok(())
    }

    async fn close_gate(&self) {}

    async fn announce(&self) {}

    async fn throttle(&self, _: u8) -> Result<(), ReplicatedGuestError> {
        Ok(())
    }

    async fn first_frame(&self) -> tokio::time::Instant {
        std::future::pending().await
    }

    async fn power_button(&self) -> Result<(), ReplicatedGuestError> {
        let FakeHostState { ignores_shutdown, hang, shutdown_delay, .. } = self.hosts.state();
        if ignores_shutdown || !self.stalled_volumes().is_empty() {
            return Ok(());
        }
        if shutdown_delay.is_zero() {
            // A discarded machine has no receiver.
            let _ = self.events.send(if hang { GuestEvent::Hung } else { GuestEvent::Off }).await;
            return Ok(());
        }

        let name = self.name.clone();
        let hosts = self.hosts.clone();
        let runs = self.runs.clone();
        let events = self.events.clone();
        TaskTracker::new().spawn(async move {
            tokio::time::sleep(shutdown_delay).await;
            if runs.swap(false, Ordering::AcqRel) {
                hosts.change(|state| state.powered_off.push(name));
                let _ = events.send(GuestEvent::Off).await;
            }
        });
        Ok(())
    }

    async fn load(&self, _: Bytes) -> Result<(), ReplicatedGuestError> {
        Ok(())
    }

    fn kill(&self) {
        self.runs.store(false, Ordering::Release);
        // A discarded machine has no receiver.
        let _ = self.events.try_send(GuestEvent::Ended("killed".into()));
    }

    async fn keep(&self, _: Generation) -> Result<(), ReplicatedGuestError> {
        self.hosts.change(|state| state.kept += 1);
        Ok(())
    }

    async fn destroy(&self) {
        self.runs.store(false, Ordering::Release);
    }

    async fn grow(&self, volume: VolumeId) -> Result<(), ReplicatedGuestError> {
        let disks = self.disks.as_ref().ok_or_else(|| ReplicatedGuestError("there are no disks".into()))?;
        let size = disks.size(volume).map_err(ReplicatedGuestError::new)?;
        self.hosts.change(|state| state.grown.push(size));
        Ok(())
    }

    async fn plug(&self, _: Generation, _: &VmSpec, _: &HotpluggableDevice) -> Result<(), HotplugError> {
        Ok(())
    }

    async fn unplug(&self, _: &VmSpec, _: &HotpluggableDevice, _: bool) -> Result<(), ReplicatedGuestError> {
        self.hosts.change(|state| state.unplug_requests += 1);
        let mut state = self.hosts.state.subscribe();
        let released = state.wait_for(|state| !state.blocks_unplug);
        let gone = tokio::time::timeout(UNPLUG_TIMEOUT, released).await.is_ok();
        if gone { Ok(()) } else { Err(ReplicatedGuestError("the guest has not let go of it".into())) }
    }

    fn stalled_volumes(&self) -> Vec<(VolumeId, String)> {
        self.hosts.state.borrow().disk_stall.clone().into_iter().collect()
    }

    fn console_position(&self) -> watch::Receiver<u64> {
        self.written.subscribe()
    }

    fn write_console(&self, bytes: &[u8]) -> ConsoleWriteResult {
        if !self.runs.load(Ordering::Acquire) {
            return ConsoleWriteResult::Paused;
        }
        self.print_to_console(&bytes.to_ascii_uppercase());
        ConsoleWriteResult::Accepted(bytes.len())
    }
}
