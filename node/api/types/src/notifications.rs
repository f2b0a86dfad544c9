//! Notification channels, and the messages that they get.

use serde::{Deserialize, Serialize};

/// Add a notification channel: either `mail` with `smtp`, or `webhook`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddNotifyChannel {
    pub name: String,
    /// The recipients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mail: Vec<String>,
    /// The mail server: `HOST`, `HOST:PORT`, or a URL with the scheme `smtp`, `starttls` or `smtps`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smtp: Option<String>,
    /// The sender; by default `pollux@` and the domain of the first recipient.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The user name for the mail server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smtp_user: Option<String>,
    /// The password for the mail server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smtp_password: Option<String>,
    /// The URL to which messages are posted as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
    /// The form of those messages; by default `json`, unless the URL is clearly Discord's or that of Teams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<WebhookFormat>,
}

/// The form in which a webhook gets its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    /// A [`NotificationMessage`], which Slack and Mattermost also display.
    Json,
    /// An Adaptive Card for Microsoft Teams.
    Teams,
    /// A Discord message.
    Discord,
}

impl std::fmt::Debug for AddNotifyChannel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AddNotifyChannel").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A notification channel, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NotifyChannelView {
    pub name: String,
    /// The recipients; empty for a webhook.
    pub mail: Vec<String>,
    /// The mail server or the webhook's server, as a URL without a path.
    pub server: String,
    /// The form of a webhook's messages.
    #[serde(default)]
    pub format: Option<WebhookFormat>,
    /// Number of events that it has not been told about yet.
    pub pending: u64,
    /// The error of the last delivery, if that failed.
    pub failure: Option<String>,
}

/// A message; the body of a webhook's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NotificationMessage {
    /// Id of the cluster.
    pub cluster: String,
    /// The node that sent it.
    pub node: String,
    /// A summary in one line.
    pub subject: String,
    /// The whole message as plain text. Chat services show this field.
    pub text: String,
    /// What has happened, oldest first.
    pub items: Vec<NotificationItem>,
}

/// One thing that has happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NotificationItem {
    pub kind: NotificationKind,
    /// Number of its event, by which a receiver can recognize a repeated delivery; `null`: it has none.
    pub event: Option<u64>,
    /// Time.
    pub at: u64,
    /// For a problem, a key that is the same when it begins and when it ends. It starts with the problem's code.
    pub problem: Option<String>,
    /// Description. Its wording may change.
    pub text: String,
}

/// Kind of a [`NotificationItem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NotificationKind {
    /// A problem has begun.
    Problem,
    /// A problem has ended.
    Resolved,
    /// The cluster has acted by itself.
    Action,
    /// Anything else, such as a test.
    #[serde(other)]
    Info,
}
