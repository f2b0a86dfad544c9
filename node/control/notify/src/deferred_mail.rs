//! Mail that the server has taken for some recipients, and deferred for others. Times are as in [`crate::outbox`].

use std::collections::VecDeque;

use pollux_api::NotificationItem;

const RETRY_INTERVAL_MS: u64 = 60_000;
/// Greylisting usually ends after 5 to 15 minutes.
const GIVE_UP_AFTER_MS: u64 = 3_600_000;
/// Messages that wait at a time. The oldest makes room.
const MESSAGES_MAX: usize = 32;

/// A message that some recipients still lack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeferredMessage {
    /// Those recipients.
    pub recipients: Vec<String>,
    pub items: Vec<NotificationItem>,
    /// The time of the first attempt.
    pub since: u64,
}

/// The deferred messages of one channel, with the time of each one's next attempt.
#[derive(Debug, Default)]
pub struct DeferredMail {
    queue: VecDeque<(u64, DeferredMessage)>,
}

impl DeferredMail {
    /// Schedules another attempt, unless the message has no recipients left or is too old.
    pub fn push(&mut self, message: DeferredMessage, now: u64) {
        if message.recipients.is_empty() || now - message.since >= GIVE_UP_AFTER_MS {
            return;
        }
        if self.queue.len() >= MESSAGES_MAX {
            self.queue.pop_front();
        }
        self.queue.push_back((now + RETRY_INTERVAL_MS, message));
    }

    /// Takes the next message that is due.
    pub fn take_due(&mut self, now: u64) -> Option<DeferredMessage> {
        self.queue.pop_front_if(|(due, _)| *due <= now).map(|(_, message)| message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deferred_message_is_tried_each_minute_for_an_hour() {
        let mut mail = DeferredMail::default();
        mail.push(DeferredMessage { recipients: vec!["ops@example.org".into()], items: Vec::new(), since: 0 }, 0);
        let mut attempts = 0;
        for now in (0..10_000).map(|second| second * 1_000) {
            if let Some(message) = mail.take_due(now) {
                attempts += 1;
                mail.push(message, now);
            }
        }
        assert_eq!(attempts, 60);
    }
}
