//! API handlers for notification channels.

use pollux_api::{
    AddNotifyChannel, ApiError, ErrorCode, NotificationItem, NotificationKind, NotifyChannelView, Problem, ProblemCode,
};
use pollux_http::Notifications;
use pollux_notify::{DeliveryError, address, message};
use pollux_state::{
    ClusterState, NotifyCommand,
    notifications::{NotifyChannel, NotifyTarget},
};

use crate::{api_helpers::DaemonApiService, name_lookup::not_found};

impl Notifications for DaemonApiService {
    async fn channels(&self) -> Result<Vec<NotifyChannelView>, ApiError> {
        let state = self.applied();
        Ok(state.notifications.channels.iter().map(|(name, channel)| view(&state, name, channel)).collect())
    }

    async fn add_channel(&self, request: AddNotifyChannel) -> Result<NotifyChannelView, ApiError> {
        let target = address::parse(&request).map_err(|error| ApiError::invalid(error.to_string()))?;
        self.propose(NotifyCommand::AddChannel { name: request.name.clone(), target }.into()).await?;
        let state = self.applied();
        Ok(view(&state, &request.name, find(&state, &request.name)?))
    }

    async fn test_channel(&self, name: &str) -> Result<NotifyChannelView, ApiError> {
        let state = self.state().await;
        let channel = find(&state, name)?;
        let item = message::item(
            NotificationKind::Info,
            self.0.wall.now(),
            format!("this is a test of notification channel {name}"),
        );
        self.send(&channel.target, vec![item]).await.map_err(|error| {
            let (node, server) = (self.0.identity.name(), address::server(&channel.target));
            ApiError::new(
                ErrorCode::NotificationFailed,
                format!("{node} cannot deliver a message to {server}: {error}"),
            )
            .node(node)
            .todo("check that every node can reach that server, and trusts its certificate")
        })?;
        Ok(view(&state, name, channel))
    }

    async fn remove_channel(&self, name: &str) -> Result<NotifyChannelView, ApiError> {
        let state = self.state().await;
        let last = view(&state, name, find(&state, name)?);
        self.propose(NotifyCommand::RemoveChannel { name: name.into() }.into()).await?;
        Ok(last)
    }
}

impl DaemonApiService {
    /// Sends one message from this node.
    pub(super) async fn send(&self, target: &NotifyTarget, items: Vec<NotificationItem>) -> Result<(), DeliveryError> {
        let message = message::compose(&self.0.identity.cluster().to_string(), self.0.identity.name(), items);
        pollux_notify::deliver(target, &message).await
    }
}

fn find<'a>(state: &'a ClusterState, name: &str) -> Result<&'a NotifyChannel, ApiError> {
    let channels = &state.notifications.channels;
    let names = channels.keys().map(String::as_str);
    channels
        .get(name)
        .ok_or_else(|| not_found(ErrorCode::ChannelNotFound, "notification channel", name, names, "pollux notify list"))
}

fn view(state: &ClusterState, name: &str, channel: &NotifyChannel) -> NotifyChannelView {
    NotifyChannelView {
        name: name.into(),
        mail: if let NotifyTarget::Mail { to, .. } = &channel.target { to.clone() } else { Vec::new() },
        server: address::server(&channel.target),
        pending: message::pending(state, channel.delivered).len() as u64,
        failure: channel.failure.clone(),
    }
}

/// The channels whose last delivery failed.
pub(crate) fn problems(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.notifications.channels.iter().filter_map(|(name, channel)| {
        let what = format!("notification channel {name} gets no messages: {}", channel.failure.as_ref()?);
        let todo = format!(
            "fix the cause, and check with `pollux notify test {name}`; the cluster retries within five minutes"
        );
        Some(Problem::new(ProblemCode::NotificationFailed, what, todo))
    })
}
