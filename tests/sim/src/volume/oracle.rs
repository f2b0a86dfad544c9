//! The values that each unit of the volume may hold.

use std::collections::{BTreeMap, BTreeSet};

/// The ID of the request that wrote a value; 0 if never written.
pub(super) type WriteStamp = u64;

/// Tracks the legal values of every unit.
#[derive(Debug, Default)]
pub(super) struct DiskContentOracle {
    units: BTreeMap<u64, DiskUnitWriteHistory>,
    clock: u64,
}

#[derive(Debug)]
struct DiskUnitWriteHistory {
    /// Values that a read may return, besides pending ones: a single one, or after a crash all that may have survived.
    legal: BTreeSet<WriteStamp>,
    /// Values that were acknowledged, or seen, since the last flush that covers them, and the newest before: each after its time.
    history: Vec<(u64, WriteStamp)>,
    /// Issued but not acknowledged.
    pending: BTreeSet<WriteStamp>,
}

impl Default for DiskUnitWriteHistory {
    fn default() -> Self {
        Self { legal: [0].into(), history: vec![(0, 0)], pending: BTreeSet::new() }
    }
}

impl DiskContentOracle {
    /// A moment: what was acknowledged before it has a smaller number.
    pub(super) fn now(&self) -> u64 {
        self.clock
    }

    pub(super) fn note_issued(&mut self, units: impl Iterator<Item = u64>, stamp: WriteStamp) {
        for unit in units {
            self.units.entry(unit).or_default().pending.insert(stamp);
        }
    }

    pub(super) fn note_ack(&mut self, units: impl Iterator<Item = u64>, stamp: WriteStamp, durable: bool) {
        self.clock += 1;
        for number in units {
            let unit = self.units.entry(number).or_default();
            unit.pending.remove(&stamp);
            unit.legal = [stamp].into();
            if durable {
                unit.history.clear();
            }
            unit.history.push((self.clock, stamp));
        }
    }

    /// A flush that was asked for at `asked` was acknowledged.
    pub(super) fn note_flush(&mut self, asked: u64) {
        for unit in self.units.values_mut().filter(|unit| unit.legal.len() == 1) {
            let covered = unit.history.iter().map(|(at, _)| *at).filter(|at| *at <= asked).max().unwrap_or(0);
            unit.history.retain(|(at, _)| *at >= covered);
        }
    }

    pub(super) fn read(&mut self, number: u64, seen: WriteStamp) -> Result<(), String> {
        self.clock += 1;
        let clock = self.clock;
        let unit = self.units.entry(number).or_default();
        if !unit.legal.contains(&seen) && !unit.pending.contains(&seen) {
            return Err(format!("unit {number} reads as {seen}, which it may not: {unit:?}"));
        }
        if unit.legal != BTreeSet::from([seen]) {
            unit.legal = [seen].into();
            unit.history.push((clock, seen));
        }
        Ok(())
    }

    /// The guest reboots from a replica. `lossy`: that replica lost its unsynced data.
    pub(super) fn note_restart(&mut self, lossy: bool) {
        self.clock += 1;
        for unit in self.units.values_mut() {
            let pending = std::mem::take(&mut unit.pending);
            if lossy {
                unit.legal = unit.history.iter().map(|(_, stamp)| *stamp).collect();
            }
            unit.legal.extend(&pending);
            if !pending.is_empty() || lossy {
                // Which of them it is nobody knows before it is read.
                unit.history.extend(unit.legal.iter().map(|stamp| (self.clock, *stamp)));
            }
        }
    }

    /// The units that were ever written or read.
    pub(super) fn units(&self) -> impl Iterator<Item = u64> {
        self.units.keys().copied()
    }

    /// The values that a read of each of them may return now.
    pub(super) fn readable(&self) -> BTreeMap<u64, BTreeSet<WriteStamp>> {
        self.units.iter().map(|(number, unit)| (*number, &unit.legal | &unit.pending)).collect()
    }

    /// Checks the value that it holds in the end.
    pub(super) fn check_end(&self, number: u64, held: WriteStamp) -> Result<(), String> {
        match self.units.get(&number) {
            None if held == 0 => Ok(()),
            Some(unit) if unit.legal.contains(&held) || unit.pending.contains(&held) => Ok(()),
            unit => Err(format!("unit {number} holds {held} in the end, which it may not: {unit:?}")),
        }
    }
}
