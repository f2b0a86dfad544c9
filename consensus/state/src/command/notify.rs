//! Proposed changes of notification channels.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{backup::SecretsId, notifications::NotifyTarget};

/// A change of the notification state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum NotifyCommand {
    /// Add a channel. It gets only later events.
    AddChannel {
        name: String,
        /// Its address.
        target: NotifyTarget,
        /// As [`NotifyChannel::secret`](crate::notifications::NotifyChannel::secret).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secret: Option<SecretsId>,
    },
    /// Take the secret of a channel from before there were such files out of the state.
    MoveSecret {
        name: String,
        /// Its address without the secret.
        target: NotifyTarget,
        /// The file in which the proposer has stored it.
        secret: SecretsId,
    },
    RemoveChannel {
        name: String,
    },
    /// The leader reports that problems have begun or ended. Each change becomes one event.
    RecordProblems {
        /// The descriptions of new problems, by key.
        raised: BTreeMap<String, String>,
        /// The keys of problems that have ended.
        cleared: BTreeSet<String>,
    },
    /// The leader reports the result of a delivery.
    RecordDelivery {
        /// The channel.
        name: String,
        /// The last event that was delivered.
        delivered: u64,
        /// The error, if later events could not be delivered.
        failure: Option<String>,
    },
}
