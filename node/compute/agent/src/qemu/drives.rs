//! A guest's disks. Each is a drive served to QEMU, backed by a volume while this node is the writer.
//!
//! Drives live as long as the machine. A booting machine needs its volumes from the start. A standby gets them on
//! resume, as does a guest whose ownership left this node and returned: volumes are reopened at each generation (safety
//! rule 4). UEFI variables are on a volume too, behind a [`FirmwareNvram`](pollux_volume::FirmwareNvram), and so is TPM
//! state, behind a [`TpmSaver`].

mod crash_handover;
mod lockstep;
mod secondary_replicas;
mod server;

use std::{
    collections::HashMap,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::join_all;
use parking_lot::{Mutex as SyncMutex, MutexGuard};
use pollux_disk::BLOCK_BYTES;
use pollux_qemu::{CdromNbdSocket, DiskNbdSocket, UefiFlashDevices};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::{
    id::{Generation, NodeId, VmId, VolumeId},
    vm::{AttachedDisk, DiskRole},
};
use pollux_volume::{
    DriveHandle, DriveStats, NvramSaveObserver, QemuFacingDrive, TpmSaver, VolumeHandle, VolumeHandover, VolumeProvider,
};
use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use serde::{Deserialize, Serialize};
use tokio::{
    net,
    sync::{Mutex, Notify, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    super::hypervisor_traits::{GuestInitialState, GuestLaunchRequest},
    error_context,
    firmware::UefiImages,
    nics::InnerMacsByNic,
    tpm::TpmVolume,
};
use secondary_replicas::{LockstepSecondaryReplicas, VolumeReplicas};
use server::{DriveServer, FINISH_TIMEOUT, FirmwareOrTpmVolumeError, socket_pair};

/// Timeout for growing a volume's replicas.
const GROW_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the final flush before a power-off is committed. Short, because a host crash in between looks like a
/// failure and restarts the guest. An unfinished flush only costs the next writer a small resync.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after which a refused disk request is repeated, in milliseconds.
const IO_RETRY_MS: u64 = 1_000;
/// Time without another failure after which a disk no longer counts as failed, in milliseconds: the guest has its
/// answer, or waits for a volume that reports its own trouble.
const FAILURE_EXPIRY_MS: u64 = 2_000;

/// Failed requests: the time, and the affected disks, each with QEMU's reason.
type DiskFailures = (Instant, Vec<(usize, &'static str)>);

/// The drives of one guest, and their volumes.
pub(super) struct GuestDrives {
    vm: VmId,
    disks: Option<Arc<dyn VolumeProvider>>,
    state: SyncMutex<GuestDrivesState>,
    /// The volumes for which the guest does not wait: those of its firmware's variables, and of its TPM.
    flash_volumes: Vec<(VolumeId, NvramSaveObserver)>,
    /// The reason why its TPM has failed.
    tpm_failure: watch::Sender<Option<String>>,
    /// See [`TpmVolume::busy`].
    tpm_busy: Arc<tokio::sync::Mutex<()>>,
    /// The generation at which the volumes are open. Held while they are being opened.
    /// Lock order: this, then `state`.
    open_generation: Mutex<Option<Generation>>,
    /// Notified when the secondary has another epoch, or is gone.
    epoch_acked: Notify,
    tasks: TaskTracker,
    stop: CancellationToken,
}

#[derive(Default)]
struct GuestDrivesState {
    /// Changes only while `open_generation` is locked.
    drives: Vec<AttachedDrive>,
    /// Handover records from the previous writer, if the guest is live.
    handovers: Option<Vec<VolumeHandover>>,
    /// True if this machine has handed the volumes over and not taken them back.
    handed_over: bool,
    /// The secondary, if the guest is in lockstep.
    paired: Option<LockstepSecondaryReplicas>,
    /// The secondary of the next pair, and the replicas that its copy names.
    next_replicas: Option<(NodeId, VolumeReplicas)>,
    /// Number of changes that were covered by the last flush.
    flushed: u64,
    /// The disks that failed last, until the guest has run for a while again.
    failed: Option<DiskFailures>,
}

/// One volume of the guest.
#[derive(Clone)]
struct AttachedDrive {
    volume: VolumeId,
    role: DiskRole,
    /// Its disk slot in the guest, if it is a data disk.
    slot: Option<usize>,
    drive: DriveHandle,
    /// The size as the guest knows it, in bytes. While the volume grows, the drive is larger.
    guest_size: Arc<AtomicU64>,
    /// The volume in use.
    handle: Option<VolumeHandle>,
    /// The guest has released the disk.
    unplugged: bool,
    /// Passes a new QEMU connection to the drive.
    reconnect: mpsc::Sender<net::UnixStream>,
    /// Ends the drive.
    stop: CancellationToken,
    /// Cancelled once it has ended.
    stopped: CancellationToken,
}

/// Receives the result of preparing a firmware or TPM volume.
type ReadyReceiver<T> = oneshot::Receiver<Result<T, FirmwareOrTpmVolumeError>>;

/// The firmware and TPM volumes of a new machine, while their servers prepare them.
#[derive(Default)]
struct PendingFlashVolumes {
    variables: Option<(VolumeId, ReadyReceiver<NvramSaveObserver>)>,
    tpm: Option<(VolumeId, ReadyReceiver<Bytes>, TpmSaver)>,
}

impl GuestDrivesState {
    /// The guest is about to write here, so its replicas may diverge and earlier seals are void.
    fn mark_taken_back(&mut self) {
        self.handed_over = false;
        for handover in self.handovers.iter_mut().flatten() {
            handover.seal = None;
        }
    }
}

impl AttachedDrive {
    fn guest_size(&self) -> u64 {
        self.guest_size.load(Ordering::Acquire)
    }

    /// True if its volume is open and no other writer has taken over, or if QEMU has disconnected and needs none.
    fn is_usable(&self) -> bool {
        let is_in_use = |volume: &VolumeHandle| volume.is_in_use() && volume.status().borrow().stop_reason.is_none();
        self.stopped.is_cancelled() || self.handle.as_ref().is_some_and(is_in_use)
    }
}

impl GuestDrives {
    /// No drives yet.
    fn empty(vm: VmId, disks: Option<Arc<dyn VolumeProvider>>) -> Self {
        Self {
            vm,
            disks,
            state: SyncMutex::default(),
            flash_volumes: Vec::new(),
            tpm_failure: watch::Sender::default(),
            tpm_busy: Arc::default(),
            open_generation: Mutex::new(None),
            epoch_acked: Notify::new(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Creates a machine's drives, and QEMU's sockets for them.
    pub(super) async fn create(
        request: &GuestLaunchRequest,
        disks: Option<Arc<dyn VolumeProvider>>,
        uefi: &UefiImages,
    ) -> GuestResult<(Self, DriveSockets)> {
        let mut drives = Self::empty(request.vm, disks);
        let mut sockets = DriveSockets::default();
        let pending = drives.start_servers(request, uefi, &mut sockets)?;

        if let Err(error) = drives.wait_until_startable(request, pending, &mut sockets).await {
            drop(sockets);
            drives.shutdown().await;
            return Err(error);
        }
        Ok((drives, sockets))
    }

    /// Starts to serve a drive for each disk of the machine, and adds QEMU's ends to `sockets`.
    fn start_servers(
        &mut self,
        request: &GuestLaunchRequest,
        uefi: &UefiImages,
        sockets: &mut DriveSockets,
    ) -> GuestResult<PendingFlashVolumes> {
        let mut pending = PendingFlashVolumes::default();
        let standby = request.initial_state != GuestInitialState::Boot;
        let slots: HashMap<VolumeId, usize> = request.spec.disk_slots().collect();
        for disk in &request.spec.disks {
            let (mut attached, drive, server, socket) = self.prepare(disk, request.spec.name.clone())?;
            match disk.role {
                DiskRole::Data => {
                    let slot = slots.get(&disk.volume).copied().unwrap_or_default();
                    self.tasks.spawn(server.serve_disk(drive));
                    // Only SATA disks count: unplugging a virtio disk must not move them in the next QEMU.
                    let next_port = sockets.disks.iter().filter(|earlier| earlier.sata_port.is_some()).count();
                    let sata_port = request.spec.is_sata(disk.volume).then_some(next_port);
                    sockets.disks.push(DiskNbdSocket { slot, serial: self.serial(disk.volume), sata_port, socket });
                    attached.slot = Some(slot);
                }
                DiskRole::Iso(number) => {
                    self.tasks.spawn(server.serve_disk(drive));
                    sockets.cdroms.push(CdromNbdSocket { drive: number, socket });
                }
                DiskRole::Firmware => {
                    let secure = request.spec.secure_boot;
                    let uefi = uefi.get(secure).map_err(ReplicatedGuestError::new)?;
                    let code = uefi.code().map_err(error_context("its firmware"))?;
                    sockets.firmware = Some(UefiFlashDevices { code, variables: socket, secure });
                    let (ready_tx, ready) = oneshot::channel();
                    pending.variables = Some((disk.volume, ready));
                    self.tasks.spawn(server.serve_firmware(drive, uefi.variables(), secure, standby, ready_tx));
                }
                DiskRole::Tpm => {
                    let (saver, saving, observer) = TpmSaver::start();
                    let (ready_tx, ready) = oneshot::channel();
                    pending.tpm = Some((disk.volume, ready, saver));
                    self.flash_volumes.push((disk.volume, observer));
                    self.tasks.spawn(server.serve_tpm(drive, saving, standby, ready_tx));
                }
            }
            self.state().drives.push(attached);
        }
        Ok(pending)
    }

    /// Waits for everything that a machine needs before its QEMU starts.
    async fn wait_until_startable(
        &mut self,
        request: &GuestLaunchRequest,
        pending: PendingFlashVolumes,
        sockets: &mut DriveSockets,
    ) -> GuestResult<()> {
        // A standby opens its volumes only when it resumes the guest.
        if request.initial_state == GuestInitialState::Boot {
            self.open(request.generation).await?;
        }

        if let Some((volume, ready)) = pending.variables {
            let observer = self.wait_ready(volume, ready).await?;
            self.flash_volumes.push((volume, observer));
        }
        if let Some((volume, ready, saver)) = pending.tpm {
            let state = self.wait_ready(volume, ready).await?;
            let busy = self.tpm_busy.clone();
            let failure = self.tpm_failure.clone();
            sockets.tpm = Some(TpmVolume { state, saver, busy, failure, stop: self.stop.clone() });
        }
        Ok(())
    }

    /// An empty drive for a volume, with both ends of its connection to QEMU.
    fn prepare(
        &self,
        &AttachedDisk { volume, role }: &AttachedDisk,
        vm: String,
    ) -> GuestResult<(AttachedDrive, QemuFacingDrive, DriveServer, OwnedFd)> {
        let size = self.disks()?.size(volume).map_err(ReplicatedGuestError::new)?;
        let (facing, drive) = QemuFacingDrive::empty(size);
        let (ours, socket) = socket_pair()?;
        let (reconnect, reconnects) = mpsc::channel(1);
        let stop = self.stop.child_token();
        let stopped = CancellationToken::new();

        let read_only = matches!(role, DiskRole::Iso(_));
        let server =
            DriveServer { ours, reconnects, stop: stop.clone(), stopped: stopped.clone(), vm, volume, read_only };
        let attached = AttachedDrive {
            volume,
            role,
            slot: None,
            drive,
            guest_size: Arc::new(AtomicU64::new(size)),
            handle: None,
            unplugged: false,
            reconnect,
            stop,
            stopped,
        };
        Ok((attached, facing, server, socket))
    }

    /// Waits until a firmware or TPM volume is ready.
    async fn wait_ready<T>(&self, volume: VolumeId, ready: ReadyReceiver<T>) -> GuestResult<T> {
        let ready = ready.await.unwrap_or(Err(FirmwareOrTpmVolumeError::Stopped));
        ready.map_err(|why| ReplicatedGuestError(format!("{}: {why}", self.name_of(volume))))
    }

    /// Waits until the guest's TPM fails, and returns the reason.
    pub(super) async fn wait_tpm_failure(&self) -> String {
        let mut failure = self.tpm_failure.subscribe();
        // The sender lives as long as `self`.
        failure.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    pub(super) fn serial(&self, volume: VolumeId) -> String {
        self.disks.as_ref().map_or_else(|| volume.to_string(), |disks| disks.serial(volume))
    }

    fn name_of(&self, volume: VolumeId) -> String {
        match self.disks.as_ref().and_then(|disks| disks.name(volume)) {
            Some(name) => format!("volume {name}"),
            None => volume.to_string(),
        }
    }

    fn disks(&self) -> GuestResult<&Arc<dyn VolumeProvider>> {
        self.disks.as_ref().ok_or_else(|| ReplicatedGuestError::new("this node has no volumes"))
    }

    fn state(&self) -> MutexGuard<'_, GuestDrivesState> {
        self.state.lock()
    }

    /// A copy of the drives, which can be used across an await.
    fn all(&self) -> Vec<AttachedDrive> {
        self.state().drives.clone()
    }

    fn drive_in_slot(&self, slot: usize) -> Option<AttachedDrive> {
        self.all().into_iter().find(|attached| attached.slot == Some(slot))
    }

    /// The volumes in use.
    fn open_volumes(&self) -> Vec<VolumeHandle> {
        self.state().drives.iter().filter_map(|attached| attached.handle.clone()).collect()
    }

    /// Opens the volumes at `generation`, unless already open.
    pub(super) async fn open(&self, generation: Generation) -> GuestResult<()> {
        let mut open_generation = self.open_generation.lock().await;
        let handed_over = self.state().handed_over;
        if !handed_over && let Some(why) = self.unusable_reason() {
            return Err(ReplicatedGuestError(why));
        }

        // A guest that was not handed over has stayed here: only its pair has changed, and not the right to write.
        let stayed = !handed_over && open_generation.is_some() && self.all().iter().all(AttachedDrive::is_usable);
        if *open_generation == Some(generation) || stayed {
            // The migration for which they were handed over failed; this node stayed the writer.
            if handed_over {
                self.take_back().await?;
            }
            *open_generation = Some(generation);
            return Ok(());
        }

        // All or nothing: after a failure, the next call also reopens the volumes that did open.
        *open_generation = None;
        self.open_all(generation).await?;
        *open_generation = Some(generation);

        self.announce_base_epoch().await;
        Ok(())
    }

    /// Cancels the handover of volumes that are still open.
    async fn take_back(&self) -> GuestResult<()> {
        let volumes = self.open_volumes();
        let taken_back = join_all(volumes.iter().map(VolumeHandle::take_back)).await;
        if taken_back.contains(&false) {
            return Err(ReplicatedGuestError::new("a disk is no longer open"));
        }
        self.state().mark_taken_back();
        Ok(())
    }

    /// Opens every volume afresh, each with its previous writer's handover record. Call with `open_generation` locked.
    async fn open_all(&self, generation: Generation) -> GuestResult<()> {
        let mut drives = self.all();
        let handovers = self.state().handovers.clone();
        // The volumes rewind together, before any is opened (safety rule 13).
        if let Some(handovers) = &handovers
            && let Some(disks) = &self.disks
        {
            disks.rewind(self.vm, generation, &writable_handovers(&drives, handovers)).await;
        }

        let opening = drives.iter().enumerate().map(|(number, attached)| {
            let mut handover = handovers.as_ref().and_then(|all| find_handover(attached.volume, number, all));
            // What this very guest has written here since is in its memory.
            if let Some(handover) = &mut handover
                && let Some(handle) = &attached.handle
            {
                handover.written_generation = handover.written_generation.max(Some(handle.generation()));
            }
            self.open_one(generation, attached, handover)
        });
        let handles = futures::future::try_join_all(opening).await?;
        for (attached, handle) in drives.iter_mut().zip(handles) {
            attached.handle = Some(handle);
        }

        let mut state = self.state();
        state.drives = drives;
        state.mark_taken_back();
        Ok(())
    }

    /// Why the guest cannot resume, if one of its volumes became unusable. That may lack writes the guest relies on, so
    /// reopening it is only safe for a boot.
    fn unusable_reason(&self) -> Option<String> {
        let lost = self.all().into_iter().find(|attached| attached.handle.is_some() && !attached.is_usable())?;
        let stopped = lost.handle.and_then(|handle| handle.status().borrow().stop_reason);
        let why = match stopped {
            Some(reason) => reason.to_string(),
            None => "it is no longer open".to_owned(),
        };
        Some(format!("{}: {why}", self.name_of(lost.volume)))
    }

    /// True if one of the volumes is in a shared pool that is down or full.
    pub(super) fn awaits_shared_storage(&self) -> bool {
        let Some(disks) = &self.disks else { return false };
        self.all().iter().any(|attached| disks.awaits_shared_storage(attached.volume))
    }

    /// The reason why the guest has to boot, now or later: a volume has lost writes that it counts on.
    pub(super) fn lost_writes(&self) -> Option<String> {
        let loss_of = |attached: AttachedDrive| {
            let reason = attached.handle?.status().borrow().stop_reason.filter(|reason| reason.loses_writes())?;
            Some(format!("{}: {reason}", self.name_of(attached.volume)))
        };
        self.all().into_iter().filter(|attached| !attached.stopped.is_cancelled()).find_map(loss_of)
    }

    async fn open_one(
        &self,
        generation: Generation,
        attached: &AttachedDrive,
        handover: Option<VolumeHandover>,
    ) -> GuestResult<VolumeHandle> {
        let opened = self.disks()?.open(self.vm, generation, attached.volume, handover).await;
        let (opened, handle) = opened.map_err(ReplicatedGuestError::new)?;
        if !attached.drive.insert(opened).await {
            return Err(ReplicatedGuestError(format!("{}: QEMU has disconnected from it", attached.volume)));
        }
        Ok(handle)
    }

    /// Opens a newly attached volume at `generation`. Returns QEMU's socket for its drive, or `None` if the guest
    /// already has it. `slot` is a data disk's slot.
    pub(super) async fn add(
        &self,
        generation: Generation,
        disk: &AttachedDisk,
        slot: Option<usize>,
    ) -> GuestResult<Option<OwnedFd>> {
        let _open_generation = self.open_generation.lock().await;
        if self.state().handed_over {
            return Err(ReplicatedGuestError::new("it is migrating"));
        }
        if self.all().iter().any(|attached| attached.volume == disk.volume) {
            return Ok(None);
        }

        let (attached, drive, server, socket) = self.prepare(disk, self.vm.to_string())?;
        // The server starts first, because opening waits until the drive has accepted the volume.
        self.tasks.spawn(server.serve_disk(drive));
        let handle = self.open_one(generation, &attached, None).await?;
        let attached = AttachedDrive { slot, handle: Some(handle), ..attached };
        self.state().drives.push(attached);
        Ok(Some(socket))
    }

    /// The guest has released this volume's disk: later epochs omit it.
    pub(super) fn mark_unplugged(&self, volume: VolumeId) {
        let mut state = self.state();
        for attached in state.drives.iter_mut().filter(|attached| attached.volume == volume) {
            attached.unplugged = true;
        }
    }

    /// Removes a drive that QEMU has released, after all its writes have finished.
    pub(super) async fn remove(&self, volume: VolumeId) {
        let _open_generation = self.open_generation.lock().await;
        let gone = self.all().into_iter().find(|attached| attached.volume == volume);
        if let Some(attached) = gone {
            attached.stop.cancel();
            attached.stopped.cancelled().await;
            self.state().drives.retain(|attached| attached.volume != volume);
        }
    }

    /// A volume's disk slot in the guest.
    pub(super) fn slot_of(&self, volume: VolumeId) -> Option<usize> {
        self.state().drives.iter().find(|attached| attached.volume == volume)?.slot
    }

    /// The slots and sizes of the disks that are larger than the guest knows.
    pub(super) fn sizes_unknown_to_guest(&self) -> Vec<(usize, u64)> {
        let unknown_size = |attached: &AttachedDrive| {
            let size = attached.drive.size();
            (size > attached.guest_size()).then_some((attached.slot?, size))
        };
        self.state().drives.iter().filter_map(unknown_size).collect()
    }

    /// Records that QEMU was told to resize the disk in this slot.
    pub(super) fn set_guest_size(&self, slot: usize, size: u64) {
        if let Some(attached) = self.drive_in_slot(slot) {
            attached.guest_size.store(size, Ordering::Release);
        }
    }

    /// The volumes in use that are larger than their drives.
    pub(super) fn grown_volumes(&self) -> Vec<VolumeId> {
        let has_grown = |attached: &AttachedDrive| {
            let size = self.disks.as_ref().and_then(|disks| disks.size(attached.volume).ok());
            attached.handle.is_some() && size.is_some_and(|size| size > attached.drive.size())
        };
        self.all().into_iter().filter(has_grown).map(|attached| attached.volume).collect()
    }

    /// Grows all replicas if the volume has grown since it was opened. Returns the disk's slot and new size; `None` if
    /// the guest already has that size, or does not use the volume as a disk.
    pub(super) async fn grow(&self, volume: VolumeId) -> GuestResult<Option<(usize, u64)>> {
        let attached = self.all().into_iter().find(|attached| attached.volume == volume);
        let Some(AttachedDrive { slot, drive, handle, .. }) = attached else { return Ok(None) };
        let size = self.disks()?.size(volume).map_err(ReplicatedGuestError::new)?;
        if size <= drive.size() {
            return Ok(None);
        }

        let handle =
            handle.ok_or_else(|| ReplicatedGuestError(format!("{} is not in use now", self.name_of(volume))))?;
        if !handle.grow(size.next_multiple_of(u64::from(BLOCK_BYTES)), GROW_TIMEOUT).await {
            let name = self.name_of(volume);
            return Err(ReplicatedGuestError(format!("not every replica of {name} has grown in time")));
        }
        drive.grow(size);
        Ok(slot.map(|slot| (slot, size)))
    }

    /// Returns a new socket for QEMU to reconnect to this slot's disk. The guest must be paused, as the old connection
    /// closes.
    pub(super) async fn reconnect(&self, slot: usize) -> GuestResult<OwnedFd> {
        let Some(AttachedDrive { reconnect, .. }) = self.drive_in_slot(slot) else {
            return Err(ReplicatedGuestError::new("there is no such disk"));
        };
        let (ours, theirs) = socket_pair()?;
        reconnect.send(ours).await.map_err(error_context("a disk's socket"))?;
        Ok(theirs)
    }

    /// Puts the guest's writes so far on stable storage, as far as that is possible within `limit`.
    pub(super) async fn flush(&self, limit: Duration) {
        let changes = self.changes();
        if self.state().flushed == changes {
            return;
        }
        // QEMU flushes the rest while the guest waits.
        if self.try_flush(limit).await {
            self.state().flushed = changes;
        }
    }

    /// True if all volumes have the guest's writes so far on stable storage within `limit`.
    pub(super) async fn try_flush(&self, limit: Duration) -> bool {
        let volumes = self.open_volumes();
        let flushes = join_all(volumes.iter().map(VolumeHandle::flush));
        tokio::time::timeout(limit, flushes).await.is_ok_and(|flushed| !flushed.contains(&false))
    }

    /// Waits a moment for writes of the firmware and the TPM that are only in this node's memory. `false`: there are
    /// some left.
    pub(super) async fn wait_firmware_saved(&self) -> bool {
        // Pausing the guest does not stop a TPM command in progress.
        let is_idle = tokio::time::timeout(FLUSH_TIMEOUT, self.tpm_busy.lock()).await.is_ok();
        is_idle && self.unsaved_after(FLUSH_TIMEOUT).await.is_empty()
    }

    /// The firmware and TPM volumes that still have unsaved writes after this time.
    async fn unsaved_after(&self, limit: Duration) -> Vec<VolumeId> {
        let volumes = self.flash_volumes.iter().cloned();
        let waits = volumes.map(|(volume, mut observer)| async move {
            if observer.wait_saved(limit).await { None } else { Some(volume) }
        });
        join_all(waits).await.into_iter().flatten().collect()
    }

    /// The guest is off: leaves nothing to copy for the next user of its volumes. Waits longer for unsaved writes of
    /// the firmware and the TPM, because they would be lost.
    pub(super) async fn finish_writes(&self) {
        for volume in self.unsaved_after(FINISH_TIMEOUT).await {
            let volume = self.name_of(volume);
            tracing::error!(
                volume,
                "the last firmware or TPM writes could not be saved before the guest stopped, and are lost"
            );
        }
        let volumes = self.open_volumes();
        join_all(volumes.iter().map(|volume| volume.finish(FLUSH_TIMEOUT))).await;
    }

    /// The guest is paused, and about to be kept for the next incarnation.
    pub(super) fn prepare_keep(&self) {
        self.state().drives.iter().for_each(|attached| attached.drive.prepare_for_guest_save());
    }

    /// Returns the device state of a paused guest that may resume elsewhere, prefixed with its volumes' handover
    /// records.
    pub(super) async fn hand_over(&self, state: Bytes) -> GuestResult<Bytes> {
        pack(&self.handovers().await?, &state)
    }

    /// Hands the volumes over, and returns their handover records.
    async fn handovers(&self) -> GuestResult<Vec<VolumeHandover>> {
        let in_use: Vec<(AttachedDrive, VolumeHandle)> =
            self.all().into_iter().filter_map(|attached| Some((attached.clone(), attached.handle?))).collect();
        let received = {
            let mut state = self.state();
            state.handed_over |= !in_use.is_empty();
            state.handovers.clone()
        };

        let handovers = match received {
            // They were never in use here: the information from their previous user still holds.
            Some(received) if in_use.is_empty() => received,
            _ => self.hand_over_volumes(&in_use).await?,
        };
        self.state().handovers = Some(handovers.clone());

        if in_use.is_empty() {
            // This owner wrote nothing, so the records also hold for its own generation.
            return Ok(advance_handovers(handovers, |_, generation| generation.next()));
        }
        Ok(handovers)
    }

    /// Hands these volumes over concurrently. Fails if one that the guest still has is no longer open.
    async fn hand_over_volumes(&self, in_use: &[(AttachedDrive, VolumeHandle)]) -> GuestResult<Vec<VolumeHandover>> {
        let handing_over = in_use.iter().map(|(attached, handle)| async move {
            match handle.hand_over().await {
                Some(handover) => {
                    let guest_size = Some(attached.guest_size());
                    Ok(Some(VolumeHandover { volume: Some(attached.volume), guest_size, ..handover }))
                }
                // The guest has just released this disk, and continues without it.
                None if attached.stop.is_cancelled() && !self.stop.is_cancelled() => Ok(None),
                None => Err(ReplicatedGuestError::new("a disk is no longer open")),
            }
        });

        let mut handovers = Vec::new();
        for result in join_all(handing_over).await {
            handovers.extend(result?);
        }
        Ok(handovers)
    }

    /// Strips the handover records from a device state and stores them.
    pub(super) fn receive(&self, packed: Bytes) -> GuestResult<Bytes> {
        let (handovers, devices) = split_handovers(&packed)?;
        let mut state = self.state();
        if let Some(paired) = &mut state.paired {
            // This node is a successor: the copy of its secondary names these, whatever the log says by now.
            paired.replicas =
                handovers.iter().filter_map(|handover| Some((handover.volume?, handover.replicas.clone()))).collect();
        }
        for attached in &state.drives {
            let handover = handovers.iter().find(|handover| handover.volume == Some(attached.volume));
            if let Some(size) = handover.and_then(|handover| handover.guest_size) {
                attached.guest_size.fetch_min(size, Ordering::AcqRel);
            }
        }
        state.handovers = Some(handovers);
        Ok(devices)
    }

    /// The number of changes that the drives have ever accepted.
    pub(super) fn changes(&self) -> u64 {
        self.state().drives.iter().map(|attached| attached.drive.write_count()).sum()
    }

    /// QEMU reports that these disks have failed, each with its reason, and the guest waits for them.
    pub(super) fn record_failures(&self, disks: Vec<(usize, &'static str)>) {
        self.state().failed = Some((Instant::now(), disks));
    }

    /// Waits until it is worth repeating the failed requests. A guest that ran while one hangs would time it out, and see
    /// an I/O error after all (safety rule 16).
    pub(super) async fn wait_for_io_retry(&self) {
        let interval = Duration::from_millis(IO_RETRY_MS);
        let waiting = async {
            loop {
                tokio::time::sleep(interval).await;
                let volumes = self.open_volumes();
                if !join_all(volumes.iter().map(VolumeHandle::is_unresponsive)).await.contains(&true) {
                    return;
                }
            }
        };
        let mut waiting = std::pin::pin!(waiting);
        while tokio::time::timeout(2 * interval, &mut waiting).await.is_err() {
            // The guest still waits for the same disks.
            if let Some((failed_at, _)) = &mut self.state().failed {
                *failed_at = Instant::now();
            }
        }
    }

    /// The traffic of all of them.
    pub(super) fn traffic(&self) -> DriveStats {
        self.state().drives.iter().fold(DriveStats::default(), |sum, attached| sum + attached.drive.stats())
    }

    /// The volumes that stall the guest, each with a readable reason.
    pub(super) fn stalled_volumes(&self) -> Vec<(VolumeId, String)> {
        // The volumes know the reason better than QEMU.
        let stalled = self.stalls_reported_by_volumes();
        if !stalled.is_empty() {
            return stalled;
        }
        self.stalls_reported_by_qemu()
    }

    fn stalls_reported_by_volumes(&self) -> Vec<(VolumeId, String)> {
        let stall_of = |AttachedDrive { volume, role, handle, .. }| {
            // The guest does not wait for the volumes of its firmware and its TPM.
            if matches!(role, DiskRole::Firmware | DiskRole::Tpm) {
                return None;
            }
            let status = handle?.status();
            let status = status.borrow();
            let why = status.stop_reason.map(|reason| reason.to_string()).or_else(|| status.current_error())?;
            Some((volume, why))
        };
        self.all().into_iter().filter_map(stall_of).collect()
    }

    fn stalls_reported_by_qemu(&self) -> Vec<(VolumeId, String)> {
        let failed = self.state().failed.clone();
        let Some((failed_at, disks)) = failed else { return Vec::new() };
        if failed_at.elapsed() >= Duration::from_millis(IO_RETRY_MS + FAILURE_EXPIRY_MS) {
            return Vec::new();
        }

        let mut stalled = Vec::new();
        for (slot, qemu_reason) in disks {
            let Some(AttachedDrive { volume, handle, .. }) = self.drive_in_slot(slot) else { continue };
            // The volume may have no current error: another request may have succeeded since the one that QEMU reports.
            let last_error = handle.and_then(|handle| handle.status().borrow().last_error.clone());
            stalled.push((volume, last_error.unwrap_or_else(|| qemu_reason.to_owned())));
        }
        stalled
    }

    /// A write of the guest's firmware or TPM that is only in this node's memory: the volume, the time since then, and
    /// the reason.
    pub(super) fn unsaved(&self) -> Option<(VolumeId, Duration, String)> {
        self.flash_volumes
            .iter()
            .find_map(|(volume, observer)| observer.unsaved().map(|(age, why)| (*volume, age, why)))
    }

    /// Ends the drives; when this returns, this machine uses no volume.
    pub(super) async fn shutdown(&self) {
        self.stop.cancel();
        if self.state().handed_over {
            // A request that QEMU sent after the handover, as each `stop` does, would wait for the guest's return.
            join_all(self.open_volumes().iter().map(|volume| volume.finish(FLUSH_TIMEOUT))).await;
        }
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// The handover records of the drives that the guest can write to.
fn writable_handovers(drives: &[AttachedDrive], handovers: &[VolumeHandover]) -> Vec<(VolumeId, VolumeHandover)> {
    let mut writable = Vec::new();
    for (number, attached) in drives.iter().enumerate() {
        let is_read_only = matches!(attached.role, DiskRole::Iso(_));
        if !is_read_only && let Some(handover) = find_handover(attached.volume, number, handovers) {
            writable.push((attached.volume, handover));
        }
    }
    writable
}

/// The previous writer's handover record for a volume. Older versions identify volumes by `number` only. `None` if the
/// volume is new to the guest.
fn find_handover(volume: VolumeId, number: usize, all: &[VolumeHandover]) -> Option<VolumeHandover> {
    let named = all.iter().find(|handover| handover.volume == Some(volume));
    let unnamed = || all.get(number).filter(|handover| handover.volume.is_none());
    named.or_else(unnamed).cloned()
}

/// Prefixes a device state with a header.
pub(super) fn pack<T: Serialize + ?Sized>(header: &T, state: &Bytes) -> GuestResult<Bytes> {
    let head =
        cbor_record::encode(header, EncodedSizeLimit::State).map_err(error_context("its device state header"))?;
    let mut packed = BytesMut::with_capacity(4 + head.len() + state.len());
    packed.put_u32(u32::try_from(head.len()).map_err(error_context("its device state header"))?);
    packed.extend_from_slice(&head);
    packed.extend_from_slice(state);
    Ok(packed.freeze())
}

/// Splits the result of [`pack`] into the header and the device state. `None`: it is truncated.
pub(super) fn unpack(packed: &[u8]) -> Option<(&[u8], &[u8])> {
    let (header_length, rest) = packed.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*header_length) as usize)
}

/// The header of a device state.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StateHeader {
    volumes: Vec<VolumeHandover>,
    inner_macs: InnerMacsByNic,
}

impl StateHeader {
    /// Without inner addresses it is the bare list of volumes, which every version reads.
    fn pack(&self, devices: &Bytes) -> GuestResult<Bytes> {
        if self.inner_macs.is_empty() { pack(&self.volumes, devices) } else { pack(self, devices) }
    }

    fn unpack(packed: &Bytes) -> GuestResult<(Self, Bytes)> {
        let (head, devices) = unpack(packed).ok_or_else(truncated_state)?;
        let header = match cbor_record::decode(head, EncodedSizeLimit::State) {
            Ok(volumes) => Self { volumes, ..Self::default() },
            Err(_) => cbor_record::decode(head, EncodedSizeLimit::State)
                .map_err(error_context("its disk handover records"))?,
        };
        Ok((header, packed.slice_ref(devices)))
    }
}

fn split_handovers(packed: &Bytes) -> GuestResult<(Vec<VolumeHandover>, Bytes)> {
    StateHeader::unpack(packed).map(|(header, devices)| (header.volumes, devices))
}

/// The MAC addresses behind the guest's NICs.
pub(super) fn inner_macs(packed: &Bytes) -> GuestResult<InnerMacsByNic> {
    StateHeader::unpack(packed).map(|(header, _)| header.inner_macs)
}

/// Adds them to a state. Most guests have none, and are spared the copy.
pub(super) fn with_inner_macs(packed: Bytes, inner_macs: InnerMacsByNic) -> GuestResult<Bytes> {
    if inner_macs.is_empty() {
        return Ok(packed);
    }
    let (header, devices) = StateHeader::unpack(&packed)?;
    StateHeader { inner_macs, ..header }.pack(&devices)
}

/// The device state alone.
pub(super) fn device_state(packed: &Bytes) -> GuestResult<Bytes> {
    unpack(packed).map(|(_, state)| packed.slice_ref(state)).ok_or_else(truncated_state)
}

/// Adapts the state for an owner later than intended, which follows on the volumes' `current` generations. Call this
/// only if nobody wrote in between.
pub(super) fn reseal_state(packed: &Bytes, current: impl Fn(VolumeId) -> Option<Generation>) -> GuestResult<Bytes> {
    let (header, devices) = StateHeader::unpack(packed)?;
    let volumes = advance_handovers(header.volumes, |volume, old| volume.and_then(&current).unwrap_or(old));
    StateHeader { volumes, ..header }.pack(&devices)
}

/// The same for handover records alone: a seal, for example, is valid only for the next generation. `current` maps a
/// volume and its old generation to the current one.
fn advance_handovers(
    mut handovers: Vec<VolumeHandover>,
    current: impl Fn(Option<VolumeId>, Generation) -> Generation,
) -> Vec<VolumeHandover> {
    for handover in &mut handovers {
        handover.written_generation = handover.written_generation.map(|old| current(handover.volume, old));
        if let Some(seal) = &mut handover.seal {
            seal.generation = current(handover.volume, seal.generation);
        }
    }
    handovers
}

pub(super) fn truncated_state() -> ReplicatedGuestError {
    ReplicatedGuestError::new("the device state is truncated")
}

/// QEMU's ends of a machine's drives.
#[derive(Default)]
pub(super) struct DriveSockets {
    pub(super) disks: Vec<DiskNbdSocket>,
    pub(super) cdroms: Vec<CdromNbdSocket>,
    pub(super) firmware: Option<UefiFlashDevices>,
    pub(super) tpm: Option<TpmVolume>,
}

#[cfg(test)]
mod tests;
