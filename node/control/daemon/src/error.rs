//! Errors that prevent the daemon from starting, or make it exit.

use std::path::PathBuf;

use pollux_link::{ClusterCaError, EndpointBindError, NodeIdentityError};
use pollux_raft::{ClusterBootstrapError, ConsensusStartError, PoisonFileError, entry_drop::EntryDropError};
use pollux_state_dir::dir::StateDirError;

use crate::metrics::MetricsError;

/// The daemon could not start, or could not continue.
#[derive(Debug, thiserror::Error)]
pub enum DaemonRunError {
    /// The directory belongs to no node.
    #[error("{0} is not the state directory of a node; run `pollux cluster init` or `pollux node join` first")]
    NoNode(PathBuf),
    /// A file in the directory cannot be used.
    #[error(transparent)]
    Dir(#[from] StateDirError),
    /// The node's identity cannot be read.
    #[error("the node's identity cannot be read: {0}")]
    Identity(#[from] NodeIdentityError),
    /// The CA's key cannot be read.
    #[error("the cluster's CA key cannot be read: {0}")]
    Authority(#[from] ClusterCaError),
    /// The node's address cannot be bound.
    #[error(transparent)]
    Bind(#[from] EndpointBindError),
    /// The consensus layer cannot start.
    #[error(transparent)]
    Consensus(#[from] ConsensusStartError),
    /// The record of poisonous log entries cannot be read.
    #[error(transparent)]
    PoisonFile(#[from] PoisonFileError),
    /// A poisonous log entry cannot be examined or dropped.
    #[error(transparent)]
    EntryDrop(#[from] EntryDropError),
    /// The id of the log's store in `node.json` is malformed.
    #[error("{0} has an unknown name for the node's log; the file was edited, or written by a newer version")]
    LogName(PathBuf),
    /// The first log entry could not be committed.
    #[error("the cluster could not be created: {0}")]
    Bootstrap(#[from] ClusterBootstrapError),
    /// The thread that starts QEMU cannot run.
    #[error("guests cannot be started here: {0}")]
    Host(String),
    /// The API cannot be served on its socket.
    #[error("the API cannot be served: {0}")]
    Api(String),
    /// Metrics cannot be served.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    /// The cluster refuses this node.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
    /// The node was removed from the cluster.
    #[error(
        "node {name} was removed from the cluster: {how}. Its identity cannot be used again: to use this host again, delete its \
         state directory and let it join as a new node, with a new token"
    )]
    Removed {
        /// The node's name.
        name: String,
        /// The source of this information.
        how: String,
    },
    /// The node's log lacks entries that the node had acknowledged.
    #[error(
        "node {name} has lost acknowledged entries of its log ({what}). Its disk has lost writes, or its state directory was \
         restored from an older copy. Its identity cannot be used again: on another node run `pollux node remove {name}` (with \
         --lost if it had VMs), delete this state directory, and let the host join as a new node"
    )]
    LogEntriesLost {
        /// The node's name.
        name: String,
        /// The extent of the loss.
        what: String,
    },
    /// The operating system refused something, such as a signal handler.
    #[error("{what}: {source}")]
    Io {
        /// The object or the action that failed.
        what: &'static str,
        source: std::io::Error,
    },
}
