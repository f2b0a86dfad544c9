//! The options of `pollux chaos run`, and the plan derived from them.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;

use crate::{
    cluster_status::inventory::ClusterInventory,
    judge::record::OutageLimits,
    lab::{guest_definitions::guests, lab_setup::TestbedConfig, pool_directories, site::SITE_NODES},
    lab_run::{LabChaosRunPlan, nodes_and_vms},
    live_run,
    output::evidence::unused_dir,
    scenario::{
        operator_job::ChaosOperatorJobKind,
        scenario_file::{ScenarioFile, ScenarioParseError},
        schedule::{FaultSchedule, ScenarioPlayback, find_incompatibility},
        site_fault::SiteFault,
        targeting::kind_of,
    },
};

/// Nodes of a lab.
const NODES: u8 = 3;
/// Directory for a lab's pools. A tmpfs may be too small.
const POOLS_DIR: &str = "/var/tmp";
/// Default duration of a run with random faults.
const DEFAULT_DURATION: Duration = Duration::from_secs(300);

/// Options of a run.
#[derive(Clone, Debug, Default, Args)]
pub struct ChaosRunOptions {
    /// Scenario file with the faults [default: random faults of every kind except reset].
    #[arg(value_name = "FILE")]
    pub scenario: Option<PathBuf>,
    /// Create a lab for the run: a cluster on this machine, with its own VMs.
    #[arg(long, conflicts_with_all = ["via", "accept", "without", "dry_run"])]
    pub lab: bool,
    /// Stop at the first broken rule, instead of continuing with the remaining faults; needs --lab.
    #[arg(long, requires = "lab", conflicts_with_all = ["via", "accept", "without", "dry_run"])]
    pub fail_fast: bool,
    /// Give the lab six nodes in three racks, with two links, and add failures of uplinks, links, pools, racks and
    /// hosts to the random faults; needs --lab.
    #[arg(long, requires = "lab")]
    pub self_healing: bool,
    /// Test that "healthy" is true: a careless operator changes a lab of four nodes, and follows the advice of the
    /// status until it is healthy; then a host is killed. Needs --lab.
    #[arg(long, requires = "lab", conflicts_with_all = ["scenario", "self_healing"])]
    pub careless: bool,
    /// Comma-separated `ssh` hosts of the cluster's nodes. Without this option: the local node, which is then excluded
    /// from faults.
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = host)]
    pub via: Vec<String>,
    /// Accept a problem by naming each VM in it, or by a keyword if it involves no VM; repeatable.
    #[arg(long, value_name = "WORD")]
    pub accept: Vec<String>,
    /// Exclude this VM's nodes from faults; repeatable.
    #[arg(long, value_name = "VM")]
    pub without: Vec<String>,
    /// Change nothing: show the expected effect of each fault on each VM, and what blocks the fault.
    #[arg(long)]
    pub dry_run: bool,
    /// Start no new fault after this time [default: 5m, or the end of the scenario].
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

/// Why a run cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ChaosRunSetupError {
    /// The scenario file cannot be read.
    #[error("cannot read {path}")]
    Unreadable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is not a valid scenario.
    #[error("{path}, line {}: {}", .error.line, .error.what)]
    InvalidScenario {
        path: PathBuf,
        /// The error in it.
        error: ScenarioParseError,
    },
    /// The scenario is for another cluster.
    #[error("{0}")]
    Incompatible(String),
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("expected host names: n1,n2,n3")]
struct InvalidSshHost;

/// Validates a host name, rejecting anything that `ssh` would take as an option.
fn host(text: &str) -> Result<String, InvalidSshHost> {
    let is_host = !text.is_empty() && !text.starts_with('-') && text.chars().all(|letter| letter.is_ascii_graphic());
    if is_host { Ok(text.to_owned()) } else { Err(InvalidSshHost) }
}

impl ChaosRunOptions {
    /// The plan and schedule of a run in a lab whose nodes run `program`. `guest` is the directory of the small test
    /// guest.
    ///
    /// # Errors
    /// The scenario cannot be read, or cannot run in a lab.
    pub fn lab_plan(
        &self,
        program: PathBuf,
        guest: PathBuf,
    ) -> Result<(LabChaosRunPlan, FaultSchedule), ChaosRunSetupError> {
        let file = match &self.scenario {
            Some(path) => read(path)?,
            None => {
                let within =
                    if self.self_healing { OutageLimits::with_uplink_faults() } else { OutageLimits::default() };
                ScenarioFile { within, ..ScenarioFile::default() }
            }
        };
        let config = self.testbed_config(&file, program, guest);
        let (nodes, vms) = nodes_and_vms(&config);

        if !file.watches.is_empty() {
            return Err(ChaosRunSetupError::Incompatible("a lab watches its own VMs; remove `[[watch]]`".to_owned()));
        }
        if !file.canaries.is_empty() {
            return Err(ChaosRunSetupError::Incompatible("a lab has its own VMs; remove `[[canary]]`".to_owned()));
        }
        let expected = ClusterInventory::expected(config.nodes, guests(config.vms));
        if let Some(reason) = find_incompatibility(&file, &nodes, &vms, &expected) {
            return Err(ChaosRunSetupError::Incompatible(reason));
        }

        let seed = self.seed_for(&file);
        let time = self.time_for(&file);
        let out = self.out_for(seed);
        let plan =
            LabChaosRunPlan { config, time, seed, limits: file.within, out, stop: self.fail_fast, verbose: false };
        if self.careless {
            let random = Box::new(rand::SeedableRng::seed_from_u64(seed));
            return Ok((plan, FaultSchedule::Careless { random, rounds: 0 }));
        }
        let script = ScenarioPlayback::new(file, seed, &nodes, &vms);
        // Snapshots need the same file systems as pools that break.
        let script = if plan.config.self_healing { script.in_site_lab(plan.config.snapshots) } else { script.in_lab() };
        Ok((plan, FaultSchedule::FaultScript(Box::new(script))))
    }

    /// The lab that these options and this scenario need.
    fn testbed_config(&self, file: &ScenarioFile, program: PathBuf, guest: PathBuf) -> TestbedConfig {
        let mut commands = file.faults.iter().filter_map(|entry| entry.command.as_deref());
        let needs_snapshots = commands.any(|command| kind_of(command) == Ok(ChaosOperatorJobKind::Snapshot));
        // A random run checks all that this machine allows; a scenario gets what it asks for.
        let snapshots =
            needs_snapshots || (self.scenario.is_none() && !self.careless && pool_directories::can_mount_xfs());
        let self_healing = self.self_healing || file.faults.iter().any(|entry| entry.site.is_some());
        // Only pools with file systems of their own can break, and `snapshots` provides those.
        let breaks_pools = file.faults.iter().any(|entry| matches!(entry.site, Some(SiteFault::PoolBroken(_))));
        TestbedConfig {
            program,
            guest,
            nodes: if self_healing { SITE_NODES } else { NODES + u8::from(self.careless) },
            careless: self.careless,
            self_healing,
            backups: false,
            shared_storage: None,
            pools_dir: POOLS_DIR.into(),
            busy: false,
            vms: crate::lab::guest_definitions::PROTECTED_GUESTS,
            snapshots: snapshots || breaks_pools,
            hardware: Vec::new(),
        }
    }

    /// The configuration, scenario and seed of a run on real hosts. `program` is `pollux`, `socket` the path of a
    /// daemon's socket, and `guest` the directory of the small test guest on each host.
    ///
    /// # Errors
    /// The scenario is missing, or cannot be read.
    pub fn live_config(
        &self,
        program: PathBuf,
        socket: PathBuf,
        guest: PathBuf,
    ) -> Result<(live_run::RealHostChaosConfig, ScenarioFile, u64), ChaosRunSetupError> {
        let Some(path) = &self.scenario else {
            let reason =
                "real hosts need a scenario that names the VMs to watch; or add --lab to run in a temporary lab";
            return Err(ChaosRunSetupError::Incompatible(reason.to_owned()));
        };
        let file = read(path)?;
        let seed = self.seed_for(&file);
        let Self { via, accept, without, .. } = self.clone();
        Ok((live_run::RealHostChaosConfig { via, socket, program, accept, without, guest }, file, seed))
    }

    fn seed_for(&self, file: &ScenarioFile) -> u64 {
        self.seed.or(file.seed).unwrap_or_else(|| u64::from(rand::random::<u16>()))
    }

    /// Time after which no fault begins any more; `None`: the scenario has an end.
    #[must_use]
    pub fn time_for(&self, file: &ScenarioFile) -> Option<Duration> {
        self.time.or_else(|| file.faults.is_empty().then_some(DEFAULT_DURATION))
    }

    /// Directory for the files of the run.
    #[must_use]
    pub fn out_for(&self, seed: u64) -> PathBuf {
        self.out.clone().unwrap_or_else(|| unused_dir(Path::new(&format!("chaos-{seed}"))))
    }
}

fn read(path: &Path) -> Result<ScenarioFile, ChaosRunSetupError> {
    let text =
        fs::read_to_string(path).map_err(|source| ChaosRunSetupError::Unreadable { path: path.to_owned(), source })?;
    text.parse::<ScenarioFile>().map_err(|error| ChaosRunSetupError::InvalidScenario { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_for(text: &str, options: ChaosRunOptions) -> Result<LabChaosRunPlan, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("failover.toml");
        fs::write(&path, text).unwrap();
        let options = ChaosRunOptions { scenario: Some(path), ..options };
        options.lab_plan("pollux".into(), "guest".into()).map(|(plan, _)| plan).map_err(|error| error.to_string())
    }

    #[test]
    fn options_override_file_and_defaults() {
        let kill = "seed = 7\nwithin = { lockstep = \"3s\" }\n[[fault]]\ndo = \"kill\"\n";
        let plan = plan_for(kill, ChaosRunOptions::default()).unwrap();
        assert_eq!((plan.seed, plan.time, plan.limits.lockstep_ms), (7, None, 3_000));
        let seed = Some(8);
        let time = Some(Duration::from_secs(60));
        let plan = plan_for(kill, ChaosRunOptions { seed, time, ..ChaosRunOptions::default() }).unwrap();
        assert_eq!((plan.seed, plan.time, plan.out), (8, time, "chaos-8".into()));
        assert_eq!(plan_for("", ChaosRunOptions::default()).unwrap().time, Some(DEFAULT_DURATION));
    }

    #[test]
    fn pools_can_take_snapshots_if_the_scenario_has_one() {
        let snapshots = |command: &str| {
            let text = format!("[[fault]]\ndo = 'kill'\nwhile = '{command}'");
            plan_for(&text, ChaosRunOptions::default()).unwrap().config.snapshots
        };
        assert!(snapshots("snapshot create c-restart1 before"));
        assert!(!snapshots("volume attach extra --vm c-restart1"));
    }

    #[test]
    fn host_cannot_be_an_ssh_option() {
        assert_eq!(host("ada@n1.example"), Ok("ada@n1.example".to_owned()));
        assert!(["", "-oProxyCommand=x", "n1 n2"].iter().all(|text| host(text).is_err()));
    }

    #[test]
    fn real_hosts_need_a_scenario() {
        let options = |scenario| ChaosRunOptions { scenario, via: vec!["n1".to_owned()], ..ChaosRunOptions::default() };
        let begun = |options: ChaosRunOptions| options.live_config("pollux".into(), "api.sock".into(), "guest".into());
        assert!(begun(options(None)).is_err_and(|error| error.to_string().contains("VMs to watch")));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("monthly.toml");
        fs::write(&path, "seed = 7").unwrap();
        let (config, _, seed) = begun(options(Some(path))).unwrap();
        assert_eq!((config.via.as_slice(), seed), (["n1".to_owned()].as_slice(), 7));
    }

    #[test]
    fn unsupported_scenario_is_refused_before_lab_setup() {
        let error = |text| plan_for(text, ChaosRunOptions::default()).unwrap_err();
        assert!(error("sed = 7").ends_with("failover.toml, line 1: unknown key `sed` in a scenario"));
        assert!(error("[[watch]]\nvm = \"web\"\nping = \"192.0.2.20\"").contains("remove `[[watch]]`"));
        let canary = "[[canary]]\nprotect = \"lockstep\"\nbridge = \"br0\"\naddress = \"192.0.2.30/24\"";
        assert!(error(canary).contains("remove `[[canary]]`"));
        assert!(error("[[fault]]\ndo = \"kill\"\non = \"owner:web\"").contains("it has c-lockstep, c-restart1"));
    }
}
