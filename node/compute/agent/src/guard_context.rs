//! Derives the rules of a NIC's guard from the cluster state (safety rule 40).

use std::sync::Arc;

use parking_lot::Mutex;
use pollux_guard::{GuardPolicy, IpClaims};
use pollux_net::GuardRules;
use pollux_state::{
    AppliedState,
    changes::Baseline,
    feature_level::GUARDS_SINCE,
    ip_claims::DEFAULT_VLAN,
    nic_guard::{Allowance, GuardMode},
    vm::Nic,
};

/// What a guard needs to know of the cluster, beyond its own VM.
#[derive(Debug, Clone, Default)]
pub struct GuardContext {
    claims: Arc<IpClaims>,
    /// True if all nodes can read a device state that lists the MAC addresses behind the guest's NICs.
    pub(crate) shares_inner_macs: bool,
}

/// Compares the claims by identity: they are built again only when they change.
impl PartialEq for GuardContext {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.claims, &other.claims) && self.shares_inner_macs == other.shares_inner_macs
    }
}

impl GuardContext {
    /// The rules for `nic`, which is one of a VM's `nics`.
    pub(crate) fn rules(&self, nic: &Nic, nics: &[Nic]) -> GuardRules {
        let mut policy = GuardPolicy {
            // A bond or a bridge in the guest sends from the address of any of its NICs.
            macs: nics.iter().map(|own| own.mac).collect(),
            bridge: nic.bridge.clone(),
            untagged_vlan: nic.vlan.unwrap_or(DEFAULT_VLAN),
            has_trunk: !nic.trunk.is_empty(),
            ips: nic.guard.ips.iter().copied().collect(),
            claims: self.claims.clone(),
            ..GuardPolicy::default()
        };
        for allowance in &nic.guard.allow {
            match allowance {
                Allowance::AnyMac => policy.allows_any_mac = true,
                Allowance::Mac(mac) => policy.macs.push(*mac),
                Allowance::DhcpServer => policy.allows_dhcp_server = true,
                Allowance::Router => policy.allows_router = true,
                Allowance::Tags => policy.allows_tags = true,
                Allowance::Stp => policy.allows_stp = true,
                Allowance::Ip(ip) => policy.allowed_ips.push(*ip),
            }
        }

        match nic.guard.mode {
            GuardMode::On => GuardRules::Enforce(policy),
            GuardMode::Count => GuardRules::Count(policy),
            GuardMode::Off => GuardRules::Off,
        }
    }
}

/// Keeps one [`GuardContext`] for all guests of a node.
#[derive(Default)]
pub struct GuardContextCache(Mutex<CachedContext>);

#[derive(Default)]
struct CachedContext {
    /// The index of the last entry that it reflects, and the state after that entry.
    index: u64,
    baseline: Baseline,
    context: GuardContext,
}

impl GuardContextCache {
    /// The context as of `applied`, or of a later state.
    pub(crate) fn as_of(&self, applied: &AppliedState) -> GuardContext {
        let mut cached = self.0.lock();
        if applied.applied > cached.index {
            let state = &applied.state;
            if state.ip_claims_changed_since(&cached.baseline) {
                let mut claims = IpClaims::default();
                state.ip_claims().for_each(|claim| claims.insert(claim.ip, claim.network));
                cached.context.claims = Arc::new(claims);
            }
            cached.context.shares_inner_macs = state.level >= GUARDS_SINCE;
            cached.index = applied.applied;
            cached.baseline = state.baseline();
        }
        cached.context.clone()
    }
}
