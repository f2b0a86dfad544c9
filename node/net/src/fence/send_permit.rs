//! The permission to send, as a deadline. Pure: all times are passed in.

use std::{collections::BTreeMap, time::Duration};

use super::RESPONSE_MAX_AGE;

#[derive(Debug)]
pub(super) struct NicSendPermit {
    /// The duration of each new permission.
    pub(super) time: Duration,
    pub(super) deadline: Duration,
    /// Outstanding log requests, each with the time when its response becomes too old.
    pending: BTreeMap<u32, Duration>,
}

impl NicSendPermit {
    pub(super) const fn new(time: Duration) -> Self {
        Self { time, deadline: Duration::ZERO, pending: BTreeMap::new() }
    }

    pub(super) fn stamp_request(&mut self, request: u32, now: Duration) {
        self.pending.retain(|_, until| now < *until);
        self.pending.insert(request, now + self.time.min(RESPONSE_MAX_AGE));
    }

    pub(super) fn unlock(&mut self, request: u32, now: Duration) -> bool {
        self.pending.remove(&request).is_some_and(|until| self.extend_before(until, now))
    }

    pub(super) fn renew(&mut self, now: Duration) -> bool {
        self.extend_before(self.deadline, now)
    }

    fn extend_before(&mut self, limit: Duration, now: Duration) -> bool {
        if now < limit {
            self.deadline = now + self.time;
        }
        now < limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(2);

    #[test]
    fn a_late_answer_or_renewal_leaves_the_deadline_unchanged() {
        let mut permit = NicSendPermit::new(TIME);
        permit.stamp_request(1, Duration::ZERO);
        permit.stamp_request(2, Duration::ZERO);
        assert!(permit.unlock(1, RESPONSE_MAX_AGE / 2));
        let deadline = RESPONSE_MAX_AGE / 2 + TIME;

        assert!(!permit.unlock(2, RESPONSE_MAX_AGE) && !permit.renew(deadline));
        assert_eq!(permit.deadline, deadline);
    }

    #[test]
    fn unanswered_requests_do_not_accumulate() {
        let mut permit = NicSendPermit::new(TIME);
        (0..1_000).for_each(|request| permit.stamp_request(request, RESPONSE_MAX_AGE * request));
        assert_eq!(permit.pending.len(), 1);
    }
}
