//! Fills in what a scenario omits. The same seed repeats the same choices.

use std::time::Duration;

use pollux_state::chaos::FaultKind;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus, seq::IndexedRandom as _};

use super::{FaultTarget, ScenarioFaultEntry};
use crate::{
    judge::record::WatchedVmRecord, lab::guest_definitions::LabGuestProtection, scenario::site_fault::SiteFault,
};

/// The default kinds: those that can take a VM's host away.
const KINDS: [FaultKind; 3] = [FaultKind::Kill, FaultKind::Pause, FaultKind::Cut];
/// Most seconds for which a fault lasts.
const DURATION_S_MAX: u64 = 20;
/// Most milliseconds before a fault.
const AFTER_MS_MAX: u64 = 6_000;

/// A seeded source of random faults.
#[derive(Clone, Debug)]
pub struct FaultRandomizer {
    random: Xoshiro256PlusPlus,
    /// The kinds that are chosen, each as often as it is here.
    kinds: Vec<ScenarioFaultEntry>,
    /// Those of them whose turn has not come yet: all are used up before any is dealt again.
    left: Vec<ScenarioFaultEntry>,
    nodes: Vec<String>,
    vms: Vec<WatchedVmRecord>,
}

impl FaultRandomizer {
    /// For a cluster of these nodes and VMs.
    #[must_use]
    pub fn new(seed: u64, nodes: &[String], vms: &[WatchedVmRecord]) -> Self {
        let random = Xoshiro256PlusPlus::seed_from_u64(seed);
        Self {
            random,
            kinds: KINDS.map(ScenarioFaultEntry::new).into(),
            left: Vec::new(),
            nodes: nodes.to_vec(),
            vms: vms.to_vec(),
        }
    }

    /// Enables every fault kind except `reset`, for a disposable cluster.
    #[must_use]
    pub fn with_all_kinds(mut self) -> Self {
        self.kinds
            .extend(FaultKind::ALL.into_iter().filter(|kind| *kind != FaultKind::Reset).map(ScenarioFaultEntry::new));
        self
    }

    /// Enables the hardware failures. Only pools with file systems of their own can break.
    #[must_use]
    pub fn with_site_faults(mut self, can_break_pools: bool) -> Self {
        let is_possible = |fault: &SiteFault| can_break_pools || !matches!(fault, SiteFault::PoolBroken(_));
        self.kinds.extend(SiteFault::ALL.into_iter().filter(is_possible).map(ScenarioFaultEntry::at_site));
        self
    }

    /// A fully random fault.
    pub fn fault(&mut self) -> ScenarioFaultEntry {
        if self.left.is_empty() {
            self.left.clone_from(&self.kinds);
        }
        let bare = self.left.swap_remove(self.random.random_range(0..self.left.len()));
        let fault = bare.fault;
        let with_vms = fault == FaultKind::Pause && self.random.random_bool(0.5);
        let of_log = fault.is_storage_fault() && self.random.random_ratio(1, 3);
        self.complete(&ScenarioFaultEntry { with_vms, of_log, ..bare })
    }

    /// Fills in the omitted fields of an entry. Specified fields consume no randomness.
    pub fn complete(&mut self, entry: &ScenarioFaultEntry) -> ScenarioFaultEntry {
        let on = entry.on.clone().unwrap_or_else(|| self.target(entry.fault));
        let duration = match entry.duration {
            None if entry.lasts() => Some(self.seconds()),
            written => written,
        };
        let after = entry.after.unwrap_or_else(|| Duration::from_millis(self.random.random_range(0..AFTER_MS_MAX)));
        ScenarioFaultEntry { on: Some(on), duration, after: Some(after), ..entry.clone() }
    }

    fn seconds(&mut self) -> Duration {
        Duration::from_secs(self.random.random_range(1..=DURATION_S_MAX))
    }

    /// In half of all cases the owner of a protected VM: that is what protection is for.
    fn target(&mut self, fault: FaultKind) -> FaultTarget {
        // `kill-vm` needs a target that names a VM.
        let choices = if fault == FaultKind::KillVm { 4 } else { 6 };
        let chosen = match self.random.random_range(0..choices) {
            0..=2 => self.vm(|protection| protection != LabGuestProtection::None).map(FaultTarget::Owner),
            3 => self.vm(|protection| protection == LabGuestProtection::Lockstep).map(FaultTarget::Secondary),
            4 if fault == FaultKind::Cut => self.cable(),
            4 => self.node().map(FaultTarget::Node),
            _ => None,
        };
        chosen.unwrap_or(FaultTarget::Leader)
    }

    fn vm(&mut self, fits: impl Fn(LabGuestProtection) -> bool) -> Option<String> {
        let fitting: Vec<&WatchedVmRecord> = self.vms.iter().filter(|vm| fits(vm.protection)).collect();
        fitting.choose(&mut self.random).map(|vm| vm.name.clone())
    }

    fn node(&mut self) -> Option<String> {
        self.nodes.choose(&mut self.random).cloned()
    }

    fn cable(&mut self) -> Option<FaultTarget> {
        let ends: Vec<String> = self.nodes.sample(&mut self.random, 2).cloned().collect();
        let [from, to] = <[String; 2]>::try_from(ends).ok()?;
        Some(if self.random.random_bool(0.5) {
            FaultTarget::Between(from, to)
        } else {
            FaultTarget::Towards { from, to }
        })
    }
}
