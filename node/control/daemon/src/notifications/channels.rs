//! API handlers for notification channels.

use pollux_api::{
    AddNotifyChannel, ApiError, ErrorCode, NotificationItem, NotificationKind, NotifyChannelView, Problem, ProblemCode,
};
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::Notifications;
use pollux_notify::{DeliveryError, RejectedRecipients, address, message};
use pollux_panics::{Panicked, WorkKind, contain};
use pollux_state::{
    ClusterState, NotifyCommand,
    backup::SecretsId,
    feature_level::HOST_SECRETS_SINCE,
    notifications::{NotifyChannel, NotifyTarget, WebhookFormat},
};

use crate::{host_secrets, job_boundary::panic_error, name_lookup::not_found, services::NotificationService};

impl Notifications for NotificationService {
    async fn channels(&self) -> Result<Vec<NotifyChannelView>, ApiError> {
        let state = self.cluster.applied();
        Ok(state.notifications.channels.iter().map(|(name, channel)| view(&state, name, channel)).collect())
    }

    async fn add_channel(&self, request: AddNotifyChannel) -> Result<NotifyChannelView, ApiError> {
        let target = address::parse(&request).map_err(|error| ApiError::invalid(error.to_string()))?;
        let state = self.cluster.current_state().await;
        let add = |target, secret| NotifyCommand::AddChannel { name: request.name.clone(), target, secret }.into();
        // No secret is stored for a channel that would be refused.
        self.cluster.dry_run(&state, [&add(target.clone(), None)])?;

        // Witnesses have a copy of the log, so the password or the webhook's URL goes into a file on the hosts instead.
        let (target, secret) = self.without_secret(&state, target).await?;
        self.cluster.propose(add(target, secret)).await?;
        let state = self.cluster.applied();
        Ok(view(&state, &request.name, find(&state, &request.name)?))
    }

    /// Sends a test message from this node, and reports any failure to the caller.
    async fn test_channel(&self, name: &str) -> Result<NotifyChannelView, ApiError> {
        let state = self.cluster.current_state().await;
        let channel = find(&state, name)?;
        let item = message::item(
            NotificationKind::Info,
            self.cluster.wall.now(),
            format!("this is a test of notification channel {name}"),
        );
        let node = self.cluster.identity.name();
        let server = address::server(&channel.target);
        let failed = |message: String| ApiError::new(ErrorCode::NotificationFailed, message).node(node);

        let rejected = match self.send(channel, vec![item]).await {
            Ok(rejected) => rejected,
            Err(SendError::Secret(error)) => return Err(error),
            Err(SendError::Panicked(panicked)) => return Err(panic_error(panicked)),
            Err(SendError::Delivery(error)) => {
                // A refusal means that the server was reached. Otherwise the hint covers all nodes, since any may
                // become the sender.
                let hint = if error.is_refusal() {
                    "check the channel's address, login and format"
                } else {
                    "check that every node can reach that server, and trusts its certificate"
                };
                return Err(failed(format!("{node} cannot deliver a message to {server}: {error}")).hint(hint));
            }
        };
        // A mail server can accept a message for only some of its recipients.
        if !rejected.is_empty() {
            return Err(failed(format!("{server} has the message for the other recipients, but rejected {rejected}"))
                .hint("if an address is wrong, remove the channel and add it again"));
        }
        Ok(view(&state, name, channel))
    }

    async fn remove_channel(&self, name: &str) -> Result<NotifyChannelView, ApiError> {
        let state = self.cluster.current_state().await;
        let last = view(&state, name, find(&state, name)?);
        self.cluster.propose(NotifyCommand::RemoveChannel { name: name.into() }.into()).await?;
        Ok(last)
    }
}

/// The reason why a message was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error(transparent)]
    Secret(ApiError),
    #[error(transparent)]
    Delivery(DeliveryError),
    #[error(transparent)]
    Panicked(#[from] Panicked),
}

impl NotificationService {
    /// Sends one message from this node.
    pub(super) async fn send(
        &self,
        channel: &NotifyChannel,
        items: Vec<NotificationItem>,
    ) -> Result<RejectedRecipients, SendError> {
        self.send_to(channel, None, items).await
    }

    /// Sends one message; a mail only to these `recipients`, if any are given.
    pub(super) async fn send_to(
        &self,
        channel: &NotifyChannel,
        recipients: Option<&[String]>,
        items: Vec<NotificationItem>,
    ) -> Result<RejectedRecipients, SendError> {
        let mut target = channel.target.clone();
        if let Some(recipients) = recipients
            && let NotifyTarget::Mail { to, .. } = &mut target
        {
            recipients.clone_into(to);
        }
        // The log has only the ID of the password or URL. The secret itself is in a file on the hosts.
        if let Some(id) = channel.secret
            && let Some(secret) = target.secret_mut()
        {
            *secret = host_secrets::fetch(&self.secrets, id).await.map_err(SendError::Secret)?;
        }

        // A panic counts as a failed delivery, so this channel retries later, and the others are not delayed.
        let delivery = contain(WorkKind::Notification, async {
            PanicPoint::Notification.reach();
            let message =
                message::compose(&self.cluster.identity.cluster().to_string(), self.cluster.identity.name(), items);
            pollux_notify::deliver(&target, &message).await
        });
        delivery.await?.map_err(SendError::Delivery)
    }

    /// Takes the password or URL out of `target`, stores it in a file on the hosts, and returns that file's ID. The
    /// secret stays in `target` until all nodes understand that.
    pub(super) async fn without_secret(
        &self,
        state: &ClusterState,
        mut target: NotifyTarget,
    ) -> Result<(NotifyTarget, Option<SecretsId>), ApiError> {
        if state.level >= HOST_SECRETS_SINCE
            && let Some(secret) = address::take_secret(&mut target)
        {
            return Ok((target, Some(host_secrets::store(&self.secrets, secret).await?)));
        }
        Ok((target, None))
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
        format: match channel.target {
            NotifyTarget::Mail { .. } => None,
            NotifyTarget::Webhook { format: WebhookFormat::Json, .. } => Some(pollux_api::WebhookFormat::Json),
            NotifyTarget::Webhook { format: WebhookFormat::Teams, .. } => Some(pollux_api::WebhookFormat::Teams),
            NotifyTarget::Webhook { format: WebhookFormat::Discord, .. } => Some(pollux_api::WebhookFormat::Discord),
        },
        pending: message::pending(state, channel.last_delivered_event).len() as u64,
        failure: channel.failure.clone(),
    }
}

/// The channels whose last delivery failed.
pub(crate) fn problems(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.notifications.channels.iter().filter_map(|(name, channel)| {
        let what = format!("notification channel {name} cannot deliver: {}", channel.failure.as_ref()?);
        let hint = format!(
            "fix the cause, and check with `pollux notify test {name}`; it stays a problem until the next message is \
             delivered"
        );
        Some(Problem::new(ProblemCode::NotificationFailed, what, hint).named(name))
    })
}
