//! Limits for whoever reaches the port: connections, refusals that are worth a line in the log, and the pace of a user.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// Connections at the same time, of all and of one address. Further ones are closed.
const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_OF_ONE_MAX: usize = 32;
/// Refusals of one address within a minute after which it has to wait for each answer, and the addresses that are counted.
const REFUSALS_MAX: u32 = 10;
const ADDRESSES_MAX: usize = 100;
/// Time between two requests of a user, and the time by which they may be ahead of that: each may ask the leader, and is logged.
const TURN: Duration = Duration::from_millis(20);
const AHEAD_MAX: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);

/// One machine has a whole network of IPv6.
fn machine(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The open connections of each address.
#[derive(Debug, Clone, Default)]
pub(super) struct Places(Arc<Mutex<Vec<IpAddr>>>);

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(super) struct Place(Places, IpAddr);

impl Places {
    pub(super) fn take(&self, from: IpAddr) -> Option<Place> {
        let (mut open, from) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), machine(from));
        let has_room =
            open.len() < CONNECTIONS_MAX && open.iter().filter(|it| **it == from).count() < CONNECTIONS_OF_ONE_MAX;
        has_room.then(|| {
            open.push(from);
            Place(self.clone(), from)
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut open = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = open.iter().position(|it| *it == self.1) {
            open.swap_remove(at);
        }
    }
}

/// The requests without a key that the cluster knows, of each address in its current minute.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<HashMap<IpAddr, (Instant, u32)>>);

impl Refusals {
    /// Counts one. `false`: there have been too many.
    pub(super) fn are_few(&self, from: IpAddr, now: Instant) -> bool {
        let (mut all, from) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), machine(from));
        all.retain(|_, (since, _)| now.saturating_duration_since(*since) < MINUTE);
        if all.len() >= ADDRESSES_MAX && !all.contains_key(&from) {
            return false;
        }
        let (_, count) = all.entry(from).or_insert((now, 0));
        *count = count.saturating_add(1);
        *count <= REFUSALS_MAX
    }
}

/// For each user who is ahead of their pace, the time of their last turn.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<String, Instant>>);

impl Turns {
    /// The time at which another request of a user is to be answered.
    pub(super) fn next(&self, user: &str, now: Instant) -> Instant {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, turn| *turn > now);
        let turn = all.entry(user.to_owned()).or_insert(now);
        // Requests that were given up must not make a user wait for ever.
        *turn = (*turn + TURN).min(now + 4 * AHEAD_MAX);
        now + turn.saturating_duration_since(now + AHEAD_MAX)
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
        let places = Places::default();
        let mut flood: Vec<_> =
            (0..99).filter_map(|number| places.take(address(&format!("2001:db8::{number}")))).collect();
        assert_eq!(flood.len(), CONNECTIONS_OF_ONE_MAX);
        assert!(places.take(address("::ffff:192.0.2.1")).is_some());
        flood.pop();
        assert!(places.take(address("2001:db8::1")).is_some());
    }

    #[test]
    fn a_user_who_floods_waits_and_no_other_does() {
        let (turns, now) = (Turns::default(), Instant::now());
        assert_eq!((0..149).filter(|_| turns.next("script", now) == now).count(), 100);
        assert_eq!((turns.next("script", now), turns.next("root", now)), (now + Duration::from_secs(1), now));
    }

    #[test]
    fn ten_refusals_a_minute_are_few() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        assert_eq!((0..99).filter(|_| refusals.are_few(address("192.0.2.1"), now)).count(), 10);
        assert!(refusals.are_few(address("192.0.2.2"), now) && refusals.are_few(address("192.0.2.1"), now + MINUTE));
    }
}
