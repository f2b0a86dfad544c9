//! Tests that "healthy" is true. A careless operator changes the lab, and then follows the advice of `cluster status`
//! until that finds nothing. Only then is a host killed, and every protected VM must work while it is down.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rand::RngExt;

use crate::{
    cluster_status::{
        cli_json::{Problem, ProblemCode},
        inventory::{ClusterInventory, split_args},
    },
    inject::{cli_outcome::CliRunOutcome, operator_jobs::run_command},
    lab::lab_setup::{RECOVERY_TIMEOUT, RunningLabTestbed},
    scenario::careless::{self, CarelessStep},
};

/// Steps between two faults.
const STEPS_MAX: u32 = 6;
/// A problem that stays for this long in an idle cluster will not go by itself.
const LASTING_AFTER: Duration = Duration::from_secs(8);
/// The same for a problem whose advice is no command. The first copy of a lockstep VM takes most of it.
const HOPELESS_AFTER: Duration = Duration::from_secs(30);
/// Time for a remedy to take effect, and for a status without problems to become true of each VM.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Takes some careless steps. Returns the cluster once it is healthy again; `None` if the run is interrupted.
///
/// # Errors
/// A command broke its contract, a remedy did not help, or the status was not true.
pub fn misbehave(testbed: &RunningLabTestbed, random: &mut impl RngExt) -> Result<Option<ClusterInventory>> {
    for _ in 0..random.random_range(1..=STEPS_MAX) {
        if testbed.interrupt.is_set() {
            return Ok(None);
        }
        let via = random.random_range(0..testbed.nodes.hosts().len());
        match careless::draw(random, &testbed.nodes.inventory()?) {
            Some(CarelessStep::Command(words)) => drop(run_command(testbed, via, &words)?),
            Some(CarelessStep::SideBridge { node, exists }) => testbed.set_side_bridge(&node, exists)?,
            None => {}
        }
    }
    follow_advice(testbed)
}

/// Runs each command that the status gives as a remedy. If it gives none, the operator undoes their changes.
///
/// # Errors
/// As for [`misbehave`].
pub fn follow_advice(testbed: &RunningLabTestbed) -> Result<Option<ClusterInventory>> {
    let started = Instant::now();
    let mut last_finding = String::new();
    let mut since = started;
    while !testbed.interrupt.is_set() {
        ensure!(started.elapsed() < RECOVERY_TIMEOUT, "the cluster is still unhealthy: {last_finding}");
        testbed.interrupt.sleep(POLL_INTERVAL);
        let Ok(inventory) = testbed.nodes.inventory() else { continue };
        let Some(finding) = inventory.first_problem() else { return Ok(Some(inventory)) };
        if finding != last_finding || inventory.operations.iter().any(|operation| operation.result.is_none()) {
            last_finding = finding;
            since = Instant::now();
            continue;
        }

        let with_remedy = problems(&inventory).find_map(|problem| Some((problem, careless::remedy_in(&problem.todo)?)));
        match with_remedy {
            Some((problem, remedy)) if since.elapsed() > LASTING_AFTER => run_remedy(testbed, problem, &remedy)?,
            None if inventory.node_problem().is_none() && since.elapsed() > EFFECT_TIMEOUT => {
                bail!("the status says healthy, but {last_finding}");
            }
            None if inventory.node_problem().is_some() && since.elapsed() > HOPELESS_AFTER => {
                undo(testbed, &inventory)?
            }
            Some(_) | None => continue,
        }
        since = Instant::now();
    }
    Ok(None)
}

/// The findings about the protected VMs while a host is down. Each must boot if it has to, and use its disk.
#[must_use]
pub fn check_survivors(testbed: &RunningLabTestbed) -> Vec<String> {
    let findings = testbed.guests.iter().zip(&testbed.monitors).flat_map(|(guest, monitor)| {
        let found = monitor.check_integrity(0, &testbed.interrupt);
        found.into_iter().map(|what| format!("the cluster was healthy, but {} does not survive: {what}", guest.name))
    });
    findings.collect()
}

fn problems(inventory: &ClusterInventory) -> impl Iterator<Item = &Problem> {
    let all = inventory.clusters.first().into_iter().flat_map(|cluster| &cluster.problems);
    all.filter(|problem| problem.code != ProblemCode::PoolSpaceLow)
}

fn run_remedy(testbed: &RunningLabTestbed, problem: &Problem, remedy: &[String]) -> Result<()> {
    testbed.journal.note(&format!("the status reports: {}; to do: {}", problem.what, problem.todo));
    let result = run_command(testbed, 0, remedy)?;
    let is_accepted = result.outcome == CliRunOutcome::Done || testbed.interrupt.is_set();
    ensure!(is_accepted, "the remedy for \"{}\" failed: {}", problem.what, result.description);

    let started = Instant::now();
    let is_gone = |inventory: ClusterInventory| problems(&inventory).all(|now| now.what != problem.what);
    while !testbed.interrupt.is_set() && !testbed.nodes.inventory().is_ok_and(is_gone) {
        ensure!(started.elapsed() < EFFECT_TIMEOUT, "`pollux {}` did not help: {}", remedy.join(" "), problem.what);
        testbed.interrupt.sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Takes one step back towards the lab as it began, for each VM and each host.
fn undo(testbed: &RunningLabTestbed, inventory: &ClusterInventory) -> Result<()> {
    for problem in problems(inventory) {
        testbed.journal.note(&format!("no command is given for: {}; to do: {}", problem.what, problem.todo));
    }
    for node in inventory.nodes() {
        testbed.set_side_bridge(&node.name, true)?;
    }
    let anywhere = testbed.guests.iter().map(|guest| split_args(&format!("vm place {}", guest.name)));
    for mut command in anywhere.chain(inventory.cleanup_commands()) {
        command.push("--allow-unprotected".to_owned());
        run_command(testbed, 0, &command)?;
    }
    Ok(())
}
