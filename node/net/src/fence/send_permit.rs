//! The permission to send, as a deadline. Pure: all times are passed in.

use std::{collections::BTreeMap, time::Duration};

use super::RESPONSE_MAX_AGE;

#[derive(Debug)]
pub(super) struct NicSendPermit {
    /// The duration of each new permission.
    pub(super) time: Duration,
    pub(super) deadline: Duration,
    /// Outstanding log requests, each with the time at which it was made.
    pending: BTreeMap<u32, Duration>,
}

impl NicSendPermit {
    pub(super) const fn new(time: Duration) -> Self {
        Self { time, deadline: Duration::ZERO, pending: BTreeMap::new() }
    }

    pub(super) fn stamp_request(&mut self, request: u32, now: Duration) {
        // Older requests can no longer unlock the fence. Unanswered ones would pile up.
        self.pending.retain(|_, requested_at| now < *requested_at + RESPONSE_MAX_AGE);
        self.pending.insert(request, now);
    }

    /// False if the request is unknown, was used before, or is too old.
    pub(super) fn unlock(&mut self, request: u32, now: Duration) -> bool {
        let Some(requested_at) = self.pending.remove(&request) else { return false };
        let max_age = self.time.min(RESPONSE_MAX_AGE);
        self.extend_before(requested_at + max_age, now)
    }

    /// Revokes the permission and forgets all requests but `keep`, whose age still counts from when it was made.
    pub(super) fn reset(&mut self, time: Duration, keep: Option<u32>) {
        self.pending.retain(|request, _| Some(*request) == keep);
        self.time = time;
        self.deadline = Duration::ZERO;
    }

    /// False if the permission has expired: only a new reply from the log restores it (safety rule 5).
    pub(super) fn renew(&mut self, now: Duration) -> bool {
        self.extend_before(self.deadline, now)
    }

    /// Grants a full period from `now`. False, and no change, if `limit` has been reached.
    fn extend_before(&mut self, limit: Duration, now: Duration) -> bool {
        if now >= limit {
            return false;
        }
        self.deadline = now + self.time;
        true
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
    fn only_the_kept_request_survives_a_reset_and_it_keeps_its_age() {
        const PAIR_TIME: Duration = Duration::from_millis(200);
        let after_reset = || {
            let mut permit = NicSendPermit::new(PAIR_TIME);
            permit.stamp_request(1, Duration::ZERO);
            permit.stamp_request(2, PAIR_TIME * 2);
            permit.stamp_request(3, PAIR_TIME * 2);
            assert!(permit.unlock(3, PAIR_TIME * 2));
            permit.reset(TIME, Some(1));
            permit
        };

        let mut permit = after_reset();
        assert!(!permit.renew(PAIR_TIME * 2) && !permit.unlock(2, PAIR_TIME * 2));
        assert!(permit.unlock(1, PAIR_TIME * 3));
        assert_eq!(permit.deadline, PAIR_TIME * 3 + TIME);
        assert!(!after_reset().unlock(1, RESPONSE_MAX_AGE));
    }

    #[test]
    fn unanswered_requests_do_not_accumulate() {
        let mut permit = NicSendPermit::new(TIME);
        (0..1_000).for_each(|request| permit.stamp_request(request, RESPONSE_MAX_AGE * request));
        assert_eq!(permit.pending.len(), 1);
    }
}
