//! One round: start the operator's jobs, inject the fault, wait for recovery, try commands in the healthy cluster, and
//! record it all.

use std::{thread, time::Duration};

use pollux_state::whole_ms;

use crate::{
    cluster_status::{
        cli_json::Failovers,
        inventory::{ClusterInventory, EXTRA_VOLUME, split_args, to_args},
    },
    inject::{
        active_lab_fault::{ActiveLabFault, FaultOutcome, inject},
        cli_outcome::CliRunOutcome,
        operator_jobs::{self, ChaosOperatorCliError, ChaosOperatorJobResult},
        recovery_wait,
    },
    judge::{
        fault_impact_per_guest::GuestInFaultRound,
        operator_actions::{OperatorAction, OperatorImpact},
        record::{FaultRoundRecord, PostFaultRecoveryResult},
    },
    lab::lab_setup::RunningLabTestbed,
    observe::guest_monitor::GuestObservations,
    scenario::{
        generator::PlannedFaultRound,
        operator_job::{ChaosOperatorJobKind, ChaosScenarioOperatorJob},
    },
    scoped_threads::{join, parallel_map},
};

/// Tries to compare all of a volume's replicas: on a busy host a digest may be late.
const VERIFY_ATTEMPTS: usize = 3;
/// Pause between two of them.
const VERIFY_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A node refuses to compare more volumes at a time.
const VERIFY_CONCURRENCY: usize = 4;

/// The outcome of a round.
#[derive(Clone, Debug)]
pub struct FaultRoundResult {
    /// The round as the record has it.
    pub recorded: FaultRoundRecord,
    /// The outcomes of an operator's commands.
    pub outcomes: Vec<(ChaosOperatorJobKind, CliRunOutcome)>,
    /// The final cluster state, if it recovered.
    pub after: Option<ClusterInventory>,
}

/// Runs one round in a cluster known to be healthy. `began_ms` is the start of the run in Unix milliseconds. An
/// interrupt shortens the waits and checks.
pub fn play(
    testbed: &mut RunningLabTestbed,
    round: &PlannedFaultRound,
    before: &ClusterInventory,
    began_ms: u64,
) -> FaultRoundResult {
    let (injection, mut job_results) = run_jobs_and_fault(testbed, round, before);
    let mut recorded = initial_record(round, before, &injection);
    if let FaultOutcome::Stuck(reason) = &injection.outcome
        && !testbed.interrupt.is_set()
    {
        recorded.broken.push(format!("after `{}`: {reason}", round.text));
    }
    recorded.open.extend(scripted_command_failures(round, &job_results));

    let mut after = wait_for_recovery(testbed, round, &mut recorded);
    for job in testbed.healthy_jobs.after_round(round.number, testbed.guests) {
        let Some(inventory) = after.take() else { break };
        let (job_result, inventory) = run_in_healthy_cluster(testbed, job, &inventory, &mut recorded);
        job_results.push(job_result);
        after = inventory;
    }
    for job_result in &job_results {
        recorded.broken.extend(job_result.violations.iter().cloned());
        if let Some(size) = job_result.grown_to {
            testbed.sizes[job_result.job.guest] = size;
        }
    }

    // In an unhealthy cluster, guests and volumes may not respond, and its state is best preserved early.
    if let Some(inventory) = &after {
        recorded.broken.extend(check_guests(testbed));
        verify_volumes(testbed, inventory, &mut recorded);
    }

    let actions: Vec<OperatorAction> = job_results.iter().flat_map(|result| result.actions.iter().copied()).collect();
    // The guests have answered since, so their new owners have recorded the outages.
    let failovers = if after.is_some() { testbed.nodes.failovers() } else { Failovers::default() };
    for (guest, pre_fault) in injection.pre_fault.into_iter().enumerate() {
        let observed = take_observations(testbed, guest, &mut recorded);
        let since = after.as_ref().and_then(|inventory| inventory.vm(&testbed.guests[guest])).map(|vm| vm.since);
        let impact = OperatorImpact::from_actions(guest, &actions, injection.window);
        let case = GuestInFaultRound { pre_fault, impact, since, observed, failovers: failovers.clone() };
        recorded.effects.push(case.effect(&round.fault, guest, began_ms));
    }
    recorded.labels = testbed.users.check();

    let outcomes = actions.iter().map(|action| (action.kind, action.outcome)).collect();
    FaultRoundResult { recorded, outcomes, after }
}

/// A message if the scenario's own command did not succeed, since the round then has not tested what was asked for.
fn scripted_command_failures(round: &PlannedFaultRound, job_results: &[ChaosOperatorJobResult]) -> Vec<String> {
    let Some((job, command)) = &round.command else { return Vec::new() };
    let actions = job_results.iter().flat_map(|result| &result.actions);
    let failed = actions.filter(|action| action.kind == job.kind && action.outcome != CliRunOutcome::Done);
    failed.map(|action| format!("`pollux {command}` ended as {}", action.outcome.name())).collect()
}

/// Waits for the recovery and records it. Returns the cluster's state, unless the run is interrupted or the cluster
/// does not recover.
fn wait_for_recovery(
    testbed: &mut RunningLabTestbed,
    round: &PlannedFaultRound,
    recorded: &mut FaultRoundRecord,
) -> Option<ClusterInventory> {
    match recovery_wait::recover(testbed, &round.fault) {
        Ok(Some((inventory, took))) => {
            recorded.again = PostFaultRecoveryResult::After(whole_ms(took));
            Some(inventory)
        }
        Ok(None) => None,
        Err(reason) => {
            recorded.again = PostFaultRecoveryResult::Never(reason.to_string());
            None
        }
    }
}

/// Ends the round for one guest's monitor, and records what it could not observe.
fn take_observations(
    testbed: &mut RunningLabTestbed,
    guest: usize,
    recorded: &mut FaultRoundRecord,
) -> GuestObservations {
    let observed = match testbed.monitors[guest].mark(recorded.number, &testbed.fdb) {
        Ok(observed) => observed,
        Err(error) => {
            recorded.broken.push(format!("the clients' network is gone: {error}"));
            GuestObservations::default()
        }
    };
    if observed.sightings.is_empty() {
        let name = testbed.guests[guest].name;
        recorded.open.push(format!("it is unknown which nodes emitted the frames of {name}"));
    }
    observed
}

/// The record of a fault, before anything is known of its effects.
fn initial_record(
    round: &PlannedFaultRound,
    before: &ClusterInventory,
    injection: &ActiveLabFault,
) -> FaultRoundRecord {
    let victims = before.nodes().iter().map(|node| &node.name).filter(|name| round.fault.touches(name));
    let missed = match &injection.outcome {
        FaultOutcome::Missed(reason) => Some(reason.clone()),
        FaultOutcome::Completed | FaultOutcome::Stuck(_) => None,
    };
    FaultRoundRecord {
        number: round.number,
        fault: round.text.clone(),
        kind: round.fault.kind().to_owned(),
        victims: victims.cloned().collect(),
        leader: before.leader().map(str::to_owned),
        at_ms: whole_ms(injection.window.0),
        lasted_ms: if missed.is_some() { 0 } else { whole_ms(round.fault.duration()) },
        missed,
        ..FaultRoundRecord::default()
    }
}

/// The operator's jobs, each on a thread of its own, and the fault.
fn run_jobs_and_fault(
    testbed: &RunningLabTestbed,
    round: &PlannedFaultRound,
    before: &ClusterInventory,
) -> (ActiveLabFault, Vec<ChaosOperatorJobResult>) {
    let chosen = round.jobs.iter().map(|job| (*job, job.commands(before)));
    let scripted = round.command.iter().map(|(job, command)| (*job, vec![split_args(command)]));
    let jobs: Vec<_> = chosen.chain(scripted).collect();
    thread::scope(|scope| {
        let work = |(job, commands)| scope.spawn(move || operator_jobs::run_job(testbed, job, commands));
        let jobs: Vec<_> = jobs.into_iter().map(work).collect();
        testbed.interrupt.sleep(round.after);
        let injection = inject(testbed, &round.fault, before);
        (injection, jobs.into_iter().map(join).collect())
    })
}

/// Runs a job that must succeed, and waits until the cluster is healthy again. Returns its state then, unless the run
/// is interrupted or the cluster does not recover.
fn run_in_healthy_cluster(
    testbed: &RunningLabTestbed,
    job: ChaosScenarioOperatorJob,
    before: &ClusterInventory,
    recorded: &mut FaultRoundRecord,
) -> (ChaosOperatorJobResult, Option<ClusterInventory>) {
    // The cluster is healthy as soon as a restarted VM runs, while its guest may still be in the firmware.
    if job.kind.needs_booted_guest()
        && let Err(failure) = testbed.monitors[job.guest].wait_until_booted(&testbed.interrupt)
        && !testbed.interrupt.is_set()
    {
        recorded.broken.push(format!("{}: {failure}", testbed.guests[job.guest].name));
    }

    let result = operator_jobs::run_job(testbed, job, job.commands(before));
    if !testbed.interrupt.is_set() {
        recorded.broken.extend(result.failures.iter().map(|failure| failed_while_healthy(failure)));
    }

    let after = recovery_wait::wait_healthy(testbed).unwrap_or_else(|reason| {
        recorded.broken.push(format!("after the job `{}` in a healthy cluster: {reason}", job.kind.name()));
        None
    });
    (result, after)
}

fn failed_while_healthy(command: &str) -> String {
    format!("a command failed in a healthy cluster: {command}")
}

/// Has each guest verify its disk and memory.
fn check_guests(testbed: &RunningLabTestbed) -> Vec<String> {
    let guests = testbed.guests.iter().zip(&testbed.monitors).zip(testbed.sizes);
    let errors = parallel_map(guests, |((guest, monitor), size)| {
        let found = monitor.check_integrity(size, &testbed.interrupt);
        // After an interrupt it need not have had the time to answer.
        if testbed.interrupt.is_set() {
            return Vec::new();
        }
        found.iter().map(|what| format!("{}: {what}", guest.name)).collect()
    });
    errors.concat()
}

/// Checks that all replicas of each volume are identical.
fn verify_volumes(testbed: &RunningLabTestbed, inventory: &ClusterInventory, recorded: &mut FaultRoundRecord) {
    let is_ours =
        |name: &&str| *name == EXTRA_VOLUME || testbed.guests.iter().any(|guest| name.starts_with(guest.name));
    let mirrored = inventory.volumes.iter().filter(|volume| volume.replicas.len() > 1);
    let volumes: Vec<&str> = mirrored.map(|volume| volume.name.as_str()).filter(is_ours).collect();
    for batch in volumes.chunks(VERIFY_CONCURRENCY) {
        for verified in parallel_map(batch.iter().copied(), |volume| verify(testbed, volume)) {
            match verified {
                Ok(None) => {}
                Ok(Some(failure)) => recorded.broken.push(failed_while_healthy(&failure)),
                Err(reason) => recorded.broken.push(reason.to_string()),
            }
        }
    }
}

/// Compares the replicas of a volume. Returns the last failure if no attempt succeeded.
///
/// # Errors
/// They differ, or the command violated the CLI contract.
fn verify(testbed: &RunningLabTestbed, volume: &str) -> Result<Option<String>, ChaosOperatorCliError> {
    let mut failures = 0;
    while !testbed.interrupt.is_set() {
        let result = operator_jobs::run_command(testbed, 0, &to_args(&["volume", "verify", volume]))?;
        if result.outcome == CliRunOutcome::Done || testbed.interrupt.is_set() {
            break;
        }
        failures += 1;
        if failures == VERIFY_ATTEMPTS {
            return Ok(Some(result.description));
        }
        testbed.interrupt.sleep(VERIFY_RETRY_DELAY);
    }
    Ok(None)
}
