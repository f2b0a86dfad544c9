//! Incremental backups, which read only the changed blocks (safety rule 31).

use std::collections::{BTreeMap, BTreeSet};

use pollux_mirror::{
    ChangeId, EXTENT_BYTES, GuestIoId, GuestIoRequest, MirrorGuestIoKind, MirrorInput, RequestResult, VolumeChunkSet,
};

use super::{
    UNIT_BYTES, VolumeNegativeControl,
    milestone::VolumeSimMilestone,
    oracle::WriteStamp,
    world::{VolumeSimWorld, store_index},
};

/// Chance of starting a backup at a tick.
const BACKUP_PERMILLE: u64 = 100;

/// The repository, and the backup that is running.
#[derive(Debug, Default)]
pub(super) struct SimBackups {
    last: Option<SimBackup>,
    running: Option<SimRunningBackup>,
    /// The reads of all backups, also of abandoned ones.
    reads: BTreeSet<GuestIoId>,
}

#[derive(Debug, Clone)]
struct SimBackup {
    id: ChangeId,
    /// The value of each unit that is not zero.
    content: BTreeMap<u64, WriteStamp>,
    /// The mirror that it was taken from.
    host: u64,
}

#[derive(Debug)]
struct SimRunningBackup {
    backup: SimBackup,
    reads: BTreeSet<GuestIoId>,
    /// The values that the guest could have read when it started.
    legal: BTreeMap<u64, BTreeSet<WriteStamp>>,
}

impl SimBackups {
    pub(super) fn is_read(&self, request: GuestIoId) -> bool {
        self.reads.contains(&request)
    }
}

impl VolumeSimWorld {
    /// Occasionally starts a backup. Its reads are queued at once, and the mirror keeps later writes behind them.
    pub(super) fn start_backup(&mut self) {
        let Some(host) = self.host.as_ref().filter(|host| !host.paused && !self.faults_over) else { return };
        let is_running = self.backups.running.as_ref().is_some_and(|running| running.backup.host == host.incarnation);
        let is_wanted = self.settings.control.is_none_or(VolumeNegativeControl::needs_backups);
        if is_running || !is_wanted || !self.rng.chance(BACKUP_PERMILLE) {
            return;
        }
        let host = host.incarnation;
        self.check_changed_blocks();
        let base = self.backups.last.clone();
        let id = ChangeId { target: 1, nonce: self.guest.next_id().0 };
        self.apply(MirrorInput::RetainChanges(base.iter().map(|base| base.id).collect()));
        self.apply(MirrorInput::TrackChanges(id));

        let changed =
            self.host.as_ref().zip(base.as_ref()).and_then(|(host, base)| host.mirror.changes().since(base.id));
        if changed.is_some() && base.as_ref().is_some_and(|base| base.host != host) {
            self.outcome.milestones.reach(VolumeSimMilestone::IncrementOnAnotherMirror);
        }
        let changed = changed.cloned().unwrap_or_else(|| VolumeChunkSet::covering(&(0..self.size)));
        let mut reads = Vec::new();
        let mut from = 0;
        while let Some(run) = changed.next_run(from, EXTENT_BYTES).filter(|run| run.start < self.size) {
            from = run.end;
            let range = run.start..run.end.min(self.size);
            reads.push(GuestIoRequest { id: self.guest.next_id(), kind: MirrorGuestIoKind::Read, range });
        }
        let ids: BTreeSet<GuestIoId> = reads.iter().map(|read| read.id).collect();
        self.backups.reads.extend(&ids);
        let backup = SimBackup { id, content: base.map(|base| base.content).unwrap_or_default(), host };
        self.backups.running = Some(SimRunningBackup { backup, reads: ids, legal: self.oracle.readable() });
        reads.into_iter().for_each(|read| self.apply(MirrorInput::Request(read)));
        self.finish_backup();
    }

    pub(super) fn on_backup_read(&mut self, request: GuestIoId, result: &RequestResult, data: &[(u64, WriteStamp)]) {
        let Some(running) = self.backups.running.as_mut().filter(|running| running.reads.contains(&request)) else {
            return;
        };
        if result.is_err() {
            self.backups.running = None;
            return;
        }
        running.reads.remove(&request);
        for (unit, stamp) in data {
            running.backup.content.remove(unit);
            running.backup.content.extend((*stamp != 0).then_some((*unit, *stamp)));
        }
        self.finish_backup();
    }

    /// Checks that a complete backup has a content that the volume could have had at its start.
    fn finish_backup(&mut self) {
        let Some(running) = self.backups.running.take_if(|running| running.reads.is_empty()) else { return };
        for (unit, legal) in &running.legal {
            let held = running.backup.content.get(unit).copied().unwrap_or(0);
            if !legal.contains(&held) {
                self.violation =
                    Some(format!("a backup has {held} in unit {unit}, and not one of {legal:?} (rule 31)"));
            }
        }
        self.outcome.backups += 1;
        self.backups.last = Some(running.backup);
    }

    /// Checks that every replica that tracks the last backup differs from it only in its changed blocks.
    pub(super) fn check_changed_blocks(&mut self) {
        let Some(backup) = &self.backups.last else { return };
        for id in &self.log.replicas {
            let store = &self.stores[store_index(*id)];
            let Some(changed) = store.marks().changes().since(backup.id).filter(|_| store.up) else { continue };
            let differs = |unit: &u64| store.get(*unit) != backup.content.get(unit).copied().unwrap_or(0);
            let is_tracked = |unit: &u64| changed.overlaps(&(unit * UNIT_BYTES..(unit + 1) * UNIT_BYTES));
            if let Some(unit) = self.oracle.units().filter(differs).find(|unit| !is_tracked(unit)) {
                self.violation = Some(format!("unit {unit} of {id} has changed since the backup, untracked (rule 31)"));
            }
        }
    }
}
