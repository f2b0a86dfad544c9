//! Keeps users within the limits of their roles (safety rule 34).
//!
//! The check compares the state before and after an entry, so it covers any command that changes settings. It runs
//! in log order, so a user who has just lost a VM cannot change it through a node that does not know that yet.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{
    ApplyResult, LogEntryApplier,
    imposed_limits::enforce_imposed_limits,
    nic_guards::{check_not_weakened, present_and_next_nics},
    quotas::enforce_quotas,
    reserves::check_reserves,
};
use crate::{
    ClusterState, Refusal,
    access_scope::AccessScope,
    annotations::Annotations,
    feature_level::{EXACT_SCOPES_SINCE, GUARDS_SINCE},
    vm::{Nic, Vm, VmSpec},
    volume::Volume,
};

impl LogEntryApplier<'_> {
    /// Applies the command, and undoes it if its user may not have its effects.
    pub(super) fn apply_within_scope(&mut self, apply: impl FnOnce(&mut Self) -> ApplyResult) -> ApplyResult {
        let Some(scope) = self.scope_to_enforce() else { return apply(self) };
        // Comparing the states before and after covers every command alike (rule 34). The clone is cheap.
        let before = self.state.clone();
        let grants = self.granted_scopes(&before, &scope);
        let outcome = apply(self)?;

        // New VMs and volumes get the user's tag first, or the check would find them outside the user's scope.
        tag_new_objects(&before, self.state, &scope);
        // `enforce_quotas` may also lower the limits and the priority of a changed VM.
        let checked = check_changes(&before, self.state, &scope, &grants)
            .and_then(|()| check_reserves(&before, self.state, &scope))
            .and_then(|()| enforce_quotas(&before, self.state))
            .and_then(|()| enforce_imposed_limits(&before, self.state, &scope));
        if let Err(refusal) = checked {
            *self.state = before;
            return Err(refusal);
        }
        Ok(outcome)
    }

    /// True if the proposal's user may know of this VM.
    pub(super) fn user_may_see_vm(&self, vm: &Vm) -> bool {
        self.scope_to_enforce().is_none_or(|scope| scope.covers(&vm.spec.annotations().tags))
    }

    /// The scopes of which that of the proposal's user is the sum. A user of single sign-on may have their role from
    /// several groups, and each group's networks count only for its own tags.
    fn granted_scopes<'a>(&self, state: &'a ClusterState, scope: &'a AccessScope) -> Vec<&'a AccessScope> {
        let user = self.proposal.user.as_ref().and_then(|name| state.access.users.get(name));
        if let Some(user) = user
            && !user.granting_groups.is_empty()
            && let Some(single_sign_on) = &state.access.single_sign_on
        {
            let groups = user.granting_groups.iter().filter_map(|position| single_sign_on.groups.get(*position));
            return groups.map(|group| &group.scope).collect();
        }
        Vec::from([scope])
    }

    /// The scope of the proposal's user. Operators without limits have one too, since they may not change who has
    /// access. `None`: nothing is enforced, as for a cluster admin or a proposal without a user.
    pub(super) fn scope_to_enforce(&self) -> Option<AccessScope> {
        if !self.safety_checks.enforce_scopes {
            return None;
        }
        let name = self.proposal.user.as_ref()?;
        // An import goes on after its user has been removed or signed out.
        let Some(user) = self.state.access.users.get(name) else { return self.proposal.scope.as_deref().cloned() };
        if user.is_cluster_admin() { None } else { Some(user.scope.clone()) }
    }
}

/// Gives new VMs and volumes to the user's team, and to no other.
fn tag_new_objects(before: &ClusterState, after: &mut ClusterState, scope: &AccessScope) {
    // A team is defined by the tags in its scope. A user without any belongs to no team.
    let Some(default) = scope.tags.first() else { return };
    let tagged = |annotations: &Annotations, inherited: &BTreeSet<String>| {
        let mut tags = annotations.tags.clone();
        // Other teams' tags are removed, and so are tags that could be mistaken for them.
        tags.retain(|tag| scope.tags.contains(tag) || granting_tag_like(before, tag).is_none());
        tags.extend(inherited.iter().filter(|tag| scope.tags.contains(tag)).cloned());
        if !scope.covers(&tags) {
            tags.insert(default.clone());
        }
        Annotations { tags, ..annotations.clone() }.boxed()
    };

    // An undeleted object keeps its ID, so it does not count as new.
    let vms: Vec<_> = after.vms.keys().rev().copied().take_while(|id| *id > before.last_vm_id).collect();
    for id in vms {
        if let Some(vm) = after.vms.get_mut(&id) {
            vm.spec.annotations = tagged(vm.spec.annotations(), &BTreeSet::new());
        }
    }

    let volumes: Vec<_> = after.volumes.keys().rev().copied().take_while(|id| *id > before.last_volume_id).collect();
    for id in volumes {
        // Snapshots and attached volumes have the tags of their volume or VM.
        if let Some(volume) = after.volumes.get_mut(&id)
            && volume.snapshot.is_none()
            && volume.attached_vm.is_none()
        {
            let inherited = sources(before, volume).flat_map(|source| before.tags_of(source)).cloned().collect();
            volume.annotations = tagged(volume.annotations(), &inherited);
        }
    }
}

/// The volumes that a new one is cloned from.
fn sources<'a>(state: &'a ClusterState, new: &'a Volume) -> impl Iterator<Item = &'a Volume> {
    new.replicas.values().filter_map(|replica| state.volume_of_replica(replica.cloned_from?))
}

/// The tags to which some user or group is limited, or that have a quota.
pub(super) fn granting_tags(state: &ClusterState) -> impl Iterator<Item = &String> {
    let access = &state.access;
    let user_scopes = access.users.values().map(|user| &user.scope);
    let group_scopes = access.single_sign_on.iter().flat_map(|settings| &settings.groups).map(|group| &group.scope);
    user_scopes.chain(group_scopes).flat_map(|scope| &scope.tags).chain(access.quotas.keys())
}

/// The granting tag for which `tag` could be taken. Tools such as Ansible do not tell `human.res` from `human-res`.
fn granting_tag_like<'a>(state: &'a ClusterState, tag: &str) -> Option<&'a String> {
    let is_exact = state.level < EXACT_SCOPES_SINCE;
    let blurred = |letter: char| if is_exact || letter.is_ascii_alphanumeric() { letter } else { '_' };
    granting_tags(state).find(|granting| granting.chars().map(blurred).eq(tag.chars().map(blurred)))
}

fn check_changes(
    before: &ClusterState,
    after: &ClusterState,
    scope: &AccessScope,
    grants: &[&AccessScope],
) -> Result<(), Refusal> {
    check_vm_changes(before, after, scope, grants)?;
    check_volume_changes(before, after, scope)
}

/// Refuses changes to VMs outside the user's scope, to the tags that give access, and NICs on networks that the user
/// may not use.
fn check_vm_changes(
    before: &ClusterState,
    after: &ClusterState,
    scope: &AccessScope,
    grants: &[&AccessScope],
) -> Result<(), Refusal> {
    for (_, [old, new]) in after.vms.changed_since(&before.vms) {
        // An entry may affect other teams' VMs indirectly. Only the settings that users decide count as a change.
        if old.map(vm_settings) == new.map(vm_settings) {
            continue;
        }
        if let Some((old, new)) = old.zip(new) {
            // Only a cluster admin may add or remove a tag that gives access or has a quota.
            check_granting_tags(before, old.spec.annotations(), new.spec.annotations())?;
        }
        // Both versions must be in scope, so that a user can neither take a VM nor give one away.
        let is_covered = |vm: &Vm| scope.covers(&vm.spec.annotations().tags);
        if !old.is_none_or(is_covered) || !new.is_none_or(is_covered) {
            return Err(outside_scope("change a VM", scope));
        }
        if let Some(new) = new {
            check_new_nics(old, new, grants, before.level)?;
            if before.level >= GUARDS_SINCE && !scope.is_unlimited() {
                check_not_weakened(before, old, new, scope)?;
            }
        }
    }
    Ok(())
}

/// Refuses to change or clone a volume outside the user's scope, or to change the tags that give access to one.
fn check_volume_changes(before: &ClusterState, after: &ClusterState, scope: &AccessScope) -> Result<(), Refusal> {
    for (_, [old, new]) in after.volumes.changed_since(&before.volumes) {
        if old.map(volume_settings) == new.map(volume_settings) {
            continue;
        }
        // A volume that is detached takes the tags of its VM along.
        if let Some((old, new)) = old.zip(new)
            && old.attached_vm == new.attached_vm
        {
            check_granting_tags(before, old.annotations(), new.annotations())?;
        }

        let was_covered = old.is_none_or(|volume| scope.covers(before.tags_of(volume)));
        let is_covered = new.is_none_or(|volume| scope.covers(after.tags_of(volume)));
        if !was_covered || !is_covered {
            return Err(outside_scope("change a volume", scope));
        }

        // Whoever can clone a volume can read it. Images are for everybody.
        let may_read = |source: &Volume| source.image.is_some() || scope.covers(before.tags_of(source));
        if old.is_none()
            && let Some(created) = new
            && !sources(before, created).all(may_read)
        {
            return Err(outside_scope("copy a volume", scope));
        }
    }
    Ok(())
}

fn outside_scope(action: &str, scope: &AccessScope) -> Refusal {
    Refusal::Forbidden(format!("this would {action} without the tag {}", scope.tags.join(" or ")))
}

/// The settings of a VM that users decide, without the state that the cluster manages.
fn vm_settings(vm: &Vm) -> impl PartialEq + '_ {
    (&vm.spec, &vm.next_spec, vm.desired, vm.protection, &vm.pending_reboot)
}

fn volume_settings(volume: &Volume) -> impl PartialEq + '_ {
    (&volume.name, volume.size, volume.attached_vm, &volume.serial, &volume.annotations)
}

/// Refuses to add or remove a granting tag, or to add one that could be taken for it. A granting tag is one to which
/// the role of some user or group is limited, or that has a quota.
fn check_granting_tags(state: &ClusterState, old: &Annotations, new: &Annotations) -> Result<(), Refusal> {
    let changed: BTreeSet<&String> = old.tags.symmetric_difference(&new.tags).collect();
    let similar = || new.tags.difference(&old.tags).find_map(|tag| granting_tag_like(state, tag));
    let Some(tag) = granting_tags(state).find(|tag| changed.contains(tag)).or_else(similar) else { return Ok(()) };
    Err(Refusal::Forbidden(format!(
        "the tag {tag} gives users access or has a quota, so only an admin without limits adds or removes it"
    )))
}

/// A VM keeps the connections that somebody else gave it. Any other NIC must be on a network that one of the user's
/// `grants` allows.
fn check_new_nics(old: Option<&Vm>, new: &Vm, grants: &[&AccessScope], level: u32) -> Result<(), Refusal> {
    let is_old = |nic: &Nic| old.into_iter().flat_map(present_and_next_nics).any(|old| old.is_same_connection(nic));
    // A user in several groups may use only the networks of those that cover this VM.
    let covering = || grants.iter().filter(|grant| grant.covers(&new.spec.annotations().tags));
    let is_allowed = |nic: &Nic| covering().any(|grant| grant.allows_nic(nic, level >= EXACT_SCOPES_SINCE));
    // The refusal names the first such NIC of the next start, if there is one.
    let mut nics = new.next_spec.as_deref().into_iter().chain([&new.spec]).flat_map(VmSpec::connected_nics);
    let Some(nic) = nics.find(|nic| !is_allowed(nic) && !is_old(nic)) else { return Ok(()) };

    let allowed: Vec<String> =
        covering().flat_map(|grant| &grant.networks).map(|network| format!("{network}")).collect();
    let vlan = nic.vlan.map(|vlan| format!(",vlan={vlan}")).unwrap_or_default();
    Err(Refusal::Forbidden(format!(
        "you may connect NICs to {}, but not to {}{vlan} or to other VLANs",
        allowed.join(" and "),
        nic.bridge
    )))
}
