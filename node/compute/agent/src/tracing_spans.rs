//! Tags every log line about a VM with its name, generation and operation.
//!
//! The actor handles each event inside such a span; worker jobs and migration tasks inherit it. `--log-format json`
//! writes it as each line's `span` object, the text format as a prefix.

use pollux_state::id::{OpId, VmId};
use pollux_vm::VmReplicatedState;
use tracing::{Span, field::display};

/// The span for an event; `before` and `now` are the state before and after it. The end of a migration still belongs to
/// that migration, and a VM's deletion to its last generation.
pub(super) fn span(vm: VmId, name: Option<&str>, before: &VmReplicatedState, now: &VmReplicatedState) -> Span {
    let seen = now.vm.as_ref().or(before.vm.as_ref());
    let generation = seen.map_or(0, |seen| seen.generation.0);
    let operation = operation(now).or_else(|| operation(before)).map(display);
    let name = name.map_or_else(|| vm.to_string(), str::to_owned);
    // At the highest level, so that a log of errors only still has the names.
    tracing::error_span!("vm", vm = name, generation, operation)
}

fn operation(view: &VmReplicatedState) -> Option<OpId> {
    let seen = view.vm.as_ref()?;
    seen.phase.migration().map(|(op, _, _)| op).or(seen.successor.map(|successor| successor.op))
}

/// Logs one line for a decision about the VM, if there was one.
pub(super) fn log_decision(before: &VmReplicatedState, now: &VmReplicatedState) {
    let decided =
        |view: &VmReplicatedState| view.vm.as_ref().map(|seen| (seen.generation, seen.phase.clone(), seen.desired));
    if decided(before) == decided(now) {
        return;
    }
    match &now.vm {
        Some(seen) => tracing::info!(index = now.index, phase = %seen.phase, desired = ?seen.desired, "decided"),
        None => tracing::info!(index = now.index, phase = "deleted", "decided"),
    }
}
