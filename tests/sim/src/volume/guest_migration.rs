//! Guest migration and graceful stop. The mirror is sealed if possible, and a new one starts on the target, or the
//! guest returns to the source.

use std::collections::BTreeSet;

use pollux_mirror::{ChangedBlocks, ExtentSet, MirrorHandoverSeal, MirrorInput, VolumeTakeoverError, take_over};
use pollux_wire::id::{Generation, ReplicaId};

use super::{
    Time, UNIT_BYTES, VolumeNegativeControl,
    mirror_host::SimMirrorHost,
    world::{VolumeSimEvent, VolumeSimWorld, replica, store_index},
};

/// Timeout for a seal, after which the guest migrates without one.
const SEAL_MS: Time = 60;

/// A migration in progress.
pub(super) struct VolumeSimGuestMigration {
    /// The host whose mirror is kept until it is certain that the guest does not come back.
    source: SimMirrorHost,
    /// The seal for the target.
    seal: Option<MirrorHandoverSeal>,
    /// The target will fail and hand the guest back.
    hands_back: bool,
}

impl VolumeSimWorld {
    /// Pauses the guest, which then issues no more requests.
    pub(super) fn pause(&mut self, stop: bool) {
        let Some(host) = self.host.as_mut().filter(|host| !host.paused) else { return };
        host.paused = true;
        let host = host.incarnation;
        let until = self.now + SEAL_MS;
        self.trace.line(self.now, format_args!("the guest is paused, to stop: {stop}"));
        self.schedule(1, if stop { VolumeSimEvent::Stop(host) } else { VolumeSimEvent::Seal { host, until } });
    }

    /// True if the guest is paused for a stop or a migration.
    pub(super) fn is_paused(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host.paused)
    }

    pub(super) fn is_quiesced(&self) -> bool {
        self.guest.open.values().all(|open| open.parked)
    }

    /// Asks the mirror for a seal once the guest's requests have completed.
    pub(super) fn seal(&mut self, incarnation: u64, until: Time) {
        if !self.is_host(incarnation) {
            return;
        }
        if !self.is_quiesced() {
            if self.settings.control == Some(VolumeNegativeControl::SealOpen) {
                let seal = self.forged_seal();
                return self.hand_over(Some(seal), false);
            }
            return self.schedule(3, VolumeSimEvent::Seal { host: incarnation, until });
        }
        let generation = Generation(self.log.generation);
        self.apply(MirrorInput::Seal { generation });
        match self.host.as_mut().and_then(|host| host.seal.take()) {
            Some(seal) => {
                self.check_seal(&seal);
                self.outcome.sealed += 1;
                // It gets lost on its way now and then.
                let delivered = (!self.rng.chance(200)).then_some(seal);
                self.hand_over(delivered, true);
            }
            None if self.now < until => self.schedule(3, VolumeSimEvent::Seal { host: incarnation, until }),
            None => self.hand_over(None, false),
        }
    }

    fn forged_seal(&self) -> MirrorHandoverSeal {
        let mut active = ExtentSet::default();
        self.log.members.iter().for_each(|id| active.union(self.stores[store_index(*id)].marks().active()));
        let generation = Generation(self.log.generation);
        let version = self.log.version;
        MirrorHandoverSeal {
            generation,
            version,
            members: self.log.members.clone(),
            active,
            changes: ChangedBlocks::default(),
        }
    }

    /// Checks that sealed replicas are the same, but for what was lost since.
    fn check_seal(&mut self, seal: &MirrorHandoverSeal) {
        let kept: Vec<usize> =
            seal.members.iter().map(|id| store_index(*id)).filter(|store| !self.stores[*store].lossy).collect();
        for unit in 0..self.size / UNIT_BYTES {
            let held: Vec<u64> = kept.iter().map(|store| self.stores[*store].get(unit)).collect();
            if held.windows(2).any(|pair| pair[0] != pair[1]) {
                self.violation = Some(format!("a seal, and unit {unit} differs: {held:?} (rule 14)"));
                return;
            }
        }
    }

    fn hand_over(&mut self, seal: Option<MirrorHandoverSeal>, sealed: bool) {
        let Some(mut source) = self.host.take() else { return };
        source.sessions.iter_mut().for_each(|session| *session = None);
        let incarnation = source.incarnation;
        let goes = !self.rng.chance(200);
        let hands_back = self.rng.chance(250);
        // One that has requests open does not come back: its mirror would answer them.
        let open = self.settings.control == Some(VolumeNegativeControl::SealOpen);
        let goes = goes || open;
        let hands_back = hands_back && !open;
        self.trace.line(self.now, format_args!("sealed: {sealed}, {seal:?}; goes: {goes}, comes back: {hands_back}"));
        self.migration = Some(VolumeSimGuestMigration { source, seal, hands_back });
        let delay = self.rng.between(1, 60);
        let next = if goes { VolumeSimEvent::TakeOver } else { VolumeSimEvent::ResumeOnSource };
        self.schedule(delay, next(incarnation));
    }

    fn is_migrating(&self, incarnation: u64) -> bool {
        self.migration.as_ref().is_some_and(|migration| migration.source.incarnation == incarnation)
    }

    /// The right to write goes to the other host.
    pub(super) fn take_over(&mut self, incarnation: u64) {
        if !self.is_migrating(incarnation) {
            return;
        }
        if !self.log.has_quorum {
            return self.schedule(30, VolumeSimEvent::TakeOver(incarnation));
        }
        self.log.generation += 1;
        self.schedule(1, VolumeSimEvent::StartOnTarget(incarnation));
    }

    /// The other host's mirror begins, as soon as it can.
    pub(super) fn start_on_target(&mut self, incarnation: u64) {
        let Some(migration) = self.migration.as_ref().filter(|migration| migration.source.incarnation == incarnation)
        else {
            return;
        };
        let seal = migration.seal.clone();
        let before = migration.source.boots.clone();
        let hands_back = migration.hands_back;
        let mut opened = self.open_all();
        let rebooted = |id: &&ReplicaId| {
            let store = store_index(**id);
            opened.boots[store].is_some() && opened.boots[store] != before.get(store).copied().flatten()
        };
        let rebooted: BTreeSet<ReplicaId> = self.log.members.iter().filter(rebooted).copied().collect();
        let authority = self.log.members.iter().copied().next().expect("a set has members");
        let set = (self.log.version, &self.log.members);
        let of = (self.size, Generation(self.log.generation));
        let plan = take_over(of, &self.replicas(), set, authority, seal.as_ref(), &rebooted, &opened.reports);
        self.trace.line(self.now, format_args!("a guest arrives; forgot {rebooted:?}: {plan:?}"));
        match plan {
            Err(VolumeTakeoverError::Unreachable) => self.schedule(50, VolumeSimEvent::StartOnTarget(incarnation)),
            Err(VolumeTakeoverError::WritesLost | VolumeTakeoverError::StaleGuest) => self.crash_host(),
            Ok(plan) => {
                // Of one that is not reached the other host knows what this one did.
                for (store, boot) in opened.boots.iter_mut().enumerate() {
                    *boot = boot.or(before.get(store).copied().flatten());
                }
                let incarnation = self.start_mirror(plan, opened, Vec::new());
                self.outcome.migrated += 1;
                if let Some(host) = self.host.as_mut().filter(|_| hands_back) {
                    host.paused = true;
                    let stay = self.rng.between(20, 400);
                    return self.schedule(stay, VolumeSimEvent::HandBack(incarnation));
                }
                self.migration = None;
                self.retry_all(incarnation);
            }
        }
    }

    /// The target hands the guest back.
    pub(super) fn hand_back(&mut self, incarnation: u64) {
        if !self.is_host(incarnation) {
            return;
        }
        if !self.log.has_quorum {
            return self.schedule(30, VolumeSimEvent::HandBack(incarnation));
        }
        self.host = None;
        self.log.generation += 1;
        if let Some(migration) = &self.migration {
            self.resume_on_source(migration.source.incarnation);
        }
    }

    /// The source's mirror resumes, whatever the target's did.
    pub(super) fn resume_on_source(&mut self, incarnation: u64) {
        if !self.is_migrating(incarnation) {
            return;
        }
        let Some(VolumeSimGuestMigration { mut source, .. }) = self.migration.take() else { return };
        self.incarnations += 1;
        self.outcome.returned += 1;
        source.incarnation = self.incarnations;
        source.generation = self.log.generation;
        source.paused = false;
        source.boots.resize(self.stores.len(), None);
        source.sessions.resize(self.stores.len(), None);
        self.host = Some(source);
        let incarnation = self.incarnations;
        self.trace.line(self.now, format_args!("the guest is back, as {incarnation}"));
        let sound =
            |world: &Self, store| world.host.as_ref().is_some_and(|host| host.mirror.is_healthy(replica(store)));
        for store in 0..self.stores.len() {
            if sound(self, store) && self.links[store] && self.stores[store].up {
                self.open(store);
            }
        }
        self.apply(MirrorInput::Unseal);
        (0..self.stores.len()).for_each(|store| self.report_dirty(store));
        self.report_replicas();
        for store in 0..self.stores.len() {
            let Some(host) = &self.host else { return };
            let boot = host.sessions[store].map(|_| self.stores[store].boot);
            let same = boot.is_some() && boot == host.boots[store];
            if !sound(self, store) || same {
                continue;
            }
            self.disconnect(store, "it was not found as it was left");
            let Some(host) = self.host.as_mut().filter(|_| boot.is_some()) else { continue };
            host.boots[store] = boot;
            if !same && sound(self, store) {
                self.apply(MirrorInput::Rebooted { replica: replica(store) });
            }
        }
        self.schedule(1, VolumeSimEvent::Tick(incarnation));
        self.schedule(5, VolumeSimEvent::GuestIo(incarnation));
        self.schedule(50, VolumeSimEvent::Reconnect(incarnation));
        self.retry_all(incarnation);
    }

    /// Parks outstanding requests, which migrate with the guest.
    fn retry_all(&mut self, host: u64) {
        self.guest.open.values_mut().for_each(|open| open.parked = true);
        let parked: Vec<_> = self.guest.open.keys().copied().collect();
        for request in parked {
            let pause = self.rng.between(5, 100);
            self.schedule(pause, VolumeSimEvent::Retry { host, request });
        }
    }

    /// Stops the guest once its requests have completed.
    pub(super) fn stop(&mut self, host: u64) {
        if !self.is_host(host) {
            return;
        }
        if self.is_quiesced() { self.apply(MirrorInput::Finish) } else { self.schedule(3, VolumeSimEvent::Stop(host)) }
    }

    /// Its mirror says that nothing is left to do.
    pub(super) fn on_finished(&mut self, settled: bool) {
        let Some(host) = &self.host else { return };
        let active = |id: &&ReplicaId| {
            let store = &self.stores[store_index(**id)];
            let asked = store.up && host.sessions[store_index(**id)] == Some(store.session);
            asked && !store.marks().active().is_empty()
        };
        if let Some(active) = self.log.members.iter().find(active).filter(|_| settled) {
            self.violation = Some(format!("all has settled, and {active} has active extents"));
        }
        self.outcome.stopped += u64::from(settled);
        self.crash_host();
    }
}
