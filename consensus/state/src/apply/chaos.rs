//! Applies the fault injection commands: see [`crate::chaos`].

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, require_operator};
use crate::{
    UnixMs,
    chaos::{ALLOWED_MS_MAX, FAULT_MS, FAULTS_MAX, FaultInjectionPermission, FaultKind, InjectedFault},
    command::{ApplyOutcome, ChaosCommand, Refusal},
    id::{NodeId, OpId, VmId},
    limits::NAME_MAX,
    text_sanitizing::{clip, list},
};

impl LogEntryApplier<'_> {
    pub(super) fn apply_chaos_command(&mut self, command: &ChaosCommand) -> ApplyResult {
        match command {
            ChaosCommand::AllowFaults { until, nodes, kinds, count, operator } => {
                self.allow_faults(*until, nodes, kinds, *count, operator)
            }
            ChaosCommand::BeginFault { permission, kind, ms, vm } => self.begin_fault(*permission, *kind, *ms, *vm),
            ChaosCommand::EndFault { fault, failure } => self.end_fault(*fault, failure),
            ChaosCommand::AbortFaults { operator } => Ok(self.abort_faults(operator)),
        }
    }

    fn allow_faults(
        &mut self,
        until: UnixMs,
        nodes: &BTreeSet<NodeId>,
        kinds: &BTreeSet<FaultKind>,
        count: u32,
        operator: &str,
    ) -> ApplyResult {
        let id = self.proposal.id;
        let since = self.proposal.at;
        let operator = require_operator(operator, "specify who is responsible for the faults")?;
        let duration_ms = until.saturating_sub(since);
        if !(1..=ALLOWED_MS_MAX).contains(&duration_ms) {
            let reason = format!("faults can be allowed for up to {} hours", ALLOWED_MS_MAX / 3_600_000);
            return Err(Refusal::invalid("time", reason));
        }
        if !(1..=FAULTS_MAX).contains(&count) {
            return Err(Refusal::invalid("number of faults", format!("it has to be between 1 and {FAULTS_MAX}")));
        }
        if nodes.is_empty() || kinds.is_empty() {
            return Err(Refusal::invalid("faults", "specify at least one kind and one node"));
        }
        for node in nodes {
            self.node(*node)?;
        }

        let names: Vec<String> = nodes.iter().map(|node| self.node_name(*node)).collect();
        let text = format!(
            "{operator} allowed fault injection for {} min: {} on {}, {count} at most",
            duration_ms.div_ceil(60_000),
            list(kinds.iter().map(|kind| kind.name())),
            list(names.iter().map(String::as_str)),
        );
        let nodes = nodes.clone();
        let kinds = kinds.clone();
        self.state.chaos.allow(FaultInjectionPermission {
            id,
            operator,
            since,
            until,
            nodes,
            kinds,
            faults_left: count,
        })?;
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    fn begin_fault(&mut self, permission: OpId, kind: FaultKind, ms: u64, vm: Option<VmId>) -> ApplyResult {
        if !FAULT_MS.contains(&ms) {
            let min = FAULT_MS.start() / 1_000;
            let max = FAULT_MS.end() / 1_000;
            return Err(Refusal::invalid("fault duration", format!("it has to be between {min} s and {max} s")));
        }
        if vm.is_some() != (kind == FaultKind::KillVm) {
            let why = format!("only `{}` takes a VM, and it requires one", FaultKind::KillVm);
            return Err(Refusal::invalid("VM", why));
        }
        let vm_name = match vm {
            Some(vm) => Some(self.vm(vm)?.spec.name.clone()),
            None => None,
        };

        let id = self.proposal.id;
        let node = self.proposal.proposer;
        let since = self.proposal.at;
        let until = since.saturating_add(ms);
        // The operator is the one who gave the permission.
        let fault = InjectedFault { id, node, kind, vm, since, until, operator: String::new(), aborted: false };
        // This refuses a fault that the permission does not cover, or one while another is active.
        let begun = self.state.chaos.begin(permission, self.safety_checks.one_fault_at_a_time, fault)?;

        let description = begun.describe();
        let operator = begun.operator.clone();
        let node_name = self.node_name(node);
        let text = match vm_name {
            Some(name) => format!("VM {name} is killed by fault injection on {node_name} ({operator})"),
            None => format!("{node_name} is {description}"),
        };
        self.record_event(EventSubject { node: Some(node), vm, ..EventSubject::default() }, text);
        Ok(ApplyOutcome::Done)
    }

    /// Records the end of the proposer's fault. An empty `failure` means that it was injected as planned.
    fn end_fault(&mut self, id: OpId, failure: &str) -> ApplyResult {
        let node = self.proposal.proposer;
        let fault = self.state.chaos.end(id, node)?;
        let name = self.node_name(node);
        if failure.is_empty() && fault.kind == FaultKind::KillVm {
            // The VM's own events say what became of it.
            return Ok(ApplyOutcome::Done);
        }
        let text = if failure.is_empty() {
            format!("{name} is no longer {} due to an injected fault", fault.kind.node_state_text())
        } else {
            format!("fault injection failed, {name} was not {}: {failure}", fault.kind.node_state_text())
        };
        self.record_event(EventSubject { node: Some(node), vm: fault.vm, ..EventSubject::default() }, text);
        Ok(ApplyOutcome::Done)
    }

    fn abort_faults(&mut self, operator: &str) -> ApplyOutcome {
        let operator = clip(operator.trim(), NAME_MAX);
        let who = if operator.is_empty() { "a user" } else { operator.as_str() };
        let node = self.state.chaos.blocking_fault(self.proposal.at).map(|fault| fault.node);
        self.state.chaos.abort();
        self.record_event(
            EventSubject { node, ..EventSubject::default() },
            format!("{who} aborted all injected faults"),
        );
        ApplyOutcome::Done
    }
}
