//! QEMU guests: the memory, machine and NICs of one VM, for its actor's worker.
//!
//! [`QemuGuestLauncher`] belongs to the daemon and launches each [`QemuGuest`]. The worker owns and destroys the guest;
//! migration sessions borrow it. Its parts do not know each other; only this module coordinates them.

mod clock_drift;
mod dirty_tracking;
mod driver_init_wait;
mod drives;
mod firmware;
mod guest;
mod guest_agent_monitor;
mod host_backend;
mod kept_across_restart;
mod nics;
mod numa_placement;
mod pause_resume;
mod rescuer;
mod retained_memory;
pub(crate) mod tpm;
mod trial_state_load;
mod uid_range;
mod video_memory_copy;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex as SyncMutex;
use pollux_cgroup::{CgroupError, VmCgroup, VmCgroupTree};
use pollux_memory::GuestMemory;
use pollux_net::FrameCounters;
use pollux_qemu::{
    Accelerator, BootEntry, BootSource, DirtyTrackingRequirement, GuestAgent, MachineConfig, NicTapFd,
    QemuLaunchPurpose, QemuMachine, QemuSpawner, RescueMailbox, VirtioOptions, known_virtio_options, kvm_usable,
};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::{disk_layout::BootDevice, id::VmId};
use pollux_volume::VolumeProvider;
use pollux_wire::rpc_error_codes::error_chain;
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;

use drives::{DriveSockets, GuestDrives};
use firmware::UefiImages;
use guest::QemuGuest;
use kept_across_restart::GuestsKeptAcrossRestart;
use nics::{NicPort, stop_ports};
use rescuer::{Rescuer, RescuerLauncher};
use retained_memory::RetainedMemoryStore;

use super::{
    hypervisor_traits::{Guest, GuestInitialState, GuestLaunchRequest, GuestLauncher, KeptGuestInfo},
    probe_cache::ProbeCache,
    vm_admission_check,
};

pub use firmware::FirmwareError;
pub use rescuer::{RESCUER_ARGUMENT, run_rescuer};
pub use uid_range::QemuUidRange;

/// Creates QEMU guests.
pub struct QemuGuestLauncher {
    factory: Arc<QemuMachineFactory>,
    pub(super) probe_cache: ProbeCache,
}

/// The node-wide resources needed to create machines.
struct QemuMachineFactory {
    spawner: QemuSpawner,
    binary: PathBuf,
    accelerator: Accelerator,
    /// See [`VirtioOptions::without_ioeventfd`].
    without_ioeventfd: bool,
    users: QemuUidRange,
    cgroups: Result<VmCgroupTree, CgroupError>,
    uefi: UefiImages,
    numa: numa_placement::NumaPlacement,
    /// The options for virtio devices that the QEMU with this modification time knows.
    virtio: Mutex<Option<(Option<SystemTime>, VirtioOptions)>>,
    tasks: TaskTracker,
    /// Held for each step of putting a guest into huge pages, so that all guests together use at most one CPU for that.
    /// Lock order: this, then a guest's tracker.
    collapsing: Mutex<()>,
    /// Number of trials so far.
    trials: AtomicU64,
    /// Set once this node may use volumes.
    disks: OnceLock<Arc<dyn VolumeProvider>>,
    /// The guests that are kept for the next incarnation of the daemon.
    kept_guests: OnceLock<GuestsKeptAcrossRestart>,
    /// Set if guests can be kept.
    rescuers: OnceLock<RescuerLauncher>,
    retained: OnceLock<RetainedMemoryStore>,
    roster: QemuGuestRegistry,
}

/// The means by which a machine's processes end after their daemon (safety rule 18).
struct MachineSupervision {
    /// `None`: this host has no control groups.
    cgroup: Option<Arc<VmCgroup>>,
    /// `None`: the kernel kills the machine with the daemon.
    rescuer: Option<Rescuer>,
}

impl MachineSupervision {
    fn cgroup_procs(&self) -> Option<PathBuf> {
        self.cgroup.as_deref().map(VmCgroup::procs)
    }

    fn mailbox(&self) -> Option<&RescueMailbox> {
        self.rescuer.as_ref().map(|rescuer| &rescuer.mailbox)
    }

    /// Kills every process of the machine, then its rescuer.
    async fn end(self) {
        destroy_cgroup(self.cgroup).await;
        if let Some(rescuer) = self.rescuer {
            rescuer.stop().await;
        }
    }
}

/// The current guests, and the frame counters of former ones.
#[derive(Default)]
struct QemuGuestRegistry {
    guests: SyncMutex<Vec<Weak<QemuGuest>>>,
    /// Held while a guest's NICs are destroyed, so that every frame is counted exactly once.
    /// Lock order: this, then the `ports` of a guest's NICs.
    retired_counters: Mutex<FrameCounters>,
}

impl QemuGuestRegistry {
    fn live_guests(&self) -> Vec<Arc<QemuGuest>> {
        // A copy, because the filter may drop the last reference to a guest, which frees its memory.
        let known = self.guests.lock().clone();
        known.iter().filter_map(Weak::upgrade).filter(|guest| !guest.stopped.is_cancelled()).collect()
    }

    fn register(&self, guest: &Arc<QemuGuest>) {
        let mut guests = self.guests.lock();
        // A weak reference keeps the guest's allocation.
        guests.retain(|guest| guest.strong_count() > 0);
        guests.push(Arc::downgrade(guest));
    }
}

impl QemuGuestLauncher {
    /// Starts the thread that spawns every QEMU. If the daemon is root, the QEMU of each VM runs as a user of its own
    /// from `users`. Each has a control group of its own in the one called `group`; processes that an earlier
    /// incarnation left there are ended. The UEFI firmware comes from the directory `firmware`, if it exists.
    /// Virtio devices have an `ioeventfd` or not; by default only under KVM, where a vCPU without it has to leave the
    /// kernel. With `numa`, each guest stays on one NUMA node if it fits.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(
        binary: PathBuf,
        firmware: &Path,
        users: QemuUidRange,
        group: &str,
        ioeventfd: Option<bool>,
        numa: bool,
    ) -> std::io::Result<Self> {
        let accelerator = if kvm_usable() { Accelerator::Kvm } else { Accelerator::Tcg };
        let cgroups = VmCgroupTree::open(group);
        let factory = QemuMachineFactory {
            spawner: QemuSpawner::start()?,
            binary,
            accelerator,
            without_ioeventfd: !ioeventfd.unwrap_or(accelerator == Accelerator::Kvm),
            users,
            cgroups,
            uefi: UefiImages::read(firmware),
            numa: numa_placement::NumaPlacement::new(numa),
            virtio: Mutex::default(),
            tasks: TaskTracker::new(),
            collapsing: Mutex::default(),
            trials: AtomicU64::new(0),
            disks: OnceLock::new(),
            kept_guests: OnceLock::new(),
            rescuers: OnceLock::new(),
            retained: OnceLock::new(),
            roster: QemuGuestRegistry::default(),
        };
        Ok(Self { probe_cache: ProbeCache::new(factory.tasks.clone()), factory: Arc::new(factory) })
    }

    /// Memory that is in use, and would be freed for a VM, in MiB.
    pub(super) fn reclaimable_mib(&self) -> u64 {
        self.factory.retained.get().map_or(0, RetainedMemoryStore::reclaimable_bytes) >> 20
    }
}

#[async_trait]
impl GuestLauncher for QemuGuestLauncher {
    async fn launch(&self, mut request: GuestLaunchRequest) -> GuestResult<Arc<dyn Guest>> {
        let factory = &self.factory;
        // A guest kept by an earlier daemon must never resume after another machine of its VM.
        if request.initial_state != GuestInitialState::Kept {
            factory.forget(request.vm).await?;
        }

        let may_reuse = request.initial_state == GuestInitialState::RetainedMemory;
        let reused = if may_reuse { factory.take_retained_memory(&request) } else { None };
        let has_memory = reused.is_some() || request.initial_state == GuestInitialState::Kept;
        if let Some(retained) = factory.retained.get()
            && !has_memory
            && vm_admission_check::memory_blocker(&request.spec, 0).is_some()
        {
            // The host is short of memory for this VM, so all retained memory that no machine uses is freed.
            retained.sweep(|_| false);
        }

        if let Some(memory) = reused {
            return factory.launch(request, memory, None).await;
        }
        // No retained memory is reused, so a secondary starts from an empty standby.
        factory.discard_retained_memory(request.vm);
        if request.initial_state == GuestInitialState::RetainedMemory {
            request.initial_state = GuestInitialState::Standby;
        }
        let (memory, kept_state) = factory.prepare_memory(&request).await?;
        factory.launch(request, memory, kept_state).await
    }

    fn kept_guest(&self, vm: VmId) -> Option<KeptGuestInfo> {
        self.factory.kept_guests.get()?.info(vm)
    }

    async fn discard_kept_guest(&self, vm: VmId) {
        if let Err(error) = self.factory.forget(vm).await {
            tracing::error!(%vm, %error, "cannot remove a guest kept by an earlier daemon; it will not be resumed");
        }
    }
}

/// A kept guest's device state, and when it was paused.
type KeptDeviceState = (Bytes, Option<Duration>);

impl QemuMachineFactory {
    /// Creates a machine on this memory, and loads the kept device state, if any.
    async fn launch(
        self: &Arc<Self>,
        request: GuestLaunchRequest,
        memory: Arc<GuestMemory>,
        kept_state: Option<KeptDeviceState>,
    ) -> GuestResult<Arc<dyn Guest>> {
        self.numa.place(&request.spec, &memory);
        let guest = match self.create_guest(&request, &memory).await {
            Ok(guest) => guest,
            Err(error) => {
                // No machine uses the memory, so its retention time starts.
                if let Some(retained) = self.retained.get() {
                    retained.release(request.vm);
                }
                return Err(error);
            }
        };
        self.spawn_for(&guest, guest.clone().enforce_limits());

        if let Some(kept_state) = kept_state {
            self.load_kept_state(&request, &guest, kept_state).await?;
        }

        self.roster.register(&guest);
        self.spawn_for(&guest, guest.clone().maintain_rescue_record());
        self.spawn_for(&guest, guest.clone().monitor_agent());
        self.spawn_for(&guest, guest.clone().maintain_huge_pages());
        self.spawn_for(&guest, guest.clone().forward_events(request.events));
        Ok(guest)
    }

    /// Creates a guest's control group, rescuer, drives, NICs and machine. Leaves none of them behind on failure.
    async fn create_guest(
        self: &Arc<Self>,
        request: &GuestLaunchRequest,
        memory: &Arc<GuestMemory>,
    ) -> GuestResult<Arc<QemuGuest>> {
        let supervision = self.supervise(request, memory).await?;

        let mut ports = Vec::new();
        let created = async {
            let (drives, sockets) = GuestDrives::create(request, self.disks.get().cloned(), &self.uefi).await?;
            match self.create_machine(request, memory, &mut ports, sockets, &supervision).await {
                Ok(machine) => Ok((machine, drives)),
                Err(error) => {
                    drives.shutdown().await;
                    Err(error)
                }
            }
        };
        let (machine, drives) = match created.await {
            Ok(created) => created,
            Err(error) => {
                stop_ports(&mut ports).await;
                supervision.end().await;
                return Err(error);
            }
        };
        Ok(QemuGuest::new(self.clone(), request, machine, memory.clone(), supervision, ports, drives))
    }

    /// Creates the control group of a guest's machine, and starts its rescuer.
    async fn supervise(&self, request: &GuestLaunchRequest, memory: &GuestMemory) -> GuestResult<MachineSupervision> {
        let cgroup = self.create_cgroup("vm", request).await?;
        let Some(rescuers) = self.rescuers.get() else { return Ok(MachineSupervision { cgroup, rescuer: None }) };
        match rescuers.start(request.vm, memory).await {
            Ok(rescuer) => Ok(MachineSupervision { cgroup, rescuer: Some(rescuer) }),
            Err(error) => {
                destroy_cgroup(cgroup).await;
                Err(error)
            }
        }
    }

    /// Loads the device state of a kept guest, and discards its record. Destroys the guest on failure.
    async fn load_kept_state(
        &self,
        request: &GuestLaunchRequest,
        guest: &QemuGuest,
        (state, since): KeptDeviceState,
    ) -> GuestResult<()> {
        if let Some(since) = since {
            guest.set_paused_since(clock_drift::instant_at(since));
        }
        // The rescuer takes over from the file, so that a crash at no moment loses the guest.
        let loaded = guest.load(state).await.and_then(|()| guest.enable_rescue(request.generation));

        // The record goes before its guest runs, and before its memory is freed. If it stays, somebody could still
        // resume from it, so the memory has to stay intact.
        let forgotten = self.forget(request.vm).await;
        guest.memory_handed_off.store(forgotten.is_err(), Ordering::Release);

        let result = loaded.and(forgotten);
        if result.is_err() {
            guest.destroy().await;
        }
        result
    }

    /// Runs a task until the guest's machine ends.
    fn spawn_for(&self, guest: &QemuGuest, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(guest.stopped.clone().run_until_cancelled_owned(task));
    }

    /// A machine's memory: new, or kept by an earlier incarnation with the matching device state.
    async fn prepare_memory(
        &self,
        request: &GuestLaunchRequest,
    ) -> GuestResult<(Arc<GuestMemory>, Option<KeptDeviceState>)> {
        if request.initial_state != GuestInitialState::Kept {
            let bytes = video_memory_copy::memory_file_bytes(&request.spec);
            let memory = GuestMemory::create(&request.spec.name, bytes).map_err(error_context("its memory"))?;
            return Ok((Arc::new(memory), None));
        }

        let kept = self.kept_guests.get().ok_or_else(|| ReplicatedGuestError::new("this node keeps no guests"))?;
        let (memory, state, since) = kept.take(request).await?;
        Ok((Arc::new(memory), Some((state, since))))
    }

    /// Discards a VM's kept state, so that no later incarnation resumes it.
    async fn forget(&self, vm: VmId) -> GuestResult<()> {
        let Some(kept) = self.kept_guests.get().cloned() else { return Ok(()) };
        blocking(move || kept.discard(vm)).await
    }

    /// Takes the VM's retained memory for this machine.
    fn take_retained_memory(&self, request: &GuestLaunchRequest) -> Option<Arc<GuestMemory>> {
        self.retained.get()?.take(request.vm, video_memory_copy::memory_file_bytes(&request.spec))
    }

    fn discard_retained_memory(&self, vm: VmId) {
        if let Some(retained) = self.retained.get() {
            retained.remove(vm);
        }
    }

    /// An empty control group for a machine, after everything in it has ended (safety rule 18). `None`: this host has
    /// no control groups.
    async fn create_cgroup(&self, purpose: &str, request: &GuestLaunchRequest) -> GuestResult<Option<Arc<VmCgroup>>> {
        let Ok(groups) = &self.cgroups else { return Ok(None) };
        let name = format!("{purpose}-{}", request.vm.0);
        let vcpus = request.spec.max_vcpus.unwrap_or(request.spec.vcpus);
        let groups = groups.clone();
        let memory_bytes = video_memory_copy::memory_file_bytes(&request.spec);
        let create = move || groups.create(&name, vcpus, memory_bytes).map_err(error_context("its control group"));
        let group = blocking(create).await?;
        Ok(Some(Arc::new(group)))
    }

    /// Creates the machine itself. `ports` is filled even on failure, for the caller to stop.
    async fn create_machine(
        &self,
        request: &GuestLaunchRequest,
        memory: &Arc<GuestMemory>,
        ports: &mut Vec<NicPort>,
        sockets: DriveSockets,
        supervision: &MachineSupervision,
    ) -> GuestResult<(QemuMachine, Option<GuestAgent>)> {
        let spec = &request.spec;
        let mut nics = Vec::new();
        for (nic, slot) in spec.nic_slots() {
            if nic.disconnected {
                // It gets no port, so its frames go nowhere.
                let (_, nic_fd) = nics::create_nic((nic, slot), request.offloads).await?;
                nics.push(nic_fd);
                continue;
            }
            let rules = request.guard_context.rules(nic, &spec.nics);
            let (port, nic_fd) =
                self.create_nic(request.vm, request.generation, (nic, slot), request.offloads, rules).await?;
            if let Some(rescuer) = &supervision.rescuer {
                let (_, handle) = &port;
                rescuer.hold_nic(handle).await;
            }
            ports.push(port);
            nics.push(nic_fd);
        }

        let boots = request.initial_state == GuestInitialState::Boot;
        let role = if boots { QemuLaunchPurpose::Fresh } else { QemuLaunchPurpose::Incoming };
        let (machine, agent) = self.start(request, memory, role, nics, sockets, supervision).await?;

        if request.initial_state == GuestInitialState::Standby {
            // The source sends only pages that were ever written. A QEMU that waits for a state leaves the others
            // empty, and this does not rely on it.
            if let Err(error) = zero_memory(memory).await {
                machine.kill();
                machine.child().exited().await;
                return Err(error);
            }
        }
        Ok((machine, agent))
    }

    /// Starts QEMU with its ends of the NICs and disks.
    async fn start(
        &self,
        request: &GuestLaunchRequest,
        memory: &GuestMemory,
        role: QemuLaunchPurpose,
        nics: Vec<NicTapFd>,
        sockets: DriveSockets,
        supervision: &MachineSupervision,
    ) -> GuestResult<(QemuMachine, Option<GuestAgent>)> {
        let spec = &request.spec;
        let channel =
            spec.guest_agent.then(GuestAgent::channel).transpose().map_err(error_context("its agent's channel"))?;
        let (agent, qemu_end) = channel.unzip();
        let tpm = match sockets.tpm {
            Some(volume) => Some(self.start_tpm(request, volume, supervision).await?),
            None => None,
        };
        let rescue_monitor = supervision.mailbox().map(RescueMailbox::post_monitor).transpose();
        let generation_id = if spec.vmgenid { request.generation_id } else { None };

        let config = MachineConfig {
            name: spec.name.clone(),
            binary: self.binary.clone(),
            accelerator: self.accelerator,
            machine: spec.machine.clone(),
            cpu: spec.qemu_cpu(),
            vcpus: spec.vcpus,
            memory_bytes: request.dimm_slots.boot_mib << 20,
            hot_add: hot_add_slots(request),
            memory: memory.fd().try_clone_to_owned().map_err(error_context("its memory"))?,
            boot: boot_source(request).await,
            ports: spec.ports.is_some(),
            disk_ports: spec.disk_slot_count(),
            uuid: spec.uuid.map(|uuid| uuid.to_string()),
            watchdog: !spec.watchdog.is_none(),
            virtio: VirtioOptions { without_ioeventfd: self.without_ioeventfd, ..self.virtio_options().await },
            nics,
            disks: sockets.disks,
            boot_order: spec.boot_order().iter().copied().map(boot_entry).collect(),
            screen: spec.screen,
            cdroms: sockets.cdroms,
            agent: qemu_end,
            firmware: sockets.firmware,
            tpm,
            windows: spec.windows,
            hardware_version: spec.hardware_version,
            rng: spec.rng,
            generation_id: generation_id.map(|id| id.guid.to_string()),
            role,
            identity: self.users.for_vm(request.vm),
            cgroup: supervision.cgroup_procs(),
            host_cpus: self.numa.cpus(memory),
            rescue_monitor: rescue_monitor.map_err(error_context("its rescuer"))?,
            tracking: DirtyTrackingRequirement::Optional,
        };
        let machine = QemuMachine::start(&self.spawner, config).await.map_err(ReplicatedGuestError::with_causes)?;
        Ok((machine, agent))
    }

    /// The options for virtio devices that this host's QEMU knows. Each build is asked once.
    async fn virtio_options(&self) -> VirtioOptions {
        let modified = tokio::fs::metadata(&self.binary).await.and_then(|file| file.modified()).ok();
        let mut cached = self.virtio.lock().await;
        if let Some((cached_for, options)) = *cached
            && cached_for == modified
        {
            return options;
        }

        match known_virtio_options(&self.binary).await {
            Ok(options) => {
                *cached = Some((modified, options));
                options
            }
            Err(error) => {
                tracing::warn!(%error, "cannot probe QEMU's virtio options; saving guests takes longer without them");
                VirtioOptions::default()
            }
        }
    }
}

async fn boot_source(GuestLaunchRequest { spec, initial_state, .. }: &GuestLaunchRequest) -> BootSource {
    if spec.kernel.is_empty() {
        return BootSource::Disk;
    }
    let initrd = if spec.initrd.is_empty() { None } else { Some(PathBuf::from(&spec.initrd)) };
    let kernel = PathBuf::from(&spec.kernel);

    // A package update may have removed the files. A kept guest has its kernel in its memory, and exists nowhere else.
    if *initial_state == GuestInitialState::Kept {
        for path in std::iter::once(&kernel).chain(&initrd) {
            if let Ok(false) = tokio::fs::try_exists(path).await {
                let path = path.display();
                tracing::warn!(vm = spec.name, %path, "a boot file is gone; the guest resumes, but cannot reboot");
                return BootSource::LostKernel;
            }
        }
    }
    BootSource::Kernel { kernel, initrd, append: spec.append.clone() }
}

fn hot_add_slots(GuestLaunchRequest { spec, dimm_slots, .. }: &GuestLaunchRequest) -> pollux_qemu::HotAddSlots {
    pollux_qemu::HotAddSlots {
        max_vcpus: spec.max_vcpus,
        dimm_bytes: dimm_slots.dimm_mib << 20,
        slots: dimm_slots.count,
        dimms: dimm_slots.dimms_for(spec.memory_mib).unwrap_or(0),
        reserved_bytes: spec.max_memory_mib.map_or(0, |max| max.saturating_sub(dimm_slots.boot_mib) << 20),
    }
}

fn boot_entry(device: BootDevice) -> BootEntry {
    match device {
        BootDevice::Disk(position) => BootEntry::Disk(position.into()),
        BootDevice::Cdrom => BootEntry::Cdrom,
    }
}

/// Turns all of a guest's memory into holes, which read as zeros and take no space.
async fn zero_memory(memory: &Arc<GuestMemory>) -> GuestResult<()> {
    let memory = memory.clone();
    blocking(move || memory.zero_range(0..memory.pages()).map_err(error_context("its memory"))).await
}

/// Runs work whose duration depends on the size of the memory on a thread for blocking work.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> GuestResult<T> + Send + 'static) -> GuestResult<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(ReplicatedGuestError::new(error)))
}

/// Kills every process left in a machine's control group.
async fn destroy_cgroup(group: Option<Arc<VmCgroup>>) {
    let Some(group) = group else { return };
    if let Err(error) = blocking(move || group.destroy().map_err(error_context("its control group"))).await {
        tracing::error!(%error, "processes of a stopped guest remain; they will be killed again before the next start");
    }
}

fn error_context<E: std::error::Error>(what: &'static str) -> impl FnOnce(E) -> ReplicatedGuestError {
    move |error| ReplicatedGuestError(format!("{what}: {}", error_chain(&error)))
}
