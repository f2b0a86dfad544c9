//! The user for whom a task works. Whoever asks at the socket is none, and may do everything.

use std::{sync::Arc, time::Duration};

use pollux_api::{ApiError, ErrorCode, UserRole, UserView};

/// Interval at which the rights behind an open console are looked at.
const LOOK: Duration = Duration::from_millis(500);

tokio::task_local! {
    static CALLER: Option<UserView>;
}

/// The user of this task.
#[must_use]
pub fn current() -> Option<UserView> {
    CALLER.try_with(Clone::clone).ok().flatten()
}

/// Does work for a user.
pub fn work_for<F: Future>(user: Option<UserView>, work: F) -> impl Future<Output = F::Output> {
    CALLER.scope(user, work)
}

/// Work for the user of this task that another task is to do.
pub fn carry<F: Future>(work: F) -> impl Future<Output = F::Output> {
    work_for(current(), work)
}

/// Refuses a user with less than this role, who wants to do `what`.
///
/// # Errors
/// [`ErrorCode::PermissionDenied`].
pub fn needs(least: UserRole, what: &str) -> Result<(), ApiError> {
    current().map_or(Ok(()), |user| may(&user, least, what))
}

pub(crate) fn may(UserView { name, role, .. }: &UserView, least: UserRole, what: &str) -> Result<(), ApiError> {
    if *role >= least {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::PermissionDenied,
        format!("user {name} has the role {role}, and needs {least} to {what}"),
    )
    .todo(format!("an admin can change that: `pollux user set {name} --role {least}`")))
}

/// Tells whether the user of a connection that lasts has lost the right to it. By default that never happens.
#[derive(Clone, Default)]
pub(crate) struct Revoked(pub(crate) Option<Arc<dyn Fn() -> bool + Send + Sync>>);

impl Revoked {
    pub(crate) async fn wait(self) {
        let Some(is_revoked) = self.0 else { return std::future::pending().await };
        while !is_revoked() {
            tokio::time::sleep(LOOK).await;
        }
    }
}
