//! A guest's disks: for each a drive that its QEMU is served, with a volume in it while this node has the right to
//! write.
//!
//! Made with the machine. A machine that boots needs its volumes from the start. A standby gets them when it is
//! resumed, and so does a guest whose right to run left this node and returned: under each generation the volumes are
//! brought into use anew (safety rule 4). They end with the machine. The variables of a UEFI firmware are on a volume
//! like the others, behind a [`Flash`](pollux_volume::Flash), and so is the state of a TPM, behind a [`Saver`].

mod lockstep;
mod paired;
mod served;

use std::{
    collections::HashMap,
    os::fd::OwnedFd,
    sync::{Arc, Mutex as StdMutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use pollux_disk::BLOCK_BYTES;
use pollux_qemu::{DiscFd, DiskFd, FirmwareFd};
use pollux_replication::GuestError;
use pollux_state::{
    id::{Generation, NodeId, VmId, VolumeId},
    vm::{Disk, DiskRole},
};
use pollux_volume::{Drive, DriveHandle, FlashHandle, Handover, Saver, Traffic, VolumeHandle};
use pollux_wire::{limits::Limit, record};
use serde::Serialize;
use tokio::{
    net,
    sync::{Mutex, Notify, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    super::host::{Disks, Order, Origin},
    failed,
    firmwares::Firmwares,
    tpm::TpmVolume,
};
use paired::{Paired, Replicas};
use served::{FINISH_MAX, ServeError, Served, connection};

/// Maximum time for the nodes of a volume to lengthen its replicas.
const GROW_MAX: Duration = Duration::from_secs(5);
/// The same before the log learns that the guest is off. Short: if this host dies in between, the log takes that for a
/// failure and restarts the guest. Unfinished work only costs the next user of the volumes a little copying.
const SETTLE_MAX: Duration = Duration::from_secs(1);
/// Delay after which a refused disk request is repeated, in milliseconds.
pub(super) const AGAIN_MS: u64 = 1_000;
/// Time without another failure after which a disk no longer counts as failed, in milliseconds: the guest has its
/// answer, or waits for a volume that reports its own trouble.
const TROUBLE_MS: u64 = 2_000;

/// Failed requests: the time, and the affected disks, each with QEMU's reason.
type Failed = (Instant, Vec<(usize, &'static str)>);

/// See the module's text.
pub(super) struct Drives {
    vm: VmId,
    disks: Option<Arc<dyn Disks>>,
    state: StdMutex<State>,
    /// The volumes for which the guest does not wait: those of its firmware's variables, and of its TPM.
    small: Vec<(VolumeId, FlashHandle)>,
    /// The reason why its TPM has failed.
    tpm_failure: watch::Sender<Option<String>>,
    /// See [`TpmVolume::busy`].
    tpm_busy: Arc<tokio::sync::Mutex<()>>,
    /// The generation under which the volumes are in use. Locked while they are being brought into use.
    /// Lock order: this, then `state`.
    under: Mutex<Option<Generation>>,
    /// Notified when the secondary has another epoch, or is gone.
    covered: Notify,
    served: TaskTracker,
    stop: CancellationToken,
}

#[derive(Default)]
struct State {
    /// Changes only while `under` is locked.
    drives: Vec<Attached>,
    /// Information from the previous user of the volumes, if the guest is live.
    handovers: Option<Vec<Handover>>,
    /// True if this machine has handed the volumes over and not taken them back.
    away: bool,
    /// The secondary, if the guest is in lockstep.
    paired: Option<Paired>,
    /// The secondary of the next pair, and the replicas that its copy names.
    named: Option<(NodeId, Replicas)>,
    /// Number of changes that were covered by the last flush.
    flushed: u64,
    /// The disks that failed last, until the guest has run for a while again.
    failed: Option<Failed>,
}

/// One volume of the guest.
#[derive(Clone)]
struct Attached {
    volume: VolumeId,
    role: DiskRole,
    /// Its place among the disks that the guest sees, if it is one.
    at: Option<usize>,
    drive: DriveHandle,
    /// The volume in use.
    used: Option<VolumeHandle>,
    /// The guest does not have its disk any more.
    is_let_go: bool,
    /// Tells the drive that QEMU connects anew.
    again: mpsc::Sender<net::UnixStream>,
    /// Ends the drive.
    stop: CancellationToken,
    /// Cancelled once it has ended.
    over: CancellationToken,
}

impl State {
    /// The guest is about to write here: its replicas may differ from now on, whatever was said of them before.
    fn is_back(&mut self) {
        self.away = false;
        self.handovers.iter_mut().flatten().for_each(|handover| handover.seal = None);
    }
}

impl Attached {
    /// True if its volume is in use, and no other writer has taken over; or if QEMU has let go of it, and needs none.
    fn is_of_use(&self) -> bool {
        let is_in_use = |volume: &VolumeHandle| volume.is_in_use() && volume.status().borrow().over.is_none();
        self.over.is_cancelled() || self.used.as_ref().is_some_and(is_in_use)
    }
}

impl Drives {
    /// No drives yet.
    fn none(vm: VmId, disks: Option<Arc<dyn Disks>>) -> Self {
        Self {
            vm,
            disks,
            state: StdMutex::default(),
            small: Vec::new(),
            tpm_failure: watch::Sender::default(),
            tpm_busy: Arc::default(),
            under: Mutex::new(None),
            covered: Notify::new(),
            served: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Makes the drives of a machine, and QEMU's ends of them.
    pub(super) async fn make(
        order: &Order,
        disks: Option<Arc<dyn Disks>>,
        uefi: &Firmwares,
    ) -> Result<(Self, Sockets), GuestError> {
        let mut made = Self::none(order.vm, disks);
        let mut theirs = Sockets::default();
        let (mut variables, mut tpm, standby) = (None, None, order.from != Origin::Nothing);
        let places: HashMap<VolumeId, usize> = order.spec.disk_places().collect();
        for disk in &order.spec.disks {
            let (attached, drive, served, socket) = made.prepare(disk, order.spec.name.clone())?;
            match disk.role {
                DiskRole::Data => {
                    let at = places.get(&disk.volume).copied().unwrap_or_default();
                    made.served.spawn(served.disk(drive));
                    theirs.disks.push(DiskFd { at, serial: made.serial(disk.volume), socket });
                    made.state().drives.push(Attached { at: Some(at), ..attached });
                }
                DiskRole::Disc(number) => {
                    made.served.spawn(served.disk(drive));
                    theirs.discs.push(DiscFd { drive: number, socket });
                    made.state().drives.push(attached);
                }
                DiskRole::Firmware => {
                    let secure = order.spec.secure_boot;
                    let uefi = uefi.get(secure).map_err(|why| GuestError(why.to_string()))?;
                    let code = uefi.code().map_err(failed("its firmware"))?;
                    theirs.firmware = Some(FirmwareFd { code, variables: socket, secure });
                    let (told, ready) = oneshot::channel();
                    variables = Some((disk.volume, ready));
                    made.served.spawn(served.firmware(drive, uefi.variables(), secure, standby, told));
                    made.state().drives.push(attached);
                }
                DiskRole::Tpm => {
                    let ((saver, saving, handle), (told, ready)) = (Saver::start(), oneshot::channel());
                    tpm = Some((disk.volume, ready, saver));
                    made.small.push((disk.volume, handle));
                    made.served.spawn(served.tpm(drive, saving, standby, told));
                    made.state().drives.push(attached);
                }
            }
        }
        // Everything that a machine needs before its QEMU starts.
        let begun = async {
            if !standby {
                made.open(order.generation).await?;
            }
            if let Some((volume, ready)) = variables {
                let handle = made.prepared(volume, ready).await?;
                made.small.push((volume, handle));
            }
            if let Some((volume, ready, saver)) = tpm {
                let state = made.prepared(volume, ready).await?;
                theirs.tpm = Some(TpmVolume {
                    state,
                    saver,
                    busy: made.tpm_busy.clone(),
                    failure: made.tpm_failure.clone(),
                    stop: made.stop.clone(),
                });
            }
            Ok(())
        };
        if let Err(error) = begun.await {
            drop(theirs);
            made.end().await;
            return Err(error);
        }
        Ok((made, theirs))
    }

    /// An empty drive for a volume, with both ends of its connection to QEMU.
    fn prepare(
        &self,
        &Disk { volume, role }: &Disk,
        vm: String,
    ) -> Result<(Attached, Drive, Served, OwnedFd), GuestError> {
        let (drive, handle) = Drive::empty(self.disks()?.size(volume)?);
        let (ours, socket) = connection()?;
        let (again, more) = mpsc::channel(1);
        let (stop, over) = (self.stop.child_token(), CancellationToken::new());
        let read_only = matches!(role, DiskRole::Disc(_));
        let served =
            Served { ours, more, stop: stop.clone(), over: over.clone(), vm, volume: volume.to_string(), read_only };
        Ok((
            Attached { volume, role, at: None, drive: handle, used: None, is_let_go: false, again, stop, over },
            drive,
            served,
            socket,
        ))
    }

    /// Waits until a small volume is ready for its machine.
    async fn prepared<T>(
        &self,
        volume: VolumeId,
        ready: oneshot::Receiver<Result<T, ServeError>>,
    ) -> Result<T, GuestError> {
        let ready = ready.await.unwrap_or(Err(ServeError::Stopped));
        ready.map_err(|why| GuestError(format!("{}: {why}", self.name_of(volume))))
    }

    /// Waits until the guest's TPM fails, and returns the reason.
    pub(super) async fn tpm_fails(&self) -> String {
        let mut failure = self.tpm_failure.subscribe();
        // The sender lives as long as `self`.
        failure.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    pub(super) fn serial(&self, volume: VolumeId) -> String {
        self.disks.as_ref().map_or_else(|| volume.to_string(), |disks| disks.serial(volume))
    }

    fn name_of(&self, volume: VolumeId) -> String {
        let named = self.disks.as_ref().and_then(|disks| disks.name(volume));
        named.map_or_else(|| volume.to_string(), |name| format!("volume {name}"))
    }

    fn disks(&self) -> Result<&Arc<dyn Disks>, GuestError> {
        self.disks.as_ref().ok_or_else(|| GuestError("this node has no volumes".into()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn all(&self) -> Vec<Attached> {
        self.state().drives.clone()
    }

    /// The volumes in use.
    fn used(&self) -> Vec<VolumeHandle> {
        self.state().drives.iter().filter_map(|attached| attached.used.clone()).collect()
    }

    /// Brings the volumes into use under `generation`, unless they are.
    pub(super) async fn open(&self, generation: Generation) -> Result<(), GuestError> {
        let mut under = self.under.lock().await;
        let away = self.state().away;
        if !away && let Some(why) = self.lost() {
            return Err(GuestError(why));
        }
        // A guest that was not handed over has stayed here: only its pair has changed, and not the right to write.
        let stayed = !away && under.is_some() && self.all().iter().all(Attached::is_of_use);
        if *under == Some(generation) || stayed {
            // The move for which they were handed over has failed, and the right never left.
            if away {
                let volumes = self.used();
                let taken = futures::future::join_all(volumes.iter().map(VolumeHandle::take_back)).await;
                if !taken.into_iter().all(|taken| taken) {
                    return Err(GuestError("a disk is not in use any more".into()));
                }
                self.state().is_back();
            }
            *under = Some(generation);
            return Ok(());
        }
        // Until all of them are in use none counts: those already in use are brought into use again.
        *under = None;
        let mut drives = self.all();
        let handovers = self.state().handovers.clone();
        if let (Some(all), Some(disks)) = (&handovers, &self.disks) {
            let writable = drives.iter().enumerate().filter(|(_, it)| !matches!(it.role, DiskRole::Disc(_)));
            let told: Vec<_> =
                writable.filter_map(|(number, it)| Some((it.volume, told_of(it.volume, number, all)?))).collect();
            disks.rewind(self.vm, generation, &told).await;
        }
        let opening = drives.iter().enumerate().map(|(number, attached)| {
            let mut handover = handovers.as_ref().and_then(|all| told_of(attached.volume, number, all));
            // What this very guest has written here since is in its memory.
            if let (Some(handover), Some(used)) = (&mut handover, &attached.used) {
                handover.under = handover.under.max(Some(used.generation()));
            }
            self.open_one(generation, attached, handover)
        });
        let opened = futures::future::try_join_all(opening).await?;
        drives.iter_mut().zip(opened).for_each(|(attached, handle)| attached.used = Some(handle));
        {
            let mut state = self.state();
            state.drives = drives;
            state.is_back();
        }
        *under = Some(generation);
        self.tell_base().await;
        Ok(())
    }

    /// The reason why the guest cannot go on, if it has used a volume that is of no use any more. What is left of that may
    /// lack writes that the guest counts on: brought into use anew, it would do for a guest that boots, and for no other.
    fn lost(&self) -> Option<String> {
        let lost = self.all().into_iter().find(|attached| attached.used.is_some() && !attached.is_of_use())?;
        let over = lost.used.and_then(|used| used.status().borrow().over);
        let why = over.map_or_else(|| "it is not in use any more".to_owned(), |over| over.to_string());
        Some(format!("{}: {why}", self.name_of(lost.volume)))
    }

    /// The reason why the guest has to boot, now or later: a volume has lost writes that it counts on.
    pub(super) fn lost_writes(&self) -> Option<String> {
        let has_lost = |attached: Attached| {
            let over = attached.used?.status().borrow().over.filter(|over| over.loses_writes())?;
            Some(format!("{}: {over}", self.name_of(attached.volume)))
        };
        self.all().into_iter().filter(|attached| !attached.over.is_cancelled()).find_map(has_lost)
    }

    async fn open_one(
        &self,
        generation: Generation,
        attached: &Attached,
        handover: Option<Handover>,
    ) -> Result<VolumeHandle, GuestError> {
        let (opened, handle) = self.disks()?.open(self.vm, generation, attached.volume, handover).await?;
        if !attached.drive.put(opened).await {
            return Err(GuestError(format!("{}: QEMU has let go of it", attached.volume)));
        }
        Ok(handle)
    }

    /// The log has given the guest another volume, under `generation`: brings it into use. Returns QEMU's end of its
    /// drive; `None`: the guest has it already. A disk is `at` a place.
    pub(super) async fn add(
        &self,
        generation: Generation,
        disk: &Disk,
        at: Option<usize>,
    ) -> Result<Option<OwnedFd>, GuestError> {
        let _under = self.under.lock().await;
        if self.state().away {
            return Err(GuestError("it is moving".into()));
        }
        if self.all().iter().any(|attached| attached.volume == disk.volume) {
            return Ok(None);
        }
        let (attached, drive, served, socket) = self.prepare(disk, self.vm.to_string())?;
        // Before it is opened: that waits until the drive has accepted the volume.
        self.served.spawn(served.disk(drive));
        let used = self.open_one(generation, &attached, None).await?;
        let attached = Attached { at, used: Some(used), ..attached };
        self.state().drives.push(attached);
        Ok(Some(socket))
    }

    /// The guest has let go of the disk of a volume: later epochs do not name that.
    pub(super) fn is_let_go(&self, volume: VolumeId) {
        self.state().drives.iter_mut().filter(|it| it.volume == volume).for_each(|attached| attached.is_let_go = true);
    }

    /// QEMU has let go of the drive of a volume: waits until everything is written, and forgets it.
    pub(super) async fn remove(&self, volume: VolumeId) {
        let _under = self.under.lock().await;
        let gone = self.all().into_iter().find(|attached| attached.volume == volume);
        if let Some(attached) = gone {
            attached.stop.cancel();
            attached.over.cancelled().await;
            self.state().drives.retain(|attached| attached.volume != volume);
        }
    }

    /// The place of a volume among the disks that the guest sees.
    pub(super) fn place(&self, volume: VolumeId) -> Option<usize> {
        self.state().drives.iter().find(|attached| attached.volume == volume)?.at
    }

    /// The volumes in use that are larger than their drives.
    pub(super) fn opened_larger(&self) -> Vec<VolumeId> {
        let has_grown = |it: &Attached| {
            let size = self.disks.as_ref().and_then(|disks| disks.size(it.volume).ok());
            it.used.is_some() && size.is_some_and(|size| size > it.drive.size())
        };
        self.all().into_iter().filter(has_grown).map(|attached| attached.volume).collect()
    }

    /// The volume may have grown since it came into use: has all replicas follow. Returns the place of the guest's disk,
    /// and its new size; `None`: the guest has that already, or does not use the volume as a disk.
    pub(super) async fn grow(&self, volume: VolumeId) -> Result<Option<(usize, u64)>, GuestError> {
        let attached = self.all().into_iter().find(|attached| attached.volume == volume);
        let Some(Attached { at, drive, used, .. }) = attached else { return Ok(None) };
        let size = self.disks()?.size(volume)?;
        if size <= drive.size() {
            return Ok(None);
        }
        let handle = used.ok_or_else(|| GuestError(format!("{} is not in use now", self.name_of(volume))))?;
        if !handle.grow(size.next_multiple_of(u64::from(BLOCK_BYTES)), GROW_MAX).await {
            return Err(GuestError(format!("not every replica of {} has grown in time", self.name_of(volume))));
        }
        drive.grown(size);
        Ok(at.map(|at| (at, size)))
    }

    /// Has QEMU connect to the disk at this place anew, and returns its end. The guest must be halted: the old
    /// connection ends.
    pub(super) async fn connect_again(&self, at: usize) -> Result<OwnedFd, GuestError> {
        let again = self.all().into_iter().find(|attached| attached.at == Some(at)).map(|attached| attached.again);
        let again = again.ok_or_else(|| GuestError("there is no such disk".into()))?;
        let (ours, theirs) = connection()?;
        again.send(ours).await.map_err(failed("a disk's socket"))?;
        Ok(theirs)
    }

    /// Puts the guest's writes so far on stable storage, as far as that is possible within `most`.
    pub(super) async fn flush(&self, most: Duration) {
        let changes = self.changes();
        if self.state().flushed == changes {
            return;
        }
        // QEMU flushes the rest while the guest waits.
        if self.answer(most).await {
            self.state().flushed = changes;
        }
    }

    /// True if all volumes have the guest's writes so far on stable storage within `most`.
    pub(super) async fn answer(&self, most: Duration) -> bool {
        let volumes = self.used();
        let all = futures::future::join_all(volumes.iter().map(VolumeHandle::flush));
        tokio::time::timeout(most, all).await.is_ok_and(|flushed| flushed.into_iter().all(|flushed| flushed))
    }

    /// Waits a moment for writes of the firmware and the TPM that are only in this node's memory. `false`: there are some left.
    pub(super) async fn has_saved(&self) -> bool {
        // A halt of the guest does not stop a command that it has given.
        let is_idle = tokio::time::timeout(SETTLE_MAX, self.tpm_busy.lock()).await.is_ok();
        is_idle && self.unsaved_after(SETTLE_MAX).await.is_empty()
    }

    /// The small volumes that lack writes after this time.
    async fn unsaved_after(&self, most: Duration) -> Vec<VolumeId> {
        let waits = self
            .small
            .iter()
            .cloned()
            .map(|(volume, mut handle)| async move { (!handle.saved(most).await).then_some(volume) });
        futures::future::join_all(waits).await.into_iter().flatten().collect()
    }

    /// The guest is off: leaves nothing to copy for the next user of its volumes. Waits longer for unsaved writes of
    /// the firmware and the TPM, because they would be lost.
    pub(super) async fn settle(&self) {
        for volume in self.unsaved_after(FINISH_MAX).await {
            let volume = self.name_of(volume);
            tracing::error!(
                volume,
                "the last writes of its firmware or TPM could not be saved before the guest ended, and are lost"
            );
        }
        let volumes = self.used();
        futures::future::join_all(volumes.iter().map(|volume| volume.finish(SETTLE_MAX))).await;
    }

    /// The guest is paused, and about to be left to the next incarnation of this daemon.
    pub(super) fn before_leaving(&self) {
        self.state().drives.iter().for_each(|attached| attached.drive.saves());
    }

    /// The guest is paused and may continue elsewhere: returns its device state, preceded by the information about its
    /// volumes.
    pub(super) async fn hand_over(&self, state: Bytes) -> Result<Bytes, GuestError> {
        pack(&self.handovers().await?, &state)
    }

    /// Hands the volumes over, and returns the information about them.
    async fn handovers(&self) -> Result<Vec<Handover>, GuestError> {
        let used: Vec<(Attached, VolumeHandle)> =
            self.all().into_iter().filter_map(|attached| Some((attached.clone(), attached.used?))).collect();
        let before = {
            let mut state = self.state();
            state.away |= !used.is_empty();
            state.handovers.clone()
        };
        let said = match before.filter(|_| used.is_empty()) {
            // They were never in use here: the information from their previous user still holds.
            Some(said) => Some(said),
            None => {
                let said = used.iter().map(|(attached, handle)| async move {
                    match handle.hand_over().await {
                        Some(said) => Some(Some(Handover { volume: Some(attached.volume), ..said })),
                        // The guest has just let go of this disk, and goes on without it.
                        None => (attached.stop.is_cancelled() && !self.stop.is_cancelled()).then_some(None),
                    }
                });
                let said = futures::future::join_all(said).await;
                said.into_iter().collect::<Option<Vec<_>>>().map(|all| all.into_iter().flatten().collect())
            }
        };
        let said = said.ok_or_else(|| GuestError("a disk is not in use any more".into()))?;
        self.state().handovers = Some(said.clone());
        // If they were never in use here, this owner wrote nothing either.
        Ok(if used.is_empty() { later(said, |_, then| then.next()) } else { said })
    }

    /// Removes that information from the front of a device state and keeps it.
    pub(super) fn receive(&self, packed: Bytes) -> Result<Bytes, GuestError> {
        let (head, state) = unpack(&packed).ok_or_else(cut_off)?;
        let (head, state) = (packed.slice_ref(head), packed.slice_ref(state));
        let said: Vec<Handover> =
            record::decode(&head, Limit::State).map_err(failed("the information about its disks"))?;
        let mut own = self.state();
        if let Some(paired) = &mut own.paired {
            // This node is a successor: the copy of its secondary names these, whatever the log says by now.
            paired.replicas = said.iter().filter_map(|it| Some((it.volume?, it.replicas.clone()))).collect();
        }
        own.handovers = Some(said);
        Ok(state)
    }

    /// The number of changes that the drives have ever accepted.
    pub(super) fn changes(&self) -> u64 {
        self.state().drives.iter().map(|attached| attached.drive.changes()).sum()
    }

    /// QEMU reports that these disks have failed, each with its reason, and the guest waits for them.
    pub(super) fn have_failed(&self, disks: Vec<(usize, &'static str)>) {
        self.state().failed = Some((Instant::now(), disks));
    }

    /// The traffic of all of them.
    pub(super) fn traffic(&self) -> Traffic {
        self.state().drives.iter().fold(Traffic::default(), |sum, it| sum + it.drive.traffic())
    }

    /// The volumes for which the guest waits, each with the reason, for people.
    pub(super) fn troubles(&self) -> Vec<(VolumeId, String)> {
        let troubles = self.all().into_iter().filter_map(|Attached { volume, role, used, .. }| {
            let status = used?.status();
            let status = status.borrow();
            let why = status.over.map(|over| over.to_string()).or_else(|| status.trouble.clone())?;
            // The guest does not wait for its firmware's, or its TPM's.
            (!matches!(role, DiskRole::Firmware | DiskRole::Tpm)).then_some((volume, why))
        });
        let troubles: Vec<_> = troubles.collect();
        // The volumes know the reason better than QEMU.
        if !troubles.is_empty() {
            return troubles;
        }
        let lately = |(at, _): &Failed| at.elapsed() < Duration::from_millis(AGAIN_MS + TROUBLE_MS);
        let failed = self.state().failed.clone().filter(lately);
        let named = |(disk, why): (usize, &str)| Some((self.volume(disk)?, why.to_owned()));
        failed.into_iter().flat_map(|(_, disks)| disks).filter_map(named).collect()
    }

    /// A write of the guest's firmware or TPM that is only in this node's memory: the volume, the time since then, and the
    /// reason.
    pub(super) fn unsaved(&self) -> Option<(VolumeId, Duration, String)> {
        self.small.iter().find_map(|(volume, handle)| handle.unsaved().map(|(lasts, why)| (*volume, lasts, why)))
    }

    /// The volume of the guest's disk at this place.
    fn volume(&self, at: usize) -> Option<VolumeId> {
        self.state().drives.iter().find(|attached| attached.at == Some(at)).map(|attached| attached.volume)
    }

    /// Ends the drives; when this returns, this machine uses no volume.
    pub(super) async fn end(&self) {
        self.stop.cancel();
        self.served.close();
        self.served.wait().await;
    }
}

/// The previous user's information about a volume. Older versions list volumes by their `number` alone. `None`: it had no
/// such volume, so the guest begins to use it now.
fn told_of(volume: VolumeId, number: usize, all: &[Handover]) -> Option<Handover> {
    let named = all.iter().find(|handover| handover.volume == Some(volume));
    let unnamed = || all.get(number).filter(|handover| handover.volume.is_none());
    named.or_else(unnamed).cloned()
}

/// Puts information in front of a guest's device state.
pub(super) fn pack<T: Serialize + ?Sized>(said: &T, state: &Bytes) -> Result<Bytes, GuestError> {
    let head = record::encode(said, Limit::State).map_err(failed("the information for its device state"))?;
    let mut packed = BytesMut::with_capacity(4 + head.len() + state.len());
    packed.put_u32(u32::try_from(head.len()).map_err(failed("the information for its device state"))?);
    packed.extend_from_slice(&head);
    packed.extend_from_slice(state);
    Ok(packed.freeze())
}

/// Splits that into the information and the device state.
pub(super) fn unpack(packed: &[u8]) -> Option<(&[u8], &[u8])> {
    let (bytes, rest) = packed.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*bytes) as usize)
}

/// The device state alone.
pub(super) fn devices(packed: &Bytes) -> Result<Bytes, GuestError> {
    unpack(packed).map(|(_, state)| packed.slice_ref(state)).ok_or_else(cut_off)
}

/// Adapts the state for an owner later than intended, which follows on the volumes' `current` generations. Call this only if
/// nobody wrote in between.
pub(super) fn still_sealed(
    packed: &Bytes,
    current: impl Fn(VolumeId) -> Option<Generation>,
) -> Result<Bytes, GuestError> {
    let (head, state) = unpack(packed).ok_or_else(cut_off)?;
    let said: Vec<Handover> = record::decode(head, Limit::State).map_err(failed("the information about its disks"))?;
    let current = |volume: Option<VolumeId>, then| volume.and_then(&current).unwrap_or(then);
    pack(&later(said, current), &packed.slice_ref(state))
}

/// The same for the information alone: a seal, for one, is valid only for the following generation. `now` gets a volume and its
/// generation then.
fn later(mut said: Vec<Handover>, now: impl Fn(Option<VolumeId>, Generation) -> Generation) -> Vec<Handover> {
    for handover in &mut said {
        handover.under = handover.under.map(|then| now(handover.volume, then));
        if let Some(seal) = &mut handover.seal {
            seal.generation = now(handover.volume, seal.generation);
        }
    }
    said
}

pub(super) fn cut_off() -> GuestError {
    GuestError("the device state is cut off".into())
}

/// QEMU's ends of a machine's drives.
#[derive(Default)]
pub(super) struct Sockets {
    pub(super) disks: Vec<DiskFd>,
    pub(super) discs: Vec<DiscFd>,
    pub(super) firmware: Option<FirmwareFd>,
    pub(super) tpm: Option<TpmVolume>,
}

pub(super) fn locked<T>(of: &StdMutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::BoxFuture;
    use pollux_disk::{EngineKind, Pool};
    use pollux_state::id::{Incarnation, Owner, ReplicaId};
    use pollux_volume::{
        Claim, Opened, Place, Plan, Reached, ReplicaConnector, ReplicaRegistry, Set, SetChange, Volume,
    };
    use pollux_wire::fault::BoxError;
    use tokio::sync::watch;

    use super::*;

    const SIZE: u64 = 1 << 24;
    const REPLICA: ReplicaId = ReplicaId(1);

    /// A node with one volume, which has one replica.
    struct Node {
        to: Arc<ToReplica>,
        set: watch::Sender<Set>,
        /// Number of times that the volume was brought into use.
        opened: AtomicU64,
    }

    struct ToReplica {
        registry: ReplicaRegistry,
        place: Place,
    }

    impl ReplicaConnector for ToReplica {
        fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<Reached, BoxError>> {
            let (registry, place) = (self.registry.clone(), self.place.clone());
            Box::pin(async move {
                let me = Owner { node: NodeId(1), incarnation: Incarnation(1) };
                let claim = Claim::new(VolumeId(1), replica, Generation(1), me, SIZE);
                let opened = registry.open(&claim, &place).await?;
                let Opened { client, report, boot, written } = opened;
                Ok(Reached { client: Box::new(client), report, boot, written })
            })
        }

        fn change(&self, _: SetChange) -> BoxFuture<'static, ()> {
            Box::pin(std::future::ready(()))
        }

        fn may_send(&self, bytes: u64) -> BoxFuture<'static, u64> {
            Box::pin(std::future::ready(bytes))
        }
    }

    #[async_trait::async_trait]
    impl Disks for Node {
        fn serial(&self, volume: VolumeId) -> String {
            volume.to_string()
        }

        async fn rewind(&self, _: VmId, _: Generation, _: &[(VolumeId, Handover)]) {}

        fn name(&self, _: VolumeId) -> Option<String> {
            None
        }

        fn size(&self, _: VolumeId) -> Result<u64, GuestError> {
            Ok(SIZE)
        }

        fn replicas_on(&self, volume: VolumeId, _: NodeId) -> Vec<ReplicaId> {
            vec![ReplicaId(volume.0)]
        }

        async fn open(
            &self,
            _: VmId,
            _: Generation,
            _: VolumeId,
            handover: Option<Handover>,
        ) -> Result<(Volume, VolumeHandle), GuestError> {
            self.opened.fetch_add(1, Ordering::Relaxed);
            let plan = Plan {
                name: "data".into(),
                size: SIZE,
                generation: Generation(1),
                handover,
                authority: REPLICA,
                prefer: vec![REPLICA],
                limits: Default::default(),
            };
            let started = Volume::start(plan, self.to.clone(), self.set.subscribe()).await;
            started.map_err(|error| GuestError(error.to_string()))
        }
    }

    /// The drives of a machine with one disk, and what has to outlive them.
    fn one_disk() -> (Drives, Arc<Node>, (tempfile::TempDir, OwnedFd)) {
        let directory = tempfile::tempdir().unwrap();
        let pool = Pool::open(directory.path()).unwrap();
        let place = Place { pool, name: "v".into(), engine: EngineKind::Threads, rewind: None };
        place.make(SIZE).unwrap();
        let to = Arc::new(ToReplica { registry: ReplicaRegistry::new("a boot".into()), place });
        let set = Set { version: 1, members: [REPLICA].into(), replicas: [REPLICA].into(), going: [].into() };
        let node = Arc::new(Node { to, set: watch::Sender::new(set), opened: AtomicU64::new(0) });
        let drives = Drives::none(VmId(1), Some(node.clone()));
        let (attached, drive, served, qemu) = drives.prepare(&Disk::data(VolumeId(1)), "web".into()).unwrap();
        drives.served.spawn(served.disk(drive));
        drives.state().drives.push(Attached { at: Some(0), ..attached });
        (drives, node, (directory, qemu))
    }

    #[tokio::test]
    async fn a_disk_that_a_guest_lets_go_of_as_it_is_paused_does_not_end_its_move() {
        let (drives, _node, _there) = one_disk();
        drives.open(Generation(5)).await.unwrap();
        let leaving = drives.all().remove(0);
        leaving.stop.cancel();
        leaving.over.cancelled().await;
        let packed = drives.hand_over(Bytes::new()).await.unwrap();
        let said: Vec<Handover> = record::decode(unpack(&packed).unwrap().0, Limit::State).unwrap();
        assert!(said.is_empty());
        drives.end().await;
        assert!(drives.hand_over(Bytes::new()).await.is_err(), "the machine has ended");
    }

    /// The volumes that an epoch names.
    async fn named(drives: &Drives, epoch: u64) -> Vec<VolumeId> {
        let state = drives.end_epoch(epoch, Bytes::new()).await.unwrap();
        let said: Vec<Handover> = record::decode(unpack(&state).unwrap().0, Limit::State).unwrap();
        said.into_iter().filter_map(|handover| handover.volume).collect()
    }

    #[tokio::test]
    async fn a_disk_belongs_to_the_epochs_from_its_coming_until_the_guest_has_let_go_of_it() {
        let (drives, _node, _there) = one_disk();
        drives.open(Generation(5)).await.unwrap();
        let comes = drives.state().drives.remove(0);
        drives.pair_up(1, NodeId(2), 0).await.unwrap();
        assert_eq!(named(&drives, 1).await, []);

        drives.state().drives.push(comes);
        {
            let mut covered = std::pin::pin!(drives.until_covered());
            assert!(futures::poll!(&mut covered).is_pending());
            drives.is_safe(1);
            assert_eq!(named(&drives, 2).await, [VolumeId(1)]);
            assert!(futures::poll!(&mut covered).is_pending(), "the secondary could not undo its writes");
            drives.is_safe(2);
            covered.await;
        }

        drives.is_let_go(VolumeId(1));
        assert_eq!(named(&drives, 3).await, []);
        tokio::join!(biased; drives.until_covered(), drives.part(1));
        drives.end().await;
    }

    #[tokio::test]
    async fn the_replicas_of_a_kept_copy_hear_of_its_epoch_before_the_first_write() {
        // The control is a pair whose secondary has no copy yet: nothing is kept for it before its first epoch.
        for (after, is_told) in [(41, true), (0, false)] {
            let (drives, _node, _there) = one_disk();
            drives.pair_up(1, NodeId(2), after).await.unwrap();
            drives.open(Generation(5)).await.unwrap();
            let used = drives.used().remove(0);
            // The volume says so with its next tick, and takes requests in order.
            assert!(used.flush().await);
            let mut status = used.status();
            let told = tokio::time::timeout(Duration::from_secs(2), status.wait_for(|it| it.undoing == [REPLICA]));
            assert_eq!(told.await.is_ok(), is_told);

            let state = drives.end_epoch(1, Bytes::new()).await.unwrap();
            let said: Vec<Handover> = record::decode(unpack(&state).unwrap().0, Limit::State).unwrap();
            assert_eq!(said[0].epoch, Some(after + 1), "its volumes count on");
            drives.end().await;
        }
    }

    #[tokio::test]
    async fn volumes_stay_in_use_while_only_the_guests_pair_changes() {
        let (drives, node, _there) = one_disk();
        drives.open(Generation(5)).await.unwrap();
        // It was paired, went on alone, and stood still without a lease.
        drives.open(Generation(8)).await.unwrap();
        assert_eq!(node.opened.load(Ordering::Relaxed), 1, "nobody else could write");

        // It was handed over, and given back.
        drives.hand_over(Bytes::new()).await.unwrap();
        drives.open(Generation(10)).await.unwrap();
        assert_eq!(node.opened.load(Ordering::Relaxed), 2);
        drives.end().await;
    }

    /// The host of the last replica has lost its power, for one.
    #[tokio::test]
    async fn a_guest_does_not_go_on_with_a_disk_that_may_have_lost_what_it_wrote() {
        let (drives, node, _there) = one_disk();
        drives.open(Generation(5)).await.unwrap();
        let used = drives.used().remove(0);
        used.give_up().await;
        let mut status = used.status();
        let over = status.wait_for(|status| status.over.is_some());
        assert!(tokio::time::timeout(Duration::from_secs(10), over).await.is_ok(), "it is still in use");

        // It stood still without a lease. It may have been paired meanwhile.
        for generation in [5, 7] {
            assert!(drives.open(Generation(generation)).await.is_err(), "under {generation}");
        }
        assert_eq!(node.opened.load(Ordering::Relaxed), 1, "a guest that boots may use it, and no other");
        assert_eq!(drives.lost_writes(), None, "its secondary may have taken it over in vain");
        drives.end().await;
    }

    #[tokio::test]
    async fn a_guest_has_to_boot_once_its_disk_has_lost_what_it_wrote() {
        let (drives, node, _there) = one_disk();
        drives.open(Generation(5)).await.unwrap();
        assert_eq!(drives.lost_writes(), None);
        // Only a replica that lacks everything is left in the set.
        node.set.send_modify(|set| (set.version, set.members) = (2, [ReplicaId(2)].into()));
        let mut status = drives.used().remove(0).status();
        let over = status.wait_for(|status| status.over.is_some());
        assert!(tokio::time::timeout(Duration::from_secs(10), over).await.is_ok(), "it is still in use");
        assert!(drives.lost_writes().is_some_and(|why| why.contains("taken out of the set")));
        drives.end().await;
    }

    #[tokio::test]
    async fn a_guest_with_which_a_daemon_did_not_go_on_is_as_new_as_its_disks() {
        let under = |left: &Bytes| {
            let said: Vec<Handover> = record::decode(unpack(left).unwrap().0, Limit::State).unwrap();
            said[0].under
        };
        let said = vec![Handover { under: Some(Generation(7)), volume: Some(VolumeId(1)), ..Handover::default() }];
        let left = pack(&said, &Bytes::from_static(b"devices")).unwrap();
        let now = |generation| under(&still_sealed(&left, |_| Some(Generation(generation))).unwrap());
        assert_eq!(now(8), Some(Generation(8)), "it was killed before");
        assert_eq!(
            now(7),
            Some(Generation(7)),
            "only the guest's pair had ended: the same owner has the right to write"
        );
        // It could not reach the disks, and leaves the guest to the next one.
        let drives = Drives::none(VmId(1), None);
        drives.state().handovers = Some(said);
        assert_eq!(under(&drives.hand_over(Bytes::new()).await.unwrap()), Some(Generation(8)));
    }

    #[test]
    fn a_volume_that_its_previous_user_did_not_have_begins_anew() {
        let of = |volume| Handover { epoch: Some(7), volume, ..Handover::default() };
        let (one, other) = (VolumeId(1), VolumeId(2));
        assert_eq!(told_of(other, 1, &[of(Some(one))]).map(|it| it.epoch), None);
        assert_eq!(told_of(other, 1, &[of(Some(other)), of(Some(one))]).and_then(|it| it.volume), Some(other));
        assert!(told_of(other, 1, &[of(None), of(None)]).is_some(), "older versions go by the order");
        assert!(told_of(other, 1, &[of(None)]).is_none());
    }
}
