//! Limits of the HTTPS API: connections, logged authentication failures, and each user's request rate.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Concurrent connections, in total and per address. Further ones are closed.
const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_ADDRESS_MAX: usize = 32;
/// Failures per address and minute before responses are delayed, and the number of addresses tracked.
const FAILURES_MAX: u32 = 10;
const ADDRESSES_MAX: usize = 100;
/// Interval between a user's requests, and the burst allowance: each request may query the leader, and is logged.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const BURST: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);

/// Groups IPv6 addresses by /64, since one machine can have all of it.
fn client_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The open connections of each address.
#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionLimiter {
    /// The client of each open connection.
    open: Arc<Mutex<Vec<IpAddr>>>,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    client: IpAddr,
}

impl ConnectionLimiter {
    /// `None`: there are too many connections, in total or from this address.
    pub(super) fn acquire(&self, from: IpAddr) -> Option<ConnectionPermit> {
        let client = client_prefix(from);
        let mut open = self.open.lock();
        if open.len() >= CONNECTIONS_MAX {
            return None;
        }
        let count_of_client = open.iter().filter(|other| **other == client).count();
        if count_of_client >= CONNECTIONS_PER_ADDRESS_MAX {
            return None;
        }
        open.push(client);
        Some(ConnectionPermit { limiter: self.clone(), client })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.limiter.open.lock();
        if let Some(index) = open.iter().position(|client| *client == self.client) {
            open.swap_remove(index);
        }
    }
}

/// Authentication failures of each address in its current minute.
#[derive(Debug, Default)]
pub(super) struct AuthFailures {
    by_client: Mutex<HashMap<IpAddr, FailureCount>>,
}

#[derive(Debug)]
struct FailureCount {
    since: Instant,
    count: u32,
}

impl AuthFailures {
    /// Counts one. `false`: there have been too many.
    pub(super) fn allow(&self, from: IpAddr, now: Instant) -> bool {
        let client = client_prefix(from);
        let mut by_client = self.by_client.lock();
        by_client.retain(|_, failures| now.saturating_duration_since(failures.since) < MINUTE);
        // An address that does not fit into the table counts as one with too many failures.
        if by_client.len() >= ADDRESSES_MAX && !by_client.contains_key(&client) {
            return false;
        }

        let failures = by_client.entry(client).or_insert(FailureCount { since: now, count: 0 });
        failures.count = failures.count.saturating_add(1);
        failures.count <= FAILURES_MAX
    }
}

/// Spaces out each user's requests, after a burst.
#[derive(Debug, Default)]
pub(super) struct UserRequestRateLimiter {
    /// The last reserved time slot of each user who is above the rate.
    last_slots: Mutex<HashMap<String, Instant>>,
}

impl UserRequestRateLimiter {
    /// The time at which a user's next request may be served.
    pub(super) fn next(&self, user: &str, now: Instant) -> Instant {
        let mut last_slots = self.last_slots.lock();
        last_slots.retain(|_, slot| *slot > now);

        let slot = last_slots.entry(user.to_owned()).or_insert(now);
        // Abandoned requests must not delay a user forever.
        *slot = (*slot + REQUEST_INTERVAL).min(now + 4 * BURST);
        // A request may run ahead of its slot by the burst allowance.
        now + slot.saturating_duration_since(now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn one_machine_does_not_take_all_connections() {
        let limiter = ConnectionLimiter::default();
        let mut flood: Vec<_> =
            (0..99).filter_map(|number| limiter.acquire(address(&format!("2001:db8::{number}")))).collect();
        assert_eq!(flood.len(), CONNECTIONS_PER_ADDRESS_MAX);
        assert!(limiter.acquire(address("::ffff:192.0.2.1")).is_some());
        flood.pop();
        assert!(limiter.acquire(address("2001:db8::1")).is_some());
    }

    #[test]
    fn a_user_who_floods_waits_and_no_other_does() {
        let limiter = UserRequestRateLimiter::default();
        let now = Instant::now();
        assert_eq!((0..149).filter(|_| limiter.next("script", now) == now).count(), 100);
        assert_eq!((limiter.next("script", now), limiter.next("root", now)), (now + Duration::from_secs(1), now));
    }

    #[test]
    fn ten_failures_a_minute_are_allowed() {
        let failures = AuthFailures::default();
        let now = Instant::now();
        assert_eq!((0..99).filter(|_| failures.allow(address("192.0.2.1"), now)).count(), 10);
        assert!(failures.allow(address("192.0.2.2"), now) && failures.allow(address("192.0.2.1"), now + MINUTE));
    }
}
