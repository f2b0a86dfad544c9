//! Notification channels, and what they have been told.
//!
//! Automatic actions and the beginning and end of problems are events. Each channel has a cursor into the events, so a
//! new leader continues where the last one stopped.

use alloc::{collections::BTreeMap, string::String, vec::Vec};
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::backup::SecretsId;

/// Stands between a problem and its advice, in the text of an open problem.
pub const ADVICE_SEPARATOR: &str = ". To do: ";

/// The notification channels, and the problems that are still open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notifications {
    /// The channels, by name.
    pub channels: BTreeMap<String, NotifyChannel>,
    /// The descriptions of the problems whose beginning was recorded, by key. Empty without channels.
    pub open_problems: BTreeMap<String, String>,
}

/// A destination for notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifyChannel {
    /// Where they go.
    pub target: NotifyTarget,
    /// The password or the whole URL, which `target` then lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretsId>,
    /// The number of the last event that it needs no message about.
    #[serde(rename = "delivered")]
    pub last_delivered_event: u64,
    /// The error of the last delivery, if it failed.
    pub failure: Option<String>,
}

/// The address of a channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyTarget {
    Mail {
        to: Vec<String>,
        from: String,
        /// The server, as a URL whose scheme selects the encryption.
        server: String,
        /// The user name and the password.
        login: Option<(String, Secret)>,
    },
    /// An HTTP POST.
    Webhook {
        /// The URL. Chat services put their token into it.
        url: Secret,
        /// The form of its messages.
        #[serde(default, skip_serializing_if = "WebhookFormat::is_json")]
        format: WebhookFormat,
    },
}

/// The form in which a webhook gets its messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    /// Pollux's own, which Slack and Mattermost also display.
    #[default]
    Json,
    /// An Adaptive Card for Microsoft Teams.
    Teams,
    /// A Discord message.
    Discord,
}

impl WebhookFormat {
    /// True for the default.
    #[must_use]
    pub const fn is_json(&self) -> bool {
        matches!(self, Self::Json)
    }
}

impl NotifyTarget {
    /// Its password or its URL, if it has one.
    pub fn secret_mut(&mut self) -> Option<&mut Secret> {
        match self {
            Self::Mail { login, .. } => login.as_mut().map(|(_, password)| password),
            Self::Webhook { url, .. } => Some(url),
        }
    }
}

/// Text that `Debug` does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Notifications {
    /// True if there is no channel.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.channels.is_empty()
    }
}
