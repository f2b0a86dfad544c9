//! The MAC addresses behind a NIC, such as those of containers on a bridge in the guest.
//!
//! The switches have learnt them on the guest's port, so they must be announced with it after a migration or a failover.
//! The port learns and forgets them as a switch does, and they travel with the guest's device state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pollux_wire::id::MacAddr;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::vlans::source_and_vlan;

/// The number of addresses of one NIC. Each costs three frames in an announcement.
const INNER_MACS_MAX: usize = 256;
/// The default ageing time of IEEE 802.1Q. A switch that has forgotten an address floods its frames, which finds it.
const AGEING_TIME: Duration = Duration::from_secs(300);

/// An address, and the VLAN with which the guest tags its frames.
type MacInVlan = (MacAddr, Option<u16>);

/// An address behind a NIC, as it travels between hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InnerMac {
    pub mac: MacAddr,
    /// The VLAN in the tag of its frames; `None`: they have none.
    pub vlan: Option<u16>,
    /// The time until it is forgotten, in seconds.
    pub expires_in_s: u64,
}

/// The addresses behind one NIC, each with the time at which it is forgotten. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct InnerMacs(Arc<Mutex<BTreeMap<MacInVlan, Instant>>>);

impl InnerMacs {
    /// The addresses that have not expired.
    #[must_use]
    pub fn list(&self) -> Vec<InnerMac> {
        let now = Instant::now();
        let table = self.0.lock();
        let entry = |(&(mac, vlan), expires): (&MacInVlan, &Instant)| {
            Some(InnerMac { mac, vlan, expires_in_s: expires.checked_duration_since(now)?.as_secs() })
        };
        table.iter().filter_map(entry).collect()
    }

    /// Replaces them with the [`list`](Self::list) of the port at which the guest was before.
    pub fn restore(&self, list: &[InnerMac]) {
        let now = Instant::now();
        let entry = |inner: &InnerMac| {
            ((inner.mac, inner.vlan), now + Duration::from_secs(inner.expires_in_s).min(AGEING_TIME))
        };
        *self.0.lock() = list.iter().take(INNER_MACS_MAX).map(entry).collect();
    }

    /// Notes the source of a frame that leaves the NIC `own`.
    pub(crate) fn learn(&self, frame: &[u8], own: MacAddr) {
        let Some(source) = source_and_vlan(frame).filter(|(mac, _)| *mac != own) else { return };
        let mut table = self.0.lock();
        table.insert(source, Instant::now() + AGEING_TIME);
        if table.len() > INNER_MACS_MAX
            && let Some((&oldest, _)) = table.iter().min_by_key(|(_, expires)| **expires)
        {
            table.remove(&oldest);
        }
    }

    /// Forgets the source of a frame from the bridge. That address has moved, as a virtual router's does, and an
    /// announcement would take its traffic.
    pub(crate) fn forget(&self, frame: &[u8]) {
        if let Some(source) = source_and_vlan(frame) {
            self.0.lock().remove(&source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{rarp_announce::rarp, vlans::with_tag};

    const OWN: MacAddr = MacAddr([2, 0, 0, 0, 0, 0]);

    fn inner(number: u16) -> MacAddr {
        let [high, low] = number.to_be_bytes();
        MacAddr([2, 1, 0, 0, high, low])
    }

    fn known(macs: &InnerMacs) -> Vec<MacInVlan> {
        macs.list().iter().map(|inner| (inner.mac, inner.vlan)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_keeps_its_age_across_hosts_and_expires() {
        let source = InnerMacs::default();
        source.learn(&rarp(OWN), OWN);
        source.learn(&with_tag(&rarp(inner(1)), 20), OWN);
        tokio::time::advance(Duration::from_secs(200)).await;
        source.learn(&rarp(inner(2)), OWN);

        let target = InnerMacs::default();
        target.restore(&source.list());
        assert_eq!(known(&target), [(inner(1), Some(20)), (inner(2), None)]);

        tokio::time::advance(Duration::from_secs(101)).await;
        assert_eq!(known(&target), [(inner(2), None)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_table_forgets_its_oldest_address() {
        let macs = InnerMacs::default();
        for number in (0..=256).rev() {
            macs.learn(&rarp(inner(number)), OWN);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(known(&macs), Vec::from_iter((0..256).map(|number| (inner(number), None))));
    }
}
