//! The names of a new VM's volumes.

use pollux_api::{ApiError, ErrorCode};
use pollux_state::{
    ClusterState,
    limits::{NAME_MAX, VOLUMES_MAX},
    validation::check_name,
};

use crate::api_errors::refusal_error;

/// Refuses the name of a VM if a VM or a volume has it.
pub(crate) fn check_name_free(state: &ClusterState, name: &str) -> Result<(), ApiError> {
    check_name("name", name).map_err(|refusal| refusal_error(&refusal))?;
    if state.vm_named(name).is_some() {
        let hint = "choose another name, or delete it first";
        return Err(ApiError::new(ErrorCode::AlreadyExists, format!("VM {name} already exists")).vm(name).hint(hint));
    }

    let Some(volume) = state.volume_named(name) else { return Ok(()) };
    let message = format!("volume {name} already exists, and the disk of VM {name} would have the same name");
    // A user who may not see the volume learns only that its name is taken (safety rule 34).
    if !crate::visibility::volume(state, volume) {
        return Err(ApiError::new(ErrorCode::AlreadyExists, message).hint("choose another name"));
    }
    let hint = match volume.attached_vm.and_then(|vm| state.vms.get(&vm)) {
        Some(vm) => format!("choose another name: the volume belongs to VM {}", vm.spec.name),
        None => format!(
            "choose another name, or delete it: `pollux volume delete {name}`; or boot from it: \
             `pollux vm create {name} --volume {name}`"
        ),
    };
    Err(ApiError::new(ErrorCode::AlreadyExists, message).volume(name).hint(hint))
}

/// Refuses a VM whose name leaves no room for the suffix of one of its volumes.
pub(crate) fn check_volume_name_length(vm: &str, volume: &str) -> Result<(), ApiError> {
    if volume.len() <= NAME_MAX {
        return Ok(());
    }
    let message =
        format!("the name of VM {vm} is too long: its volume {volume} would have more than {NAME_MAX} characters");
    let longest = NAME_MAX.saturating_sub(volume.len() - vm.len());
    Err(ApiError::invalid(message).vm(vm).hint(format!("choose a name of at most {longest} characters")))
}

/// The name of a new VM's disk: `NAME`, `NAME-disk2` and so on.
pub(crate) fn disk_name(vm: &str, index: usize) -> String {
    if index == 0 { vm.to_owned() } else { format!("{vm}-disk{}", index + 1) }
}

/// A name for the cloud-init volume that avoids those left by earlier VMs.
pub(crate) fn seed_name(state: &ClusterState, vm: &str) -> Result<String, ApiError> {
    // These are more names than a cluster can have volumes.
    let later = (2..=VOLUMES_MAX + 1).map(|number| format!("{vm}-seed-{number}"));
    let mut names = std::iter::once(format!("{vm}-seed")).chain(later);
    let free = names.find(|name| state.volume_named(name).is_none());
    let name = free.ok_or_else(|| {
        ApiError::new(ErrorCode::AlreadyExists, format!("all names for the second volume of VM {vm} are taken")).vm(vm)
    })?;
    if name.len() <= NAME_MAX {
        return Ok(name);
    }

    let most = NAME_MAX - (name.len() - vm.len());
    let message =
        format!("the name of VM {vm} is too long: the name of its volume {name} would exceed {NAME_MAX} characters");
    Err(ApiError::invalid(message).vm(vm).hint(format!("choose a name of at most {most} characters")))
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_state::{id::VolumeId, volume::Volume};

    use super::*;

    fn with(names: &[&str]) -> ClusterState {
        let volumes = (1..).map(VolumeId).zip(names);
        let volumes = volumes.map(|(id, name)| (id, Volume { id, name: (*name).to_owned(), ..volume(&[1], &[1]) }));
        ClusterState { volumes: volumes.collect(), ..ClusterState::default() }
    }

    #[test]
    fn taken_or_long_names_are_rejected_early() {
        let disk = check_name_free(&with(&["web"]), "web").unwrap_err();
        assert!(disk.message.contains("volume web") && disk.todo.contains("pollux volume delete web"), "{disk:?}");
        assert!(check_name_free(&with(&["web-seed"]), "web").is_ok());

        assert_eq!(seed_name(&with(&[]), "web").unwrap(), "web-seed");
        assert_eq!(seed_name(&with(&["web-seed", "web-seed-2"]), "web").unwrap(), "web-seed-3");
        assert!(seed_name(&with(&[]), &"a".repeat(35)).is_ok());
        let long = seed_name(&with(&[]), &"a".repeat(36)).unwrap_err();
        assert!(long.todo.contains("at most 35 characters"), "{long:?}");
    }
}
