//! Carries out the plans of [`pollux_healing::rebuild`].

use std::time::Duration;

use pollux_healing::{
    Observations,
    rebuild::{self, RebuildWait},
};
use pollux_state::{
    ClusterState,
    id::{PoolId, ReplicaId},
    whole_ms,
};
use tokio::time::Instant;

use crate::{LeaderContext, next_state_as_leader, observe, propose_because, streaks::Streaks};

/// Interval between checks if nothing is committed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between queries of all pools while a volume needs attention, and while none does.
const BUSY_SURVEY_INTERVAL: Duration = Duration::from_secs(3);
const IDLE_SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// A replica whose host has just returned is unreachable until the volume's writer has connected again.
const STALLED_AFTER: Duration = Duration::from_secs(8);

/// The leader's memory of what the nodes have reported about their storage.
#[derive(Debug, Default)]
struct StorageSurvey {
    last: Option<(Instant, Observations)>,
    failed_pools: Streaks<PoolId>,
    stalled: Streaks<ReplicaId>,
}

impl StorageSurvey {
    fn is_older_than(&self, age: Duration) -> bool {
        self.last.as_ref().is_none_or(|(at, _)| at.elapsed() >= age)
    }

    /// Asks the nodes.
    async fn refresh(
        &mut self,
        daemon: &dyn LeaderContext,
        state: &ClusterState,
        mut seen: Observations,
    ) -> Observations {
        daemon.observe_storage(state, &mut seen).await;

        // The planner is told for how long each pool has failed, and only of replicas that have stayed stalled.
        let failed = self.failed_pools.update(seen.failed_pools.into_keys());
        seen.failed_pools = failed.map(|(pool, time)| (pool, whole_ms(time))).collect();
        seen.stalled =
            self.stalled.update(seen.stalled).filter(|(_, time)| *time >= STALLED_AFTER).map(|(id, _)| id).collect();

        self.last = Some((Instant::now(), seen.clone()));
        seen
    }

    /// The last reports, with the current time and health.
    fn recall(&self, seen: &Observations) -> Observations {
        let last = self.last.as_ref().map(|(_, last)| last.clone()).unwrap_or_default();
        Observations { now: seen.now, nodes: seen.nodes.clone(), ..last }
    }
}

/// Rebuilds replicas for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn LeaderContext) {
    let mut applied = 0;
    let mut survey = StorageSurvey::default();
    loop {
        let Some(state) = next_state_as_leader(daemon, &mut applied, POLL_INTERVAL).await else {
            survey = StorageSurvey::default();
            continue;
        };

        // `None`: rebuilds are off, or there is nothing that could be lost.
        let delay =
            if state.volumes.is_empty() { None } else { state.settings.rebuild_after_ms().map(Duration::from_millis) };
        let is_busy = rebuild::has_work(&state) || !survey.failed_pools.is_empty();
        let interval =
            if is_busy { Some(BUSY_SURVEY_INTERVAL) } else { delay.map(|delay| delay.min(IDLE_SURVEY_INTERVAL)) };
        let is_survey_due = interval.is_some_and(|interval| survey.is_older_than(interval));
        let may_lose_replicas = delay.is_some() && !state.recorded_availability.down.is_empty();
        if !is_busy && !is_survey_due && !may_lose_replicas {
            continue;
        }

        // A plan from the last reports only decides whether to ask the nodes again. Nothing starts on old figures of
        // free space.
        let Some(seen) = observe(daemon).await else { continue };
        let outlook = rebuild::plan(&state, &survey.recall(&seen));
        let is_blocked = outlook.waiting.values().any(|wait| matches!(wait, RebuildWait::Blocked(_)));
        let may_be_unblocked = is_blocked && survey.is_older_than(BUSY_SURVEY_INTERVAL);
        if outlook.steps.is_empty() && !is_survey_due && !may_be_unblocked {
            continue;
        }

        let seen = survey.refresh(daemon, &state, seen).await;
        for (command, why) in rebuild::plan(&state, &seen).steps {
            tracing::info!(?command, why, "restoring the redundancy of a volume");
            if let Err(error) = propose_because(daemon, command.into(), why).await {
                tracing::info!(%error, "the step was not committed; planning again");
                tokio::time::sleep(POLL_INTERVAL).await;
                break;
            }
        }
    }
}
