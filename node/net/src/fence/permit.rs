//! The permission to send, as a deadline. Pure: all times are passed in.

use std::{collections::BTreeMap, time::Duration};

use super::ANSWER;

#[derive(Debug)]
pub(super) struct Permit {
    /// The duration of each new permission.
    pub(super) time: Duration,
    pub(super) deadline: Duration,
    /// Open questions to the log, each with the time from which its answer is too old.
    asked: BTreeMap<u32, Duration>,
}

impl Permit {
    pub(super) const fn new(time: Duration) -> Self {
        Self { time, deadline: Duration::ZERO, asked: BTreeMap::new() }
    }

    pub(super) fn note(&mut self, question: u32, now: Duration) {
        self.asked.retain(|_, until| now < *until);
        self.asked.insert(question, now + self.time.min(ANSWER));
    }

    pub(super) fn unlock(&mut self, question: u32, now: Duration) -> bool {
        self.asked.remove(&question).is_some_and(|until| self.extend_before(until, now))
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
        let mut permit = Permit::new(TIME);
        permit.note(1, Duration::ZERO);
        permit.note(2, Duration::ZERO);
        assert!(permit.unlock(1, ANSWER / 2));
        let deadline = ANSWER / 2 + TIME;

        assert!(!permit.unlock(2, ANSWER) && !permit.renew(deadline));
        assert_eq!(permit.deadline, deadline);
    }

    #[test]
    fn unanswered_questions_do_not_accumulate() {
        let mut permit = Permit::new(TIME);
        (0..1_000).for_each(|question| permit.note(question, ANSWER * question));
        assert_eq!(permit.asked.len(), 1);
    }
}
