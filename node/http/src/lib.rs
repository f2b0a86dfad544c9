//! The API on the wire: HTTP/JSON on the daemon's Unix socket, its server and its client.
//!
//! Any node answers. The daemon implements [`Backend`], which speaks in types of the API's own: the cluster's state can
//! change its shape without a user's script noticing. They are in [`pollux_api`], and `verbs.rs` has the table of what can be asked.
//!
//! ```text
//!   pollux vm list                                                            the daemon
//!   cli -> client::Client --- HTTP/1.1 over /run/pollux/api.sock --- server::serve -> Backend -> consensus, VM actors
//!      <- VmView | ApiError ---------- JSON, or {kind, message, todo} ----------- Result<_, ApiError>
//! ```
//!
//! Access to it is decided by the socket's mode and group. The same routes are served to users from afar on a [`port`], with the web page.
//!
//! **In:** requests of people and programs. **Out:** calls of a [`Backend`], and its answers as JSON; the OpenAPI document.
//!
//! It must never depend on the daemon, nor on the cluster's log and state: whoever links the client gets no more than HTTP.

mod answering;
mod attach;
mod backend;
pub mod caller;
pub mod client;
pub mod console;
mod listener;
mod openapi;
pub mod port;
pub mod remote;
mod routes;
pub mod server;
#[cfg(test)]
mod tests;
mod verbs;

pub use backend::{Backend, Changes, Chaos, Cluster, Figures, Hosts, Snapshots, Storage, Users, Verbs};
pub use routes::{described, rights, table};

/// Default path of the daemon's socket.
pub const DEFAULT_SOCKET: &str = "/run/pollux/api.sock";

/// Time after which a waiting request looks again even though nothing changed on this node, in milliseconds.
pub const REREAD_MS: u64 = 250;
/// The type of what Prometheus reads.
const METRICS_TYPE: &str = "text/plain; version=0.0.4";
