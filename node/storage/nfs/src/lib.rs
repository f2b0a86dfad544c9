//! One replica on an NFS server: a raw file, and a metadata file beside it (ADR 0081).
//!
//! This is a small NFS 4.1 and 4.2 client, because fencing needs control of the client's identity. Each replica has an
//! identity of its own, which is the same on all hosts. When a new gateway presents it, the server sees a client that
//! has rebooted, and destroys the session of the former gateway (safety rule 39).
//!
//! ```text
//!   NfsReplica, the data ------.
//!   NfsControl, the sidecars --+-> open_file -> the replica's session -.
//!   NfsClient, one per pool ------> directory -> this host's session --+-> a few TCP connections
//! ```
//!
//! Nothing is cached, and nothing reconnects by itself. Whatever goes wrong, the remedy is [`NfsClient::open`], which
//! also fences this host's own earlier requests. Only the setup of a session has a time limit: while a server hangs, other
//! requests wait.
//!
//! It must never depend on the cluster's state: its caller decides who is the gateway.

mod client;
mod connection;
mod control;
mod directory;
mod error;
mod metadata;
mod open_file;
mod replica;
mod session;
mod takeover;
mod wire;

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

pub use client::{ForeignFile, NfsAccess, NfsClient, NfsSpace};
pub use control::NfsControl;
pub use error::NfsError;
pub use metadata::FileChange;
pub use replica::NfsReplica;
pub use takeover::NfsOpenRequest;
pub use wire::status::NfsStatus;
