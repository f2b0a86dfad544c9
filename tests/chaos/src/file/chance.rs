//! Everything that a scenario leaves to chance. A seed makes the same choices again.

use std::time::Duration;

use pollux_state::chaos::FaultKind;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::{Entry, Target, lasts};
use crate::{guests::Protection, record::Vm};

/// Kinds that are chosen anywhere: those that can cost a VM its host.
const KINDS: [FaultKind; 3] = [FaultKind::Kill, FaultKind::Pause, FaultKind::Cut];
/// Most seconds for which a fault lasts.
const LASTS_S_MAX: u64 = 20;
/// Most milliseconds before a fault.
const AFTER_MS_MAX: u64 = 6_000;

/// The dice.
#[derive(Clone, Debug)]
pub struct Chance {
    random: StdRng,
    /// The kinds that are chosen, each as often as it is here.
    kinds: Vec<FaultKind>,
    /// Those of them whose turn has not come yet: all are used up before any is dealt again.
    left: Vec<FaultKind>,
    nodes: Vec<String>,
    vms: Vec<Vm>,
}

impl Chance {
    /// For a cluster of these nodes and VMs.
    #[must_use]
    pub fn new(seed: u64, nodes: &[String], vms: &[Vm]) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Self { random, kinds: KINDS.to_vec(), left: Vec::new(), nodes: nodes.to_vec(), vms: vms.to_vec() }
    }

    /// The same for a cluster that nobody depends on: it has every kind of fault but `reset`, too.
    #[must_use]
    pub fn of_every_kind(mut self) -> Self {
        self.kinds.extend(FaultKind::ALL.into_iter().filter(|kind| *kind != FaultKind::Reset));
        self
    }

    /// A fault of which everything is chosen.
    pub fn fault(&mut self) -> Entry {
        if self.left.is_empty() {
            self.left.clone_from(&self.kinds);
        }
        let fault = self.left.swap_remove(self.random.gen_range(0..self.left.len()));
        let with_vms = fault == FaultKind::Pause && self.random.gen_bool(0.5);
        let of_log = fault.is_of_storage() && self.random.gen_ratio(1, 3);
        self.decide(&Entry { with_vms, of_log, ..Entry::new(fault) })
    }

    /// The same fault with everything chosen that it leaves open. Nothing is thrown for what it says itself.
    pub fn decide(&mut self, entry: &Entry) -> Entry {
        let on = entry.on.clone().unwrap_or_else(|| self.target(entry.fault));
        let lasts = entry.lasts.or_else(|| lasts(entry.fault).then(|| self.seconds()));
        let after = entry.after.unwrap_or_else(|| Duration::from_millis(self.random.gen_range(0..AFTER_MS_MAX)));
        Entry { on: Some(on), lasts, after: Some(after), ..entry.clone() }
    }

    fn seconds(&mut self) -> Duration {
        Duration::from_secs(self.random.gen_range(1..=LASTS_S_MAX))
    }

    /// In half of all cases the owner of a protected VM: that is what protection is for.
    fn target(&mut self, fault: FaultKind) -> Target {
        // The process of a VM is found by the VM alone.
        let chosen = match self.random.gen_range(0..if fault == FaultKind::KillVm { 4 } else { 6 }) {
            0..=2 => self.vm(|it| it != Protection::None).map(Target::Owner),
            3 => self.vm(|it| it == Protection::Lockstep).map(Target::Second),
            4 if fault == FaultKind::Cut => self.cable(),
            4 => self.node().map(Target::Node),
            _ => None,
        };
        chosen.unwrap_or(Target::Leader)
    }

    fn vm(&mut self, fits: impl Fn(Protection) -> bool) -> Option<String> {
        let fitting: Vec<&Vm> = self.vms.iter().filter(|vm| fits(vm.protection)).collect();
        fitting.choose(&mut self.random).map(|vm| vm.name.clone())
    }

    fn node(&mut self) -> Option<String> {
        self.nodes.choose(&mut self.random).cloned()
    }

    fn cable(&mut self) -> Option<Target> {
        let ends: Vec<String> = self.nodes.choose_multiple(&mut self.random, 2).cloned().collect();
        let [from, to] = <[String; 2]>::try_from(ends).ok()?;
        Some(if self.random.gen_bool(0.5) { Target::Between(from, to) } else { Target::Towards { from, to } })
    }
}
