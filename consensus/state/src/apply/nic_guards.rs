//! Changes the guards of NICs and the reserved addresses, and keeps users with limits from weakening a guard (safety
//! rule 40).

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState, UnixMs,
    access::AccessRole,
    access_scope::AccessScope,
    apply::changes::Baseline,
    command::{ApplyOutcome, Refusal},
    id::{MacAddr, VmId},
    ip_claims::{IpClaim, ReservedIp, ReservedIps},
    limits::RESERVED_IPS_MAX,
    nic_guard::{GuardMode, IpNet, NicGuard, NicGuardChange, check_ip, format_ip, is_single},
    node::Node,
    validation::check_bridge,
    vlan,
    vm::{Nic, Vm, VmSpec},
};

/// How long guards count after an upgrade before their findings say enough, in milliseconds. A router may advertise
/// itself only every half hour.
const FIRST_COUNT_MS: u64 = 3_600_000;

impl ClusterState {
    /// Every IP address that is spoken for.
    pub fn ip_claims(&self) -> impl Iterator<Item = IpClaim<'_>> {
        self.cluster_ip_claims().chain(self.vms.values().flat_map(Vm::ip_claims))
    }

    /// The hosts' addresses, and the reserved ones.
    fn cluster_ip_claims(&self) -> impl Iterator<Item = IpClaim<'_>> {
        self.nodes.values().flat_map(Node::ip_claims).chain(self.reserved_ips.iter().map(ReservedIp::claim))
    }

    /// True if [`Self::ip_claims`] has changed. It looks only at the objects that have.
    #[must_use]
    pub fn ip_claims_changed_since(&self, earlier: &Baseline) -> bool {
        let of_vm = |[old, new]: [Option<&Vm>; 2]| {
            old.into_iter().flat_map(Vm::ip_claims).ne(new.into_iter().flat_map(Vm::ip_claims))
        };
        let of_node = |[old, new]: [Option<&Node>; 2]| {
            old.into_iter().flat_map(Node::ip_claims).ne(new.into_iter().flat_map(Node::ip_claims))
        };
        self.reserved_ips != earlier.reserved_ips
            || self.nodes.changed_since(&earlier.nodes).any(|(_, versions)| of_node(versions))
            || self.vms.changed_since(&earlier.vms).any(|(_, versions)| of_vm(versions))
    }

    /// The rest of the guards' first count after an upgrade, in milliseconds. `None`: it is over.
    #[must_use]
    pub fn first_count_ms_left(&self, now: UnixMs) -> Option<u64> {
        self.guards_count_since?.saturating_add(FIRST_COUNT_MS).checked_sub(now)
    }

    /// The VMs with a NIC whose guard only counts.
    pub fn vms_with_undecided_guards(&self) -> impl Iterator<Item = &Vm> {
        let is_undecided = |nic: &Nic| nic.guard.mode == GuardMode::Count;
        self.vms.values().filter(move |vm| present_and_next_nics(vm).any(is_undecided))
    }
}

impl LogEntryApplier<'_> {
    /// Changes the guard of a NIC at once, and for the VM's next start.
    pub(super) fn change_nic_guard(&mut self, id: VmId, mac: MacAddr, change: &NicGuardChange) -> ApplyResult {
        let mut vm = self.vm(id)?.clone();
        let name = vm.spec.name.clone();
        let Some(nic) = present_and_next_nics(&vm).find(|nic| nic.mac == mac) else {
            return Err(Refusal::invalid("nics", format!("VM {name} has no NIC {mac}")));
        };
        // A mistyped entry would leave the user believing that the real one is gone.
        let not_allowed = change.deny.difference(&nic.guard.allow).map(|allowance| format!("{allowance}"));
        let not_declared = change.remove_ips.difference(&nic.guard.ips).map(|ip| format_ip(*ip));
        if let Some(entry) = not_allowed.chain(not_declared).next() {
            let why = format!("NIC {mac} of VM {name} does not have {entry}; its guard is: {}", nic.guard);
            return Err(Refusal::invalid("guard", why));
        }

        let mut text = String::new();
        change_nics(&mut vm, |nic| {
            if nic.mac == mac {
                nic.guard.apply(change);
                text = format!("the guard of NIC {mac} of VM {name} was set to: {}", nic.guard);
            }
        });
        vm.spec.validate()?;
        vm.next_spec.as_deref().map_or(Ok(()), VmSpec::validate)?;

        if vm != *self.vm(id)? {
            *self.vm_mut(id)? = vm;
            self.record_event(EventSubject::vm(id), text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Gives every guard that only counts this mode.
    pub(super) fn decide_guards(&mut self, mode: GuardMode) -> ApplyResult {
        if mode == GuardMode::Count {
            return Err(Refusal::invalid("guard", "count is no decision; give on or off"));
        }
        let vms: Vec<VmId> = self.state.vms_with_undecided_guards().map(|vm| vm.id).collect();
        self.decide_guards_of(&vms, mode, "by a user's decision");
        self.state.guards_count_since = None;
        Ok(ApplyOutcome::Done)
    }

    /// As soon as all nodes have guards, turns them on for the VMs that a team controls. The others begin to count.
    pub(crate) fn introduce_guards(&mut self) {
        let access = &self.state.access;
        let users = access.users.values().map(|user| (user.role, &user.scope));
        let groups = access.single_sign_on.iter().flat_map(|settings| &settings.groups);
        let grants = users.chain(groups.map(|group| (group.role, &group.scope)));
        let team_tags: BTreeSet<&String> =
            grants.filter(|(role, _)| *role > AccessRole::Viewer).flat_map(|(_, scope)| &scope.tags).collect();

        let is_of_team = |vm: &&Vm| vm.spec.annotations().tags.iter().any(|tag| team_tags.contains(tag));
        let vms: Vec<VmId> = self.state.vms_with_undecided_guards().filter(is_of_team).map(|vm| vm.id).collect();
        self.decide_guards_of(&vms, GuardMode::On, "because users with limits control them");
        if self.state.vms_with_undecided_guards().next().is_some() {
            self.state.guards_count_since = Some(self.proposal.at);
        }
    }

    fn decide_guards_of(&mut self, vms: &[VmId], mode: GuardMode, why: &str) {
        for id in vms {
            let Some(vm) = self.state.vms.get_mut(id) else { continue };
            change_nics(vm, |nic| {
                if nic.guard.mode == GuardMode::Count {
                    nic.guard.mode = mode;
                }
            });
        }
        if !vms.is_empty() {
            let noun = if vms.len() == 1 { "VM" } else { "VMs" };
            let text = format!("the guards of {} {noun} were turned {mode}, {why}", vms.len());
            self.record_event(EventSubject::default(), text);
        }
    }

    pub(super) fn reserve_ips(&mut self, reserve: &ReservedIps, release: &ReservedIps) -> ApplyResult {
        for ReservedIp { bridge, vlan, ip } in reserve {
            check_bridge("network", bridge)?;
            vlan.map(vlan::check).transpose().map_err(|why| Refusal::invalid("vlan", format!("{why}")))?;
            check_ip(*ip)?;
        }
        if let Some(unknown) = release.difference(&self.state.reserved_ips).next() {
            return Err(Refusal::invalid("IP address", format!("{unknown} is not reserved; see `pollux guard show`")));
        }
        let reserved = &(&*self.state.reserved_ips - release) | reserve;
        if reserved.len() > RESERVED_IPS_MAX {
            let why = format!("a cluster reserves at most {RESERVED_IPS_MAX}; reserve prefixes instead");
            return Err(Refusal::invalid("IP addresses", why));
        }

        let before = core::mem::replace(&mut self.state.reserved_ips, reserved.clone().into());
        for (changed, verb) in [(&reserved - &*before, "reserved"), (&*before - &reserved, "released")] {
            let text = match (changed.first(), changed.len()) {
                (None, _) => continue,
                (Some(only), 1) => format!("{only} was {verb}"),
                (Some(first), count) => format!("{first} and {} more were {verb}", count - 1),
            };
            self.record_event(EventSubject::default(), text);
        }
        Ok(ApplyOutcome::Done)
    }
}

/// The start of the MAC addresses that QEMU and Pollux give to VMs. No router and no physical host has one.
const VM_MAC_PREFIX: [u8; 2] = [0x52, 0x54];

/// The connected NICs that a VM has, and those that it gets at its next start.
pub(super) fn present_and_next_nics(vm: &Vm) -> impl Iterator<Item = &Nic> {
    [&vm.spec].into_iter().chain(vm.next_spec.as_deref()).flat_map(VmSpec::connected_nics)
}

/// Changes each NIC of this run and of the next.
fn change_nics(vm: &mut Vm, change: impl FnMut(&mut Nic)) {
    let specs = vm.next_spec.as_deref_mut().into_iter().chain([&mut vm.spec]);
    specs.flat_map(|spec| &mut spec.nics).for_each(change);
    vm.next_spec.take_if(|next| **next == vm.spec);
}

/// Refuses a guard that lets a VM of a user with limits send more than a new NIC may. A NIC keeps the exceptions that
/// somebody else gave it, as long as it stays on its network.
pub(super) fn check_not_weakened(
    before: &ClusterState,
    old: Option<&Vm>,
    new: &Vm,
    scope: &AccessScope,
) -> Result<(), Refusal> {
    let old = old.or(before.recycle_bin.vms.get(&new.id).map(|deleted| &deleted.object));
    for nic in present_and_next_nics(new) {
        let earlier = old.into_iter().flat_map(present_and_next_nics).find(|old| old.is_same_connection(nic));
        let new_nic = NicGuard::ON;
        let earlier = earlier.map_or(&new_nic, |earlier| &earlier.guard);
        let refuse = |what: String| {
            Err(Refusal::Forbidden(format!("only a user without limits can {what}, on NIC {}", nic.mac)))
        };

        // The guard lets a NIC use its own address, and only those of other VMs are known to be taken.
        let had_address = old.into_iter().flat_map(present_and_next_nics).any(|old| old.mac == nic.mac);
        if !had_address && !nic.mac.0.starts_with(&VM_MAC_PREFIX) {
            return refuse("choose a MAC address that does not begin with 52:54".into());
        }
        if nic.guard.mode != GuardMode::On && nic.guard.mode != earlier.mode {
            return refuse(format!("set the guard to {}", nic.guard.mode));
        }
        if let Some(allowance) = nic.guard.allow.difference(&earlier.allow).next() {
            return refuse(format!("allow {allowance}"));
        }
        for &ip in nic.guard.ips.difference(&earlier.ips) {
            // A prefix would cut off every guest that uses one of its addresses without declaring it.
            if !is_single(ip) {
                return refuse(format!("declare the prefix {ip}"));
            }
            if is_claimed_by_others(before, scope, nic, ip) {
                return refuse(format!("declare {}, which is reserved or in use", ip.addr()));
            }
        }
    }
    Ok(())
}

/// True if `ip` is spoken for on a network of `nic`, other than by the VMs within `scope`.
fn is_claimed_by_others(state: &ClusterState, scope: &AccessScope, nic: &Nic, ip: IpNet) -> bool {
    let foreign_vms = state.vms.values().filter(|vm| !scope.covers(&vm.spec.annotations().tags));
    let foreign_nics = foreign_vms.flat_map(present_and_next_nics);
    let mut claims = state.cluster_ip_claims().chain(foreign_nics.flat_map(Nic::ip_claims));
    claims.any(|claim| claim.ip.contains(&ip) && claim.concerns(nic))
}
