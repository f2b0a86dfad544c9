//! One replica on Ceph: an RBD image, and a few RADOS objects beside it (ADR 0080).
//!
//! Each open replica has a worker process, which loads librbd. So a host without Ceph's libraries runs as before, a
//! crash in them ends no guest, a hung Ceph blocks no thread of the daemon, and the blocklist hits a single replica.
//!
//! ```text
//!   RbdReplica ---- reads and writes ----> worker::image_io ---> librbd ----> the image
//!   RbdControl ---- everything else -----> worker::session ----> librados --> the gateway record, sidecars
//! ```
//!
//! [`RbdWorker::open`] fences the previous gateway (safety rule 39). A worker opens one image, once. Whatever goes
//! wrong afterwards, the remedy is another worker, which fences this one.
//!
//! It must never depend on the cluster's state: its caller decides who is the gateway.

mod access;
mod client;
mod control_protocol;
mod error;
mod io_protocol;
mod replica;
mod sys;
mod worker;

pub use access::{CephAccess, CephKey};
pub use client::{RbdControl, RbdWorker};
pub use control_protocol::CephPoolSpace;
pub use error::RbdError;
pub use replica::RbdReplica;
pub use worker::run_worker;
