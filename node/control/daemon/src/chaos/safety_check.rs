//! The safety check before a fault: the user must accept every existing or resulting problem.

use pollux_api::{ApiError, ErrorCode, FaultForecast, InjectFault, Problem, ProblemCode, VmFate, VmForecast};
use pollux_state::{
    ClusterState,
    frozen_reason_texts::vm_outage,
    node::Node,
    vm::{Protection, Vm},
};

use super::{forecast, target::FaultTarget};
use crate::services::ChaosService;

/// Refuses a fault for the first problem that the request does not accept.
pub(super) fn check_safety(FaultForecast { node, problems, .. }: FaultForecast) -> Result<(), ApiError> {
    let Some(first) = problems.first() else { return Ok(()) };
    let more = match problems.len() - 1 {
        0 => String::new(),
        more => format!(" (and {more} more)"),
    };
    Err(ApiError::new(ErrorCode::FaultRejected, format!("no fault was injected: {}{more}", first.what))
        .about(first.subjects.clone())
        .node(node)
        .hint(first.advice_or_accept()))
}

impl ChaosService {
    /// The outcome for each VM, and the blocking problems that the request does not accept.
    pub(super) async fn assess_fault(
        &self,
        state: &ClusterState,
        target: FaultTarget<'_>,
        request: &InjectFault,
    ) -> Result<FaultForecast, ApiError> {
        let (cluster, mut rehearsal) = self.monitoring.rehearsed_status().await?;
        let node = target.node;
        let failover = rehearsal.nodes.remove(&node.id).unwrap_or(rehearsal.present);
        let vms = forecast::vms(state, &failover, target, request);
        // Existing problems block a fault too: the cluster should be healthy before it is tested.
        let mut problems = cluster.problems;
        // `may_lose` is the number of voters that can still fail without ending the quorum.
        // Killing a VM does not cost its node's vote.
        if target.vm.is_none() && cluster.may_lose == Some(0) && cluster.voters.contains(&node.name) {
            let what = format!("without {}, changes are impossible: the cluster has no vote to spare", node.name);
            let hint = "add a node: three can lose one";
            problems.push(Problem::new(ProblemCode::NoSpareVoter, what, hint).nodes([&node.name]));
        }
        problems.extend(vms.iter().filter_map(|vm| outage_problem(state, node, vm)));
        problems.retain(|problem| !is_accepted(problem, &request.accept));
        Ok(FaultForecast { node: node.name.clone(), fault: request.fault, vms, problems, impossible: None })
    }
}

/// The problem for a VM that would be down throughout the fault, if this one would.
fn outage_problem(state: &ClusterState, node: &Node, prediction: &VmForecast) -> Option<Problem> {
    if prediction.fate != VmFate::Down {
        return None;
    }
    let vm = state.vms.values().find(|vm| vm.spec.name == prediction.vm)?;
    let (cause, hint) = outage_cause(state, node, vm);
    let what = format!("{}, as {cause}", vm_outage(&prediction.vm));
    Some(Problem::new(ProblemCode::FaultStopsVm, what, hint).vms([&prediction.vm]))
}

/// The reason why a fault on `node` would take this VM down, and the remedy.
fn outage_cause(state: &ClusterState, node: &Node, vm: &Vm) -> (String, &'static str) {
    if forecast::needs_disks_of(state, vm, node.id) {
        let cause = format!("only {} has all of its disks", node.name);
        return (cause, "give its volumes a replica on another node: `pollux volume replica add`");
    }
    match vm.protection {
        Protection::None => ("it has no protection".to_owned(), "protect it, or migrate it away"),
        Protection::Lockstep | Protection::Restart => {
            ("no other node could start it".to_owned(), "see `pollux cluster status` for the reason")
        }
    }
}

/// A problem of VMs is accepted by all their names, and any other by its code or a word of its description.
fn is_accepted(problem: &Problem, accepted: &[String]) -> bool {
    let vms = &problem.subjects.vms;
    if !vms.is_empty() {
        return vms.iter().all(|vm| accepted.contains(vm));
    }

    // The user types the code as the API spells it.
    let code = serde_json::json!(problem.code);
    if accepted.iter().any(|word| code == *word) {
        return true;
    }
    // Hyphens do not split words, so a node's name counts as one.
    let mut words = problem.what.split(|letter: char| !letter.is_alphanumeric() && letter != '-');
    words.any(|word| !word.is_empty() && accepted.iter().any(|accepted| accepted == word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(problem: &Problem, words: &str) -> bool {
        is_accepted(problem, &words.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn a_problem_without_vms_is_accepted_by_a_whole_word_of_it() {
        let problem = Problem::new(ProblemCode::NodeSuspect, "node rack-2 is overdue: no heartbeat", "");
        assert!(accepts(&problem, "node_suspect") && !accepts(&problem, "node_down"));
        assert!(accepts(&problem, "rack-2") && accepts(&problem, "overdue"));
        assert!(!accepts(&problem, "rack") && !accepts(&problem, ""));
    }

    #[test]
    fn accepting_one_vm_does_not_accept_the_others() {
        let what = "VMs cron and 1 more would not survive the loss of their hosts";
        let problem = Problem::new(ProblemCode::VmUnprotected, what, "").vms(["cron", "web"]);
        assert!(accepts(&problem, "web cron"));
        assert!(!accepts(&problem, "cron") && !accepts(&problem, "cron survive"));
    }
}
