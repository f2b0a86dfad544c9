//! Long-running operations: their progress, and their cancellation.

use std::sync::Arc;

use pollux_api::{ApiError, ErrorCode, OperationView};
use pollux_state::{
    ClusterState, Command,
    operation::{Operation, OperationKind},
};

use crate::{peers::rpc::ask, services::OperationService, views::ApiViewBuilder, visibility};

impl OperationService {
    pub(crate) async fn operations(&self) -> Result<Vec<OperationView>, ApiError> {
        let state = self.cluster.applied();
        // A user who is limited to tags sees only the operations on their own VMs and volumes (safety rule 34).
        let views = state.operations.values().filter(|operation| visibility::operation(&state, operation));
        let views = views.map(|operation| self.operation_view(&state, operation));
        let mut views: Vec<OperationView> = futures::future::join_all(views).await;
        views.sort_by(|left, right| right.started.cmp(&left.started).then_with(|| left.id.cmp(&right.id)));
        Ok(views)
    }

    pub(crate) async fn operation(&self, id: &str) -> Result<OperationView, ApiError> {
        let state = self.cluster.applied();
        let operation = find_operation(&state, id)?;
        Ok(self.operation_view(&state, operation).await)
    }

    pub(crate) async fn cancel_operation(&self, id: &str) -> Result<OperationView, ApiError> {
        let state = self.cluster.current_state().await;
        let operation = find_operation(&state, id)?;
        // Operators may cancel other operations, but a drain is host maintenance, which is for admins.
        if matches!(operation.kind, OperationKind::Drain { .. }) {
            pollux_http::caller::require_role(pollux_api::UserRole::Admin, "cancel a drain")?;
        }

        self.cluster.propose(Command::Cancel { op: operation.id }).await?;
        let state = self.cluster.applied();
        let operation = find_operation(&state, id)?;
        Ok(self.operation_view(&state, operation).await)
    }

    /// An operation with its current progress. The log has no progress, so the nodes that do the work are asked.
    pub(crate) async fn operation_view(&self, state: &Arc<ClusterState>, operation: &Operation) -> OperationView {
        let progress = match operation.kind {
            // A migration stays queued while the VM's volumes are copied to the target, so that copy is its progress.
            OperationKind::Migrate { .. } if operation.is_queued() => {
                self.volumes.mirroring_progress(state, operation.id).await
            }
            // The source still has the progress while the VM is arriving.
            OperationKind::Migrate { vm, from, .. } if operation.ended.is_none() => {
                self.peers.query(from, ask::VmStatus(vm)).await.unwrap_or_default().progress
            }
            OperationKind::Rebuild { volume, to, .. } if operation.ended.is_none() => {
                self.volumes.rebuild_progress(state, volume, to).await
            }
            OperationKind::Migrate { .. }
            | OperationKind::MigrateVolume { .. }
            | OperationKind::Drain { .. }
            | OperationKind::Rebuild { .. }
            | OperationKind::Balance => None,
        };
        let status = self.cluster.consensus.status();
        ApiViewBuilder { state, consensus: &status, health: None }.operation(operation, progress)
    }
}

/// The only visible operation whose ID begins with `id`.
fn find_operation<'a>(state: &'a ClusterState, id: &str) -> Result<&'a Operation, ApiError> {
    let mut found = state
        .operations
        .values()
        .filter(|operation| operation.id.to_string().starts_with(id) && visibility::operation(state, operation));
    match (found.next(), found.next()) {
        (Some(operation), None) => Ok(operation),
        (Some(_), Some(_)) => Err(ApiError::invalid(format!("several operations begin with {id}"))
            .hint("give more digits of the id; see `pollux op list`")),
        (None, _) => Err(ApiError::new(ErrorCode::OperationNotFound, format!("there is no operation {id}"))
            .hint("see `pollux op list` for the running and recent operations")),
    }
}
