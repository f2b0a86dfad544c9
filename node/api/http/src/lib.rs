//! The API's transport: HTTP/JSON server and client for the daemon's Unix socket.
//!
//! Any node serves requests. The daemon implements [`ApiBackend`] with the types of [`pollux_api`], so that the cluster
//! state can change shape without breaking scripts. `endpoint_table.rs` lists the endpoints.
//!
//! ```text
//!   pollux vm list                                                            the daemon
//!   cli -> client::Client --- HTTP/1.1 over /run/pollux/api.sock --- server::serve -> Backend -> consensus, VM actors
//!      <- VmView | ApiError ---------- JSON, or {kind, message, todo} ----------- Result<_, ApiError>
//! ```
//!
//! The socket's mode and group control access. Remote users get the same routes, and the web UI, over HTTPS.
//!
//! **In:** requests. **Out:** calls of a [`ApiBackend`], its responses as JSON, and the OpenAPI document.
//!
//! It must never depend on the daemon, the Raft log or the cluster state: linking the client pulls in only HTTP.

mod backend;
pub mod caller;
pub mod client;
#[cfg(test)]
mod client_tests;
mod connection_upgrade;
pub mod console;
mod dispatch;
mod endpoint_table;
pub mod https;
mod limited_users;
mod openapi;
pub mod protection_override;
pub mod remote_cluster;
mod request_threads;
mod routes;
pub mod server;
pub mod shared_limit;
mod unix_socket_listener;

pub use backend::{
    ApiBackend, BackupJobs, Backups, Changes, Chaos, Cluster, Hosts, Images, Notifications, Quotas, RecycleBin,
    Repositories, ResourceUsage, SignIn, SingleSignOn, Snapshots, Storage, Users, VerbSections, Verbs,
};
pub use dispatch::{ErrorResponse, HandlerResult, blocking, read};
pub use limited_users::is_open_to_limited_users;
pub use routes::{documented_routes, openapi_document, required_roles, table};

/// Default path of the daemon's socket.
pub const DEFAULT_SOCKET: &str = "/run/pollux/api.sock";

/// Interval at which a long poll rereads even without a local change, in milliseconds.
pub const REREAD_MS: u64 = 250;
/// Content type of the Prometheus text format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4";
