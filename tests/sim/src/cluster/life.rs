//! One life of a simulated daemon.
//!
//! The order of its start is the product's own: link, consensus, this life committed after a linearizable read, another such read, then
//! the VMs and the leader's work. It ends with a crash of its host; by itself when its node was removed from the cluster or has lost entries
//! of its log; or when it is told to, and then leaves its guests to the next one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_agent::{Clock, LEAVE_MS, Leases, Marks, Minter, Shared, Vms, WallClock};
use pollux_daemon::{begin_incarnation, confirm, found};
use pollux_link::{Binding, Endpoint, simulation};
use pollux_raft::{Config, Consensus, Store};
use pollux_state::{Proposal, id::Owner, level::LEVEL, node::Facts, vm::Vm};
use pollux_vm::Limits;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Control,
    leading::Leading,
    log::NodeLog,
    machine::Machines,
    node::{Daemon, Life, Place},
    service::Reception,
    socket::Socket,
    storage::Storage,
};
use crate::Rng;

/// Shortest and longest time between two changes of devices, in milliseconds.
const REFIT_MS: (u64, u64) = (500, 6_000);
/// Port on which every node listens, on its own address.
pub(super) const PORT: u16 = 7_700;
/// Longest wait for the outcome of a user's proposal.
const ATTEMPT: Duration = Duration::from_secs(3);
/// Users' proposals that may wait for a node.
const ASKS_MAX: usize = 64;
/// Faults of its log that may wait for a daemon.
const HARMS_MAX: usize = 4;
/// Longest time for which a removed node stays because the log may need its vote.
const LET_GO_MAX: Duration = Duration::from_secs(10);
/// Times for which the cores wait for each other: shorter than on real hosts, so that more happens in a run. Milliseconds.
const LIMITS: Limits =
    Limits { connect_ms: 5_000, decide_ms: 2_000, restart_ms: 200, restart_ms_max: 2_000, ..Limits::USUAL };

/// The reason why a daemon ends in order.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Removed,
    Forgot,
    Told,
}

/// Lives until the host's runtime ends, the daemon ends in order, or an error fails the run.
pub(super) async fn live(place: Arc<Place>) -> turmoil::Result {
    if place.forgot.load(Ordering::Relaxed) {
        return Ok(());
    }
    let life = place.lives.fetch_add(1, Ordering::Relaxed);
    // Of every life its own numbers, all from the node's seed.
    let mut dice = Rng::new(place.seed ^ (life << 32));
    let socket = Arc::new(Socket::bind(PORT).await?);
    let mut binding = Binding::new(place.address, place.identity.clone());
    binding.socket = Some(simulation::Socket::new(socket, dice.bits()));
    let endpoint = Endpoint::bind(binding, Arc::new(Reception(place.clone())))?;
    let mut config = Config::new(place.id, Store::Memory(place.disk()));
    config.seed = Some(dice.bits());
    config.retention = place.retention;
    let consensus = Consensus::start(config, endpoint.clone()).await?;

    let ((desk, asked), (harms, mut harmed)) = (mpsc::channel(ASKS_MAX), mpsc::channel(HARMS_MAX));
    let told = CancellationToken::new();
    *place.slot() = Some(Daemon { consensus: consensus.clone(), desk, harms, told: told.clone(), life: None });
    let tasks = TaskTracker::new();
    let suffering = consensus.clone();
    tasks.spawn(async move {
        while let Some((harm, time)) = harmed.recv().await {
            // By the clock of this host.
            suffering.disturb_log(harm, Instant::now() + time);
        }
    });
    // Of the version that is installed now.
    let level = place.level.load(Ordering::Relaxed);
    tasks.spawn(tell_applied(place.clone(), consensus.clone(), level));
    let end = tokio::select! {
        lived = Box::pin(look_after(&place, &consensus, &endpoint, &tasks, (dice, level), asked)) => return lived,
        _ = consensus.removed() => End::Removed,
        forgotten = consensus.forgets() => {
            place.forget_for_good(&forgotten);
            End::Forgot
        }
        () = told.cancelled() => End::Told,
    };
    place.recorder.note(format!("{} ends: {end:?}", place.name));
    if let Some(Life { vms, .. }) = place.daemon().and_then(|daemon| daemon.life) {
        if end == End::Told {
            vms.finish_takeovers().await;
            // What could not be left in time ends.
            let _ = timeout(Duration::from_millis(LEAVE_MS), vms.leave_guests()).await;
        }
        vms.shutdown().await;
    }
    if end == End::Removed {
        consensus.let_go(LET_GO_MAX).await;
    }
    consensus.shutdown().await;
    endpoint.close().await;
    place.forget();
    Ok(())
}

/// Tells the recorder every state that the node applies. Its daemon understands entries up to `level`.
async fn tell_applied(place: Arc<Place>, consensus: Consensus, level: u32) {
    let mut views = consensus.watch();
    place.recorder.begin_life(&place.name);
    loop {
        let view = views.borrow_and_update().clone();
        place.recorder.applied(&place.name, &view);
        // The entry that removes the last older host may be the one that raises the level.
        if view.state.level > level && !view.state.is_removed(place.id) {
            let (name, used) = (&place.name, view.state.level);
            place.recorder.violation(format!("{name} understands level {level}, and the cluster uses level {used}"));
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Has this life committed, then looks after VMs, leads if it can, and passes on what users ask for. Returns only an error.
async fn look_after(
    place: &Arc<Place>,
    consensus: &Consensus,
    endpoint: &Endpoint,
    tasks: &TaskTracker,
    (mut dice, level): (Rng, u32),
    mut asked: mpsc::Receiver<Proposal>,
) -> turmoil::Result {
    let minter = Minter::seeded(dice.bits());
    if let Some(founding) = &place.founding {
        found(consensus, founding).await?;
    }
    let overstates = place.recorder.control == Some(Control::LevelOverstated);
    let facts = facts(if overstates { LEVEL } else { level });
    let proposal = |command| Proposal { user: None, id: minter.mint(), by: place.id, at: place.wall_ms(), command };
    let incarnation = begin_incarnation(consensus, place.id, (place.address, facts), proposal).await?;
    consensus.announce_incarnation(incarnation);
    confirm(consensus).await;
    let me = Owner { node: place.id, incarnation };
    let boot = format!("boot-{}", place.boots.load(Ordering::Relaxed));
    let of_vms = TaskTracker::new();
    let storage = Arc::new(Storage::new(place.clone(), consensus.clone(), endpoint.clone(), dice.bits()));
    let machines = Arc::new(Machines::new(me, storage.clone(), of_vms.clone(), dice.bits()));
    let vms = Vms::start(Shared {
        me,
        host: machines.clone(),
        log: Arc::new(NodeLog::new(consensus.clone(), place.clone())),
        endpoint: endpoint.clone(),
        bulk: Arc::default(),
        marks: Marks::open(place.marks.clone(), boot)?,
        limits: LIMITS,
        tasks: of_vms,
        clock: Clock::start(),
        wall: WallClock::default(),
        changes: watch::Sender::new(0),
        minter,
        leases: Leases::default(),
        closing: CancellationToken::new(),
        keeping: CancellationToken::new(),
    });
    tasks.spawn(refit(vms.clone(), place.clone(), consensus.clone(), Rng::new(dice.bits())));
    {
        let mut slot = place.slot();
        if let Some(daemon) = &mut *slot {
            daemon.life = Some(Life { me, vms, machines });
        }
    }
    place.recorder.note(format!("{} lives as {me}", place.name));
    let leading = Leading::new(place.clone(), consensus.clone(), endpoint.clone(), dice.bits());
    tasks.spawn(async move { Box::pin(pollux_leader::lead(&leading)).await });
    if place.has_pool.load(Ordering::Relaxed) {
        tasks.spawn(async move { storage.keep().await });
    }

    while let Some(proposal) = asked.recv().await {
        let (place, consensus) = (place.clone(), consensus.clone());
        tasks.spawn(async move {
            let result = consensus.propose(proposal.clone(), ATTEMPT).await;
            place.answer((proposal, result));
        });
    }
    Ok(())
}

fn facts(level: u32) -> Facts {
    Facts {
        version: "simulated".into(),
        kernel: "simulated".into(),
        qemu: "simulated".into(),
        accelerator: "tcg".into(),
        memory_mib: 4_096,
        processors: 2,
        ..Facts::default()
    }
    .with_level(level)
}

/// Has the secondaries of this node's guests replace their standbys now and then, as for a device that comes (safety rule 27).
async fn refit(vms: Vms, place: Arc<Place>, consensus: Consensus, mut dice: Rng) {
    while !place.recorder.calm() {
        tokio::time::sleep(Duration::from_millis(dice.between(REFIT_MS.0, REFIT_MS.1))).await;
        let state = consensus.watch().borrow().state.clone();
        let is_own = |vm: &&Vm| vm.has_heir() && vm.phase.owner().is_some_and(|owner| owner.node == place.id);
        for vm in state.vms.values().filter(is_own).filter(|_| !place.recorder.calm()) {
            // The pair may end meanwhile.
            let _ = vms.refit(vm.id, None).await;
        }
    }
}
