//! The ways in which an attempt at a task ends without a result.

use pollux_api::ApiError;
use tokio_util::sync::CancellationToken;

use crate::job_boundary::contain_job;

#[derive(Debug)]
pub(super) enum TaskError {
    /// Another attempt may succeed, such as after the VM's migration.
    Interrupted(String),
    Failed(ApiError),
}

impl From<ApiError> for TaskError {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

/// Runs `work` unless the task is cancelled first. A panic gets the same cleanup as a cancellation, and fails the task.
pub(super) async fn unless_cancelled<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T, TaskError>>,
) -> Result<T, TaskError> {
    let result = cancel.run_until_cancelled(contain_job(work)).await;
    result.unwrap_or_else(|| Err(TaskError::Interrupted("it is no longer for this host".into())))
}
