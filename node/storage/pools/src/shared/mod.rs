//! This host's part in the shared pools: it is the gateway of some replicas, and watches each pool.
//!
//! ```text
//!   applied log --> gateway, one task per replica --> OpenImage --> ReplicaRegistry --> the writer's session
//!               --> pool_probe, one per pool      --> reports of space and reachability
//!               --> image_sweep, one per pool     --> deletes the images of removed replicas
//! ```
//!
//! They reach Ceph and NFS through [`storage_client`].

mod ceph_client;
mod client_cache;
mod error;
mod fence_test;
mod gateway;
mod image_names;
mod image_sweep;
mod nfs_client;
mod open_image;
mod pool_probe;
mod storage_client;

pub use ceph_client::{PoolKeySource, RBD_WORKER_ARGUMENT};
pub(crate) use client_cache::ClientCache;
pub use error::SharedPoolError;
pub use fence_test::FenceTest;
pub(crate) use gateway::Gateways;
pub(crate) use pool_probe::PoolProbes;
pub use storage_client::ForeignImage;
