//! The state and event loop of the volume simulation.

use std::{collections::BTreeSet, ops::Range};

use pollux_mirror::{
    DIRTY_CHUNK_BYTES, DirtyMapRecord, EXTENT_BYTES, GuestIoId, MirrorInput, ReplicaOp, ReplicaOpError, ReplicaOpTag,
};
use pollux_wire::id::ReplicaId;

use super::{
    EXTENTS, REPLICAS, SHORT_BY, Time, UNIT_BYTES, VolumeNegativeControl, VolumeSimOutcome, VolumeSimSettings,
    backup_model::SimBackups,
    guest_io_model::SimGuestDiskWorkload,
    guest_migration::VolumeSimGuestMigration,
    milestone::{VolumeSimFaultKind, VolumeSimMilestone},
    mirror_host::SimMirrorHost,
    oracle::{DiskContentOracle, WriteStamp},
    replica_store_model::{SimReplicaStore, units},
    scrub::CorruptReplicaUnit,
};
use crate::{SeededSimRng, event_queue::EventQueue, trace::SimRunTrace};

/// Interval between mirror ticks, each of which grants copy credit.
const TICK_MS: Time = 40;
/// Interval between reconnection attempts.
const RECONNECT_MS: Time = 150;

/// A request in flight to a replica.
#[derive(Debug, Clone)]
pub(super) struct SimReplicaRequest {
    pub(super) host: u64,
    pub(super) generation: u64,
    pub(super) session: u64,
    pub(super) store: usize,
    pub(super) tag: ReplicaOpTag,
    pub(super) part: ReplicaOp,
    pub(super) range: Range<u64>,
    /// Data to write, by unit.
    pub(super) data: Vec<(u64, WriteStamp)>,
}

#[derive(Debug, Clone)]
pub(super) struct SimReplicaReply {
    pub(super) host: u64,
    pub(super) session: u64,
    pub(super) store: usize,
    pub(super) tag: ReplicaOpTag,
    pub(super) outcome: Result<(), ReplicaOpError>,
    pub(super) data: Vec<(u64, WriteStamp)>,
}

/// A scheduled event.
#[derive(Debug, Clone)]
pub(super) enum VolumeSimEvent {
    /// A request reaches its replica.
    Arrive(SimReplicaRequest),
    /// The record before a change is on stable storage there.
    Marked { incarnation: u64, io: SimReplicaRequest },
    /// So many of its units are written.
    Write { incarnation: u64, io: SimReplicaRequest, done: usize },
    /// An answer reaches the mirror.
    Reply(SimReplicaReply),
    /// The mirror detects a broken link to a replica.
    Detect { host: u64, store: usize, session: u64 },
    /// A change of the set reaches the log.
    Append { generation: u64, version: u64, replica: ReplicaId, join: bool },
    /// The current mirror learns the committed in-sync set.
    Decided { version: u64, members: BTreeSet<ReplicaId> },
    /// This mirror's timer fires.
    Tick(u64),
    /// This mirror's host reopens lost sessions.
    Reconnect(u64),
    /// A guest starts, if a mirror can.
    Start,
    /// The guest issues a request.
    GuestIo(u64),
    /// A parked request is made again.
    Retry { host: u64, request: GuestIoId },
    /// Seals the mirror of a guest paused for migration.
    Seal { host: u64, until: Time },
    /// Stops a guest.
    Stop(u64),
    /// The right to write goes from this source to a migration's target.
    TakeOver(u64),
    /// The target's mirror starts.
    StartOnTarget(u64),
    /// The target gives up the right to write.
    HandBack(u64),
    /// The source's mirror resumes.
    ResumeOnSource(u64),
    /// An operator checks whether a replica has left the set and can be removed.
    Remove { replica: ReplicaId, polls: u64 },
    /// The mirror learns which replicas there are.
    Replicas,
    /// A random fault begins.
    Fault,
    /// A fault ends.
    Heal(VolumeSimFaultToHeal),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum VolumeSimFaultToHeal {
    Store(usize),
    Link(usize),
    Space(usize),
    Disk(usize),
    Speed(usize),
    Quorum,
}

/// The log: who is in the set.
#[derive(Debug)]
pub(super) struct SimReplicaSetLog {
    pub(super) generation: u64,
    pub(super) version: u64,
    pub(super) members: BTreeSet<ReplicaId>,
    pub(super) replicas: BTreeSet<ReplicaId>,
    pub(super) has_quorum: bool,
}

pub(super) struct VolumeSimWorld {
    pub(super) settings: VolumeSimSettings,
    /// Of the volume, in bytes.
    pub(super) size: u64,
    /// Bytes that may be copied in each tick.
    pub(super) credit: u64,
    /// Bytes of one copy.
    pub(super) copy_bytes: u64,
    /// Longest time between two faults.
    fault_interval_ms: Time,
    pub(super) rng: SeededSimRng,
    pub(super) now: Time,
    pub(super) queue: EventQueue<VolumeSimEvent>,
    pub(super) trace: SimRunTrace,
    pub(super) stores: Vec<SimReplicaStore>,
    pub(super) links: Vec<bool>,
    pub(super) log: SimReplicaSetLog,
    pub(super) host: Option<SimMirrorHost>,
    pub(super) migration: Option<VolumeSimGuestMigration>,
    /// Counts hosts, and how often one got its guest back.
    pub(super) incarnations: u64,
    pub(super) sessions: u64,
    pub(super) guest: SimGuestDiskWorkload,
    pub(super) oracle: DiskContentOracle,
    pub(super) backups: SimBackups,
    pub(super) faults_over: bool,
    pub(super) violation: Option<String>,
    pub(super) outcome: VolumeSimOutcome,
    pub(super) corrupt: Option<CorruptReplicaUnit>,
    /// The range to which the guest writes all the time, and how far all is compared meanwhile.
    pub(super) hot: Option<Range<u64>>,
    pub(super) reached: u64,
}

pub(super) fn replica(store: usize) -> ReplicaId {
    ReplicaId(store as u64 + 1)
}

pub(super) fn store_index(replica: ReplicaId) -> usize {
    usize::try_from(replica.0 - 1).expect("a replica of this volume")
}

impl VolumeSimWorld {
    pub(super) fn new(seed: u64, settings: VolumeSimSettings) -> Self {
        let mut rng = SeededSimRng::new(seed);
        let size = EXTENTS * EXTENT_BYTES - rng.pick(&SHORT_BY) * UNIT_BYTES;
        // Some runs resync between two faults, others never do.
        let credit = rng.pick(&[6, 40, 200]) * DIRTY_CHUNK_BYTES;
        let copy_bytes = rng.pick(&[2, 16, 64]) * DIRTY_CHUNK_BYTES;
        let fault_interval_ms = rng.pick(&[600, 2_000, 6_000]);
        let replicas: BTreeSet<_> = (0..REPLICAS).map(replica).collect();
        let mut world = Self {
            size,
            credit,
            copy_bytes,
            fault_interval_ms,
            trace: SimRunTrace::new(settings.print),
            settings,
            rng,
            now: 0,
            queue: EventQueue::new(),
            stores: (0..REPLICAS).map(|_| SimReplicaStore::new()).collect(),
            links: vec![true; REPLICAS],
            log: SimReplicaSetLog { generation: 0, version: 1, members: replicas.clone(), replicas, has_quorum: true },
            host: None,
            migration: None,
            incarnations: 0,
            sessions: 0,
            guest: SimGuestDiskWorkload::default(),
            oracle: DiskContentOracle::default(),
            backups: SimBackups::default(),
            faults_over: false,
            violation: None,
            outcome: VolumeSimOutcome::default(),
            corrupt: None,
            hot: None,
            reached: 0,
        };
        world.schedule(1, VolumeSimEvent::Start);
        world.schedule(100, VolumeSimEvent::Fault);
        world
    }

    pub(super) fn schedule(&mut self, after: Time, what: VolumeSimEvent) {
        let tie = self.rng.bits();
        self.queue.push(self.now + after, tie, what);
    }

    pub(super) fn is_host(&self, incarnation: u64) -> bool {
        self.host.as_ref().is_some_and(|host| host.incarnation == incarnation)
    }

    pub(super) fn step(&mut self) {
        let Some((at, what)) = self.queue.pop() else {
            self.violation = Some("the event queue is empty".into());
            return;
        };
        self.now = at;
        match what {
            VolumeSimEvent::Arrive(io) => self.on_request(io),
            VolumeSimEvent::Marked { incarnation, io } => self.on_marked(incarnation, io),
            VolumeSimEvent::Write { incarnation, io, done } => self.write(incarnation, io, done),
            VolumeSimEvent::Reply(reply) => self.reply(reply),
            VolumeSimEvent::Detect { host, store, session } => self.detect(host, store, session),
            VolumeSimEvent::Append { generation, version, replica, join } => {
                self.append(generation, version, replica, join);
            }
            VolumeSimEvent::Decided { version, members } => self.apply(MirrorInput::SetCommitted { version, members }),
            VolumeSimEvent::Tick(host) if self.is_host(host) => {
                self.tick();
                self.schedule(TICK_MS, VolumeSimEvent::Tick(host));
            }
            VolumeSimEvent::Reconnect(host) if self.is_host(host) => {
                self.reconnect();
                self.schedule(RECONNECT_MS, VolumeSimEvent::Reconnect(host));
            }
            VolumeSimEvent::Tick(_) | VolumeSimEvent::Reconnect(_) => {}
            VolumeSimEvent::Start => self.start(),
            VolumeSimEvent::GuestIo(host) => self.issue_request(host),
            VolumeSimEvent::Retry { host, request } => self.retry(host, request),
            VolumeSimEvent::Seal { host, until } => self.seal(host, until),
            VolumeSimEvent::Stop(host) => self.stop(host),
            VolumeSimEvent::TakeOver(source) => self.take_over(source),
            VolumeSimEvent::StartOnTarget(source) => self.start_on_target(source),
            VolumeSimEvent::HandBack(host) => self.hand_back(host),
            VolumeSimEvent::ResumeOnSource(source) => self.resume_on_source(source),
            VolumeSimEvent::Remove { replica, polls } => self.remove_replica(replica, polls),
            VolumeSimEvent::Replicas => self.report_replicas(),
            VolumeSimEvent::Fault => self.fault(),
            VolumeSimEvent::Heal(recovery) => self.heal(recovery),
        }
    }

    fn delay(&mut self, store: usize) -> Time {
        // Occasionally delay one operation, so that later ones overtake it.
        let late = if self.rng.chance(12) { self.rng.between(60, 260) } else { 0 };
        let slow = if self.stores[store].slow { 40 } else { 1 };
        self.rng.between(1, 6) * slow + late
    }

    /// A request reaches its replica.
    fn on_request(&mut self, io: SimReplicaRequest) {
        let store = io.store;
        let old = self.settings.control == Some(VolumeNegativeControl::AcceptOlder);
        let disk = &mut self.stores[store];
        if !disk.up {
            return;
        }
        if io.generation < disk.generation && !old {
            return self.send_reply(&io, Err(ReplicaOpError::Fenced), Vec::new());
        }
        if io.session != disk.session && !(old && io.generation < disk.generation) {
            return;
        }
        let control = self.settings.control;
        let delay = self.delay(store);
        let writes = matches!(io.part, ReplicaOp::Modify { .. } | ReplicaOp::Copy { .. });
        let uses_disk = writes || matches!(io.part, ReplicaOp::Read | ReplicaOp::Digest(_) | ReplicaOp::Flush);
        if uses_disk && self.stores[store].broken && self.rng.chance(500) {
            return self.send_reply(&io, Err(ReplicaOpError::Io("input/output error".into())), Vec::new());
        }
        let disk = &mut self.stores[store];
        if writes && control != Some(VolumeNegativeControl::UsedMarkTakenBack) {
            disk.mark_ahead(&io.range, self.size, control);
        }
        let mut outcome = Ok(());
        let mut data = Vec::new();
        match &io.part {
            ReplicaOp::Read | ReplicaOp::Digest(_) => data.extend(units(&io.range).map(|unit| (unit, disk.get(unit)))),
            ReplicaOp::Modify { .. } | ReplicaOp::Copy { .. } => {
                let Some(record) = disk.before_change(&io.range) else { return self.begin_write(io) };
                let incarnation = disk.incarnation;
                if control == Some(VolumeNegativeControl::NoActivityLog) {
                    disk.record(record, control);
                }
                return self.schedule(delay, VolumeSimEvent::Marked { incarnation, io });
            }
            ReplicaOp::Flush if control == Some(VolumeNegativeControl::FlushInVain) => {}
            ReplicaOp::Flush => disk.flush(),
            ReplicaOp::RecordLeave(missing) => outcome = disk.record_leave(*missing),
            ReplicaOp::RecordMissing(outside, lacks) => outcome = disk.record_missing(*outside, lacks, control),
            ReplicaOp::Resynced(id) => disk.record(DirtyMapRecord::Resynced(*id, io.range.clone()), control),
            ReplicaOp::RemoveBitmap(id) => disk.record(DirtyMapRecord::BitmapRemoved(*id), control),
            ReplicaOp::Joined(hot) => {
                disk.join(hot.clone());
                disk.lossy = false;
            }
            ReplicaOp::Settled(extents) => disk.settle(extents, control),
            ReplicaOp::TrackChanges(update) => disk.record(DirtyMapRecord::Changes(update.clone()), control),
            // No guest is in lockstep here.
            ReplicaOp::Epoch(_) => {}
        }
        self.send_reply(&io, outcome.map_err(|failure| ReplicaOpError::Io(failure.to_string())), data);
    }

    /// A request continues only while the process lives and no newer session is open.
    fn is_live(&self, incarnation: u64, io: &SimReplicaRequest) -> bool {
        let disk = &self.stores[io.store];
        let old = self.settings.control == Some(VolumeNegativeControl::AcceptOlder);
        disk.up && disk.incarnation == incarnation && (disk.session == io.session || old)
    }

    fn on_marked(&mut self, incarnation: u64, io: SimReplicaRequest) {
        if !self.is_live(incarnation, &io) {
            return;
        }
        let control = self.settings.control;
        let disk = &mut self.stores[io.store];
        disk.mark_ahead(&io.range, self.size, control);
        if let Some(record) = disk.before_change(&io.range) {
            disk.record(record, control);
        }
        disk.sync_log();
        self.begin_write(io);
    }

    fn begin_write(&mut self, io: SimReplicaRequest) {
        let control = self.settings.control;
        let disk = &mut self.stores[io.store];
        let untracked =
            control == Some(VolumeNegativeControl::UntrackedResync) && matches!(io.part, ReplicaOp::Copy { .. });
        if !untracked {
            disk.begin_change(&io.range, control);
        }
        let incarnation = disk.incarnation;
        let delay = self.delay(io.store);
        self.schedule(delay, VolumeSimEvent::Write { incarnation, io, done: 0 });
    }

    /// Writes one unit at a time, so that a crash can tear the write.
    fn write(&mut self, incarnation: u64, io: SimReplicaRequest, done: usize) {
        if !self.is_live(incarnation, &io) {
            return;
        }
        let full = self.stores[io.store].full;
        let disk = &mut self.stores[io.store];
        if let Some((unit, stamp)) = io.data.get(done) {
            if full && disk.get(*unit) == 0 {
                if matches!(io.part, ReplicaOp::Copy { .. }) {
                    self.outcome.milestones.reach(VolumeSimMilestone::FullWhileCatchingUp);
                }
                return self.send_reply(&io, Err(ReplicaOpError::NoSpace), Vec::new());
            }
            if self.stores[io.store].broken && self.rng.chance(50) {
                return self.send_reply(&io, Err(ReplicaOpError::Io("input/output error".into())), Vec::new());
            }
            self.stores[io.store].put(*unit, *stamp);
            let delay = self.rng.below(2);
            return self.schedule(delay, VolumeSimEvent::Write { incarnation, io, done: done + 1 });
        }
        if matches!(io.part, ReplicaOp::Modify { durable: true, .. })
            && self.settings.control != Some(VolumeNegativeControl::FlushInVain)
        {
            disk.sync_units(units(&io.range));
        }
        self.send_reply(&io, Ok(()), Vec::new());
    }

    fn send_reply(
        &mut self,
        io: &SimReplicaRequest,
        outcome: Result<(), ReplicaOpError>,
        data: Vec<(u64, WriteStamp)>,
    ) {
        let host = io.host;
        let session = io.session;
        let store = io.store;
        let tag = io.tag;
        if !self.links[store] {
            return;
        }
        let delay = self.delay(store);
        self.schedule(delay, VolumeSimEvent::Reply(SimReplicaReply { host, session, store, tag, outcome, data }));
    }

    fn append(&mut self, generation: u64, version: u64, replica: ReplicaId, join: bool) {
        if !self.log.has_quorum {
            // The proposer retries.
            return self.schedule(30, VolumeSimEvent::Append { generation, version, replica, join });
        }
        if generation != self.log.generation || version != self.log.version || !self.log.replicas.contains(&replica) {
            return self.report_decision();
        }
        self.log.version += 1;
        if join {
            self.log.members.insert(replica);
            self.outcome.joined += u64::from(!self.faults_over);
            if self.migration.is_some() {
                self.outcome.milestones.reach(VolumeSimMilestone::JoinedDuringMove);
            }
        } else if self.log.members.len() > 1 || !self.log.members.contains(&replica) {
            self.outcome.left += u64::from(self.log.members.remove(&replica));
        } else {
            self.violation = Some(format!("{replica}, the last of the set, was to leave it"));
        }
        let SimReplicaSetLog { version, members, .. } = &self.log;
        self.trace.line(self.now, format_args!("log: version {version}: {members:?}"));
        self.report_decision();
    }

    pub(super) fn report_decision(&mut self) {
        let version = self.log.version;
        let members = self.log.members.clone();
        let delay = self.rng.between(1, 20);
        self.schedule(delay, VolumeSimEvent::Decided { version, members });
    }

    fn fault(&mut self) {
        if self.faults_over {
            return;
        }
        let next = self.rng.between(20, self.fault_interval_ms);
        self.schedule(next, VolumeSimEvent::Fault);
        let there: Vec<ReplicaId> = self.log.replicas.iter().copied().collect();
        let store = store_index(self.rng.pick(&there));
        let duration_ms = self.rng.between(20, 2_000);
        let kind = self.rng.below(16);
        self.trace.line(self.now, format_args!("fault {kind} of store {store} for {duration_ms} ms"));
        match kind {
            0 | 1 if self.stores[store].up => {
                self.count_fault(VolumeSimFaultKind::Crash);
                self.stores[store].crash();
                self.schedule_detect(store);
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Store(store)));
            }
            2 | 3 if self.stores[store].up => {
                self.count_fault(VolumeSimFaultKind::PowerLoss);
                self.stores[store].lose_power(&mut self.rng);
                self.schedule_detect(store);
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Store(store)));
            }
            4 | 5 if self.links[store] => {
                self.count_fault(VolumeSimFaultKind::Cut);
                self.links[store] = false;
                self.schedule_detect(store);
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Link(store)));
            }
            6 => {
                if self.host.is_some() || self.migration.is_some() {
                    self.count_fault(VolumeSimFaultKind::WriterCrash);
                }
                self.crash_host();
            }
            7 => {
                self.count_fault(VolumeSimFaultKind::Full);
                self.stores[store].full = true;
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Space(store)));
            }
            8 => {
                self.count_fault(VolumeSimFaultKind::Slow);
                self.stores[store].slow = true;
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Speed(store)));
            }
            9 if self.rng.chance(300) => {
                // Everything at once.
                self.count_fault(VolumeSimFaultKind::AllPowerLoss);
                self.outcome.milestones.reach(VolumeSimMilestone::AllLostPower);
                self.crash_host();
                for store in 0..self.stores.len() {
                    if self.stores[store].up {
                        self.stores[store].lose_power(&mut self.rng);
                        self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Store(store)));
                    }
                }
            }
            9 => {
                self.count_fault(VolumeSimFaultKind::QuorumLost);
                self.log.has_quorum = false;
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Quorum));
            }
            10 | 11 => self.pause(false),
            12 if self.rng.chance(300) => self.pause(true),
            13 => {
                self.count_fault(VolumeSimFaultKind::DiskError);
                self.stores[store].broken = true;
                self.schedule(duration_ms, VolumeSimEvent::Heal(VolumeSimFaultToHeal::Disk(store)));
            }
            14 => self.add_replica(),
            15 => self.release_replica(store),
            _ => {}
        }
    }

    /// Counts a fault. Volumes have no protection mode.
    fn count_fault(&mut self, kind: VolumeSimFaultKind) {
        self.outcome.faults.count(kind, []);
    }

    fn heal(&mut self, recovery: VolumeSimFaultToHeal) {
        match recovery {
            VolumeSimFaultToHeal::Store(store) if !self.stores[store].up && !self.stores[store].removed => {
                self.stores[store].start()
            }
            VolumeSimFaultToHeal::Store(_) => {}
            VolumeSimFaultToHeal::Link(store) => self.links[store] = true,
            VolumeSimFaultToHeal::Space(store) => self.stores[store].full = false,
            VolumeSimFaultToHeal::Disk(store) => self.stores[store].broken = false,
            VolumeSimFaultToHeal::Speed(store) => self.stores[store].slow = false,
            VolumeSimFaultToHeal::Quorum => self.log.has_quorum = true,
        }
    }

    /// Checks that in-sync replicas differ on stable storage only in extents that one of their durable logs marks
    /// active. Those are compared after any crash (safety rule 14).
    pub(super) fn check_bitmaps(&mut self) {
        if self.corrupt.is_some() {
            return;
        }
        let members: Vec<usize> = self.log.members.iter().map(|id| store_index(*id)).collect();
        let marks: Vec<_> = members.iter().map(|store| self.stores[*store].durable_marks()).collect();
        let active = |unit: u64| {
            let extent = u32::try_from(unit * UNIT_BYTES / EXTENT_BYTES).expect("there are few");
            marks.iter().any(|marks| marks.active().contains(extent))
        };
        for unit in 0..self.size / UNIT_BYTES {
            let mut held = members.iter().map(|store| self.stores[*store].get_stable(unit));
            let first = held.next();
            if held.any(|stamp| Some(stamp) != first) && !active(unit) {
                let held: Vec<u64> = members.iter().map(|store| self.stores[*store].get_stable(unit)).collect();
                let what = format!(
                    "unit {unit} differs on stable storage of {members:?}, {held:?}, and is not active (rule 14)"
                );
                self.violation = Some(what);
                return;
            }
        }
    }

    /// Stops injecting faults and ends the active ones.
    pub(super) fn end_faults(&mut self) {
        use VolumeSimFaultToHeal::{Disk, Link, Space, Speed, Store};
        self.faults_over = true;
        for store in 0..self.stores.len() {
            for recovery in [Store, Link, Space, Disk, Speed] {
                self.heal(recovery(store));
            }
        }
        self.heal(VolumeSimFaultToHeal::Quorum);
    }
}
