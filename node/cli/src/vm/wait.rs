//! Waiting until a VM has reached a state. Level-triggered: each look reads the current state, so a missed one does no harm.

use std::time::Duration;

use pollux_api::{Desired, Health, LogState, NodeView, Phase, Protection, Runtime, VmView};
use pollux_http::client::Client;
use tokio::time::Instant;

use super::super::{
    exit::{Exit, Failure},
    looking::{self, Patience, Unseen, news, unless_interrupted},
    output::{note, span_of},
};

/// Result of one look at the VM.
enum Look {
    Done,
    Wait,
    Never(Failure),
}

/// Waits until no node has the right to run the VM.
pub(crate) async fn until_stopped(
    client: &Client,
    vm: VmView,
    force: bool,
    limit: Duration,
) -> Result<VmView, Failure> {
    let name = vm.name.clone();
    let (mut told, mut silent) = (None, false);
    let judge = |vm: &VmView| match (vm.phase, vm.desired) {
        (Phase::Stopped, Desired::Stopped) => Look::Done,
        (_, Desired::Running) => Look::Never(Failure::new(
            Exit::Conflict,
            format!("VM {} does not stop: another user has started it again", vm.name),
        )),
        (Phase::Running | Phase::Moving | Phase::Arriving, Desired::Stopped) => {
            // Said at once, not after the whole wait.
            if !force && vm.trouble.is_some() && vm.trouble != told {
                note(&stands_still(vm));
                told.clone_from(&vm.trouble);
            }
            if vm.runtime == Runtime::Unknown && !std::mem::replace(&mut silent, true) {
                let on = vm.node.as_deref().unwrap_or("no node");
                note(&format!(
                    "{on} does not respond: VM {0} stops when that node is back; if it is lost, see `pollux vm why {0}`",
                    vm.name
                ));
            }
            Look::Wait
        }
    };
    let vm = match until(client, vm, limit, judge).await? {
        Ok(stopped) => return Ok(stopped),
        Err(vm) => vm,
    };
    let on = vm.node.as_deref().unwrap_or("no node");
    let failure = Failure::new(Exit::TimedOut, format!("VM {name} still runs on {on} after {}", span_of(limit)));
    if let Some(why) = deaf(client, on).await {
        return Err(failure.todo(format!(
            "{why}, see `pollux cluster status`. The VM stops as soon as that node works again. --force would not help now, and \
             would cut the guest's power later"
        )));
    }
    Err({
        if vm.phase != Phase::Running {
            failure.todo("it is being moved and stops after that; see `pollux op list`")
        } else if vm.trouble.is_some() && !force {
            Failure::new(Exit::TimedOut, format!("{}, after {}", stands_still(&vm), span_of(limit))).todo(format!(
                "free disk space, or repair the cause: then it stops by itself; or `pollux vm stop {name} --force` cuts its power, \
                 and unwritten data is lost"
            ))
        } else if force {
            failure.todo(format!("the request to stop stands; check that {on} is alive with `pollux node list`"))
        } else {
            failure.todo(format!(
                "the guest does not react to its power button; `pollux vm stop {name} --force` cuts its power"
            ))
        }
    })
}

/// The reason why a node cannot start or stop its VMs, if it cannot.
async fn deaf(client: &Client, node: &str) -> Option<String> {
    deafness(&client.node(node).await.ok()?)
}

fn deafness(node: &NodeView) -> Option<String> {
    match (node.health, node.log) {
        (_, LogState::Failed) => Some(format!("{} cannot write its log and accepts no changes", node.name)),
        (Health::Down | Health::Suspect, _) => Some(format!("{} does not respond", node.name)),
        (Health::Alive | Health::Unknown, _) => None,
    }
}

/// The reason why a guest does not react to its power button.
fn stands_still(vm: &VmView) -> String {
    let on = vm.node.as_deref().unwrap_or("no node");
    let why = vm.trouble.as_deref().unwrap_or("it waits for its disk");
    format!("VM {} is paused on {on} ({why}) and cannot shut down before its writes are done", vm.name)
}

/// Waits until the VM has stopped and runs again.
pub(crate) async fn until_restarted(
    client: &Client,
    vm: VmView,
    force: bool,
    limit: Duration,
) -> Result<VmView, Failure> {
    let (name, failed_before) = (vm.name.clone(), vm.failed_starts);
    let judge = |vm: &VmView| match (vm.phase, vm.runtime) {
        (Phase::Running | Phase::Moving, Runtime::Running | Runtime::Sending) if !vm.restarting => Look::Done,
        (Phase::Stopped, _) if vm.desired == Desired::Stopped || vm.failed_starts > failed_before => ended(vm),
        _ => Look::Wait,
    };
    until(client, vm, limit, judge).await?.map_err(|vm| {
        let what = if vm.restarting { "has not stopped" } else { "does not run again" };
        let todo = match (vm.restarting, force) {
            (true, false) => format!(
                "the guest does not react to its power button; the request stands, and `pollux vm restart {name} --force` cuts its \
                 power"
            ),
            (true, true) | (false, _) => {
                format!("the request stands; see `pollux vm why {name}` for the cause")
            }
        };
        Failure::new(Exit::TimedOut, format!("VM {name} {what} after {}", span_of(limit))).todo(todo)
    })
}

fn ended(vm: &VmView) -> Look {
    let why = vm.stop_cause.as_deref().unwrap_or("it was stopped again");
    Look::Never(
        Failure::new(Exit::Failed, format!("VM {} does not run: {why}", vm.name))
            .todo(format!("`pollux vm log {}` shows its console output", vm.name)),
    )
}

/// Waits until the guest runs.
pub(crate) async fn until_running(client: &Client, vm: VmView, limit: Duration) -> Result<VmView, Failure> {
    let name = vm.name.clone();
    let failed_before = vm.failed_starts;
    let judge = |vm: &VmView| match (vm.phase, vm.runtime) {
        (Phase::Running | Phase::Moving, Runtime::Running | Runtime::Sending) => Look::Done,
        (Phase::Stopped, _) if vm.desired == Desired::Stopped || vm.failed_starts > failed_before => ended(vm),
        _ => Look::Wait,
    };
    until(client, vm, limit, judge).await?.map_err(|vm| {
        Failure::new(Exit::TimedOut, format!("VM {name} does not run on {} after {}", vm.home, span_of(limit)))
            .todo(format!("the request stands; see `pollux vm why {name}` for the cause"))
    })
}

/// Waits until the VM would survive the loss of its host.
pub(crate) async fn until_protected(client: &Client, vm: VmView, limit: Duration) -> Result<VmView, Failure> {
    let name = vm.name.clone();
    let judge = |vm: &VmView| {
        let second = vm.secondary.as_ref().is_some_and(|secondary| secondary.protects && !secondary.leaves);
        if second || (vm.protection == Protection::Restart && !vm.at_risk) {
            return Look::Done;
        }
        if vm.protection == Protection::None {
            let why = format!("another user has ended the protection of VM {}", vm.name);
            return Look::Never(Failure::new(Exit::Conflict, why));
        }
        Look::Wait
    };
    until(client, vm, limit, judge).await?.map_err(|_| {
        Failure::new(Exit::TimedOut, format!("VM {name} is not protected after {}", span_of(limit))).todo(format!(
            "the cluster keeps trying; see `pollux vm show {name}` for the progress, and `pollux events` for failures"
        ))
    })
}

/// Waits until another node runs the VM than the one `before` its failover; `killed`: there its QEMU was.
pub(crate) async fn until_taken_over(
    client: &Client,
    vm: VmView,
    before: &VmView,
    killed: bool,
    limit: Duration,
) -> Result<VmView, Failure> {
    let (name, moves) = (vm.name.clone(), vm.operation.is_some() && !killed);
    until(client, vm, limit, |vm| taken_over(before, killed, moves, vm)).await?.map_err(|_| {
        Failure::new(Exit::TimedOut, format!("no other node runs VM {name} after {}", span_of(limit)))
            .todo(format!("see `pollux vm show {name}` and `pollux events`"))
    })
}

/// `moves`: owner and second node change places, by a move.
fn taken_over(before: &VmView, killed: bool, moves: bool, vm: &VmView) -> Look {
    let Some(node) = vm.node.as_deref().filter(|_| vm.runtime == Runtime::Running) else { return Look::Wait };
    if Some(node) != before.node.as_deref() {
        return if vm.phase == Phase::Arriving { Look::Wait } else { Look::Done };
    }
    // The same node got the right to run it anew: after a stop, or because the second node gave it back.
    let again = vm.since != before.since;
    let has_ended = vm.secondary.is_none() || (moves && vm.operation.is_none());
    let what = match (again, has_ended) {
        (true, _) if killed => "was lost, and has booted anew on",
        (true, _) => "runs again on",
        // A killed guest is about to end.
        (false, true) if !killed => "still runs on",
        (false, _) => return Look::Wait,
    };
    let why = format!("VM {} {what} {node}: its second node did not take over", vm.name);
    Look::Never(
        Failure::new(Exit::Failed, why)
            .todo("see `pollux events` for the cause; the cluster looks for a new second node"),
    )
}

/// Waits until the copy of the VM was compared with the guest.
pub(crate) async fn until_compared(client: &Client, vm: VmView, limit: Duration) -> Result<VmView, Failure> {
    let name = vm.name.clone();
    let judge = |vm: &VmView| match vm.secondary.as_ref().map(|secondary| secondary.comparison) {
        Some(Some(compared)) if compared.bytes == compared.of_bytes => Look::Done,
        Some(Some(_)) => Look::Wait,
        // Its node did not answer in time.
        Some(None) if vm.runtime == Runtime::Unknown => Look::Wait,
        Some(None) | None => Look::Never(
            Failure::new(Exit::Failed, format!("the copy of VM {} was lost before all of it was compared", vm.name))
                .todo("the cluster makes a new copy; run this again after that"),
        ),
    };
    until(client, vm, limit, judge).await?.map_err(|_| {
        Failure::new(Exit::TimedOut, format!("the copy of VM {name} is not compared after {}", span_of(limit)))
            .todo(format!("the comparison continues; see `pollux vm show {name} -o json` for its progress"))
    })
}

/// Look until `judge` is satisfied (`Ok`) or `limit` is over (`Err` with the last that was seen).
async fn until(
    client: &Client,
    first: VmView,
    limit: Duration,
    mut judge: impl FnMut(&VmView) -> Look,
) -> Result<Result<VmView, VmView>, Failure> {
    let (name, mut seen) = (first.name.clone(), None);
    let look = async |wait| {
        let tagged = client.vm_after(&name, seen.as_ref(), wait).await;
        tagged.map(|tagged| news(&mut seen, tagged))
    };
    let judge = |now: &VmView| match judge(now) {
        Look::Done => Some(Ok(now.clone())),
        Look::Never(failure) => Some(Err(failure)),
        Look::Wait => None,
    };
    let looking = async {
        match looking::until(first, Patience::Until(Instant::now() + limit), look, judge).await {
            Ok(end) => end.map(Ok),
            Err(Unseen::Late(last)) => Ok(Err(last)),
            Err(Unseen::Lost(_, error)) => Err(error.into()),
        }
    };
    let interrupted = || {
        Failure::new(Exit::Interrupted, format!("no longer waiting for VM {name}; the request stands"))
            .todo(format!("`pollux vm show {name}` shows its state"))
    };
    unless_interrupted(looking, interrupted).await
}

#[cfg(test)]
mod tests {
    use pollux_examples::views::node;

    use super::*;

    use crate::vm::view::tests::web;

    #[test]
    fn a_failover_to_a_dead_node_tells_a_guest_that_booted_anew_from_one_that_went_on() {
        let before = web();
        let said = |killed, vm: VmView| match taken_over(&before, killed, false, &vm) {
            Look::Done => "done".to_owned(),
            Look::Wait => "wait".to_owned(),
            Look::Never(failure) => failure.message,
        };
        let booted = || VmView { since: before.since + 1, ..web() };
        assert!(said(true, booted()).contains("VM web was lost, and has booted anew on n1"));
        assert_eq!(said(true, web()), "wait", "its QEMU is about to end");
        assert!(said(false, web()).contains("VM web still runs on n1"));
        assert!(said(false, booted()).contains("VM web runs again on n1"), "its second node may have given it back");
        assert_eq!(said(true, VmView { node: Some("n2".into()), ..booted() }), "done");
    }

    #[test]
    fn a_node_that_cannot_stop_its_vms_is_told_with_why() {
        assert_eq!(deafness(&node()), None);
        for (node, why) in [
            (NodeView { log: LogState::Failed, ..node() }, "cannot write its log"),
            (NodeView { health: Health::Down, ..node() }, "does not respond"),
        ] {
            assert!(deafness(&node).is_some_and(|told| told.contains(why)), "{why}");
        }
    }
}
