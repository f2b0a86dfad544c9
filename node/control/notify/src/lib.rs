//! Notifications by mail and webhook.
//!
//! ```text
//!   address           parses and checks the address of a channel
//!   problem_tracker   decides when a problem has begun or ended
//!   outbox            decides when a channel's next message is due
//!   deferred_mail     retries the recipients that a mail server has deferred
//!   message           composes messages from events
//!   payload           puts a message into the form that a webhook expects
//!   mail, webhook     deliver them
//! ```
//! **In:** problems, events and channels. **Out:** messages to servers outside the cluster.
//!
//! It must never depend on the daemon or on consensus: the daemon records in the log what was reported and delivered.

pub mod address;
pub mod deferred_mail;
mod delivery_error;
mod mail;
pub mod message;
pub mod outbox;
mod payload;
pub mod problem_tracker;
mod webhook;

use std::time::Duration;

pub use delivery_error::{DeliveryError, RejectedRecipients};
// Only selects the Unicode backend of `url` and `lettre`.
use idna_adapter as _;
use pollux_api::NotificationMessage;
use pollux_state::notifications::NotifyTarget;

/// Time limits of a delivery. A server that has the message and is given up on causes a duplicate, and mail servers
/// often scan a message before they confirm it.
const MAIL_TIMEOUT: Duration = Duration::from_secs(180);
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// Delivers one message. Returns the recipients that did not get it, while others did.
///
/// # Errors
/// The server has not confirmed it in time.
pub async fn deliver(
    target: &NotifyTarget,
    message: &NotificationMessage,
) -> Result<RejectedRecipients, DeliveryError> {
    match target {
        NotifyTarget::Mail { to, from, server, login } => {
            within(MAIL_TIMEOUT, Box::pin(mail::send(server, login.as_ref(), from, to, message))).await
        }
        NotifyTarget::Webhook { url, format } => {
            let body = payload::encode(*format, message).to_string();
            within(WEBHOOK_TIMEOUT, Box::pin(webhook::post(&url.0, body))).await?;
            Ok(RejectedRecipients::default())
        }
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, DeliveryError>>) -> Result<T, DeliveryError> {
    tokio::time::timeout(limit, work).await.map_err(|_| DeliveryError::Timeout(limit))?
}
