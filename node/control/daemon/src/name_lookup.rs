//! Looks up objects by name.

use pollux_api::{ApiError, ErrorCode};
use pollux_state::{ClusterState, id::NodeId, node::Node, vm::Vm};

use crate::visibility;

/// The most wrong, missing or extra letters that count as a typo.
const TYPOS_MAX: usize = 2;

/// The host with this name, unless it is drained.
pub(crate) fn find_schedulable_host(state: &ClusterState, name: &str) -> Result<NodeId, ApiError> {
    let node = find_host(state, name)?;
    if node.drain.is_some() {
        return Err(ApiError::new(ErrorCode::NodeDrained, format!("node {name} is drained, and accepts no VMs"))
            .node(name)
            .hint(format!("choose another node, or undrain it: `pollux node undrain {name}`")));
    }
    Ok(node.id)
}

pub(crate) fn find_vm<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Vm, ApiError> {
    let names = || state.vms.values().filter(|vm| visibility::vm(vm)).map(|vm| vm.spec.name.as_str());
    state
        .vm_named(name)
        .filter(|vm| visibility::vm(vm))
        .ok_or_else(|| not_found(ErrorCode::VmNotFound, "VM", name, names(), "pollux vm list").vm(name))
}

pub(crate) fn find_node<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Node, ApiError> {
    let names = || state.nodes.values().map(|node| node.name.as_str());
    state
        .nodes
        .values()
        .find(|node| node.name == name)
        .ok_or_else(|| not_found(ErrorCode::NodeNotFound, "node", name, names(), "pollux node list").node(name))
}

/// The node of this name, if it can have VMs and volumes.
pub(crate) fn find_host<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Node, ApiError> {
    let node = find_node(state, name)?;
    if node.witness {
        let message = format!("node {name} is a witness: it votes, and has neither VMs nor volumes");
        let hint = "nothing was done; choose another node (`pollux node list`)";
        return Err(ApiError::new(ErrorCode::NodeIsWitness, message).node(name).hint(hint));
    }
    Ok(node)
}

/// The error for an unknown `name`. It suggests the closest of the `names`, and the command `list` that shows them.
pub(crate) fn not_found<'a>(
    code: ErrorCode,
    what: &str,
    name: &str,
    names: impl Iterator<Item = &'a str>,
    list: &str,
) -> ApiError {
    let typos = |known: &'a str| Some((edit_distance(known.as_bytes(), name.as_bytes(), TYPOS_MAX)?, known));
    let near = names.filter_map(typos).min_by_key(|(typos, _)| *typos).map(|(_, known)| known);
    let hint = match near {
        Some(near) => format!("did you mean {near}? See `{list}`"),
        None => format!("see `{list}` for the existing names"),
    };
    ApiError::new(code, format!("there is no {what} called {name}")).hint(hint)
}

/// The number of letters by which two names differ (Levenshtein distance); `None` if it exceeds `max`. For a small
/// `max` the time is linear in the shorter name.
fn edit_distance(from: &[u8], to: &[u8], max: usize) -> Option<usize> {
    if from.len().abs_diff(to.len()) > max {
        return None;
    }
    let common = from.iter().zip(to).take_while(|(one, other)| one == other).count();
    let (from, to) = (&from[common..], &to[common..]);
    if from.is_empty() || to.is_empty() {
        return Some(from.len() + to.len());
    }

    // The first letter is wrong, extra or missing.
    let left = max.checked_sub(1)?;
    let rests = [(&from[1..], &to[1..]), (&from[1..], to), (from, &to[1..])];
    Some(1 + rests.into_iter().filter_map(|(from, to)| edit_distance(from, to, left)).min()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_to_two_letters_are_a_typo() {
        let typos = |name: &str| edit_distance(b"web-01", name.as_bytes(), TYPOS_MAX);
        assert_eq!(["web-01", "web-02", "web01", "xweb-01"].map(typos), [0, 1, 1, 1].map(Some));
        assert_eq!(["wbe-01", "web-", "eb-01x", "web-01ab"].map(typos), [Some(2); 4]);
        assert_eq!(["web", "db-10", "", &"web-01".repeat(100_000)].map(typos), [None; 4]);
    }

    #[test]
    fn a_not_found_error_names_the_missing_object() {
        let state = ClusterState::default();
        let vm = find_vm(&state, "web").unwrap_err();
        let node = find_schedulable_host(&state, "n9").unwrap_err();
        assert_eq!((vm.code, node.code), (ErrorCode::VmNotFound, ErrorCode::NodeNotFound));
        assert_eq!(vm.subjects.vms, ["web"]);
        assert_eq!(node.subjects.nodes, ["n9"]);
    }
}
