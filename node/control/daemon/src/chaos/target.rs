//! Resolves the target of an injected fault. Pure.

use pollux_api::{ApiError, ErrorCode, FaultKind, InjectFault};
use pollux_state::{ClusterState, node::Node, vm::Vm};

use crate::name_lookup::{find_node, find_vm};

/// A node, and the VM whose process is killed there.
#[derive(Debug, Clone, Copy)]
pub(super) struct FaultTarget<'a> {
    pub(super) node: &'a Node,
    pub(super) vm: Option<&'a Vm>,
}

impl<'a> FaultTarget<'a> {
    /// Resolves the names in a request.
    ///
    /// # Errors
    /// There is no such node or VM, or the VM has no process there.
    pub(super) fn resolve(state: &'a ClusterState, request: &InjectFault) -> Result<Self, ApiError> {
        let node = request.node.as_deref().map(|name| find_node(state, name)).transpose()?;
        let vm = request.vm.as_deref().map(|name| find_vm(state, name)).transpose()?;
        let invalid = |message: &str, hint: &str| Err(ApiError::invalid(message).hint(hint));
        match (node, vm) {
            (_, None) if request.fault == FaultKind::KillVm => {
                invalid("`kill-vm` needs a VM, but the request names none", "name it; see `pollux vm list`")
            }
            (_, Some(_)) if request.fault != FaultKind::KillVm => {
                invalid("only `kill-vm` applies to a VM", "name a node instead; see `pollux node list`")
            }
            (None, None) => invalid("the request names no node", "name one; see `pollux node list`"),
            (Some(node), None) => Ok(Self { node, vm: None }),
            (node, Some(vm)) => Ok(Self { node: process_node(state, node, vm)?, vm: Some(vm) }),
        }
    }
}

/// The node on which a VM has a process: `wanted`, or else the one that runs it.
fn process_node<'a>(state: &'a ClusterState, wanted: Option<&'a Node>, vm: &Vm) -> Result<&'a Node, ApiError> {
    let name = &vm.spec.name;
    let owner = vm.phase.owner().map(|owner| owner.node);
    let secondary = vm.pair.as_ref().map(|pair| pair.secondary.node);
    let Some(wanted) = wanted else {
        let owner = owner.and_then(|owner| state.nodes.get(&owner));
        let hint = format!("nothing was done; start it with `pollux vm start {name}`");
        return owner.ok_or_else(|| {
            ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} is not running")).vm(name).hint(hint)
        });
    };
    // A lockstep VM also has a QEMU process on its secondary.
    if [owner, secondary].contains(&Some(wanted.id)) {
        return Ok(wanted);
    }
    Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} is not on {}", wanted.name))
        .vm(name)
        .node(&wanted.name)
        .hint("nothing was done; omit the node to target the one that runs the VM"))
}

#[cfg(test)]
mod tests {
    use pollux_state::{
        id::VmId,
        vm::{VmOwnershipPhase, VmStopCause},
    };

    use super::*;
    use crate::test_states::lockstep_pair;

    /// n1 runs web, with n2 as its secondary. cron is stopped.
    fn state() -> ClusterState {
        let mut state = lockstep_pair();
        let phase = VmOwnershipPhase::Stopped { cause: VmStopCause::NeverStarted };
        let mut cron = Vm { id: VmId(2), phase, pair: None, ..state.vms[&VmId(1)].clone() };
        cron.spec.name = "cron".into();
        state.vms.insert(cron.id, cron);
        state
    }

    fn resolve_names(request: InjectFault) -> Result<(String, Option<String>), String> {
        let state = state();
        let found = FaultTarget::resolve(&state, &request).map_err(|error| error.message)?;
        Ok((found.node.name.clone(), found.vm.map(|vm| vm.spec.name.clone())))
    }

    #[test]
    fn a_vm_is_killed_where_it_runs_or_where_its_copy_is() {
        let on = |node: &str| InjectFault { node: Some(node.into()), ..InjectFault::kill_vm("web") };
        let web = |node: &str| Ok((node.to_owned(), Some("web".to_owned())));
        assert_eq!(resolve_names(InjectFault::kill_vm("web")), web("n1"));
        assert_eq!(resolve_names(on("n2")), web("n2"));
        assert_eq!(resolve_names(on("n3")), Err("VM web is not on n3".to_owned()));
        assert_eq!(resolve_names(InjectFault::kill_vm("cron")), Err("VM cron is not running".to_owned()));
    }

    #[test]
    fn request_without_a_target_is_rejected() {
        assert_eq!(resolve_names(InjectFault::new("n2", FaultKind::Kill, 1_000)), Ok(("n2".to_owned(), None)));
        for request in [
            InjectFault::new("n2", FaultKind::KillVm, 1_000),
            InjectFault { node: None, ..InjectFault::new("n2", FaultKind::Kill, 1_000) },
            InjectFault { fault: FaultKind::Kill, ..InjectFault::kill_vm("web") },
            InjectFault::new("n9", FaultKind::Kill, 1_000),
        ] {
            assert!(resolve_names(request.clone()).is_err(), "{request:?}");
        }
    }
}
