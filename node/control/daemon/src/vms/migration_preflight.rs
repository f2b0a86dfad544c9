//! Pre-migration checks. They find all blockers before anything starts, and estimate the cost where possible.
//!
//! Some checks use the cluster state. Those that depend on the target host query its daemon.

use pollux_agent::{FIRMWARE, MTU, TPM, VLAN};
use pollux_api::{ApiError, BLACKOUT_MS_DEFAULT, Blocker, ErrorCode, MigrationDryRunTargetView, MigrationForecastView};
use pollux_leader::NodeHealthMap;
use pollux_raft::{LivenessVerdict, RaftLogHealth};
use pollux_state::{
    ClusterState,
    id::NodeId,
    node::Node,
    operation::{MigrationOptions, VolumeMigratingWithVm},
    placement::{PlacementBlocker, PlacementBlockerKind, VmScheduler, live_blockers},
    vm::{DesiredVmState, Vm, VmOwnershipPhase, VmSpec},
};
use pollux_vm::convergence::{MigrationForecastSample, SWITCHOVER_OVERHEAD_MS, estimate_migration};
use pollux_wire::limits::PAGE_BYTES;

use crate::{
    cluster_handle::{ClusterHandle, DownNodes, down_nodes},
    monitoring::problems::lost_host,
    peers::{rpc::ask, rpc_client::PeerClient},
    services::VmService,
    storage::{self, StorageMigrationOptions},
    vms::switchover_history::switchover_ms,
};

/// Most targets that are checked for one VM.
pub(crate) const TARGETS_MAX: usize = 8;
/// Additions to the pause of a migration, in milliseconds, as measured on two cores.
const SCREEN_MS: u64 = 18;
const TPM_MS: u64 = 15;

/// Checks VMs against nodes, using one snapshot of cluster state and node health.
#[derive(Clone, Copy)]
pub(crate) struct MigrationPreflightChecker<'a> {
    pub(crate) peers: &'a PeerClient,
    pub(crate) state: &'a ClusterState,
    pub(crate) health: &'a NodeHealthMap,
}

impl VmService {
    pub(crate) fn preflight_checker<'a>(
        &'a self,
        state: &'a ClusterState,
        health: &'a NodeHealthMap,
    ) -> MigrationPreflightChecker<'a> {
        MigrationPreflightChecker { peers: &self.peers, state, health }
    }
}

impl MigrationPreflightChecker<'_> {
    /// Rejects a migration that cannot work. Otherwise returns the volumes that migrate with the VM.
    pub(crate) async fn check_migration(
        self,
        vm: &Vm,
        to: &Node,
        storage_options: &StorageMigrationOptions,
    ) -> Result<Vec<VolumeMigratingWithVm>, ApiError> {
        let planning = storage::plan(self.peers, self.state, vm, to.id, storage_options);
        let (mut obstacles, plan) = futures::future::join(self.migration_blockers(vm, to), planning).await;
        obstacles.extend(plan.blockers);
        if obstacles.is_empty() {
            return Ok(plan.migrations);
        }

        let name = &vm.spec.name;
        let reasons: Vec<String> = obstacles.into_iter().map(|blocker| blocker.what).collect();
        let message = format!("VM {name} cannot migrate to {}: {}", to.name, reasons.join("; "));
        let hint = match lost_host(self.state, vm, &down_nodes(self.health.as_ref())) {
            Some(problem) => problem.todo,
            None => format!("nothing was started; list the possible targets with `pollux vm migrate {name} --dry-run`"),
        };
        Err(ApiError::new(ErrorCode::MigrationBlocked, message).vm(name).node(&to.name).hint(hint))
    }

    /// All current blockers for migrating `vm` to `to`.
    async fn migration_blockers(self, vm: &Vm, to: &Node) -> Vec<Blocker> {
        let mut found: Vec<Blocker> = phase_blocker(self.state, vm, to).into_iter().collect();
        let host_blockers = self.host_blockers(vm, to).await;
        // `to` needs no free memory if the VM stays stopped, or if it is the secondary and so has that memory already.
        let needs_no_memory = vm.phase.owner().is_none() || self.state.migration_swaps_roles(vm, to.id);
        found.extend(host_blockers.into_iter().filter(|blocker| !needs_no_memory || blocker.about != "memory"));
        // The host knows only the memory that its guests have touched so far.
        if !needs_no_memory && found.iter().all(|blocker| blocker.about != "memory") {
            found.extend(scheduler_blockers(self.state, &DownNodes::new(), vm, to, &[PlacementBlockerKind::Memory]));
        }
        if vm.pair.is_some()
            && let Err(refusal) = self.state.check_pair_share(vm, to.id)
        {
            found.push(Blocker::new("memory", refusal.to_string()));
        }
        found
    }

    /// Blockers on either host for running `vm` on `to`.
    pub(crate) async fn host_blockers(self, vm: &Vm, to: &Node) -> Vec<Blocker> {
        let Self { peers, state, health } = self;
        let mut found = Vec::new();
        let peer_blocker = target_blocker(to, health);
        let unresponsive = peer_blocker.is_some();
        found.extend(peer_blocker);

        let owner = vm.phase.owner().and_then(|owner| state.nodes.get(&owner.node));
        // The VM already fits on its owner's host.
        if owner.is_some_and(|from| from.id == to.id) {
            return found;
        }

        found.extend(affinity_blockers(state, vm, to));
        if let Some(from) = owner {
            found.extend(source_blocker(from, health, state.level));
            // These are the differences between the two hosts that rule out a live migration.
            let live = live_blockers(state, vm, from, to).into_iter();
            found.extend(live.map(|blocker| Blocker::new(blocker.kind.into(), blocker.message)));
        }
        // Asking a target that is down or failed would only add a timeout and a second blocker for the same cause.
        if unresponsive {
            return found;
        }

        // The rest needs the target's daemon.
        match peers.query(to.id, ask::CanRun(vm.spec.clone())).await {
            Some(blockers) => found.extend(blockers),
            None => found.push(Blocker::new("peer", format!("the daemon of {} does not respond", to.name))),
        }
        if let Some(from) = owner {
            found.extend(uplink_blockers(peers, &vm.spec, from, to).await);
        }
        found
    }

    /// Checks one migration target. The forecast needs the migration's `options`.
    pub(crate) async fn check_target(
        self,
        vm: &Vm,
        to: &Node,
        storage_options: &StorageMigrationOptions,
        options: Option<&MigrationOptions>,
    ) -> MigrationDryRunTargetView {
        let planning = storage::plan(self.peers, self.state, vm, to.id, storage_options);
        let (mut obstacles, plan) = futures::future::join(self.migration_blockers(vm, to), planning).await;
        obstacles.extend(plan.blockers);

        let fits = obstacles.is_empty();
        let mut view = MigrationDryRunTargetView {
            node: to.name.clone(),
            fits,
            obstacles,
            notes: Vec::new(),
            forecast: None,
            no_forecast: None,
            disks: plan.disks,
        };
        // This is only a warning: the migration works, but the pair has to end for it.
        if fits && vm.has_synced_secondary() && !self.state.can_migrate_protected(vm, to.id) {
            let what = "it leaves lockstep for this migration, and is unprotected until it has a new secondary";
            view.notes.push(Blocker::new("protection", what));
        }

        if fits
            && let Some(options) = options
            && let VmOwnershipPhase::Running { owner } = &vm.phase
        {
            self.add_forecast(&mut view, vm, owner.node, to, *options).await;
        }
        view
    }

    /// Adds the forecast for a running VM to the `view` of a target that fits, or the reason why there is none.
    async fn add_forecast(
        self,
        view: &mut MigrationDryRunTargetView,
        vm: &Vm,
        from: NodeId,
        to: &Node,
        mut options: MigrationOptions,
    ) {
        if self.state.migration_swaps_roles(vm, to.id) {
            view.no_forecast = Some("it is the secondary and already has the guest, so nothing is copied".into());
            return;
        }

        let held_back_ms = self.peers.check_uplinks(to.id, &vm.spec).await.forward_delay_ms;
        if held_back_ms > 0 {
            let what = format!(
                "its bridge blocks new ports for {} s (spanning tree protocol); the migration waits for that, and the \
                 guest keeps running meanwhile",
                held_back_ms.div_ceil(1000)
            );
            view.notes.push(Blocker::new("network", what));
        }
        if self.state.can_migrate_protected(vm, to.id) {
            // A migration in lockstep overrides these options, so the forecast does too. `pause_throughout` would pause
            // the guest for the whole copy.
            let blackout_ms_max = options.blackout_ms_max.max(BLACKOUT_MS_DEFAULT);
            options = MigrationOptions { blackout_ms_max, may_throttle: true, pause_throughout: false, ..options };
            let what = "it stays protected; it is throttled if necessary, and paused as briefly as lockstep allows, \
                regardless of the options";
            view.notes.push(Blocker::new("lockstep", what.to_owned()));
        }

        match self.peers.query_owner(from, ask::Sample(vm.id, to.id)).await {
            Ok(sample) => {
                let assumed_ms = SWITCHOVER_OVERHEAD_MS + sample.commit_ms;
                let switchover_ms = self.expected_switchover_ms(vm, assumed_ms);
                let mut forecast = forecast(sample, &options);
                forecast.blackout_ms = forecast.blackout_ms.saturating_sub(assumed_ms) + switchover_ms;
                forecast.total_ms = forecast.total_ms.saturating_sub(assumed_ms) + switchover_ms + held_back_ms;
                view.forecast = Some(forecast);
            }
            Err(reason) => view.no_forecast = Some(reason.to_string()),
        }
    }

    /// The pause of a VM without its memory: as in its own migrations, or else in those of others, or else `assumed_ms`.
    fn expected_switchover_ms(&self, vm: &Vm, assumed_ms: u64) -> u64 {
        switchover_ms(self.state, Some(vm.id)).unwrap_or_else(|| {
            // These devices lengthen the pause by measured amounts.
            let screen_ms = if vm.spec.screen { SCREEN_MS } else { 0 };
            let tpm_ms = if vm.spec.tpm().is_some() { TPM_MS } else { 0 };
            switchover_ms(self.state, None).unwrap_or(assumed_ms) + screen_ms + tpm_ms
        })
    }
}

/// Categories of start blockers, each with its remedy.
type Remedies = [(&'static str, &'static str)];

/// Blockers that retries cannot overcome: the VM would be retried forever, or would run and drop large frames. Other
/// prerequisites, such as a bridge, may appear later, and the start waits for them.
const PERMANENT_BLOCKERS: &Remedies = &[
    ("cpu", "choose another CPU model (`--cpu x86-64-v2` works on every host), or another node"),
    ("machine", "choose a machine type that its QEMU supports (`qemu-system-x86_64 -machine help`), or omit it"),
    ("memory", "stop another VM there, or choose a node with more memory (`pollux node list`)"),
    (FIRMWARE, "choose a node with UEFI firmware (`pollux node show NODE`), or install Debian's package ovmf there"),
    (TPM, "install Debian's package swtpm there, or choose another node"),
    (
        VLAN,
        "set the bridge and its uplink up for these VLANs (docs/hosts.md, \"VLANs\"), or use one bridge for each VLAN",
    ),
    (MTU, "raise the MTU there, or create the VM with a smaller --mtu"),
];

/// Blockers that may be transient. Before a slow image copy they are treated as mistakes.
const TRANSIENT_BLOCKERS: &Remedies = &[
    ("files", "copy the file to the same path there, or choose another path or node; --no-start creates the VM anyway"),
    (
        "network",
        "create the bridge there, or choose another one (`pollux node show NODE`) or another node; --no-start \
         creates the VM anyway",
    ),
];

/// Refuses a start on a node that has one of the [`PERMANENT_BLOCKERS`], which include a lack of memory.
pub(crate) async fn check_startable(service: &VmService, spec: &VmSpec, on: NodeId) -> Result<(), ApiError> {
    missing_prerequisites(service, spec, on).await.map(drop)
}

/// Prerequisites for starting a VM that a node currently lacks. Rejects it if one is among the [`PERMANENT_BLOCKERS`].
pub(crate) async fn missing_prerequisites(
    service: &VmService,
    spec: &VmSpec,
    on: NodeId,
) -> Result<Vec<Blocker>, ApiError> {
    // A node that does not respond yields no blockers, so it does not cause a rejection.
    let found = service.peers.query(on, ask::CanRun(spec.clone())).await.unwrap_or_default();
    reject_if_blocked(&service.cluster, spec, on, &found, &[PERMANENT_BLOCKERS])?;
    Ok(found)
}

/// Refuses a new VM that is to start on a node that lacks something for it now.
pub(crate) async fn check_creatable(service: &VmService, spec: &VmSpec, on: NodeId) -> Result<(), ApiError> {
    let found = service.peers.query(on, ask::CanRun(spec.clone())).await.unwrap_or_default();
    reject_if_blocked(&service.cluster, spec, on, &found, &[PERMANENT_BLOCKERS, TRANSIENT_BLOCKERS])
}

/// Rejects a VM if any of the blockers `found` on the node is in a category listed in `remedies`.
fn reject_if_blocked(
    cluster: &ClusterHandle,
    spec: &VmSpec,
    on: NodeId,
    found: &[Blocker],
    remedies: &[&Remedies],
) -> Result<(), ApiError> {
    let remedy_for = |blocker: &Blocker| {
        let (_, remedy) = remedies.iter().copied().flatten().find(|(about, _)| *about == blocker.about)?;
        Some(*remedy)
    };
    let fatal: Vec<(&str, &str)> =
        found.iter().filter_map(|blocker| Some((blocker.what.as_str(), remedy_for(blocker)?))).collect();
    let Some((_, hint)) = fatal.first() else { return Ok(()) };

    let reason = fatal.iter().map(|(what, _)| *what).collect::<Vec<_>>().join("; ");
    let name = &spec.name;
    let node = cluster.name_of(on);
    Err(ApiError::new(ErrorCode::HostIncompatible, format!("VM {name} cannot run on {node}: {reason}"))
        .vm(name)
        .node(node)
        .hint(format!("nothing was changed; {hint}")))
}

/// The affinity rules that migrating `vm` to `to` would violate, and a blocker if `to` is drained or a witness.
/// A keep-together rule does not block a manual migration, because one of the VMs has to go first.
fn affinity_blockers(state: &ClusterState, vm: &Vm, to: &Node) -> Vec<Blocker> {
    use PlacementBlockerKind::{Affinity, Apart, Drain, Label, Witness};
    scheduler_blockers(state, &DownNodes::new(), vm, to, &[Witness, Drain, Affinity, Label, Apart])
}

/// The scheduler's blockers of the kinds `about` for `vm` on `to`, given the unresponsive nodes in `down`.
pub(crate) fn scheduler_blockers(
    state: &ClusterState,
    down: &DownNodes,
    vm: &Vm,
    to: &Node,
    about: &[PlacementBlockerKind],
) -> Vec<Blocker> {
    let applies = |blocker: &PlacementBlocker| about.contains(&blocker.kind);
    let blockers = VmScheduler::new(state, down.clone()).blockers(vm.into(), to);
    blockers.into_iter().filter(applies).map(|blocker| Blocker::new(blocker.kind.into(), blocker.message)).collect()
}

/// Bridges of `to` that would cut the guest off from the network outside of the host, although it is connected on
/// `from`. A guest that is connected on neither is so by intent.
async fn uplink_blockers(peers: &PeerClient, spec: &VmSpec, from: &Node, to: &Node) -> Vec<Blocker> {
    let cut_off_on_target = peers.check_uplinks(to.id, spec).await.uplink_problems;
    if cut_off_on_target.is_empty() {
        return Vec::new();
    }
    let cut_off_on_source = peers.check_uplinks(from.id, spec).await.uplink_problems;
    let lost = cut_off_on_target.into_iter().filter(|(bridge, _)| !cut_off_on_source.contains_key(bridge));
    lost.map(|(_, reason)| Blocker::new("network", reason)).collect()
}

/// The reason, if any, why the VM's current phase rules out a migration to `to`.
pub(crate) fn phase_blocker(state: &ClusterState, vm: &Vm, to: &Node) -> Option<Blocker> {
    if let Some(waiting) = state.queued_migration(vm.id) {
        return Some(Blocker::new("phase", format!("operation {waiting} is waiting to migrate it")));
    }

    let should_run = vm.desired == DesiredVmState::Running;
    let what = match vm.display_phase() {
        VmOwnershipPhase::Stopped { .. } if should_run && state.is_start_deferred(vm) => {
            "it waits for the end of a shutdown".into()
        }
        VmOwnershipPhase::Stopped { .. } if should_run => "it is starting".into(),
        VmOwnershipPhase::Stopped { .. } if vm.home == to.id => "it is there already, stopped".into(),
        VmOwnershipPhase::Stopped { .. } => return None,
        VmOwnershipPhase::Migrating { op, .. } | VmOwnershipPhase::SwitchedOver { op, .. } => {
            format!("operation {op} is already migrating it")
        }
        VmOwnershipPhase::Running { owner } if owner.node == to.id => "it is there already".into(),
        VmOwnershipPhase::Running { owner } if !state.is_current_incarnation(owner) => {
            "its node's daemon has restarted, and has not started it yet".into()
        }
        VmOwnershipPhase::Running { .. } if !should_run => "it is stopping".into(),
        VmOwnershipPhase::Running { .. } => return None,
    };
    Some(Blocker::new("phase", what))
}

/// A blocker on the target, which must be up and able to write its log. Unknown health is no blocker.
fn target_blocker(to: &Node, health: &NodeHealthMap) -> Option<Blocker> {
    if to.incarnation.0 == 0 {
        return Some(Blocker::new("peer", format!("the daemon of {} has never been started", to.name)));
    }
    let health = health.as_ref()?.get(&to.id)?;
    if let RaftLogHealth::Failed { why: reason } = &health.log {
        return Some(Blocker::new("peer", format!("{} cannot write its log: {reason}", to.name)));
    }
    if health.verdict == LivenessVerdict::Down {
        let what = format!("{} is down: no heartbeat for {} s", to.name, health.silent_ms / 1000);
        return Some(Blocker::new("peer", what));
    }
    None
}

/// A blocker on the source, which must learn of the migration and commit its own steps.
fn source_blocker(from: &Node, health: &NodeHealthMap, level: u32) -> Option<Blocker> {
    let health = health.as_ref()?.get(&from.id)?;
    let reason = match (&health.log, health.verdict) {
        // From this level on, a node whose log has failed applies entries in memory (safety rule 23).
        (RaftLogHealth::Failed { .. }, _) if level < pollux_state::feature_level::HEALING_SINCE => {
            "cannot write its log".to_owned()
        }
        (_, LivenessVerdict::Down) => format!("is down: no heartbeat for {} s", health.silent_ms / 1000),
        (_, LivenessVerdict::Alive | LivenessVerdict::Suspect) => {
            return None;
        }
    };
    Some(Blocker::new("source", format!("{}, which runs the VM, {reason}", from.name)))
}

/// Estimates the duration and downtime of a migration from a sample of the guest's writes and of the link.
fn forecast(mut sample: MigrationForecastSample, options: &MigrationOptions) -> MigrationForecastView {
    if let Some(bandwidth) = options.bandwidth {
        // The limit counts bytes on the wire, but the sample counts bytes of guest memory.
        // `wire_permille` is the number of bytes sent for 1,000 bytes of non-zero memory.
        let copied = bandwidth.saturating_mul(1000) / sample.wire_permille.max(1);
        sample.bytes_per_s = sample.bytes_per_s.min(copied);
    }
    if options.pause_throughout {
        // The guest is paused: it writes nothing, and the entire copy is downtime.
        sample.dirty_pages_per_s = 0;
    }

    let mut plan = estimate_migration(&sample, u64::from(options.blackout_ms_max), options.may_throttle);
    if options.pause_throughout {
        plan.blackout_ms = plan.total_ms;
    }

    let page = PAGE_BYTES as u64;
    MigrationForecastView {
        converges: plan.stall_reason.is_none(),
        why_not: plan.stall_reason,
        rounds: plan.rounds,
        total_ms: plan.total_ms,
        wire_bytes: plan.wire_bytes,
        blackout_ms: plan.blackout_ms,
        throttle_percent: plan.throttle_percent,
        memory_bytes: sample.pages * page,
        dirty_bytes_per_s: sample.dirty_pages_per_s * page,
        working_set_bytes: if sample.dirty_pages_per_s == 0 { 0 } else { sample.dirty_pages_max * page },
        copy_bytes_per_s: sample.bytes_per_s,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pollux_raft::NodeHealth;
    use pollux_state::{UnixMs, id::Incarnation, node::HostCapabilities};

    use super::*;

    fn node(id: u64) -> Node {
        Node {
            id: NodeId(id),
            name: format!("n{id}"),
            address: "192.0.2.1:7700".parse().unwrap(),
            key_hash: [0; 32],
            incarnation: Incarnation(1),
            capabilities: HostCapabilities::default(),
            joined_at: UnixMs::default(),
            holds_ca_key: false,
            labels: Default::default(),
            drain: None,
            witness: false,
            rack: None,
            memory_budget_mib: None,
            lost_uplinks: Default::default(),
            uplinked_bridges: Default::default(),
            links: Default::default(),
        }
    }

    #[test]
    fn unhealthy_node_blocks_a_migration() {
        let health = |verdict, log| {
            let seen = NodeHealth { node: NodeId(1), verdict, silent_ms: 9000, incarnation: Some(Incarnation(1)), log };
            Some(BTreeMap::from([(NodeId(1), seen)]))
        };
        let log_failed = health(LivenessVerdict::Alive, RaftLogHealth::Failed { why: "no space left".into() });
        let down = health(LivenessVerdict::Down, RaftLogHealth::Healthy);
        assert!(source_blocker(&node(1), &health(LivenessVerdict::Alive, RaftLogHealth::Healthy), 6).is_none());
        assert!(source_blocker(&node(1), &log_failed, 6).unwrap().what.contains("cannot write its log"));
        assert!(source_blocker(&node(1), &down, 6).unwrap().what.contains("is down"));
        assert!(source_blocker(&node(1), &log_failed, 7).is_none(), "it follows the log in memory");
        assert!(target_blocker(&node(1), &log_failed).unwrap().what.contains("no space left"));
        assert!(source_blocker(&node(2), &down, 6).is_none(), "nothing is known of it");
    }
}
