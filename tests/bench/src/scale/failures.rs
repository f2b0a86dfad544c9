//! A power cut of all hosts, and the loss of a rack.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result};
use pollux_state::{ClusterState, id::VmId, limits::FENCE_MS, vm::Vm};
use tokio::time::{Instant, sleep};

use super::{
    cluster::{LargeCluster, running},
    report::{Figure, Goal},
};

/// All hosts stop at once, and return at once. The daemons are killed, so their page cache survives.
pub(super) async fn power_cut(cluster: &LargeCluster<'_>) -> Result<Vec<Figure>> {
    let nodes = cluster.lab.status()?.nodes;
    let (_, term) = cluster.leader("n1").await?;
    let before = cluster.state();

    // The voters are frozen first, so that none of them sees the others die.
    for node in &nodes {
        cluster.lab.pause(&node.name, false)?;
    }
    for host in &cluster.hosts {
        host.power_off();
    }
    for node in &nodes {
        cluster.lab.kill(&node.name)?;
    }

    let started = Instant::now();
    for node in &nodes {
        cluster.lab.launch(&node.name)?;
    }
    for host in &cluster.hosts {
        host.power_on();
    }
    // An owner that was current before the power cut is an old incarnation.
    let is_claimed = |vm: &Vm| vm.phase.owner().is_some_and(|owner| !before.is_current_incarnation(owner));
    cluster.wait_for("all VMs to be claimed", |state| running(state).all(is_claimed)).await?;
    let claimed = started.elapsed();

    cluster.wait_healthy().await?;
    let (_, new_term) = cluster.leader("n1").await?;
    let elections = new_term - term;
    Ok(vec![
        ("power cut: s until every VM is claimed".into(), claimed.as_secs_f64(), Some(Goal::AtMost(30.0))),
        ("power cut: elections".into(), elections as f64, Some(Goal::AtMost(1.0))),
    ])
}

/// A rack loses its power, with a voter that is not the leader.
pub(super) async fn rack_loss(cluster: &LargeCluster<'_>) -> Result<Vec<Figure>> {
    let (leader, term) = cluster.leader("n1").await?;
    let state = cluster.state();
    let voter = if leader == "n5" { "n4" } else { "n5" };
    let has_voter = |rack: &BTreeSet<_>| rack.iter().any(|node| state.name_of(*node) == Some(voter));
    let rack = state.racks().into_values().find(has_voter).context("a voter is in no rack")?;
    let lost: Vec<VmId> = running(&state).filter(|vm| rack.contains(&vm.home)).map(|vm| vm.id).collect();
    let (dead, others): (Vec<_>, Vec<_>) = cluster.hosts.iter().partition(|host| rack.contains(&host.node));
    for host in &others {
        *host.longest_lease_gap.lock() = Duration::ZERO;
    }

    let started = Instant::now();
    for host in &dead {
        host.power_off();
    }
    cluster.lab.kill(voter)?;
    // The other hosts take the rack's replicas out of their in-sync sets.
    for host in &others {
        host.affected.notify_one();
    }
    let all_moved = |state: &ClusterState, is_done: fn(&Vm) -> bool| {
        lost.iter().all(|vm| state.vms.get(vm).is_some_and(|vm| !rack.contains(&vm.home) && is_done(vm)))
    };
    cluster.wait_for("all restarts", |state| all_moved(state, |_| true)).await?;
    let decided = started.elapsed();
    cluster.wait_for("all VMs to run again", |state| all_moved(state, |vm| vm.phase.owner().is_some())).await?;
    let claimed = started.elapsed();

    // A lease that is late now is measured when it has been renewed.
    let fence = Duration::from_millis(FENCE_MS);
    sleep(fence).await;

    let gaps: Vec<Duration> = others.iter().map(|host| *host.longest_lease_gap.lock()).collect();
    let late = gaps.iter().filter(|gap| **gap > fence).count();
    let longest = gaps.iter().max().copied().unwrap_or_default();
    let (_, new_term) = cluster.leader(&leader).await?;
    let elections = new_term - term;
    let events = cluster.state().last_event - state.last_event;
    Ok(vec![
        ("rack lost: s until every restart is decided".into(), decided.as_secs_f64(), Some(Goal::AtMost(10.0))),
        ("rack lost: s until every VM is claimed".into(), claimed.as_secs_f64(), None),
        ("rack lost: elections".into(), elections as f64, Some(Goal::AtMost(0.0))),
        ("rack lost: hosts with a late lease".into(), late as f64, Some(Goal::AtMost(0.0))),
        ("rack lost: s between lease renewals, at most".into(), longest.as_secs_f64(), None),
        ("rack lost: events".into(), events as f64, None),
    ])
}
