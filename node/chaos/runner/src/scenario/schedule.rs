//! The fault schedule of a run: yields the next round from a scenario file or a seed. Pure.

use std::time::Duration;

use pollux_lab::NODES_MAX;
use rand::{rngs::StdRng, seq::IteratorRandom as _};

use crate::{
    cluster_status::inventory::ClusterInventory,
    judge::record::{FaultRoundRecord, WatchedVmRecord},
    lab::guest_definitions::node,
    scenario::{
        fault::Fault,
        generator::{FaultRoundGenerator, PlannedFaultRound},
        scenario_file::{FaultRandomizer, ScenarioFaultEntry, ScenarioFile},
        targeting,
        victims::FaultTargetError,
    },
};

/// Random draws per fault to find a target that exists.
const TARGET_ATTEMPTS: usize = 50;

/// The source of a run's rounds.
#[derive(Debug)]
pub enum FaultSchedule {
    /// Endless random faults with concurrent operator jobs.
    Random(Box<FaultRoundGenerator<StdRng>>),
    /// Endless kills of a host, each after the steps of a careless operator.
    Careless {
        random: Box<StdRng>,
        /// The rounds so far.
        rounds: u32,
    },
    /// A scenario file.
    FaultScript(Box<ScenarioPlayback>),
}

/// The next step of a run, whose rounds are of type `T`.
#[derive(Debug)]
pub enum NextFaultRound<T = PlannedFaultRound> {
    /// A round to play.
    Play(T),
    /// A fault without a victim at this moment, for the record.
    Missed(Box<FaultRoundRecord>),
    /// Nothing is left.
    Finished,
}

/// A scenario file that is being played.
#[derive(Clone, Debug)]
pub struct ScenarioPlayback {
    file: ScenarioFile,
    randomizer: FaultRandomizer,
    /// Faults so far, with all random choices resolved.
    resolved: Vec<ScenarioFaultEntry>,
    /// Options of `pollux chaos run` that repeat it, besides the file.
    options: String,
}

impl ScenarioPlayback {
    /// Plays `file` in a cluster of these nodes and VMs. `seed` fills in what the file omits.
    #[must_use]
    pub fn new(file: ScenarioFile, seed: u64, nodes: &[String], vms: &[WatchedVmRecord]) -> Self {
        let randomizer = FaultRandomizer::new(seed, nodes, vms);
        let file = ScenarioFile { seed: Some(seed), ..file };
        Self { file, randomizer, resolved: Vec::new(), options: "--lab".to_owned() }
    }

    /// Configures it for a lab, where the seed chooses among all fault kinds.
    #[must_use]
    pub fn in_lab(self) -> Self {
        Self { randomizer: self.randomizer.with_all_kinds(), ..self }
    }

    /// Configures it for a lab with racks and two links, where the seed also chooses hardware failures.
    #[must_use]
    pub fn in_site_lab(self, can_break_pools: bool) -> Self {
        let randomizer = self.randomizer.with_site_faults(can_break_pools);
        Self { randomizer, options: "--lab --self-healing".to_owned(), ..self }
    }

    /// Sets the options that repeat the run on real hosts.
    #[must_use]
    pub fn with_replay_options(self, options: String) -> Self {
        Self { options, ..self }
    }

    /// Options of `pollux chaos run` that repeat it, besides the file.
    #[must_use]
    pub fn options(&self) -> &str {
        &self.options
    }

    /// The scenario with every choice made: what was played so far.
    #[must_use]
    pub fn resolved(&self) -> ScenarioFile {
        ScenarioFile { faults: self.resolved.clone(), ..self.file.clone() }
    }

    /// Number of faults that the file has and that were not played.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.file.faults.len().saturating_sub(self.resolved.len())
    }

    /// True once the file's last fault was played. A file without faults never finishes: its seed supplies them.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        !self.file.faults.is_empty() && self.remaining() == 0
    }

    /// The next fault, which the closure resolves from its number and entry. A random target that does not exist is
    /// redrawn.
    pub fn next<T>(
        &mut self,
        resolve: impl Fn(u32, &ScenarioFaultEntry) -> Result<T, FaultTargetError>,
    ) -> NextFaultRound<T> {
        if self.is_finished() {
            return NextFaultRound::Finished;
        }
        let written = self.file.faults.get(self.resolved.len()).cloned();
        let number = u32::try_from(self.resolved.len() + 1).unwrap_or(u32::MAX);

        // A target that the file names would be the same in every attempt.
        let is_target_random = written.as_ref().is_none_or(|entry| entry.on.is_none());
        let mut attempts = 0;
        let (entry, result) = loop {
            let entry = match &written {
                Some(entry) => self.randomizer.complete(entry),
                None => self.randomizer.fault(),
            };
            let result = resolve(number, &entry);
            attempts += 1;
            if result.is_ok() || !is_target_random || attempts == TARGET_ATTEMPTS {
                break (entry, result);
            }
        };

        let record = entry.round_record(number);
        self.resolved.push(entry);
        match result {
            Ok(round) => NextFaultRound::Play(round),
            Err(reason) => {
                let missed = Some(reason.to_string());
                NextFaultRound::Missed(Box::new(FaultRoundRecord { missed, ..record }))
            }
        }
    }
}

/// Describes the first fault in the file that cannot apply to this cluster.
#[must_use]
pub fn find_incompatibility(
    file: &ScenarioFile,
    nodes: &[String],
    vms: &[WatchedVmRecord],
    inventory: &ClusterInventory,
) -> Option<String> {
    let mut randomizer = FaultRandomizer::new(0, nodes, vms);
    for (number, entry) in (1..).zip(&file.faults) {
        if let Err(reason) = round(number, &randomizer.complete(entry), inventory) {
            return Some(format!("fault {number} of the scenario: {reason}"));
        }
    }
    None
}

fn round(
    number: u32,
    entry: &ScenarioFaultEntry,
    inventory: &ClusterInventory,
) -> Result<PlannedFaultRound, FaultTargetError> {
    let fault = targeting::fault(number, entry, inventory)?;
    // The operator uses a node whose daemon the fault does not affect.
    let spared = inventory.nodes().iter().position(|node| !fault.touches(&node.name));
    let via = spared.and_then(|index| u8::try_from(index).ok()).unwrap_or_default();
    let command = match &entry.command {
        Some(command) => Some((targeting::job(command, inventory, via)?, command.clone())),
        None => None,
    };
    let after = entry.after.unwrap_or_default();
    Ok(PlannedFaultRound { number, fault, text: entry.text(), after, jobs: Vec::new(), command })
}

/// Kills a host that a VM needs, as its own or for a replica.
fn kill_round(number: u32, random: &mut StdRng, inventory: &ClusterInventory) -> PlannedFaultRound {
    let owners = inventory.vms.iter().filter_map(|vm| vm.node.as_ref());
    let attached = inventory.volumes.iter().filter(|volume| volume.vm.is_some());
    let holders = attached.flat_map(|volume| &volume.replicas).map(|replica| &replica.node);
    let victim = owners.chain(holders).choose(random);
    let node = (1..=NODES_MAX).find(|number| Some(&node(*number)) == victim).unwrap_or(1);

    let fault = Fault::Kill { node, duration: Duration::from_secs(5) };
    PlannedFaultRound { number, text: fault.text(), fault, after: Duration::ZERO, jobs: Vec::new(), command: None }
}

impl FaultSchedule {
    /// The next step. The cluster must be healthy.
    pub fn next(&mut self, inventory: &ClusterInventory) -> NextFaultRound {
        match self {
            Self::Random(generator) => match generator.next() {
                Some(round) => NextFaultRound::Play(targeting::retarget(round, inventory)),
                None => NextFaultRound::Finished,
            },
            Self::Careless { random, rounds } => {
                *rounds += 1;
                NextFaultRound::Play(kill_round(*rounds, random, inventory))
            }
            Self::FaultScript(script) => script.next(|number, entry| round(number, entry, inventory)),
        }
    }

    /// The scenario file, if it is one.
    #[must_use]
    pub fn script(&self) -> Option<&ScenarioPlayback> {
        match self {
            Self::Random(_) | Self::Careless { .. } => None,
            Self::FaultScript(script) => Some(script),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{healthy_cluster, watched_vms},
        lab::guest_definitions::{PROTECTED_GUESTS, guests},
    };

    fn script(text: &str) -> ScenarioPlayback {
        let vms = watched_vms(&["c-lockstep", "c-restart1"]);
        ScenarioPlayback::new(text.parse().unwrap(), 7, &["n1", "n2", "n3"].map(String::from), &vms)
    }

    fn next(script: &mut ScenarioPlayback) -> NextFaultRound {
        script.next(|number, entry| round(number, entry, &healthy_cluster()))
    }

    fn texts(script: &mut ScenarioPlayback, most: usize) -> Vec<String> {
        let mut texts = Vec::new();
        while texts.len() < most {
            match next(script) {
                NextFaultRound::Play(round) => texts.push(round.fault.text()),
                NextFaultRound::Missed(round) => texts.push(format!("missed: {}", round.missed.unwrap())),
                NextFaultRound::Finished => break,
            }
        }
        texts
    }

    #[test]
    fn replay_has_the_same_faults() {
        let mut first = script("[[fault]]\ndo = \"kill\"\non = \"leader\"\nfor = \"2s\"\n[[fault]]\ndo = \"cut\"\n");
        assert_eq!((first.remaining(), first.is_finished()), (2, false));
        let played = texts(&mut first, 9);
        assert_eq!((played.len(), played[0].as_str(), first.remaining()), (2, "kill n1 2s", 0));
        assert!(first.is_finished());
        assert_eq!(texts(&mut script(&first.resolved().to_string()), 9), played);
    }

    #[test]
    fn empty_scenario_uses_seeded_faults() {
        let mut first = script("");
        let played = texts(&mut first, 30);
        assert_eq!(played.len(), 30);
        assert_eq!(played, texts(&mut script(""), 30));
        assert_eq!(played, texts(&mut script(&first.resolved().to_string()), 30));
        assert!(!played.iter().any(|text| text.starts_with("missed")), "{played:?}");
    }

    #[test]
    fn operator_uses_an_unaffected_node() {
        let mut script = script("[[fault]]\ndo = \"kill\"\non = \"n1\"\nwhile = \"vm migrate c-restart1 --to n3\"\n");
        let NextFaultRound::Play(round) = next(&mut script) else { panic!("it has a victim") };
        assert_eq!(round.command.map(|(job, _)| job.via(3)), Some(1));
    }

    #[test]
    fn incompatible_scenario_is_rejected_early() {
        let lab = ClusterInventory::expected(3, guests(PROTECTED_GUESTS));
        let check = |text: &str| find_incompatibility(&text.parse().unwrap(), &[], &[], &lab);
        assert_eq!(check("[[fault]]\ndo = \"pause\"\non = \"second:c-lockstep\"\n"), None);
        for (rest, reason) in [
            ("on = \"n4\"", "no node n4"),
            ("on = \"owner:web\"", "no such VM"),
            ("on = \"n1\"\nwhile = \"vm delete web\"", "not a supported operator command"),
        ] {
            let found = check(&format!("[[fault]]\ndo = \"kill\"\n[[fault]]\ndo = \"kill\"\n{rest}\n"));
            assert!(found.is_some_and(|found| found.contains(reason) && found.starts_with("fault 2 of")), "{rest}");
        }
    }

    #[test]
    fn fault_without_target_is_reported() {
        assert!(texts(&mut script("[[fault]]\ndo = \"kill\"\non = \"n9\"\n"), 1)[0].contains("no node n9"));
    }
}
