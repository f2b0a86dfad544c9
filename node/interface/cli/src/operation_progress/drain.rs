//! Follows a node drain: which VMs remain, and what blocks them.

use std::time::Duration;

use pollux_api::{ApiError, HealingTaskState, OperationView};
use pollux_http::client::ApiClient;
use tokio::time::{Instant, sleep};

use crate::{
    output::note,
    polling::{PollingError, PollingTimeLimit, poll_until},
};

/// Interval at which the remaining VMs are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without progress after which the blockers are printed.
const STALL_THRESHOLD: Duration = Duration::from_secs(15);

/// Prints the remaining VMs as they change, and their blockers if none leaves for a while.
#[expect(clippy::result_large_err, reason = "it is returned once, and the operation in it is as large as the result")]
pub(super) async fn wait_for_end(
    client: &ApiClient,
    first: OperationView,
) -> Result<OperationView, PollingError<OperationView>> {
    let id = first.id.clone();
    let mut progress = DrainProgress { left: Vec::new(), since: Instant::now(), has_reported_blockers: false };
    if first.result.is_none() {
        progress.report(client, &first).await;
    }

    let poll = async |_| {
        sleep(POLL_INTERVAL).await;
        let operation = client.operation(&id).await?;
        if operation.result.is_none() {
            progress.report(client, &operation).await;
        }
        Ok(operation)
    };
    let ended = |operation: &OperationView| operation.result.is_some().then(|| operation.clone());
    poll_until(first, PollingTimeLimit::Unlimited, poll, ended).await
}

/// The progress that was last printed.
struct DrainProgress {
    /// The VMs and volumes that were still on the node.
    left: Vec<String>,
    /// Time at which `left` last changed.
    since: Instant,
    has_reported_blockers: bool,
}

impl DrainProgress {
    async fn report(&mut self, client: &ApiClient, drain: &OperationView) {
        let node = &drain.vm;
        let volumes = drain.volumes_left.iter().map(|volume| format!("volume {volume}"));
        let left: Vec<String> = drain.left.iter().cloned().chain(volumes).collect();
        if left != self.left {
            note(&format!("still on {node}: {}", left.join(", ")));
            *self = Self { left, since: Instant::now(), has_reported_blockers: false };
        } else if self.since.elapsed() >= STALL_THRESHOLD && !self.has_reported_blockers {
            // The blockers are only advice. If they cannot be read, the next poll tries again.
            self.has_reported_blockers = report_blockers(client, node).await.is_ok();
        }
    }
}

async fn report_blockers(client: &ApiClient, node: &str) -> Result<(), ApiError> {
    let plan = client.drain_plan(node).await?;
    for step in &plan.steps {
        if let Some(why) = &step.why_not {
            note(&format!("VM {} cannot leave yet: {why}", step.vm));
        }
    }

    let cluster = client.cluster().await?;
    for task in cluster.healing.iter().filter(|task| task.state == HealingTaskState::Blocked) {
        note(&format!("cannot {} yet: {}", task.what, task.why));
    }
    Ok(())
}
