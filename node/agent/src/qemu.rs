//! Guests in QEMU: the memory, machine and network cards of one VM, for its actor's worker.
//!
//! [`QemuHost`] belongs to the daemon. `launch` makes a [`QemuGuest`], and `end` ends it; the worker owns it, and
//! sessions of moves borrow it. Its parts do not know each other; only this module coordinates them.

mod cards;
mod clock;
mod drives;
mod firmwares;
mod guest;
mod inside;
mod kept_guests;
mod platform;
mod remnants;
mod run;
mod setups;
pub(crate) mod tpm;
mod tracking;
mod trial;
mod users;
mod video;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex as StdMutex, OnceLock, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_cgroup::{Group, GroupError, Groups};
use pollux_memory::GuestMemory;
use pollux_net::Counters;
use pollux_qemu::{
    Accelerator, Boot, GuestAgent, Launch, Machine, NicFd, Role, Spawner, TrackingWish, VirtioOptions,
    known_virtio_options, kvm_usable,
};
use pollux_replication::GuestError;
use pollux_state::id::VmId;
use pollux_wire::fault::in_words;
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;

use cards::{NicPort, end_ports};
use drives::{Drives, Sockets};
use firmwares::Firmwares;
use guest::QemuGuest;
use kept_guests::KeptGuests;
use remnants::Remnants;

use super::{
    fitness::{self, Answers},
    host::{Disks, Guest, Host, Left, Order, Origin},
};

pub use firmwares::FirmwareError;
pub use users::Users;

/// Makes guests in QEMU.
pub struct QemuHost {
    maker: Arc<Maker>,
    pub(super) answers: Answers,
}

/// The parts of this node that are needed for machines.
struct Maker {
    spawner: Spawner,
    binary: PathBuf,
    accelerator: Accelerator,
    /// See [`VirtioOptions::without_ioeventfd`].
    without_ioeventfd: bool,
    users: Users,
    groups: Result<Groups, GroupError>,
    uefi: Firmwares,
    /// The options for virtio devices that the QEMU with this modification time knows.
    virtio: Mutex<Option<(Option<SystemTime>, VirtioOptions)>>,
    tasks: TaskTracker,
    /// Number of trials so far.
    trials: AtomicU64,
    /// Set once this node may use volumes.
    disks: OnceLock<Arc<dyn Disks>>,
    /// The guests that are kept for the next incarnation of the daemon.
    kept_guests: OnceLock<KeptGuests>,
    remnants: OnceLock<Remnants>,
    census: Census,
}

/// The current guests, and the frames of former ones.
#[derive(Default)]
struct Census {
    guests: StdMutex<Vec<Weak<QemuGuest>>>,
    /// Locked while a guest's network cards end, so that every frame is counted exactly once.
    /// Lock order: this, then the `ports` of a guest's cards.
    gone: Mutex<Counters>,
}

impl Census {
    fn living(&self) -> Vec<Arc<QemuGuest>> {
        let mut guests = self.guests.lock().unwrap_or_else(PoisonError::into_inner);
        guests.retain(|guest| guest.strong_count() > 0);
        let known = guests.clone();
        // The filter may drop the last reference to a guest, which frees its memory.
        drop(guests);
        known.iter().filter_map(Weak::upgrade).filter(|guest| !guest.over.is_cancelled()).collect()
    }

    fn born(&self, guest: &Arc<QemuGuest>) {
        self.guests.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(guest));
    }
}

impl QemuHost {
    /// Starts the thread that spawns every QEMU. If the daemon is root, the QEMU of each VM runs as a user of its own
    /// from `users`. Each has a control group of its own in the one called `group`; processes that an earlier
    /// incarnation left there are ended. The UEFI firmware comes from the directory `firmware`, if it exists.
    /// Virtio devices have an `ioeventfd` or not; by default only under KVM, where a vCPU without it has to leave the kernel.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(
        binary: PathBuf,
        firmware: &Path,
        users: Users,
        group: &str,
        ioeventfd: Option<bool>,
    ) -> std::io::Result<Self> {
        let accelerator = if kvm_usable() { Accelerator::Kvm } else { Accelerator::Tcg };
        let groups = Groups::open(group);
        let maker = Maker {
            spawner: Spawner::start()?,
            binary,
            accelerator,
            without_ioeventfd: !ioeventfd.unwrap_or(accelerator == Accelerator::Kvm),
            users,
            groups,
            uefi: Firmwares::read(firmware),
            virtio: Mutex::default(),
            tasks: TaskTracker::new(),
            trials: AtomicU64::new(0),
            disks: OnceLock::new(),
            kept_guests: OnceLock::new(),
            remnants: OnceLock::new(),
            census: Census::default(),
        };
        Ok(Self { maker: Arc::new(maker), answers: Answers::default() })
    }

    /// Memory that is in use, and would be freed for a VM, in MiB.
    pub(super) fn spare_mib(&self) -> u64 {
        self.maker.remnants.get().map_or(0, Remnants::spare_bytes) >> 20
    }
}

#[async_trait]
impl Host for QemuHost {
    async fn launch(&self, order: Order) -> Result<Arc<dyn Guest>, GuestError> {
        let maker = &self.maker;
        if order.from != Origin::Left {
            maker.forget(order.vm).await?;
        }
        let remnant = (order.from == Origin::Remnant).then(|| maker.take_remnant(&order)).flatten();
        let has_memory = remnant.is_some() || order.from == Origin::Left;
        if let Some(remnants) = maker.remnants.get()
            && !has_memory
            && fitness::memory(&order.spec, 0).is_some()
        {
            // The host needs the room.
            remnants.sweep(|_| false);
        }
        if let Some(memory) = remnant {
            return maker.launch(order, memory, None).await;
        }
        maker.forget_remnant(order.vm);
        let order = Order { from: if order.from == Origin::Remnant { Origin::Standby } else { order.from }, ..order };
        let (memory, left) = maker.memory(&order).await?;
        maker.launch(order, memory, left).await
    }

    fn left(&self, vm: VmId) -> Option<Left> {
        self.maker.kept_guests.get()?.left(vm)
    }

    async fn forget(&self, vm: VmId) {
        if let Err(error) = self.maker.forget(vm).await {
            tracing::error!(%vm, %error, "cannot remove the guest that an earlier daemon left; nobody will continue with it");
        }
    }
}

/// The device state of a guest that was left, and the time since which it stands still.
type LeftState = (Bytes, Option<Duration>);

impl Maker {
    /// Makes a machine with this memory, and loads the state that was `left` with it.
    async fn launch(
        self: &Arc<Self>,
        order: Order,
        memory: Arc<GuestMemory>,
        left: Option<LeftState>,
    ) -> Result<Arc<dyn Guest>, GuestError> {
        let mut ports = Vec::new();
        let release = || self.remnants.get().map(|remnants| remnants.release(order.vm));
        let group = self.group("vm", &order).await.inspect_err(|_| _ = release())?;
        let made = async {
            let (drives, sockets) = Drives::make(&order, self.disks.get().cloned(), &self.uefi).await?;
            match self.machine(&order, &memory, &mut ports, sockets, group.as_deref()).await {
                Ok(machine) => Ok((machine, drives)),
                Err(error) => {
                    drives.end().await;
                    Err(error)
                }
            }
        };
        let (machine, drives) = match made.await {
            Ok(made) => made,
            Err(error) => {
                end_ports(&mut ports).await;
                end_group(group).await;
                release();
                return Err(error);
            }
        };
        let guest = QemuGuest::new(self.clone(), &order, machine, memory, group, ports, drives);
        if let Some((state, since)) = left {
            if let Some(since) = since {
                guest.stands_since(clock::moment(since));
            }
            let loaded = guest.load(state).await;
            // Forget the state that was left before its guest runs, and before its memory is freed.
            let forgotten = self.forget(order.vm).await;
            guest.left.store(forgotten.is_err(), Ordering::Release);
            if let Err(error) = loaded.and(forgotten) {
                guest.end().await;
                return Err(error);
            }
        }
        self.census.born(&guest);
        let over = guest.over.clone();
        self.tasks.spawn(over.clone().run_until_cancelled_owned(guest.clone().tend()));
        self.tasks.spawn(over.run_until_cancelled_owned(guest.clone().report(order.events)));
        Ok(guest)
    }

    /// The memory of a machine: new, or left by an earlier incarnation of this daemon with the matching device state.
    async fn memory(&self, order: &Order) -> Result<(Arc<GuestMemory>, Option<LeftState>), GuestError> {
        if order.from != Origin::Left {
            let memory =
                GuestMemory::create(&order.spec.name, video::file_bytes(&order.spec)).map_err(failed("its memory"))?;
            return Ok((Arc::new(memory), None));
        }
        let kept = self.kept_guests.get().ok_or_else(|| GuestError("this node keeps no guests".into()))?;
        let (memory, state, since) = kept.take(order).await?;
        Ok((Arc::new(memory), Some((state, since))))
    }

    /// Discards the state that was left of a VM, so that no later incarnation continues with it.
    async fn forget(&self, vm: VmId) -> Result<(), GuestError> {
        let Some(kept) = self.kept_guests.get().cloned() else { return Ok(()) };
        blocking(move || kept.forget(vm)).await
    }

    /// The remnant of a VM, for this machine.
    fn take_remnant(&self, order: &Order) -> Option<Arc<GuestMemory>> {
        self.remnants.get()?.take(order.vm, video::file_bytes(&order.spec))
    }

    fn forget_remnant(&self, vm: VmId) {
        self.remnants.get().into_iter().for_each(|remnants| remnants.forget(vm));
    }

    /// An empty control group for a machine, after everything in it has ended (safety rule 18).
    async fn group(&self, purpose: &str, order: &Order) -> Result<Option<Arc<Group>>, GuestError> {
        let Ok(groups) = &self.groups else { return Ok(None) };
        let (name, vcpus) = (format!("{purpose}-{}", order.vm.0), order.spec.vcpus);
        let (groups, memory_bytes) = (groups.clone(), video::file_bytes(&order.spec));
        blocking(move || groups.make(&name, vcpus, memory_bytes).map_err(failed("its control group")))
            .await
            .map(|group| Some(Arc::new(group)))
    }

    /// Makes the machine itself. Its `ports` are returned even on failure, for the caller to end.
    async fn machine(
        &self,
        order: &Order,
        memory: &Arc<GuestMemory>,
        ports: &mut Vec<NicPort>,
        sockets: Sockets,
        group: Option<&Group>,
    ) -> Result<(Machine, Option<GuestAgent>), GuestError> {
        let spec = &order.spec;
        let mut nics = Vec::new();
        for nic in spec.nic_places() {
            let (port, card) = self.card(order.vm, order.generation, nic, order.offloads).await?;
            ports.push(port);
            nics.push(card);
        }
        let role = if order.from == Origin::Nothing { Role::Fresh } else { Role::Incoming };
        let (machine, agent) = self.start(order, memory, role, nics, sockets, group).await?;
        if order.from == Origin::Standby {
            // The source sends only pages that were ever written. A QEMU that waits for a state leaves the others empty, and
            // this does not rely on it.
            if let Err(error) = empty(memory).await {
                machine.kill();
                machine.child().exited().await;
                return Err(error);
            }
        }
        Ok((machine, agent))
    }

    /// Starts a QEMU with these ends of its network cards and disks.
    async fn start(
        &self,
        order: &Order,
        memory: &GuestMemory,
        role: Role,
        nics: Vec<NicFd>,
        sockets: Sockets,
        group: Option<&Group>,
    ) -> Result<(Machine, Option<GuestAgent>), GuestError> {
        let spec = &order.spec;
        let boot = if spec.kernel.is_empty() {
            Boot::Disk
        } else {
            Boot::Kernel {
                kernel: PathBuf::from(&spec.kernel),
                initrd: (!spec.initrd.is_empty()).then(|| PathBuf::from(&spec.initrd)),
                append: spec.append.clone(),
            }
        };
        let channel = spec.guest_agent.then(GuestAgent::channel).transpose().map_err(failed("its agent's channel"))?;
        let (agent, qemus) = channel.unzip();
        let tpm = match sockets.tpm {
            Some(volume) => Some(self.tpm(order, volume, group).await?),
            None => None,
        };
        let launch = Launch {
            name: spec.name.clone(),
            binary: self.binary.clone(),
            accelerator: self.accelerator,
            machine: spec.machine.clone(),
            cpu: spec.cpu.clone(),
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_mib << 20,
            memory: memory.fd().try_clone_to_owned().map_err(failed("its memory"))?,
            boot,
            ports: spec.ports.is_some(),
            uuid: spec.uuid.map(|uuid| uuid.to_string()),
            watchdog: !spec.watchdog.is_none(),
            virtio: VirtioOptions { without_ioeventfd: self.without_ioeventfd, ..self.virtio_options().await },
            nics,
            disks: sockets.disks,
            screen: spec.screen,
            discs: sockets.discs,
            agent: qemus,
            firmware: sockets.firmware,
            tpm,
            windows: spec.windows,
            role,
            identity: self.users.of(order.vm),
            cgroup: group.map(Group::procs),
            tracking: TrackingWish::Optional,
        };
        let machine = Machine::start(&self.spawner, launch).await.map_err(|error| GuestError(in_words(&error)))?;
        Ok((machine, agent))
    }
}

impl Maker {
    /// The options for virtio devices that this host's QEMU knows. Each build is asked once.
    async fn virtio_options(&self) -> VirtioOptions {
        let changed = tokio::fs::metadata(&self.binary).await.and_then(|file| file.modified()).ok();
        let mut known = self.virtio.lock().await;
        if let Some((_, options)) = known.filter(|(of, _)| *of == changed) {
            return options;
        }
        match known_virtio_options(&self.binary).await {
            Ok(options) => known.insert((changed, options)).1,
            Err(error) => {
                tracing::warn!(%error, "cannot ask QEMU which options it knows; saving guests takes longer without them");
                VirtioOptions::default()
            }
        }
    }
}

/// Turns all of a guest's memory into holes, which read as zeros and take no space.
async fn empty(memory: &Arc<GuestMemory>) -> Result<(), GuestError> {
    let memory = memory.clone();
    blocking(move || memory.zero_range(0..memory.pages()).map_err(failed("its memory"))).await
}

/// Runs work whose duration depends on the size of the memory on a thread for blocking work.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, GuestError> + Send + 'static,
) -> Result<T, GuestError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(GuestError(error.to_string())))
}

/// Ends every process that a machine left in its control group.
async fn end_group(group: Option<Arc<Group>>) {
    let Some(group) = group else { return };
    if let Err(error) = blocking(move || group.end().map_err(failed("its control group"))).await {
        tracing::error!(%error, "processes of an ended guest are left; they are killed again before the next start");
    }
}

fn failed<E: std::error::Error>(what: &'static str) -> impl FnOnce(E) -> GuestError {
    move |error| GuestError(format!("{what}: {}", in_words(&error)))
}
