//! Cluster membership, and what is known about each host.

pub(crate) mod address;
pub(crate) mod admission;
pub(crate) mod ca_key;
pub(crate) mod clock_skew;
pub(crate) mod dead_hosts;
pub(crate) mod host_check;
pub(crate) mod host_info;
pub(crate) mod node_removal;
pub(crate) mod recovery;
pub(crate) mod witness_check;
