//! Collects the daemon's Prometheus metrics: some are sampled per scrape, others counted as events happen.

use std::time::Duration;

use pollux_api::VmRunStateView;
use pollux_link::TrafficClass;
use pollux_raft::{ConsensusStatus, RaftRole};
use pollux_stamps::host_ms;
use pollux_state::{
    ClusterState,
    id::VmId,
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmStopCause},
};

use crate::{
    backups::JobStatus,
    cluster_handle::ClusterHandle,
    metrics::{self, CompletedFailoverSample, CountedMigrations, MetricsSample, PHASES, RUNTIMES, RaftMetricsSample},
    peers::rpc_handlers,
    services::MonitoringService,
    storage,
    views::{self, last_backup_time},
};

/// Interval at which recorded values are aggregated even without a request, in milliseconds.
const UPKEEP_MS: u64 = 10_000;

/// Counts this node's migrations and leader changes for the daemon's lifetime.
pub(crate) async fn count_events(service: &MonitoringService) {
    let mut known = CountedMigrations::default();
    let mut applied = service.cluster.consensus.watch();
    let mut leader = service.cluster.consensus.leader();
    let mut last_leader = None;
    let me = service.cluster.identity.node();
    let mut upkeep = tokio::time::interval(Duration::from_millis(UPKEEP_MS));
    loop {
        let view = applied.borrow_and_update().clone();
        // There are no migrations before the bootstrap entry is applied.
        if view.state.cluster.is_some() {
            metrics::count_migrations(&mut known, metrics::migrations_from(&view.state, me));
        }
        let leads = *leader.borrow_and_update();
        // A time without a leader is no change, and neither is the same node's re-election after it.
        if leads.is_some() && leads != last_leader {
            last_leader = leads;
            metrics::leader_changed();
        }
        tokio::select! {
            Ok(()) = applied.changed() => {}
            Ok(()) = leader.changed() => {}
            // Recorded values pile up until a request or this aggregates them.
            _ = upkeep.tick() => service.prometheus.run_upkeep(),
        }
    }
}

/// All current metrics, as text.
pub(crate) async fn render(service: &MonitoringService) -> String {
    let sample = collect(service).await;
    sample.publish();
    metrics::sort_output(&format!("{}\n\n{}", service.prometheus.render(), sample.objects()))
}

/// Samples the metrics for one scrape, from this node's own state and counters.
async fn collect(service: &MonitoringService) -> MetricsSample {
    let state = service.cluster.applied();
    let status = service.cluster.consensus.status();
    let me = service.cluster.identity.node();
    let mut sample = MetricsSample {
        version: env!("CARGO_PKG_VERSION").into(),
        frames: service.local.hypervisor.frame_counters().await,
        machines: service.local.hypervisor.machine_count() as u64,
        memory_used_bytes: anonymous_bytes().await.unwrap_or_default(),
        link: service.peers.endpoint.counters(),
        active_migrations: metrics::migrations_from(&state, me).filter(|(_, ended)| ended.is_none()).count() as u64,
        raft: raft_sample(&status),
        ..MetricsSample::default()
    };
    if let Some(node) = state.nodes.get(&me) {
        sample.qemu.clone_from(&node.capabilities.qemu);
        sample.accelerator.clone_from(&node.capabilities.accelerator);
        sample.incarnation = node.incarnation.0;
        let budget = state.memory_budget(node);
        sample.memory_budget_bytes = budget.total_mib << 20;
        sample.memory_reserved_bytes = budget.reserved_mib << 20;
    }

    sample_failovers(&state, &mut sample);
    sample.unprotected = views::unprotected(state.vms.values(), host_ms()).unwrap_or_default();
    // A rehearsal asks every host, so only the leader's metrics include it.
    let rehearsed: Vec<VmId> = state.vms.keys().copied().filter(|_| status.role == RaftRole::Leader).collect();
    let exposed = service.healing.exposed_vms(&state, &rehearsed).await.unwrap_or_default();
    for vm in state.vms.values() {
        count_vm(vm, &mut sample);
        sample.at_risk += u64::from(state.is_unprotected(vm) || exposed.contains(&vm.id));
        // Every node counts all VMs of the cluster, but only the owner has a guest to measure.
        if vm.phase.owner().is_some_and(|owner| owner.node == me) {
            sample_local_guest(service, vm, &mut sample).await;
        }
    }
    sample_backups(&service.cluster, &state, &mut sample);
    storage::collect_metrics(&service.local, &state, &mut sample).await;

    for (class, label) in [(TrafficClass::Consensus, "consensus"), (TrafficClass::Bulk, "bulk")] {
        let others = state.nodes.keys().filter(|node| **node != me);
        let connected = others.filter(|node| service.peers.endpoint.is_connected(**node, class)).count() as u64;
        sample.peers.insert(label, connected);
    }
    sample
}

/// The resident anonymous memory of this process.
async fn anonymous_bytes() -> Option<u64> {
    let status = tokio::fs::read_to_string("/proc/self/status").await.ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kib: u64 = value.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib << 10)
}

fn raft_sample(status: &ConsensusStatus) -> RaftMetricsSample {
    RaftMetricsSample {
        term: status.term,
        is_leader: status.role == RaftRole::Leader,
        has_leader: status.leader.is_some(),
        voters: status.voters.len() as u64,
        last: status.last_log.unwrap_or_default(),
        applied: status.applied.unwrap_or_default(),
        snapshot: status.snapshot.unwrap_or_default(),
        log_writable: status.failure.is_none(),
        log_free_bytes: status.log_free_bytes,
        leader_contact_ms: status.leader_contact_ms,
        counts: status.counts,
    }
}

/// Adds the last failover of each kind, and the injected faults.
fn sample_failovers(state: &ClusterState, sample: &mut MetricsSample) {
    for (kind, last) in [("lockstep", &state.failovers.lockstep), ("restart", &state.failovers.restart)] {
        if let Some(last) = last {
            let failover = CompletedFailoverSample { at: last.at, outage_ms: last.breakdown.total_ms().into() };
            sample.last_failovers.insert(kind, failover);
        }
    }
    for node in state.nodes.values() {
        let has_fault = state.chaos.fault_of(node.id, host_ms()).is_some();
        sample.injected_faults.insert(node.name.clone(), has_fault);
    }
}

/// Adds a VM to the cluster-wide counts.
fn count_vm(vm: &Vm, sample: &mut MetricsSample) {
    *sample.phases.entry(phase_label(vm)).or_default() += 1;
    match vm.protection {
        Protection::None => {}
        Protection::Lockstep => *sample.protected.entry("lockstep").or_default() += 1,
        Protection::Restart => *sample.protected.entry("restart").or_default() += 1,
    }
    let start_failed = matches!(vm.phase, VmOwnershipPhase::Stopped { cause: VmStopCause::StartFailed(_) });
    sample.failing += u64::from(start_failed && vm.desired == DesiredVmState::Running);
}

/// Adds the runtime state, the usage and the migration progress of a VM that this node owns.
async fn sample_local_guest(service: &MonitoringService, vm: &Vm, sample: &mut MetricsSample) {
    let status = service.local.vms().and_then(|vms| vms.status(vm.id));
    // True while the guest is paused by a disk error.
    let waits = rpc_handlers::disk_errors(&service.guests, vm.id).is_some();
    if let Some(label) = runtime_label(views::runtime(status.as_ref(), waits)) {
        *sample.runtimes.entry(label).or_default() += 1;
    }
    if let Some(vms) = service.local.vms()
        && let Some(used) = vms.usage(vm.id).await
    {
        sample.guests.push((vm.spec.name.clone(), used));
    }
    if let Some((progress, _)) = status.and_then(|status| status.progress) {
        sample.progress.push(progress);
    }
}

/// Adds the task counts of each backup job, and the time of each local VM's newest backup.
fn sample_backups(cluster: &ClusterHandle, state: &ClusterState, sample: &mut MetricsSample) {
    for status in JobStatus::of_all(state, cluster.wall.now()) {
        let counts = [status.failed.len() as u64, status.overdue.len() as u64, status.pending];
        sample.backups.jobs.push((status.job.name.clone(), counts));
    }
    // Only the node where a VM runs or will start reports it, so the cluster has one series for each VM.
    for vm in state.vms.values().filter(|vm| vm.location() == cluster.identity.node()) {
        if let Some(time) = last_backup_time(state, vm.id) {
            sample.backups.vms.push((vm.spec.name.clone(), time));
        }
    }
}

fn phase_label(vm: &Vm) -> &'static str {
    let [stopped, running, moving, arriving] = PHASES;
    match vm.display_phase() {
        VmOwnershipPhase::Stopped { .. } => stopped,
        VmOwnershipPhase::Running { .. } => running,
        VmOwnershipPhase::Migrating { .. } => moving,
        VmOwnershipPhase::SwitchedOver { .. } => arriving,
    }
}

/// The metric's label for a runtime state. `None`: the state is unknown.
fn runtime_label(runtime: VmRunStateView) -> Option<&'static str> {
    let at = match runtime {
        VmRunStateView::None => 0,
        VmRunStateView::Starting => 1,
        VmRunStateView::Running => 2,
        VmRunStateView::Paused => 3,
        VmRunStateView::Sending => 4,
        VmRunStateView::Saving => 5,
        VmRunStateView::Receiving => 6,
        VmRunStateView::Stopping => 7,
        VmRunStateView::Fenced => 8,
        VmRunStateView::Waiting => 9,
        VmRunStateView::Unknown => return None,
    };
    Some(RUNTIMES[at])
}
