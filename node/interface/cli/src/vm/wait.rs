//! Waits for a VM to reach a state. Level-triggered: each poll reads the current state, so a missed one is harmless.

use std::time::Duration;

use pollux_api::{
    Desired, NodeHealthView, NodeView, Protection, RaftLogHealthView, VmOwnershipPhaseView, VmRunStateView, VmView,
};
use pollux_http::client::ApiClient;
use tokio::time::Instant;

use crate::{
    exit::{CliError, CliExit},
    output::{format_duration, note},
    polling::{self, PollingError, PollingTimeLimit, record_view, unless_interrupted},
};

/// Result of one poll.
enum VmWaitPollResult {
    Done,
    Pending,
    Failed(CliError),
}

fn failed(message: String, hint: &str) -> VmWaitPollResult {
    VmWaitPollResult::Failed(CliError::new(CliExit::Failed, message).hint(hint))
}

fn timed_out(what: &str, limit: Duration) -> CliError {
    CliError::new(CliExit::TimedOut, format!("{what} after {}", format_duration(limit)))
}

/// Waits until no node has the right to run the VM.
pub(crate) async fn until_stopped(
    client: &ApiClient,
    vm: VmView,
    force: bool,
    limit: Duration,
) -> Result<VmView, CliError> {
    let name = vm.name.clone();
    let mut reported_trouble = None;
    let mut warned_unresponsive = false;
    let check = |vm: &VmView| {
        if vm.desired == Desired::Running {
            let why = format!("VM {} will not stop: another user has started it again", vm.name);
            return VmWaitPollResult::Failed(CliError::new(CliExit::Conflict, why));
        }
        if vm.phase == VmOwnershipPhaseView::Stopped {
            return VmWaitPollResult::Done;
        }

        // Report this immediately, not at the timeout.
        if !force && vm.trouble.is_some() && vm.trouble != reported_trouble {
            note(&stall_message(vm));
            reported_trouble.clone_from(&vm.trouble);
        }
        if vm.runtime == VmRunStateView::Unknown && !warned_unresponsive {
            warned_unresponsive = true;
            let node = vm.node.as_deref().unwrap_or("no node");
            note(&format!(
                "{node} does not respond: VM {0} stops when that node is back; if it is lost, see `pollux vm why {0}`",
                vm.name
            ));
        }
        VmWaitPollResult::Pending
    };

    match poll_vm(client, vm, limit, check).await? {
        Ok(stopped) => Ok(stopped),
        Err(last) => Err(stop_timeout_error(client, &name, &last, force, limit).await),
    }
}

/// The error for a VM that has not stopped within `limit`, with the likely cause and its remedy.
async fn stop_timeout_error(client: &ApiClient, name: &str, vm: &VmView, force: bool, limit: Duration) -> CliError {
    let node = vm.node.as_deref().unwrap_or("no node");
    let failure = timed_out(&format!("VM {name} still runs on {node}"), limit);
    if let Ok(owner) = client.node(node).await
        && let Some(why) = node_problem(&owner)
    {
        let no_force = if force { "" } else { ". --force would not help now, and would cut the guest's power later" };
        return failure.hint(format!(
            "{why}, see `pollux cluster status`. The VM stops as soon as that node works again{no_force}"
        ));
    }

    if vm.phase != VmOwnershipPhaseView::Running {
        failure.hint("it is migrating and will stop afterwards; see `pollux op list`")
    } else if force {
        failure.hint(format!("the request to stop stands; check that {node} is alive with `pollux node list`"))
    } else if vm.trouble.is_some() {
        timed_out(&format!("{},", stall_message(vm)), limit).hint(format!(
            "free disk space, or repair the cause: then it stops by itself; or `pollux vm stop {name} --force` cuts \
             its power, and unwritten data is lost"
        ))
    } else {
        let remedy = format!("`pollux vm stop {name} --force` cuts its power");
        failure.hint(format!("the guest does not react to its power button; {remedy}"))
    }
}

/// The reason why a node cannot start or stop its VMs, if it cannot.
fn node_problem(node: &NodeView) -> Option<String> {
    match (node.health, node.log) {
        (_, RaftLogHealthView::Failed) => Some(format!("{} cannot write its log and accepts no changes", node.name)),
        (NodeHealthView::Down | NodeHealthView::Suspect, _) => Some(format!("{} does not respond", node.name)),
        (NodeHealthView::Alive | NodeHealthView::Unknown, _) => None,
    }
}

/// The reason why a guest does not react to its power button.
fn stall_message(vm: &VmView) -> String {
    let node = vm.node.as_deref().unwrap_or("no node");
    let why = vm.trouble.as_deref().unwrap_or("it waits for its disk");
    format!("VM {} is paused on {node} ({why}) and cannot shut down before its writes are done", vm.name)
}

/// Waits until the VM has stopped and runs again.
pub(crate) async fn until_restarted(
    client: &ApiClient,
    vm: VmView,
    force: bool,
    limit: Duration,
) -> Result<VmView, CliError> {
    let name = vm.name.clone();
    let failed_before = vm.failed_starts;
    let check = |vm: &VmView| {
        // While `restarting` is set, a guest that runs is still the old one.
        if is_running(vm) && !vm.restarting {
            VmWaitPollResult::Done
        } else if has_failed_to_start(vm, failed_before) {
            start_failed(vm)
        } else {
            VmWaitPollResult::Pending
        }
    };
    poll_vm(client, vm, limit, check).await?.map_err(|vm| {
        let what = if vm.restarting { "has not stopped" } else { "is not running again" };
        let hint = if vm.restarting && !force {
            format!(
                "the guest does not react to its power button; the request stands, and `pollux vm restart {name} \
                 --force` cuts its power"
            )
        } else {
            format!("the request stands; see `pollux vm why {name}` for the cause")
        };
        timed_out(&format!("VM {name} {what}"), limit).hint(hint)
    })
}

/// True if the guest runs, even if a migration has begun to copy it.
fn is_running(vm: &VmView) -> bool {
    matches!(vm.phase, VmOwnershipPhaseView::Running | VmOwnershipPhaseView::Moving)
        && matches!(vm.runtime, VmRunStateView::Running | VmRunStateView::Sending)
}

/// True if the VM was stopped again, or if a start has failed since the count was `failed_before`.
fn has_failed_to_start(vm: &VmView, failed_before: u32) -> bool {
    vm.phase == VmOwnershipPhaseView::Stopped && (vm.desired == Desired::Stopped || vm.failed_starts > failed_before)
}

fn start_failed(vm: &VmView) -> VmWaitPollResult {
    let name = &vm.name;
    let why = vm.stop_cause.as_deref().unwrap_or("it was stopped again");
    failed(format!("VM {name} does not run: {why}"), &format!("`pollux vm log {name}` shows its console output"))
}

/// Waits until the guest runs.
pub(crate) async fn until_running(client: &ApiClient, vm: VmView, limit: Duration) -> Result<VmView, CliError> {
    let name = vm.name.clone();
    let failed_before = vm.failed_starts;
    let check = |vm: &VmView| {
        if is_running(vm) {
            VmWaitPollResult::Done
        } else if has_failed_to_start(vm, failed_before) {
            start_failed(vm)
        } else {
            VmWaitPollResult::Pending
        }
    };
    poll_vm(client, vm, limit, check).await?.map_err(|vm| {
        timed_out(&format!("VM {name} does not run on {}", vm.home), limit)
            .hint(format!("the request stands; see `pollux vm why {name}` for the cause"))
    })
}

/// Waits until the VM has the secondary or the lease that its protection needs.
pub(crate) async fn until_protected(client: &ApiClient, vm: VmView, limit: Duration) -> Result<VmView, CliError> {
    let name = vm.name.clone();
    let check = |vm: &VmView| {
        let has_secondary = vm.secondary.as_ref().is_some_and(|secondary| secondary.protects && !secondary.leaves);
        let has_lease = vm.protection == Protection::Restart && (!vm.at_risk || vm.fails_rehearsal);
        if has_secondary || has_lease {
            return VmWaitPollResult::Done;
        }
        if vm.protection == Protection::None {
            let why = format!("another user has ended the protection of VM {}", vm.name);
            return VmWaitPollResult::Failed(CliError::new(CliExit::Conflict, why));
        }
        VmWaitPollResult::Pending
    };
    poll_vm(client, vm, limit, check).await?.map_err(|_| {
        timed_out(&format!("VM {name} is not protected"), limit).hint(format!(
            "the cluster keeps trying; see `pollux vm show {name}` for the progress, and `pollux events` for failures"
        ))
    })
}

/// Waits until the VM runs on a different node than `before`. `killed`: its QEMU was killed there.
pub(crate) async fn until_taken_over(
    client: &ApiClient,
    vm: VmView,
    before: &VmView,
    killed: bool,
    limit: Duration,
) -> Result<VmView, CliError> {
    let name = vm.name.clone();
    let migrates = vm.operation.is_some() && !killed;
    poll_vm(client, vm, limit, |vm| takeover_status(before, killed, migrates, vm)).await?.map_err(|_| {
        timed_out(&format!("no other node runs VM {name}"), limit)
            .hint(format!("see `pollux vm show {name}` and `pollux events`"))
    })
}

/// `migrates`: primary and secondary swap roles through a migration.
fn takeover_status(before: &VmView, killed: bool, migrates: bool, vm: &VmView) -> VmWaitPollResult {
    let Some(node) = vm.node.as_deref() else { return VmWaitPollResult::Pending };
    if vm.runtime != VmRunStateView::Running {
        return VmWaitPollResult::Pending;
    }
    if Some(node) != before.node.as_deref() {
        return if vm.phase == VmOwnershipPhaseView::Arriving {
            VmWaitPollResult::Pending
        } else {
            VmWaitPollResult::Done
        };
    }

    // The same node regained ownership: after a stop, or because the secondary handed it back.
    let again = vm.since != before.since;
    let has_ended = vm.secondary.is_none() || (migrates && vm.operation.is_none());
    let what = match (again, has_ended) {
        (true, _) if killed => "was lost, and has rebooted on",
        (true, _) => "runs again on",
        // A killed guest is about to end.
        (false, true) if !killed => "still runs on",
        (false, _) => return VmWaitPollResult::Pending,
    };
    let why = format!("VM {} {what} {node}: its secondary did not take over", vm.name);
    failed(why, "see `pollux events` for the cause; the cluster looks for a new secondary")
}

/// Waits until the copy of the VM was compared with the guest.
pub(crate) async fn until_compared(client: &ApiClient, vm: VmView, limit: Duration) -> Result<VmView, CliError> {
    let name = vm.name.clone();
    let check = |vm: &VmView| match vm.secondary.as_ref().map(|secondary| secondary.comparison) {
        Some(Some(compared)) if compared.bytes == compared.of_bytes => VmWaitPollResult::Done,
        Some(Some(_)) => VmWaitPollResult::Pending,
        // Its node did not answer in time.
        Some(None) if vm.runtime == VmRunStateView::Unknown => VmWaitPollResult::Pending,
        Some(None) | None => failed(
            format!("the copy of VM {name} was lost before all of it was compared"),
            "the cluster makes a new copy; run this again after that",
        ),
    };
    poll_vm(client, vm, limit, check).await?.map_err(|_| {
        timed_out(&format!("the copy of VM {name} is not compared"), limit)
            .hint(format!("the comparison continues; see `pollux vm show {name} -o json` for its progress"))
    })
}

/// Polls until `check` is satisfied (`Ok`) or `limit` expires (`Err` with the last view).
async fn poll_vm(
    client: &ApiClient,
    first: VmView,
    limit: Duration,
    mut check: impl FnMut(&VmView) -> VmWaitPollResult,
) -> Result<Result<VmView, VmView>, CliError> {
    let name = first.name.clone();
    let mut seen = None;
    let poll = async |wait| {
        let tagged = client.vm_after(&name, seen.as_ref(), wait).await;
        tagged.map(|tagged| record_view(&mut seen, tagged))
    };
    let check = |vm: &VmView| match check(vm) {
        VmWaitPollResult::Done => Some(Ok(vm.clone())),
        VmWaitPollResult::Failed(failure) => Some(Err(failure)),
        VmWaitPollResult::Pending => None,
    };
    let waiting = async {
        match polling::poll_until(first, PollingTimeLimit::Until(Instant::now() + limit), poll, check).await {
            Ok(end) => end.map(Ok),
            Err(PollingError::TimedOut(last)) => Ok(Err(last)),
            Err(PollingError::Failed(_, error)) => Err(error.into()),
        }
    };
    let interrupted = || {
        CliError::new(CliExit::Interrupted, format!("no longer waiting for VM {name}; the request stands"))
            .hint(format!("`pollux vm show {name}` shows its state"))
    };
    Box::pin(unless_interrupted(waiting, interrupted)).await
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::api_views::node;

    use super::*;

    use crate::vm::view::tests::web;

    #[test]
    fn failed_takeover_distinguishes_reboot_from_resume() {
        let before = web();
        let outcome = |killed, vm: VmView| match takeover_status(&before, killed, false, &vm) {
            VmWaitPollResult::Done => "done".to_owned(),
            VmWaitPollResult::Pending => "wait".to_owned(),
            VmWaitPollResult::Failed(failure) => failure.message,
        };
        let booted = || VmView { since: before.since + 1, ..web() };
        assert!(outcome(true, booted()).contains("VM web was lost, and has rebooted on n1"));
        assert_eq!(outcome(true, web()), "wait", "its QEMU is about to end");
        assert!(outcome(false, web()).contains("VM web still runs on n1"));
        assert!(outcome(false, booted()).contains("VM web runs again on n1"), "its secondary may have handed it back");
        assert_eq!(outcome(true, VmView { node: Some("n2".into()), ..booted() }), "done");
    }

    #[test]
    fn reports_why_a_node_cannot_stop_vms() {
        assert_eq!(node_problem(&node()), None);
        for (node, why) in [
            (NodeView { log: RaftLogHealthView::Failed, ..node() }, "cannot write its log"),
            (NodeView { health: NodeHealthView::Down, ..node() }, "does not respond"),
        ] {
            assert!(node_problem(&node).is_some_and(|reported| reported.contains(why)), "{why}");
        }
    }
}
