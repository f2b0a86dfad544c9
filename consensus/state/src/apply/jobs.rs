//! The start and end of imports and exports.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{Incarnation, OpId, Owner},
    job::NodeJob,
    limits::{AUTOMATIC_REASON_MAX, JOB_ATTEMPTS_MAX, JOB_REQUEST_MAX, JOBS_MAX},
    text_sanitizing::clip,
};

impl LogEntryApplier<'_> {
    /// Records that the proposer runs an import or export. The log keeps the request, so that the node's next daemon
    /// can start an unfinished job again, a limited number of times.
    pub(super) fn start_job(&mut self, id: OpId, incarnation: Incarnation, title: &str, request: &str) -> ApplyResult {
        let owner = Owner { node: self.proposal.proposer, incarnation };
        let earlier = self.state.jobs.get(&id);
        if !self.state.is_current_incarnation(owner) || earlier.is_some_and(|job| job.owner.node != owner.node) {
            return Err(Refusal::invalid("job", format!("{owner} is not the current daemon of its node")));
        }
        if request.len() > JOB_REQUEST_MAX {
            return Err(Refusal::invalid("job", format!("its request is longer than {JOB_REQUEST_MAX} bytes")));
        }
        if earlier.is_none() && self.state.jobs.len() >= JOBS_MAX {
            return Err(Refusal::limit_reached("imports and exports", JOBS_MAX));
        }
        let attempts = earlier.map_or(0, |job| job.attempts) + 1;
        if attempts > JOB_ATTEMPTS_MAX {
            return Err(Refusal::invalid("job", format!("its daemon exited {JOB_ATTEMPTS_MAX} times while it ran")));
        }

        let title = clip(title, AUTOMATIC_REASON_MAX);
        if attempts > 1 {
            self.record_job_event(&format!("restarts {title}, which its previous daemon did not finish"));
        }
        self.state.jobs.insert(id, NodeJob { owner, title, request: request.into(), attempts });
        Ok(ApplyOutcome::Done)
    }

    /// Forgets an import or export of the proposer, and records its failure, if any. An unknown job is no error.
    pub(super) fn end_job(&mut self, id: OpId, failure: Option<&str>) -> ApplyResult {
        if self.state.jobs.get(&id).is_some_and(|job| job.owner.node != self.proposal.proposer) {
            return Err(Refusal::invalid("job", "it belongs to another node"));
        }
        let job = self.state.jobs.remove(&id);
        if let Some(job) = job
            && let Some(failure) = failure
        {
            self.record_job_event(&format!("could not finish {}: {failure}", job.title));
        }
        Ok(ApplyOutcome::Done)
    }

    fn record_job_event(&mut self, what: &str) {
        let node = self.proposal.proposer;
        let text = format!("{} {what}", self.node_name(node));
        self.record_event(EventSubject { node: Some(node), ..EventSubject::default() }, text);
    }
}
