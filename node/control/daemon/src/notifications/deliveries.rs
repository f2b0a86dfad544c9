//! The leader's notifications: it turns problems into events, and delivers the events to each channel.
//!
//! The log records a delivery after the server has confirmed it. A leader that dies in between causes a repeated
//! message, never a lost one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use pollux_http::Cluster as _;
use pollux_notify::{message, outbox::Outbox, problem_tracker::ProblemTracker};
use pollux_state::{
    ClusterState, NotifyCommand,
    limits::{ClusterLimits, FAILURE_REASON_MAX},
    notifications::NotifyChannel,
    text_sanitizing::clip,
};
use tokio::time::{Instant, sleep};

use crate::api_helpers::DaemonApiService;

/// Interval between checks for events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between samples of the cluster's status. Each queries all nodes, so larger clusters take longer.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL_PER_NODE: Duration = Duration::from_millis(100);

/// The state, if this node leads a cluster that has channels.
fn state_as_sender(api: &DaemonApiService) -> Option<Arc<ClusterState>> {
    let leads = *api.consensus().leader().borrow() == Some(api.0.identity.node());
    Some(api.applied()).filter(|state| leads && !state.notifications.is_unused())
}

pub(super) async fn record_problems(api: &DaemonApiService) {
    let mut tracker = ProblemTracker::default();
    loop {
        sleep(
            SAMPLE_INTERVAL + SAMPLE_INTERVAL_PER_NODE * u32::try_from(api.applied().nodes.len()).unwrap_or_default(),
        )
        .await;
        let status = if state_as_sender(api).is_some() { api.cluster().await.ok() } else { None };
        let Some(status) = status.filter(|it| it.may_lose.is_some()) else {
            tracker = ProblemTracker::default();
            continue;
        };
        let (raised, cleared) = tracker.update(&status.problems, &api.applied().notifications.open_problems);
        if !(raised.is_empty() && cleared.is_empty()) {
            record(api, NotifyCommand::RecordProblems { raised, cleared }).await;
        }
    }
}

pub(super) async fn deliver(api: &DaemonApiService) {
    let (started, mut outboxes) = (Instant::now(), BTreeMap::<String, Outbox>::new());
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(state) = state_as_sender(api) else {
            outboxes.clear();
            continue;
        };
        let channels = &state.notifications.channels;
        outboxes = channels.keys().map(|name| (name.clone(), outboxes.remove(name).unwrap_or_default())).collect();
        let each = channels.iter().zip(outboxes.values_mut());
        join_all(each.map(|((name, channel), outbox)| serve(api, &state, name, channel, outbox, started))).await;
    }
}

async fn serve(
    api: &DaemonApiService,
    state: &ClusterState,
    name: &str,
    channel: &NotifyChannel,
    outbox: &mut Outbox,
    started: Instant,
) {
    let now = || u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let items = message::pending(state, channel.delivered);
    let (delivered, failure) = if outbox.is_due(items.len(), now()) {
        // A deposed leader does not know that yet, and its successor sends the same events.
        if api.health().await.is_none() {
            return;
        }
        let result = api.send(&channel.target, items).await;
        outbox.record(result.is_ok(), now());
        match result {
            Ok(()) => (state.last_event, None),
            Err(error) => {
                tracing::warn!(channel = name, %error, "cannot deliver a notification");
                (channel.delivered, Some(clip(&error.to_string(), FAILURE_REASON_MAX)))
            }
        }
    } else if items.is_empty()
        && state.last_event.saturating_sub(channel.delivered) > ClusterLimits::at(state.level).events as u64 / 4
    {
        // Keeps the cursor among the retained events.
        (state.last_event, None)
    } else {
        return;
    };
    if (delivered, &failure) != (channel.delivered, &channel.failure) {
        record(api, NotifyCommand::RecordDelivery { name: name.into(), delivered, failure }).await;
    }
}

async fn record(api: &DaemonApiService, command: NotifyCommand) {
    if let Err(error) = api.propose(command.into()).await {
        tracing::info!(%error, "the state of the notifications was not committed");
    }
}
