//! The course of a run: the next round, by a scenario file or by a seed alone. Pure.

use rand::rngs::StdRng;

use crate::{
    aim,
    facts::Facts,
    file::{Chance, Entry, ScenarioFile},
    record::{self, Vm},
    scenario::{Round, Scenario},
    victims::AimError,
};

/// Throws of the dice for one fault, until there is such a victim.
const THROWS: usize = 50;

/// The course of a run.
#[derive(Debug)]
pub enum Course {
    /// Faults while an operator works, without an end.
    Busy(Box<Scenario<StdRng>>),
    /// A scenario file.
    Script(Box<Script>),
}

/// The next step of a run, whose rounds are of type `T`.
#[derive(Debug)]
pub enum Next<T = Round> {
    /// A round to play.
    Play(T),
    /// A fault without a victim at this moment, for the record.
    Missed(Box<record::Round>),
    /// Nothing is left.
    Over,
}

/// A scenario file that is being played.
#[derive(Clone, Debug)]
pub struct Script {
    file: ScenarioFile,
    chance: Chance,
    /// Faults so far, with every choice made.
    decided: Vec<Entry>,
    /// Options of `pollux chaos run` that repeat it, besides the file.
    options: String,
}

impl Script {
    /// A file in a cluster of these nodes and VMs. What it leaves open is chosen by this seed.
    #[must_use]
    pub fn new(file: ScenarioFile, seed: u64, nodes: &[String], vms: &[Vm]) -> Self {
        let chance = Chance::new(seed, nodes, vms);
        let file = ScenarioFile { seed: Some(seed), ..file };
        Self { file, chance, decided: Vec::new(), options: "--lab".to_owned() }
    }

    /// The same, in a lab: the seed chooses among all kinds of faults.
    #[must_use]
    pub fn in_lab(self) -> Self {
        Self { chance: self.chance.of_every_kind(), ..self }
    }

    /// The same, on real hosts: a run with these options repeats it.
    #[must_use]
    pub fn repeated_by(self, options: String) -> Self {
        Self { options, ..self }
    }

    /// Options of `pollux chaos run` that repeat it, besides the file.
    #[must_use]
    pub fn options(&self) -> &str {
        &self.options
    }

    /// The scenario with every choice made: what was played so far.
    #[must_use]
    pub fn decided(&self) -> ScenarioFile {
        ScenarioFile { faults: self.decided.clone(), ..self.file.clone() }
    }

    /// Number of faults that the file has and that were not played.
    #[must_use]
    pub fn left(&self) -> usize {
        self.file.faults.len().saturating_sub(self.decided.len())
    }

    /// True once the file's last fault was played. A file without faults never finishes: its seed supplies them.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        !self.file.faults.is_empty() && self.left() == 0
    }

    /// The next fault, as `aim` makes it of its number and its entry. The dice are thrown again for a victim that there is not.
    pub fn next<T>(&mut self, aim: impl Fn(u32, &Entry) -> Result<T, AimError>) -> Next<T> {
        if self.is_finished() {
            return Next::Over;
        }
        let written = self.file.faults.get(self.decided.len()).cloned();
        let number = u32::try_from(self.decided.len() + 1).unwrap_or(u32::MAX);
        let mut throws = 0;
        let (entry, aimed) = loop {
            let entry = match &written {
                Some(entry) => self.chance.decide(entry),
                None => self.chance.fault(),
            };
            let aimed = aim(number, &entry);
            throws += 1;
            let is_open = written.as_ref().is_none_or(|entry| entry.on.is_none());
            if aimed.is_ok() || !is_open || throws == THROWS {
                break (entry, aimed);
            }
        };
        let (fault, kind) = (entry.text(), entry.fault.name().to_owned());
        self.decided.push(entry);
        match aimed {
            Ok(round) => Next::Play(round),
            Err(why) => {
                let missed = Some(why.to_string());
                Next::Missed(Box::new(record::Round { number, fault, kind, missed, ..Default::default() }))
            }
        }
    }
}

/// The first fault of a file that no cluster with these parts can have, with the reason.
#[must_use]
pub fn misfit(file: &ScenarioFile, nodes: &[String], vms: &[Vm], facts: &Facts) -> Option<String> {
    let mut chance = Chance::new(0, nodes, vms);
    let mut faults = (1..).zip(&file.faults);
    faults.find_map(|(number, entry)| {
        let why = round(number, &chance.decide(entry), facts).err()?;
        Some(format!("fault {number} of the scenario: {why}"))
    })
}

fn round(number: u32, entry: &Entry, facts: &Facts) -> Result<Round, AimError> {
    let fault = aim::fault(number, entry, facts)?;
    // An operator sits where the fault leaves a daemon that answers.
    let is_spared = |number: &u8| facts.nodes().get(usize::from(*number)).is_some_and(|it| !fault.touches(&it.name));
    let via = (0..=u8::MAX).take(facts.nodes().len()).find(is_spared).unwrap_or_default();
    let command = match &entry.meanwhile {
        Some(command) => Some((aim::job(command, facts, via)?, command.clone())),
        None => None,
    };
    let after = entry.after.unwrap_or_default();
    Ok(Round { number, fault, text: entry.text(), after, jobs: Vec::new(), command })
}

impl Course {
    /// The next step, in a cluster that is well.
    pub fn next(&mut self, facts: &Facts) -> Next {
        match self {
            Self::Busy(scenario) => scenario.next().map_or(Next::Over, |round| Next::Play(aim::seek(round, facts))),
            Self::Script(script) => script.next(|number, entry| round(number, entry, facts)),
        }
    }

    /// The scenario file, if it is one.
    #[must_use]
    pub fn script(&self) -> Option<&Script> {
        match self {
            Self::Busy(_) => None,
            Self::Script(script) => Some(script),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        example::well,
        guests::{PROTECTED, Protection, guests},
    };

    fn script(text: &str) -> Script {
        let vm = |name: &str, protection| Vm { name: name.into(), protection };
        let vms = [vm("c-lockstep", Protection::Lockstep), vm("c-restart1", Protection::Restart)];
        Script::new(text.parse().unwrap(), 7, &["n1", "n2", "n3"].map(String::from), &vms)
    }

    fn next(script: &mut Script) -> Next {
        script.next(|number, entry| round(number, entry, &well()))
    }

    fn texts(script: &mut Script, most: usize) -> Vec<String> {
        let mut texts = Vec::new();
        while texts.len() < most {
            match next(script) {
                Next::Play(round) => texts.push(round.fault.text()),
                Next::Missed(round) => texts.push(format!("missed: {}", round.missed.unwrap())),
                Next::Over => break,
            }
        }
        texts
    }

    #[test]
    fn a_file_is_played_once_and_its_replay_has_the_same_faults() {
        let mut first = script("[[fault]]\ndo = \"kill\"\non = \"leader\"\nfor = \"2s\"\n[[fault]]\ndo = \"cut\"\n");
        assert_eq!((first.left(), first.is_finished()), (2, false));
        let played = texts(&mut first, 9);
        assert_eq!((played.len(), played[0].as_str(), first.left()), (2, "kill n1 2s", 0));
        assert!(first.is_finished());
        assert_eq!(texts(&mut script(&first.decided().to_string()), 9), played);
    }

    #[test]
    fn without_faults_in_its_file_a_run_has_those_of_its_seed() {
        let mut first = script("");
        let played = texts(&mut first, 30);
        assert_eq!(played.len(), 30);
        assert_eq!(played, texts(&mut script(""), 30));
        assert_eq!(played, texts(&mut script(&first.decided().to_string()), 30));
        assert!(!played.iter().any(|text| text.starts_with("missed")), "{played:?}");
    }

    #[test]
    fn an_operator_sits_on_a_node_that_is_spared() {
        let mut script = script("[[fault]]\ndo = \"kill\"\non = \"n1\"\nwhile = \"vm migrate c-restart1 --to n3\"\n");
        let Next::Play(round) = next(&mut script) else { panic!("it has a victim") };
        assert_eq!(round.command.map(|(job, _)| job.via(3)), Some(1));
    }

    #[test]
    fn a_file_for_another_cluster_is_found_before_it_is_played() {
        let misfit =
            |text: &str| super::misfit(&text.parse().unwrap(), &[], &[], &Facts::expected(3, guests(PROTECTED)));
        assert_eq!(misfit("[[fault]]\ndo = \"pause\"\non = \"second:c-lockstep\"\n"), None);
        for (rest, why) in [
            ("on = \"n4\"", "no node n4"),
            ("on = \"owner:web\"", "no such VM"),
            ("on = \"n1\"\nwhile = \"vm delete web\"", "none of the commands"),
        ] {
            let found = misfit(&format!("[[fault]]\ndo = \"kill\"\n[[fault]]\ndo = \"kill\"\n{rest}\n"));
            assert!(found.is_some_and(|found| found.contains(why) && found.starts_with("fault 2 of")), "{rest}");
        }
    }

    #[test]
    fn a_fault_without_a_victim_is_told() {
        assert!(texts(&mut script("[[fault]]\ndo = \"kill\"\non = \"n9\"\n"), 1)[0].contains("no node n9"));
    }
}
