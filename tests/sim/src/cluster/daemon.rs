//! One incarnation of a simulated daemon.
//!
//! It starts in the real order: link, consensus, committing the incarnation after a linearizable read, another such
//! read, then the VMs and leader tasks. It ends when its host crashes, when its node is removed or has lost log
//! entries, or on a shutdown signal, in which case it keeps its guests for the next incarnation.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_agent::{
    DaemonUptimeClock, GuestLeases, GuestNeverRanMarkers, KEEP_GUEST_TIMEOUT_MS, VmActorRegistry, VmActorSharedContext,
};
use pollux_daemon::{begin_incarnation, bootstrap_cluster, confirm_current};
use pollux_link::{QuicEndpoint, QuicEndpointOptions, simulated_socket};
use pollux_raft::{Consensus, ConsensusConfig, RaftStoreLocation};
use pollux_stamps::{IdGenerator, WallClock};
use pollux_state::{Proposal, feature_level::LEVEL, id::Owner, node::HostCapabilities, vm::Vm};
use pollux_vm::VmTimeouts;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    ClusterSimNegativeControl,
    host::{SimDaemonHandle, SimDaemonIncarnation, SimHost},
    leader_task_adapter::SimLeaderTaskAdapter,
    machine::SimQemuLauncher,
    peer_service::SimPeerService,
    raft_log_adapter::SimRaftLogAdapter,
    storage::SimDaemonStorage,
    turmoil_udp_socket::TurmoilUdpSocket,
};
use crate::SeededSimRng;

/// Shortest and longest time between two changes of devices, in milliseconds.
const HOTPLUG_INTERVAL_MS: (u64, u64) = (500, 6_000);
/// Port on which every node listens, on its own address.
pub(super) const PORT: u16 = 7_700;
/// Longest wait for the outcome of a user's proposal.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Users' proposals that may wait for a node.
const PROPOSALS_MAX: usize = 64;
/// Faults of its log that may wait for a daemon.
const LOG_FAULTS_MAX: usize = 4;
/// Longest time for which a removed node stays because the log may need its vote.
const REMOVAL_LINGER_MAX: Duration = Duration::from_secs(10);
/// Times for which the cores wait for each other: shorter than on real hosts, so that more happens in a run. Milliseconds.
const LIMITS: VmTimeouts = VmTimeouts {
    connect_ms: 5_000,
    switchover_ms: 2_000,
    start_backoff_ms: 200,
    start_backoff_ms_max: 2_000,
    ..VmTimeouts::DEFAULT
};

/// The reason for a graceful exit.
#[derive(Debug, PartialEq, Eq)]
enum SimDaemonExitReason {
    Removed,
    LostLog,
    Signalled,
}

/// Runs until the host's runtime ends, the daemon exits gracefully, or an error fails the run.
pub(super) async fn run_daemon(host: Arc<SimHost>) -> turmoil::Result {
    if host.lost_log.load(Ordering::Relaxed) {
        return Ok(());
    }
    let starts = host.daemon_starts.fetch_add(1, Ordering::Relaxed);
    // Each incarnation gets its own random stream, derived from the node's seed.
    let mut rng = SeededSimRng::new(host.seed ^ (starts << 32));
    let socket = Arc::new(TurmoilUdpSocket::bind(PORT).await?);
    let mut binding = QuicEndpointOptions::new(host.address, host.identity.clone());
    binding.socket = Some(simulated_socket::SimulatedSocket::new(socket, rng.bits()));
    let endpoint = QuicEndpoint::bind(binding, Arc::new(SimPeerService(host.clone())))?;
    let mut config = ConsensusConfig::new(host.id, RaftStoreLocation::Memory(host.disk()));
    config.seed = Some(rng.bits());
    config.retention = host.retention;
    let consensus = Consensus::start(config, endpoint.clone()).await?;

    let (proposals, proposals_rx) = mpsc::channel(PROPOSALS_MAX);
    let (log_faults, mut log_faults_rx) = mpsc::channel(LOG_FAULTS_MAX);
    let shutdown = CancellationToken::new();
    *host.lock_daemon() = Some(SimDaemonHandle {
        consensus: consensus.clone(),
        proposals,
        log_faults,
        shutdown: shutdown.clone(),
        incarnation: None,
    });
    let tasks = TaskTracker::new();
    let faulty = consensus.clone();
    tasks.spawn(async move {
        while let Some((fault, time)) = log_faults_rx.recv().await {
            // By the clock of this host.
            faulty.inject_log_fault(fault, Instant::now() + time);
        }
    });
    // Of the version that is installed now.
    let level = host.level.load(Ordering::Relaxed);
    tasks.spawn(record_applied(host.clone(), consensus.clone(), level));
    let end = tokio::select! {
        result = Box::pin(serve(&host, &consensus, &endpoint, &tasks, (rng, level), proposals_rx)) => return result,
        _ = consensus.wait_for_removal() => SimDaemonExitReason::Removed,
        forgotten = consensus.wait_for_lost_entries() => {
            host.mark_log_lost(&forgotten);
            SimDaemonExitReason::LostLog
        }
        () = shutdown.cancelled() => SimDaemonExitReason::Signalled,
    };
    host.recorder.note(format!("{} exits: {end:?}", host.name));
    if let Some(SimDaemonIncarnation { vms, .. }) = host.daemon().and_then(|daemon| daemon.incarnation) {
        if end == SimDaemonExitReason::Signalled {
            vms.finish_takeovers().await;
            // Guests that are not handed over in time are stopped.
            let _ = timeout(Duration::from_millis(KEEP_GUEST_TIMEOUT_MS), vms.keep_guests()).await;
        }
        vms.shutdown().await;
    }
    if end == SimDaemonExitReason::Removed {
        consensus.wait_for_demotion(REMOVAL_LINGER_MAX).await;
    }
    consensus.shutdown().await;
    endpoint.close().await;
    host.drop_daemon();
    Ok(())
}

/// Reports every applied state to the recorder. The daemon supports entries up to `level`.
async fn record_applied(host: Arc<SimHost>, consensus: Consensus, level: u32) {
    let mut views = consensus.watch();
    host.recorder.begin_incarnation(&host.name);
    loop {
        let view = views.borrow_and_update().clone();
        host.recorder.applied(&host.name, &view);
        // The entry that removes the last older host may be the one that raises the level.
        if view.state.level > level && !view.state.is_removed(host.id) {
            let name = &host.name;
            let used = view.state.level;
            host.recorder.violation(format!("{name} understands level {level}, and the cluster uses level {used}"));
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Commits this incarnation, then runs the VMs and leader tasks and forwards user proposals. Returns only on error.
async fn serve(
    host: &Arc<SimHost>,
    consensus: &Consensus,
    endpoint: &QuicEndpoint,
    tasks: &TaskTracker,
    (mut rng, level): (SeededSimRng, u32),
    mut proposals_rx: mpsc::Receiver<Proposal>,
) -> turmoil::Result {
    let ids = IdGenerator::seeded(rng.bits());
    if let Some(first_entry) = &host.first_entry {
        bootstrap_cluster(consensus, first_entry).await?;
    }
    let overstates = host.recorder.control == Some(ClusterSimNegativeControl::LevelOverstated);
    let facts = host_info(if overstates { LEVEL } else { level });
    let proposal = |command| Proposal {
        user: None,
        scope: None,
        automatic_reason: None,
        id: ids.next_id(),
        proposer: host.id,
        at: host.wall_ms(),
        command,
    };
    let incarnation = begin_incarnation(consensus, host.id, (host.address, facts), proposal).await?;
    consensus.announce_incarnation(incarnation);
    confirm_current(consensus).await;
    let me = Owner { node: host.id, incarnation };
    let boot = format!("boot-{}", host.boots.load(Ordering::Relaxed));
    let vm_tasks = TaskTracker::new();
    let storage = Arc::new(SimDaemonStorage::new(host.clone(), consensus.clone(), endpoint.clone(), rng.bits()));
    let machines = Arc::new(SimQemuLauncher::new(me, storage.clone(), vm_tasks.clone(), rng.bits()));
    let vms = VmActorRegistry::start(VmActorSharedContext {
        guard_context: pollux_agent::GuardContextCache::default(),
        me,
        launcher: machines.clone(),
        log: Arc::new(SimRaftLogAdapter::new(consensus.clone(), host.clone())),
        endpoint: endpoint.clone(),
        bulk_bandwidth: Arc::default(),
        boot_limit: pollux_agent::BootLimit::for_cpus(1),
        markers: GuestNeverRanMarkers::open(host.marker_dir.clone(), boot)?,
        timeouts: LIMITS,
        tasks: vm_tasks,
        clock: DaemonUptimeClock::start(),
        wall_clock: WallClock::default(),
        changes: watch::Sender::new(0),
        ids,
        leases: GuestLeases::default(),
        stop_guests_and_exit: CancellationToken::new(),
        keep_guests_and_exit: CancellationToken::new(),
    });
    tasks.spawn(simulate_hotplug(vms.clone(), host.clone(), consensus.clone(), SeededSimRng::new(rng.bits())));
    {
        let mut slot = host.lock_daemon();
        if let Some(daemon) = &mut *slot {
            daemon.incarnation = Some(SimDaemonIncarnation { me, vms, machines });
        }
    }
    host.recorder.note(format!("{} is up as {me}", host.name));
    let leader = SimLeaderTaskAdapter::new(host.clone(), consensus.clone(), endpoint.clone(), rng.bits());
    tasks.spawn(async move { Box::pin(pollux_leader::lead(&leader)).await });
    if host.has_pool.load(Ordering::Relaxed) {
        tasks.spawn(async move { storage.reconcile().await });
    }

    while let Some(proposal) = proposals_rx.recv().await {
        let host = host.clone();
        let consensus = consensus.clone();
        tasks.spawn(async move {
            let result = consensus.propose(proposal.clone(), PROPOSE_TIMEOUT).await;
            host.push_result((proposal, result));
        });
    }
    Ok(())
}

fn host_info(level: u32) -> HostCapabilities {
    HostCapabilities {
        version: "simulated".into(),
        kernel: "simulated".into(),
        qemu: "simulated".into(),
        accelerator: "tcg".into(),
        memory_mib: 4_096,
        processors: 2,
        ..HostCapabilities::default()
    }
    .with_level(level)
}

/// Periodically has the secondaries of this node's guests replace their standbys, as for a hotplug (safety rule 27).
async fn simulate_hotplug(vms: VmActorRegistry, host: Arc<SimHost>, consensus: Consensus, mut rng: SeededSimRng) {
    while !host.recorder.faults_over() {
        tokio::time::sleep(rng.duration(HOTPLUG_INTERVAL_MS)).await;
        let state = consensus.watch().borrow().state.clone();
        let is_own =
            |vm: &&Vm| vm.has_synced_secondary() && vm.phase.owner().is_some_and(|owner| owner.node == host.id);
        for vm in state.vms.values().filter(is_own).filter(|_| !host.recorder.faults_over()) {
            // The pair may end meanwhile.
            let _ = vms.rebuild_standby(vm.id, None).await;
        }
    }
}
