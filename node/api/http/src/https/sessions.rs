//! Browser sessions that began without a quorum, or during an upgrade. Only this node accepts them. Each is valid
//! only as long as its key, and all end when the daemon exits.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pollux_auth::ApiKeySecret;
use tokio::time::Instant;

/// Time for which a session lasts, whether or not it is used.
pub(super) const SESSION_TTL: Duration = Duration::from_secs(12 * 3_600);
/// Session limits per key and in total; beyond them the oldest is evicted.
const SESSIONS_PER_KEY_MAX: usize = 16;
const SESSIONS_MAX: usize = 4096;

/// The SHA-256 of a secret.
pub(super) type SecretHash = [u8; 32];

#[derive(Debug)]
struct BrowserSession {
    cookie: SecretHash,
    key: SecretHash,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct BrowserSessions {
    oldest_first: Mutex<Vec<BrowserSession>>,
}

impl BrowserSessions {
    /// Locks the list, and removes the sessions that have expired.
    fn active(&self) -> MutexGuard<'_, Vec<BrowserSession>> {
        let mut sessions = self.oldest_first.lock();
        let now = Instant::now();
        sessions.retain(|session| now < session.until);
        sessions
    }

    pub(super) fn begin(&self, cookie: &ApiKeySecret, key: SecretHash) {
        let mut sessions = self.active();
        let count_of_key = sessions.iter().filter(|session| session.key == key).count();
        if count_of_key >= SESSIONS_PER_KEY_MAX || sessions.len() >= SESSIONS_MAX {
            // Another user's session is evicted only if this key has none.
            let oldest_of_key = sessions.iter().position(|session| session.key == key);
            sessions.remove(oldest_of_key.unwrap_or(0));
        }
        sessions.push(BrowserSession { cookie: cookie.hash(), key, until: Instant::now() + SESSION_TTL });
    }

    /// The key for which a cookie stands.
    pub(super) fn key_of(&self, cookie: &SecretHash) -> Option<SecretHash> {
        self.active().iter().find(|session| session.cookie == *cookie).map(|session| session.key)
    }

    pub(super) fn end(&self, cookie: &SecretHash) {
        self.active().retain(|session| session.cookie != *cookie);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sessions_last_twelve_hours_and_evict_per_key() {
        let sessions = BrowserSessions::default();
        let cookie = ApiKeySecret::random().unwrap();
        let first = ApiKeySecret::random().unwrap();
        sessions.begin(&cookie, [1; 32]);
        sessions.begin(&first, [2; 32]);
        (0..SESSIONS_PER_KEY_MAX).for_each(|_| sessions.begin(&ApiKeySecret::random().unwrap(), [2; 32]));
        assert_eq!(sessions.key_of(&first.hash()), None);

        tokio::time::advance(SESSION_TTL - Duration::from_secs(1)).await;
        assert_eq!(sessions.key_of(&cookie.hash()), Some([1; 32]));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(sessions.key_of(&cookie.hash()), None);
    }
}
