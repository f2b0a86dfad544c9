//! The lines of a node's log about users: the cluster remembers only its last events, and nothing that it refused.

use std::net::IpAddr;

use axum::{extract::Request, http::StatusCode};

/// Most letters of a path that are logged.
const PATH_MAX: usize = 200;

/// One request, which is logged when this is dropped: also if its client has gone meanwhile.
#[derive(Debug)]
pub(super) struct Line {
    /// Empty: nobody whom the cluster knows.
    user: String,
    from: IpAddr,
    request: String,
    pub(super) status: Option<StatusCode>,
}

impl Line {
    pub(super) fn of(user: &str, from: IpAddr, request: &Request) -> Self {
        // Without the query and the headers, in which a secret may stand by mistake.
        let request = format!("{} {}", request.method(), request.uri().path()).chars().take(PATH_MAX).collect();
        Self { user: user.to_owned(), from, request, status: None }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let Self { user, from, request, status } = &*self;
        let status = status.as_ref().map_or("unknown", StatusCode::as_str);
        tracing::info!(target: "pollux::audit", user, %from, request, status, "a request from afar");
    }
}
