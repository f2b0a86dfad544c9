//! Detects an unwritable log and recovers from it.
//!
//! openraft stops at the first failed write, after which the store rejects all writes. Guests do not depend on it, so
//! the node keeps running, reports the failure in each heartbeat ([`liveness`](crate::liveness)), follows the cluster
//! in memory ([`diskless_follower`]), and retries opening the store. It then rejoins as after a restart, but keeps its
//! incarnation and its guests.
//!
//! A hung disk counts as failed until it responds.
//!
//! One task per node, from start to shutdown. It also publishes the leadership of the current openraft instance.

pub(crate) mod diskless_follower;

use std::time::Duration;

use openraft::ServerState;
use pollux_state::failure_detector::RaftLogHealth;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::{
    consensus::Consensus,
    openraft_instance::RaftEngine,
    openraft_types::Leadership,
    store::{RaftStoreOpenMode, database::RaftStoreLocation, space_reserve::RaftLogSpaceReserve},
};

/// Interval between checks of the disk.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of the free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A write pending this long counts as failed until it completes. Busy disks respond sooner; a node with a hung disk is
/// replaced as a voter before users notice.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// Delays between attempts to reopen the store.
const REOPEN_DELAY_MIN: Duration = Duration::from_millis(500);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(5);

/// Monitors the log until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    loop {
        let engine = consensus.engine();
        let failure = tokio::select! {
            () = consensus.stopping() => return,
            failure = engine.wait_for_failure() => failure,
            never = publish_leadership(&consensus, &engine) => match never {},
            never = monitor_disk(&consensus, &engine) => match never {},
        };
        // `select!` may pick the failure although a shutdown is pending too.
        if consensus.is_stopping() {
            return;
        }
        tokio::select! {
            () = consensus.stopping() => return,
            () = reopen(&consensus, &engine, failure) => {}
        }
    }
}

/// Publishes the leadership according to the running engine.
async fn publish_leadership(consensus: &Consensus, engine: &RaftEngine) -> ! {
    let mut metrics = engine.raft.server_metrics();
    loop {
        let leadership = metrics.borrow_and_update().clone();
        consensus.set_leadership(leadership);
        if metrics.changed().await.is_err() {
            // A stopped engine is detected elsewhere.
            std::future::pending::<()>().await;
        }
    }
}

/// Keeps [`Consensus::log_health`] up to date, and the log short.
async fn monitor_disk(consensus: &Consensus, engine: &RaftEngine) -> ! {
    let reserve = match &consensus.shared().config.store {
        RaftStoreLocation::Dir { path, .. } => Some(RaftLogSpaceReserve::new(path)),
        RaftStoreLocation::Memory(_) => None,
    };
    let mut ticks = interval(DISK_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut space_health = RaftLogHealth::Healthy;
    let mut space_checked_at: Option<Instant> = None;
    loop {
        ticks.tick().await;
        let stuck = engine.writer.stuck_for();
        if stuck >= STUCK_AFTER {
            // The rest of the loop would overwrite this verdict with the result of the space check.
            report_hung_disk(consensus, stuck);
            continue;
        }

        // openraft counts entries, of which each may hold hundreds of proposals.
        if consensus.activity().proposals_since_snapshot() >= consensus.shared().config.retention.snapshot_after {
            // A stopped engine is detected elsewhere.
            let _ = engine.raft.trigger().snapshot().await;
        }

        if let Some(reserve) = &reserve
            && space_checked_at.is_none_or(|at| at.elapsed() >= SPACE_CHECK_INTERVAL)
        {
            space_health = check_free_space(consensus, reserve).await;
            space_checked_at = Some(Instant::now());
        }
        consensus.set_log_health(space_health.clone());
    }
}

fn report_hung_disk(consensus: &Consensus, stuck_for: Duration) {
    let why = format!("its disk has not responded for {} s", stuck_for.as_secs());
    consensus.set_log_health(RaftLogHealth::Failed { why });
}

async fn check_free_space(consensus: &Consensus, reserve: &RaftLogSpaceReserve) -> RaftLogHealth {
    let reserve = reserve.clone();
    let since = Instant::now();
    let mut check = tokio::task::spawn_blocking(move || reserve.refresh());
    // This check can hang on the disk like a write.
    let checked = loop {
        match timeout(STUCK_AFTER, &mut check).await {
            Ok(checked) => break checked,
            Err(_) => report_hung_disk(consensus, since.elapsed()),
        }
    };

    match checked.map_err(std::io::Error::other).flatten() {
        Ok(space) => {
            consensus.set_log_free_bytes(space.free_bytes);
            if space.is_low() { RaftLogHealth::Low { free_bytes: space.free_bytes } } else { RaftLogHealth::Healthy }
        }
        Err(error) => {
            // This does not show that writes fail. If one does, it stops the engine, and `run` reports that.
            tracing::warn!(%error, "cannot determine the free space for the log");
            RaftLogHealth::Healthy
        }
    }
}

/// Reopens the store until that succeeds, and continues with it.
async fn reopen(consensus: &Consensus, failed: &RaftEngine, why: String) {
    tracing::error!(
        why,
        "the log cannot be written: this node is out of consensus until it can; its guests keep running"
    );
    // Report the failure before the cleanup, which may wait for the disk. Heartbeats then go to all members, so that
    // this node is not declared dead while its guests run (safety rule 23).
    consensus.set_log_health(RaftLogHealth::Failed { why });
    // Nothing publishes the failed engine's leadership any more. The membership stays, because `admits` and
    // `known_address` still need it.
    let last = consensus.leadership().borrow().clone();
    consensus.set_leadership(Leadership { state: ServerState::Shutdown, current_leader: None, ..last });
    // The old engine must release the store before it can be opened again.
    failed.abandon().await;

    let mut delay = REOPEN_DELAY_MIN;
    loop {
        sleep(delay).await;
        match RaftEngine::start(consensus.shared(), RaftStoreOpenMode::AfterFailure).await {
            Ok(engine) => {
                tracing::info!("the log can be written again: this node rejoins consensus");
                // The engine comes first: once the log is healthy, the diskless follower takes the leadership from it.
                consensus.replace_engine(engine);
                consensus.set_log_health(RaftLogHealth::Healthy);
                return;
            }
            Err(error) => {
                let why = error.to_string();
                let is_new_reason = consensus.set_log_health(RaftLogHealth::Failed { why: why.clone() });
                if is_new_reason {
                    tracing::warn!(why, "the log still cannot be written");
                }
            }
        }
        delay = (delay * 2).min(REOPEN_DELAY_MAX);
    }
}
