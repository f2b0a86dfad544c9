//! A limit of one daemon that all its users share, such as its consoles. Users with limits cannot take all of it.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use crate::caller;

/// The name of a user with limits; `None` stands for everybody else.
type Holder = Option<String>;

/// The amounts in use. Users with limits get three quarters together, and each of them half.
#[derive(Debug, Clone, Default)]
pub struct SharedLimit {
    held: Arc<Mutex<HashMap<Holder, u64>>>,
}

/// An amount that is in use until this is dropped.
#[derive(Debug)]
pub struct Share {
    limit: SharedLimit,
    holder: Holder,
    amount: u64,
}

/// The reason why a share is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exhausted {
    /// The whole limit is in use.
    All,
    /// The rest is reserved for other users.
    ForCaller,
}

impl SharedLimit {
    /// The amount in use.
    #[must_use]
    pub fn in_use(&self) -> u64 {
        self.held.lock().values().sum()
    }

    /// Takes an amount for the calling user, out of `capacity`.
    ///
    /// # Errors
    /// Too little is left.
    pub fn take(&self, amount: u64, capacity: u64) -> Result<Share, Exhausted> {
        let holder = caller::current().filter(pollux_api::UserView::is_limited).map(|user| user.name);
        self.take_for(holder, amount, capacity)
    }

    fn take_for(&self, holder: Holder, amount: u64, capacity: u64) -> Result<Share, Exhausted> {
        let mut held = self.held.lock();
        let all = held.values().sum::<u64>().saturating_add(amount);
        if all > capacity {
            return Err(Exhausted::All);
        }

        if holder.is_some() {
            // Both sums include the new amount.
            let of_limited_users = all - held.get(&None).copied().unwrap_or_default();
            let of_caller = held.get(&holder).copied().unwrap_or_default() + amount;
            let three_quarters = capacity - capacity / 4;
            if of_limited_users > three_quarters || of_caller > capacity / 2 {
                return Err(Exhausted::ForCaller);
            }
        }

        *held.entry(holder.clone()).or_default() += amount;
        Ok(Share { limit: self.clone(), holder, amount })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut held = self.limit.held.lock();
        if let Some(amount) = held.get_mut(&self.holder) {
            *amount -= self.amount;
        }
        held.retain(|_, amount| *amount > 0);
    }
}

impl Exhausted {
    /// The message for a refusal: `when_full` if the whole limit is in use. `what` is the plural of its unit.
    #[must_use]
    pub fn message(self, what: &str, when_full: String) -> String {
        match self {
            Self::All => when_full,
            Self::ForCaller => format!("you have your share of this node's {what}; the rest is reserved for others"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_with_limits_leave_room_for_each_other_and_for_admins() {
        let limit = SharedLimit::default();
        let take_all = |user: Option<&str>| -> Vec<Share> {
            std::iter::from_fn(|| limit.take_for(user.map(str::to_owned), 1, 8).ok()).collect()
        };
        let shares = [Some("ann"), Some("bob"), Some("eve"), None].map(take_all);
        assert_eq!(shares.each_ref().map(Vec::len), [4, 2, 0, 2]);

        drop(shares);
        assert_eq!(take_all(None).len(), 8);
    }
}
