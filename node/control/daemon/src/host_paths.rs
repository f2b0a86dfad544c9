//! Keeps remote users away from the files of a host.

use pollux_api::{ApiError, UserRole};
use pollux_http::caller;

/// Requires remote users to be admins if any of these paths is set, since the daemon can read any file.
pub(crate) fn check_host_paths<'a>(paths: impl IntoIterator<Item = &'a String>) -> Result<(), ApiError> {
    if paths.into_iter().all(String::is_empty) {
        return Ok(());
    }
    caller::require_role(UserRole::Admin, "use a path on a host")
}
