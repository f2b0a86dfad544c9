//! The sessions of browsers. Each stands for a key, and counts as long as that does; they end with the daemon.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pollux_trust::Secret;
use tokio::time::Instant;

/// Time for which a session lasts, whether or not it is used.
pub(super) const SESSION_FOR: Duration = Duration::from_secs(12 * 3_600);
/// Sessions of one key, and of all; beyond that the oldest ends.
const OF_ONE_MAX: usize = 16;
const SESSIONS_MAX: usize = 4096;

/// The SHA-256 of a secret.
pub(super) type Hash = [u8; 32];

#[derive(Debug)]
struct Session {
    cookie: Hash,
    key: Hash,
    until: Instant,
}

/// Oldest first.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<Vec<Session>>);

impl Sessions {
    fn living(&self) -> MutexGuard<'_, Vec<Session>> {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        all.retain(|session| now < session.until);
        all
    }

    pub(super) fn begin(&self, cookie: &Secret, key: Hash) {
        let mut all = self.living();
        let own: Vec<usize> = (0..all.len()).filter(|at| all[*at].key == key).collect();
        if own.len() >= OF_ONE_MAX || all.len() >= SESSIONS_MAX {
            all.remove(own.first().copied().unwrap_or_default());
        }
        all.push(Session { cookie: cookie.hash(), key, until: Instant::now() + SESSION_FOR });
    }

    /// The key for which a cookie stands.
    pub(super) fn key_of(&self, cookie: &Hash) -> Option<Hash> {
        self.living().iter().find(|session| session.cookie == *cookie).map(|session| session.key)
    }

    pub(super) fn end(&self, cookie: &Hash) {
        self.living().retain(|session| session.cookie != *cookie);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cookie_counts_for_twelve_hours_and_one_user_ends_no_others() {
        let (sessions, cookie, first) = (Sessions::default(), Secret::random().unwrap(), Secret::random().unwrap());
        sessions.begin(&cookie, [1; 32]);
        sessions.begin(&first, [2; 32]);
        (0..OF_ONE_MAX).for_each(|_| sessions.begin(&Secret::random().unwrap(), [2; 32]));
        assert_eq!(sessions.key_of(&first.hash()), None);

        tokio::time::advance(SESSION_FOR - Duration::from_secs(1)).await;
        assert_eq!(sessions.key_of(&cookie.hash()), Some([1; 32]));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(sessions.key_of(&cookie.hash()), None);
    }
}
