//! Tags every log line about a VM with its name, its generation and its operation.
//!
//! The actor handles each event inside such a span; jobs of the worker and tasks of a move inherit it. `--log-format
//! json` writes it as the object `span` of each line, the text format in front of the line.

use pollux_state::id::{OpId, VmId};
use pollux_vm::View;
use tracing::{Span, field::display};

/// The span for handling an event; `now` and `before` are the log's state with and without it. The end of a move still
/// belongs to the move, and the consequences of a VM's deletion to its last generation.
pub(super) fn span(vm: VmId, name: Option<&str>, before: &View, now: &View) -> Span {
    let seen = now.vm.as_ref().or(before.vm.as_ref());
    let generation = seen.map_or(0, |seen| seen.generation.0);
    let operation = operation(now).or_else(|| operation(before)).map(display);
    let name = name.map_or_else(|| vm.to_string(), str::to_owned);
    // At the highest level, so that a log of errors only still has the names.
    tracing::error_span!("vm", vm = name, generation, operation)
}

fn operation(view: &View) -> Option<OpId> {
    let seen = view.vm.as_ref()?;
    seen.phase.moving().map(|(op, _, _)| op).or(seen.successor.map(|successor| successor.op))
}

/// Logs one line for a decision about the VM, if there was one.
pub(super) fn tell_decision(before: &View, now: &View) {
    let decided = |view: &View| view.vm.as_ref().map(|seen| (seen.generation, seen.phase.clone(), seen.desired));
    if decided(before) == decided(now) {
        return;
    }
    match &now.vm {
        Some(seen) => {
            tracing::info!(index = now.index, phase = %seen.phase, desired = ?seen.desired, "decided");
        }
        None => tracing::info!(index = now.index, phase = "deleted", "decided"),
    }
}
