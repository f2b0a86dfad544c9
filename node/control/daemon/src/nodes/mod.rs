//! Cluster membership, and what is known about each host.

mod administration;
pub(crate) mod bind_address;
pub(crate) mod ca_key_replication;
pub(crate) mod clock_skew;
pub(crate) mod cluster_shutdown;
pub(crate) mod dead_host_problems;
pub(crate) mod entry_drop;
mod flush_latency;
pub(crate) mod host_check;
pub(crate) mod host_info;
pub(crate) mod join_admission;
mod join_tokens;
pub(crate) mod links;
pub(crate) mod node_removal;
pub(crate) mod peer_check;
pub(crate) mod quorum_loss_recovery;
pub(crate) mod stopped_node;
pub(crate) mod uplink_monitor;
pub(crate) mod witness_disk_durability;
