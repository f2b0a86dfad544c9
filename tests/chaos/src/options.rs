//! The options of `pollux chaos run`, and the plan that they make.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;

use crate::{
    aim::kind_of,
    course::{Course, Script, misfit},
    evidence::free,
    exercise,
    facts::Facts,
    file::{FileError, ScenarioFile},
    guests::guests,
    job::Kind,
    run::{Plan, cast},
    stage::Setting,
};

/// Nodes of a lab.
const NODES: u8 = 3;
/// Directory for the pools of a lab meanwhile. A temporary file system may be too small.
const POOLS_AT: &str = "/var/tmp";
/// Time for faults that the seed chooses.
const TIME: Duration = Duration::from_secs(300);

/// Options of a run.
#[derive(Clone, Debug, Default, Args)]
pub struct Options {
    /// Scenario with the faults [default: every kind but reset, as the seed has it].
    #[arg(value_name = "FILE")]
    pub scenario: Option<PathBuf>,
    /// Make a lab for the run: a cluster on this machine, with VMs of its own.
    #[arg(long, conflicts_with_all = ["via", "accept", "without", "dry_run"])]
    pub lab: bool,
    /// Stop at the first broken rule, instead of continuing with the remaining faults; needs --lab.
    #[arg(long, requires = "lab", conflicts_with_all = ["via", "accept", "without", "dry_run"])]
    pub fail_fast: bool,
    /// Nodes of the cluster, as `ssh` knows them, separated by commas. Without this option: the node on this machine, which is then spared.
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = host)]
    pub via: Vec<String>,
    /// Accept a problem by the name of each VM in it, or by a word in one without VMs; repeatable.
    #[arg(long, value_name = "WORD")]
    pub accept: Vec<String>,
    /// A VM whose nodes are spared; repeatable.
    #[arg(long, value_name = "VM")]
    pub without: Vec<String>,
    /// Change nothing: show the fate of each VM under each fault, and the reasons against it.
    #[arg(long)]
    pub dry_run: bool,
    /// Begin no fault after this time [default: 5m, or the end of the scenario].
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub time: Option<Duration>,
    /// Seed for the choices that the scenario leaves open [default: the scenario's, or a new one].
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Write the results as JUnit to this file.
    #[arg(long, value_name = "FILE")]
    pub junit: Option<PathBuf>,
    /// Directory for the report and the record [default: chaos-SEED].
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// The reason why a run does not begin.
#[derive(Debug, thiserror::Error)]
pub enum NotBegun {
    /// There is no such file.
    #[error("cannot read {path}")]
    Unread {
        /// Its path.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Its text is no scenario.
    #[error("{path}, line {}: {}", .error.line, .error.what)]
    NoScenario {
        /// Its path.
        path: PathBuf,
        /// The error in it.
        error: FileError,
    },
    /// The scenario is for another cluster.
    #[error("{0}")]
    Misfit(String),
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("write the names of hosts: n1,n2,n3")]
struct InvalidHost;

/// The name of a host, and not another option of `ssh`.
fn host(text: &str) -> Result<String, InvalidHost> {
    let is_host = !text.is_empty() && !text.starts_with('-') && text.chars().all(|letter| letter.is_ascii_graphic());
    is_host.then(|| text.to_owned()).ok_or(InvalidHost)
}

impl Options {
    /// The plan and the course of a run in a lab whose nodes run `program`. The small test guest is in the directory `guest`.
    ///
    /// # Errors
    /// The scenario cannot be read, or not be played in a lab.
    pub fn in_lab(&self, program: PathBuf, guest: PathBuf) -> Result<(Plan, Course), NotBegun> {
        let file = self.scenario.as_deref().map_or_else(|| Ok(ScenarioFile::default()), read)?;
        let mut commands = file.faults.iter().filter_map(|entry| entry.meanwhile.as_deref());
        let snapshots = commands.any(|command| kind_of(command) == Ok(Kind::Snapshot));
        let setting = Setting {
            program,
            guest,
            nodes: NODES,
            at: POOLS_AT.into(),
            busy: false,
            vms: crate::guests::PROTECTED,
            snapshots,
            hardware: Vec::new(),
        };
        let (nodes, vms) = cast(&setting);
        if !file.watches.is_empty() {
            return Err(NotBegun::Misfit("a lab watches its own VMs; leave `[[watch]]` out".to_owned()));
        }
        if !file.canaries.is_empty() {
            return Err(NotBegun::Misfit("a lab has VMs of its own; leave `[[canary]]` out".to_owned()));
        }
        if let Some(why) = misfit(&file, &nodes, &vms, &Facts::expected(NODES, guests(setting.vms))) {
            return Err(NotBegun::Misfit(why));
        }
        let seed = self.seed_for(&file);
        let plan = Plan {
            setting,
            time: self.time_for(&file),
            seed,
            limits: file.within,
            out: self.out_for(seed),
            stop: self.fail_fast,
            verbose: false,
        };
        Ok((plan, Course::Script(Box::new(Script::new(file, seed, &nodes, &vms).in_lab()))))
    }

    /// The scenario of a run on real hosts, with its seed; and everything else that a user decides. `program` is `pollux`, `socket` the path of a
    /// daemon's socket, and `guest` the directory of the small test guest on each host.
    ///
    /// # Errors
    /// The scenario is missing, or cannot be read.
    pub fn on_hosts(
        &self,
        program: PathBuf,
        socket: PathBuf,
        guest: PathBuf,
    ) -> Result<(exercise::Setting, ScenarioFile, u64), NotBegun> {
        let Some(path) = &self.scenario else {
            let why = "on real hosts a scenario has to name the VMs to watch; or add --lab, and the run makes a lab for itself";
            return Err(NotBegun::Misfit(why.to_owned()));
        };
        let file = read(path)?;
        let seed = self.seed_for(&file);
        let Self { via, accept, without, .. } = self.clone();
        Ok((exercise::Setting { via, socket, program, accept, without, guest }, file, seed))
    }

    fn seed_for(&self, file: &ScenarioFile) -> u64 {
        self.seed.or(file.seed).unwrap_or_else(|| u64::from(rand::random::<u16>()))
    }

    /// Time after which no fault begins any more; `None`: the scenario has an end.
    #[must_use]
    pub fn time_for(&self, file: &ScenarioFile) -> Option<Duration> {
        self.time.or_else(|| file.faults.is_empty().then_some(TIME))
    }

    /// Directory for the files of the run.
    #[must_use]
    pub fn out_for(&self, seed: u64) -> PathBuf {
        self.out.clone().unwrap_or_else(|| free(Path::new(&format!("chaos-{seed}"))))
    }
}

fn read(path: &Path) -> Result<ScenarioFile, NotBegun> {
    let text = fs::read_to_string(path).map_err(|source| NotBegun::Unread { path: path.to_owned(), source })?;
    text.parse::<ScenarioFile>().map_err(|error| NotBegun::NoScenario { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(text: &str, options: Options) -> Result<Plan, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("failover.toml");
        fs::write(&path, text).unwrap();
        let options = Options { scenario: Some(path), ..options };
        options.in_lab("pollux".into(), "guest".into()).map(|(plan, _)| plan).map_err(|error| error.to_string())
    }

    #[test]
    fn options_outweigh_the_file_and_that_the_defaults() {
        let kill = "seed = 7\nwithin = { lockstep = \"3s\" }\n[[fault]]\ndo = \"kill\"\n";
        let plan = planned(kill, Options::default()).unwrap();
        assert_eq!((plan.seed, plan.time, plan.limits.lockstep_ms), (7, None, 3_000));
        let (seed, time) = (Some(8), Some(Duration::from_secs(60)));
        let plan = planned(kill, Options { seed, time, ..Options::default() }).unwrap();
        assert_eq!((plan.seed, plan.time, plan.out), (8, time, "chaos-8".into()));
        assert_eq!(planned("", Options::default()).unwrap().time, Some(TIME));
    }

    #[test]
    fn pools_can_take_snapshots_if_the_scenario_has_one() {
        let snapshots = |command: &str| {
            let text = format!("[[fault]]\ndo = 'kill'\nwhile = '{command}'");
            planned(&text, Options::default()).unwrap().setting.snapshots
        };
        assert!(snapshots("snapshot create c-restart1 before"));
        assert!(!snapshots("volume attach extra --vm c-restart1"));
    }

    #[test]
    fn a_host_is_no_option_of_ssh() {
        assert_eq!(host("ada@n1.example"), Ok("ada@n1.example".to_owned()));
        assert!(["", "-oProxyCommand=x", "n1 n2"].iter().all(|text| host(text).is_err()));
    }

    #[test]
    fn real_hosts_need_a_scenario() {
        let options = |scenario| Options { scenario, via: vec!["n1".to_owned()], ..Options::default() };
        let begun = |options: Options| options.on_hosts("pollux".into(), "api.sock".into(), "guest".into());
        assert!(begun(options(None)).is_err_and(|error| error.to_string().contains("VMs to watch")));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("monthly.toml");
        fs::write(&path, "seed = 7").unwrap();
        let (setting, _, seed) = begun(options(Some(path))).unwrap();
        assert_eq!((setting.via.as_slice(), seed), (["n1".to_owned()].as_slice(), 7));
    }

    #[test]
    fn what_no_lab_can_play_is_refused_before_there_is_one() {
        let error = |text| planned(text, Options::default()).unwrap_err();
        assert!(error("sed = 7").ends_with("failover.toml, line 1: there is no `sed` in a scenario"));
        assert!(error("[[watch]]\nvm = \"web\"\nping = \"192.0.2.20\"").contains("leave `[[watch]]` out"));
        let canary = "[[canary]]\nprotect = \"lockstep\"\nbridge = \"br0\"\naddress = \"192.0.2.30/24\"";
        assert!(error(canary).contains("leave `[[canary]]` out"));
        assert!(error("[[fault]]\ndo = \"kill\"\non = \"owner:web\"").contains("it has c-lockstep, c-restart1"));
    }
}
