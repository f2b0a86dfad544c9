//! Notifications by mail and webhook.
//!
//! ```text
//!   address           parses and checks the address of a channel
//!   problem_tracker   decides when a problem has begun or ended
//!   outbox            decides when a channel's next message is due
//!   message           composes messages from events
//!   mail, webhook     deliver them
//! ```
//! **In:** problems, events and channels. **Out:** messages to servers outside the cluster.
//!
//! It must never depend on the daemon or on consensus: the daemon records in the log what was reported and delivered.

pub mod address;
mod delivery_error;
mod mail;
pub mod message;
pub mod outbox;
pub mod problem_tracker;
mod webhook;

use std::time::Duration;

pub use delivery_error::DeliveryError;
// Only selects the Unicode backend of `url` and `lettre`.
use idna_adapter as _;
use pollux_api::NotificationMessage;
use pollux_state::notifications::NotifyTarget;

/// Time limit of a delivery. It is shorter than that of an API request, which may be waiting for it.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Delivers one message.
///
/// # Errors
/// The server has not confirmed it in time.
pub async fn deliver(target: &NotifyTarget, message: &NotificationMessage) -> Result<(), DeliveryError> {
    let sending = async {
        match target {
            NotifyTarget::Mail { to, from, server, login } => {
                Box::pin(mail::send(server, login.as_ref(), from, to, message)).await
            }
            NotifyTarget::Webhook { url } => Box::pin(webhook::post(&url.0, message)).await,
        }
    };
    tokio::time::timeout(DELIVERY_TIMEOUT, sending).await.map_err(|_| DeliveryError::Timeout(DELIVERY_TIMEOUT))?
}
