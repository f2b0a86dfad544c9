//! The leader's notifications: it turns problems into events, and delivers the events to each channel.
//!
//! The log records a delivery after the server has confirmed it. A leader that dies in between causes a repeated
//! message, never a lost one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pollux_notify::{
    DeliveryError,
    deferred_mail::{DeferredMail, DeferredMessage},
    message,
    outbox::{Attempt, Outbox},
    problem_tracker::ProblemTracker,
};
use pollux_state::{
    ClusterState, NotifyCommand,
    feature_level::HOST_SECRETS_SINCE,
    limits::{ClusterLimits, FAILURE_REASON_MAX},
    notifications::NotifyChannel,
    text_sanitizing::clip,
    whole_ms,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::channels::SendError;
use crate::{cluster_handle::ClusterHandle, services::NotificationService};

/// Interval between checks for events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between samples of the cluster's status. Each queries all nodes, so larger clusters take longer.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL_PER_NODE: Duration = Duration::from_millis(100);

/// The state, if this node leads a cluster that has channels.
fn state_as_leader(cluster: &ClusterHandle) -> Option<Arc<ClusterState>> {
    let leads = *cluster.consensus.leader().borrow() == Some(cluster.identity.node());
    let state = cluster.applied();
    if leads && !state.notifications.is_unused() { Some(state) } else { None }
}

/// While this node leads, commits an event whenever a problem of the cluster appears or clears. Never returns.
pub(super) async fn record_problems(service: &NotificationService) {
    let mut tracker = ProblemTracker::default();
    loop {
        let nodes = u32::try_from(service.cluster.applied().nodes.len()).unwrap_or_default();
        // Each sample queries all nodes, so a larger cluster is sampled less often.
        sleep(SAMPLE_INTERVAL + SAMPLE_INTERVAL_PER_NODE * nodes).await;

        let status = if state_as_leader(&service.cluster).is_some() {
            service.monitoring.cluster_status().await.ok()
        } else {
            None
        };
        // A status without a failure tolerance was made without a quorum, or without the health of the nodes.
        let Some(status) = status.filter(|status| status.may_lose.is_some()) else {
            // The tracker compares consecutive samples, so it starts afresh after a gap.
            tracker = ProblemTracker::default();
            continue;
        };

        let (raised, cleared) =
            tracker.update(&status.problems, &service.cluster.applied().notifications.open_problems);
        if !raised.is_empty() || !cleared.is_empty() {
            record(&service.cluster, NotifyCommand::RecordProblems { raised, cleared }).await;
        }
    }
}

/// The state, if this node delivers the events. The leader does, but a witness has no secrets, so while one leads, the
/// first host that is up does.
fn state_as_sender(cluster: &ClusterHandle) -> Option<Arc<ClusterState>> {
    let state = cluster.applied();
    let mut sender = (*cluster.consensus.leader().borrow())?;
    // Below this level the secrets are still in the log, so a witness can send too.
    if state.level >= HOST_SECRETS_SINCE && state.nodes.get(&sender)?.witness {
        sender = state.hosts().map(|host| host.id).find(|host| !state.recorded_availability.down.contains(host))?;
    }
    if sender == cluster.identity.node() { Some(state) } else { None }
}

/// Delivers the events while this node is the sender. Each channel has its own task, so that a slow server delays no
/// other. Never returns.
pub(super) async fn deliver(service: &NotificationService) {
    let mut served = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(name) = running.next() => {
                served.remove(&name);
            }
            _ = ticks.tick() => {
                let Some(state) = state_as_sender(&service.cluster) else { continue };
                for name in state.notifications.channels.keys() {
                    // `served` has the channels with a running task, so that each gets only one.
                    if served.insert(name.clone()) {
                        running.push(serve(service, name.clone()));
                    }
                }
            }
        }
    }
}

/// Serves a channel until it is removed, or another node sends. Returns its name.
async fn serve(service: &NotificationService, name: String) -> String {
    let started = Instant::now();
    let mut outbox = Outbox::default();
    let mut deferred = DeferredMail::default();
    while let Some(state) = state_as_sender(&service.cluster)
        && let Some(channel) = state.notifications.channels.get(&name)
    {
        // An earlier version may have left the channel's password or URL in the log.
        if channel.secret.is_none() {
            move_secret(service, &state, &name, channel).await;
        }

        let attempt = Box::pin(send_due(service, &state, channel, &mut outbox, &mut deferred, started)).await;
        // `delivered` is the number of the last event sent. It is committed only after the delivery, so a sender that
        // dies in between causes a repeated message, never a lost one. The same failure is not committed twice.
        if let Some((delivered, failure)) = attempt
            && (delivered != channel.last_delivered_event || failure != channel.failure)
        {
            if let Some(error) = &failure {
                tracing::warn!(channel = name, error, "cannot deliver a notification");
            }
            record(&service.cluster, NotifyCommand::RecordDelivery { name: name.clone(), delivered, failure }).await;
        }
        sleep(POLL_INTERVAL).await;
    }
    name
}

/// Takes the secret of a channel that an earlier version has added out of the state.
async fn move_secret(service: &NotificationService, state: &ClusterState, name: &str, channel: &NotifyChannel) {
    match service.without_secret(state, channel.target.clone()).await {
        Ok((target, Some(secret))) => {
            record(&service.cluster, NotifyCommand::MoveSecret { name: name.into(), target, secret }).await
        }
        Ok((_, None)) => {}
        Err(error) => tracing::debug!(channel = name, %error, "the channel's secret stays in the log for now"),
    }
}

/// Sends the events that are due. Returns the channel's new cursor and failure, if there was an attempt.
async fn send_due(
    service: &NotificationService,
    state: &ClusterState,
    channel: &NotifyChannel,
    outbox: &mut Outbox,
    deferred: &mut DeferredMail,
    started: Instant,
) -> Option<(u64, Option<String>)> {
    let now = || whole_ms(started.elapsed());
    // A mail server may have told us to try some recipients later. Only those get the earlier message again.
    if let Some(mut message) = deferred.take_due(now()) {
        resend(service, channel, &mut message).await;
        deferred.push(message, now());
    }

    // The cursor, `last_delivered_event`, is the number of the last event that this channel has dealt with. The outbox
    // decides when the next message is due, and how many events it carries.
    let mut items = message::pending(state, channel.last_delivered_event);
    let Some(count) = outbox.due(items.len(), now()) else {
        // Keeps the cursor among the retained events.
        // Some events cause no message, so the cursor could fall behind until the state drops the events after it.
        let is_far_behind = state.last_event.saturating_sub(channel.last_delivered_event)
            > ClusterLimits::at_level(state.level).events as u64 / 4;
        if items.is_empty() && is_far_behind {
            return Some((state.last_event, channel.failure.clone()));
        }
        return None;
    };
    // A deposed leader does not know that yet, and its successor sends the same events.
    // Only a leader that a majority confirms answers this query.
    service.cluster.health().await?;

    // This leaves the first `count` items to send. The cursor will stop just before the first of the others.
    let next_event = items.split_off(count).first().and_then(|item| item.event);
    let result = Box::pin(service.send(channel, items.clone())).await;
    let attempt = match &result {
        Ok(_) => Attempt::Delivered,
        Err(SendError::Delivery(error)) if error.may_be_too_long() => Attempt::TooLong,
        Err(_) => Attempt::Failed,
    };
    outbox.record(attempt, count, now());
    if let Err(SendError::Delivery(DeliveryError::RetryAfter(wait))) = &result {
        outbox.hold(wait.as_secs().saturating_mul(1_000), now());
    }

    let failure = |text: String| Some(clip(&text, FAILURE_REASON_MAX));
    match result {
        Ok(rejected) => {
            deferred.push(DeferredMessage { recipients: rejected.deferred(), items, since: now() }, now());
            let delivered = next_event.map_or(state.last_event, |next| next - 1);
            let failure = if rejected.is_empty() { None } else { failure(format!("the server rejected {rejected}")) };
            Some((delivered, failure))
        }
        // A shorter message follows at once.
        Err(_) if attempt == Attempt::TooLong && count > 1 => None,
        Err(error) => Some((channel.last_delivered_event, failure(error.to_string()))),
    }
}

/// Sends a deferred mail again, and leaves it with the recipients that the server still defers.
async fn resend(service: &NotificationService, channel: &NotifyChannel, message: &mut DeferredMessage) {
    match Box::pin(service.send_to(channel, Some(&message.recipients), message.items.clone())).await {
        Ok(rejected) | Err(SendError::Delivery(DeliveryError::Recipients(rejected))) => {
            message.recipients = rejected.deferred();
        }
        Err(error) => tracing::debug!(%error, "cannot deliver a deferred mail"),
    }
}

async fn record(cluster: &ClusterHandle, command: NotifyCommand) {
    if let Err(error) = cluster.propose(command.into()).await {
        tracing::info!(%error, "the state of the notifications was not committed");
    }
}
