//! Carries out the plans of [`pollux_healing::balance`], and decides when automatic balancing starts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pollux_healing::balance::{BalanceMode, BalanceStep, Balancer, CpuLoad};
use pollux_state::{
    ClusterState, Command,
    id::{NodeId, OpId, VmId},
    limits::MIGRATIONS_PER_NODE_MAX,
    operation::{Operation, OperationKind},
};
use tokio::time::Instant;

use crate::{AutomaticMigration, LeaderContext, next_state_as_leader, observe, propose_because};

/// Interval between checks if nothing is committed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between decisions whether to start automatically.
const AUTO_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after any balancing before an automatic one, in milliseconds.
const AUTO_PAUSE_MS: u64 = 30 * 60_000;
/// A host that was down gets no VMs automatically until it has been up for this long.
const SETTLE_TIME: Duration = Duration::from_secs(600);

/// What the leader remembers about the operation in progress.
struct BalanceRun {
    op: OpId,
    /// Measured once: the averages lag behind the migrations.
    load: CpuLoad,
    refused: BTreeSet<(VmId, NodeId)>,
}

/// Balances the hosts for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn LeaderContext) {
    let mut applied = 0;
    let mut current = None::<BalanceRun>;
    let mut last_check = None::<Instant>;
    let mut last_down = BTreeMap::<NodeId, Instant>::new();
    loop {
        let state = next_state_as_leader(daemon, &mut applied, POLL_INTERVAL).await;
        // Followers keep track too, since the host that failed may be the leader.
        let down = daemon.consensus().watch().borrow().state.recorded_availability.down.clone();
        last_down.extend(down.into_iter().map(|node| (node, Instant::now())));
        last_down.retain(|_, at| at.elapsed() < SETTLE_TIME);

        let Some(state) = state else { continue };
        let unsettled = last_down.keys().copied().collect();
        if let Some(operation) = state.active_balancing() {
            current = advance(daemon, &state, operation, current, unsettled).await;
        } else if !state.settings.auto_balance {
            last_check = None;
        } else if last_check.is_none_or(|at| at.elapsed() >= AUTO_CHECK_INTERVAL) {
            last_check = Some(Instant::now());
            start_if_worthwhile(daemon, &state, unsettled).await;
        }
    }
}

async fn start_if_worthwhile(daemon: &dyn LeaderContext, state: &ClusterState, unsettled: BTreeSet<NodeId>) {
    let Some(mut seen) = observe(daemon).await else { return };
    let is_recent_balancing = |operation: &Operation| {
        operation.kind == OperationKind::Balance
            && operation.ended.as_ref().is_some_and(|(at, _)| seen.now.abs_diff(*at) < AUTO_PAUSE_MS)
    };
    // Repairs and users' operations come first.
    let is_quiet =
        state.operations.values().all(|operation| operation.ended.is_some() && !is_recent_balancing(operation));
    if !is_quiet || state.healing_suspension(&seen.down(), seen.now).is_some() {
        return;
    }

    daemon.observe_storage(state, &mut seen).await;
    let load = daemon.cpu_load(state, &seen).await;
    let mut balancer = Balancer::new(state, &seen, &load, BalanceMode::AutoStart);
    balancer.avoided = unsettled;
    let Some(BalanceStep { vm, why, .. }) = balancer.next() else { return };

    let name = state.vms.get(&vm).map(|vm| vm.spec.name.as_str()).unwrap_or_default();
    let trigger = format!("VM {name} should move: {why}");
    if let Err(error) = propose_because(daemon, Command::BeginBalance {}, trigger).await {
        tracing::info!(%error, "could not start balancing");
    }
}

/// Starts the next migrations, or ends the operation. Returns what the next call has to remember.
async fn advance(
    daemon: &dyn LeaderContext,
    state: &ClusterState,
    operation: &Operation,
    run: Option<BalanceRun>,
    unsettled: BTreeSet<NodeId>,
) -> Option<BalanceRun> {
    let running = vm_migrations(state).filter(|(migration, _)| migration.ended.is_none()).count();
    let slots = MIGRATIONS_PER_NODE_MAX.saturating_sub(running);
    if slots == 0 {
        return run;
    }

    let Some(mut seen) = observe(daemon).await else { return run };
    daemon.observe_storage(state, &mut seen).await;
    let mut run = match run {
        Some(run) if run.op == operation.id => run,
        _ => BalanceRun { op: operation.id, load: daemon.cpu_load(state, &seen).await, refused: BTreeSet::new() },
    };

    let is_automatic = operation.automatic_reason.is_some();
    let mode = if is_automatic { BalanceMode::Auto } else { BalanceMode::Requested };
    let mut balancer = Balancer::new(state, &seen, &run.load, mode);
    // No VM migrates twice in one operation.
    let since_start = vm_migrations(state).filter(|(migration, _)| migration.accepted_index > operation.accepted_index);
    balancer.pinned = since_start.map(|(_, vm)| vm).collect();
    balancer.avoided = if is_automatic { unsettled } else { BTreeSet::new() };
    balancer.refused = run.refused.clone();

    // An automatic operation starts nothing more once it is turned off or suspended, and ends with its last migration.
    let is_stopped =
        is_automatic && (!state.settings.auto_balance || state.healing_suspension(&seen.down(), seen.now).is_some());
    let steps: Vec<BalanceStep> = if is_stopped { Vec::new() } else { balancer.take(slots).collect() };

    if steps.is_empty() && running == 0 {
        if let Err(error) = daemon.change(Command::EndBalance { op: operation.id }).await {
            tracing::info!(%error, "could not end balancing yet");
        }
        return Some(run);
    }

    for BalanceStep { vm, from, to, why } in steps {
        let migration = AutomaticMigration { vm, from, to, trigger: why, is_urgent: false };
        if let Err(error) = daemon.migrate_automatically(migration).await {
            tracing::info!(%vm, %to, %error, "balancing skips a migration");
            run.refused.insert((vm, to));
        }
    }
    Some(run)
}

/// All migrations of VMs that the log has, running or ended, each with its VM.
fn vm_migrations(state: &ClusterState) -> impl Iterator<Item = (&Operation, VmId)> {
    state.operations.values().filter_map(|operation| {
        let (vm, _) = operation.kind.vm_migration()?;
        Some((operation, vm))
    })
}
