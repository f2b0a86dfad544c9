//! The user on whose behalf a task runs. Callers on the Unix socket have no user, and may do everything.

use std::{sync::Arc, time::Duration};

use pollux_api::{ApiError, ErrorCode, UserRole, UserView};

use crate::protection_override;

/// Interval at which the permissions of an open console are rechecked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

tokio::task_local! {
    static CALLER: Option<UserView>;
}

/// The user of this task.
#[must_use]
pub fn current() -> Option<UserView> {
    CALLER.try_with(|user| user.clone()).ok().flatten()
}

/// Runs `work` as `user`.
pub fn run_as<F: Future>(user: Option<UserView>, work: F) -> impl Future<Output = F::Output> {
    CALLER.scope(user, work)
}

/// Propagates this task's user, and their word on exposing VMs, to work that runs in another task.
pub fn inherit_caller<F: Future>(work: F) -> impl Future<Output = F::Output> {
    run_as(current(), protection_override::run_with(protection_override::allows_unprotected(), work))
}

/// Propagates this task's user to work that runs on another thread.
pub(crate) fn bind<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let user = current();
    move || CALLER.sync_scope(user, work)
}

/// True if this task's user may know of an object. `has_tag` tells which tags it has.
pub fn may_see(has_tag: impl Fn(&str) -> bool) -> bool {
    let covers = |user: &UserView| user.tags.is_empty() || user.tags.iter().any(|tag| has_tag(tag));
    CALLER.try_with(|user| user.as_ref().is_none_or(covers)).unwrap_or(true)
}

/// Requires at least this role, without limits, for `what`.
///
/// # Errors
/// [`ErrorCode::PermissionDenied`].
pub fn require_role(min_role: UserRole, what: &str) -> Result<(), ApiError> {
    let Some(user) = current() else { return Ok(()) };
    check_role(&user, min_role, what)?;
    check_unlimited(&user, what)
}

pub(crate) fn check_unlimited(user: &UserView, what: &str) -> Result<(), ApiError> {
    if !user.is_limited() {
        return Ok(());
    }
    let message = format!("user {} is limited to some VMs or networks, and cannot {what}", user.name);
    Err(ApiError::new(ErrorCode::PermissionDenied, message).hint("ask a user without limits"))
}

pub(crate) fn check_role(user: &UserView, min_role: UserRole, what: &str) -> Result<(), ApiError> {
    let UserView { name, role, .. } = user;
    if *role >= min_role {
        return Ok(());
    }
    let message = format!("user {name} has the role {role}, and needs {min_role} to {what}");
    Err(ApiError::new(ErrorCode::PermissionDenied, message)
        .hint(format!("an admin can change that: `pollux user set {name} --role {min_role}`")))
}

/// Checks whether the user of a long-lived connection has lost access. By default, never.
#[derive(Clone, Default)]
pub(crate) struct UserRevocationCheck {
    is_revoked: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl UserRevocationCheck {
    pub(crate) fn new(is_revoked: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_revoked: Some(Arc::new(is_revoked)) }
    }

    /// Returns once the user has lost access.
    pub(crate) async fn wait(self) {
        let Some(is_revoked) = self.is_revoked else { return std::future::pending().await };
        while !is_revoked() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}
