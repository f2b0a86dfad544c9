//! VM definitions, their revisions, and dry runs. A dry run applies the real commands to a copy of the cluster state.

use std::collections::BTreeSet;

use pollux_api::{ApiError, ApplyVm, CreateNic, CreateVm, PlanVm, SetVm, SettingChange, VmDefinition, VmPlan};
use pollux_state::{ClusterState, Refusal, feature_level::CONDITIONAL_CHANGES_SINCE, limits::NIC_MTU_DEFAULT, vm::Vm};
use serde_json::json;

use crate::{
    api_errors::refusal_error,
    name_lookup::find_vm,
    services::VmService,
    vms::{nic_conversions::name_defaults, spec_conversions::spec_to_api},
};

impl VmService {
    /// Changes a VM to match a complete definition (`spec`) or single settings (`set`), or only plans that. A
    /// `revision` is a digest of the definition that the caller saw, and protects others' changes since then.
    pub(crate) async fn apply_definition(&self, name: &str, request: ApplyVm) -> Result<VmPlan, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let before = definition(&state, vm);
        if request.revision.as_ref().is_some_and(|revision| *revision != before.revision) {
            return Err(refusal_error(&Refusal::VmModified(name.to_owned())));
        }

        let is_complete = request.spec.is_some();
        let settings = match (request.spec, request.set) {
            (Some(spec), None) => {
                let site = spec.managed_by.clone();
                let changes = changed_settings(&state, &before.spec, spec)?;
                // A definition names the VM's site, so its new tags do not take the VM out of that.
                let managed_by = if changes.tags.is_some() { Some(site) } else { changes.managed_by.clone() };
                SetVm { managed_by, ..changes }
            }
            (None, Some(settings)) => settings,
            _ => return Err(ApiError::invalid("give either `spec` or `set`").vm(name)),
        };

        // The comparison above can race with another change, so the state machine compares again.
        // A complete definition was reduced to its changes against this state, so it needs the same comparison.
        let conditional = request.revision.is_some() || (is_complete && state.level >= CONDITIONAL_CHANGES_SINCE);
        let update = self.check_update(&state, vm, settings, conditional).await?;
        let planned = self.simulate_update(&state, &update).await?;
        let plan = plan(&state, &planned, &update.name)?;

        if request.dry_run {
            return Ok(VmPlan { revision: Some(before.revision), ..plan });
        }
        self.commit_update(&update, &state, &planned).await?;
        Ok(plan)
    }

    /// Runs all checks for a new VM and describes the result, without creating anything.
    pub(crate) async fn plan_new_vm(&self, request: PlanVm) -> Result<VmPlan, ApiError> {
        let PlanVm { mut vm, new_disk, pools, installer } = request;
        if installer {
            vm.apply_installer_defaults();
        }
        let state = self.cluster.current_state().await;
        let name = vm.name.clone();
        let mut boot_disk = None;
        // The boot disk does not exist yet, so a stand-in with the VM's name is added to a copy of the state.
        if new_disk {
            boot_disk = Some(self.volumes.placeholder_disk(&state, &vm, pools).await?);
            vm.volumes.insert(0, name.clone());
        }

        let CreateVm { limits, priority, .. } = vm;
        let new = Box::pin(self.validate_new_vm(&self.cluster.dry_run(&state, &boot_disk)?, vm)).await?;
        // A quota would silently lower the limits and the priority. If the user asked for more, that is an error.
        new.check_caps(limits, priority)?;
        let waits_for = self.missing_prerequisites(&new).await?.unwrap_or_default();
        Ok(VmPlan { revision: None, waits_for, ..plan(&state, &new.result, &name)? })
    }
}

/// The definition that creates a VM like this one.
pub(crate) fn definition(state: &ClusterState, vm: &Vm) -> VmDefinition {
    let spec = spec_to_api(state, vm, vm.next_start_spec());
    // The id distinguishes a VM from a deleted one with the same settings.
    let digest = blake3::hash(json!([vm.id.0, spec]).to_string().as_bytes());
    VmDefinition { revision: digest.to_hex().chars().take(16).collect(), spec }
}

/// Describes how the VM `name` of the state `after` differs from the same VM `before`.
pub(crate) fn plan(before: &ClusterState, after: &ClusterState, name: &str) -> Result<VmPlan, ApiError> {
    let vm = find_vm(after, name)?;
    let VmDefinition { revision, spec } = definition(after, vm);
    let old = before.vms.get(&vm.id).map(|vm| definition(before, vm).spec);
    let new_volumes = after.volumes.values().filter(|volume| !before.volumes.contains_key(&volume.id));
    Ok(VmPlan {
        revision: Some(revision),
        changes: setting_changes(old.as_ref(), &spec),
        spec,
        new_volumes: new_volumes.map(|volume| volume.name.clone()).collect(),
        node: after.node_name(vm.home),
        restart_required: vm.next_spec.is_some(),
        waits_for: Vec::new(),
    })
}

/// The settings that differ between two definitions, compared as JSON. `old` is `None` for a new VM.
pub(crate) fn setting_changes(old: Option<&CreateVm>, new: &CreateVm) -> Vec<SettingChange> {
    let old = json!(old);
    let new = json!(new);
    let objects = [&old, &new].into_iter().filter_map(|version| version.as_object());
    let settings: BTreeSet<&String> = objects.flat_map(|object| object.keys()).collect();

    let mut changes = Vec::new();
    for setting in settings {
        let from = old.get(setting).map(ToString::to_string);
        let to = new.get(setting).map(ToString::to_string);
        // `start` is an instruction for the creation, not a setting of the VM.
        if setting != "start" && from != to {
            changes.push(SettingChange { setting: setting.clone(), from, to });
        }
    }
    changes
}

/// Reduces a complete definition to its changes, so that unchanged settings need no permission or cluster level.
fn changed_settings(state: &ClusterState, old: &CreateVm, mut new: CreateVm) -> Result<SetVm, ApiError> {
    let name = &old.name;
    if new.discs != old.discs {
        return Err(ApiError::invalid(format!("`discs` differs from the ISOs that are inserted in VM {name}"))
            .vm(name)
            .hint("change ISOs with `pollux vm insert` and `pollux vm eject`"));
    }
    let secure_boot = if new.has_secure_boot() == old.has_secure_boot() { None } else { Some(new.has_secure_boot()) };
    // The Secure Boot keys are among the UEFI variables, so the old volume cannot be kept.
    if secure_boot.is_some() && new.firmware_vars.is_some() && new.firmware_vars == old.firmware_vars {
        return Err(ApiError::invalid(format!("changing Secure Boot needs new UEFI variables for VM {name}"))
            .vm(name)
            .hint("remove `firmware_vars` from the definition"));
    }

    // A NIC that only omits or spells out a default is no change.
    new.nics = CreateNic::defined_over(new.nics, &old.nics);
    for nic in &mut new.nics {
        nic.mtu.get_or_insert(NIC_MTU_DEFAULT);
    }
    let mut changes = old.changes_to(&new);
    for nic in changes.nics.iter_mut().flatten() {
        name_defaults(state, nic);
    }

    Ok(SetVm {
        // `windows` implies a screen, but `vm set` can leave a Windows VM without one. That must round-trip.
        firmware: (changes.windows.is_some() || changes.firmware.is_some()).then(|| new.firmware()),
        screen: (changes.windows.is_some() || changes.screen.is_some()).then(|| new.has_screen()),
        secure_boot,
        tpm: Some(new.has_tpm()),
        memory_mib: Some(new.memory_mib()),
        vcpus: Some(new.vcpus()),
        // An empty value would choose today's default anew. A definition that omits these keeps the VM's.
        cpu: changes.cpu.filter(|cpu| !cpu.is_empty()),
        machine: changes.machine.filter(|machine| !machine.is_empty()),
        firmware_vars: new.firmware_vars,
        tpm_state: new.tpm_state,
        ..changes
    })
}
