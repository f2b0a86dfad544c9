//! The audit log of remote requests. The cluster keeps only recent events, and no rejected requests.

use std::net::IpAddr;

use axum::{extract::Request, http::StatusCode};

/// Maximum logged length of a path.
const PATH_MAX: usize = 200;

/// One request. It is logged on drop, even if the client has disconnected.
#[derive(Debug)]
pub(super) struct AuditRecord {
    /// Empty if unauthenticated.
    user: String,
    from: IpAddr,
    request: String,
    pub(super) status: Option<StatusCode>,
}

impl AuditRecord {
    pub(super) fn new(user: &str, from: IpAddr, request: &Request) -> Self {
        // Omits the query and headers, which may accidentally contain a secret.
        let request = format!("{} {}", request.method(), request.uri().path()).chars().take(PATH_MAX).collect();
        Self { user: user.to_owned(), from, request, status: None }
    }

    /// Logs the result of a sign-in at the OpenID provider.
    pub(super) fn sign_in(from: IpAddr, user: Result<&str, &pollux_api::ApiError>) {
        let failure = user.err().map(|error| error.message.as_str());
        let user = user.unwrap_or_default();
        tracing::info!(target: "pollux::audit", user, %from, failure, "single sign-on");
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        let Self { user, from, request, status } = &*self;
        let status = status.as_ref().map_or("unknown", StatusCode::as_str);
        tracing::info!(target: "pollux::audit", user, %from, request, status, "remote request");
    }
}
