//! This host's part in the shared pools: it is the gateway of some replicas, and watches each pool.
//!
//! ```text
//!   applied log --> gateway, one task per replica --> OpenImage --> ReplicaRegistry --> the writer's session
//!               --> pool_probe, one per pool      --> reports of space and reachability
//!               --> image_sweep, one per pool     --> deletes the images of removed replicas
//! ```

mod ceph_client;
mod fence_test;
mod gateway;
mod image_sweep;
mod open_image;
mod pool_probe;

pub(crate) use ceph_client::CephClient;
pub use ceph_client::{PoolKeySource, RBD_WORKER_ARGUMENT, SharedPoolError};
pub use fence_test::FenceTest;
pub(crate) use gateway::Gateways;
pub(crate) use pool_probe::PoolProbes;
