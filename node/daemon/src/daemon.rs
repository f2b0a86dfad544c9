//! The shared state of a running daemon. Its parts are made in `run`; everybody else finds them here.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, Weak},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use pollux_agent::{Minter, Vms, WallClock, platform::Platform};
use pollux_home::dir::Dir;
use pollux_image::Tool;
use pollux_link::{Authority, Endpoint, Identity, Role};
use pollux_pools::Volumes;
use pollux_raft::Consensus;
use pollux_state::{ClusterState, id::NodeId};
use pollux_wire::fault::RemoteError;
use tokio::sync::watch;

use super::{
    jobs::{Faults, Transfers, Uploads, Verifications},
    past::Past,
    question::Question,
};

/// A function that answers a question about the daemon's node.
pub(super) type Reply = for<'a> fn(&'a Daemon, Question) -> BoxFuture<'a, Result<Bytes, RemoteError>>;

/// The shared state of a running daemon.
pub(super) struct Daemon {
    /// For tasks that outlive the request that started them.
    pub(super) itself: Weak<Daemon>,
    pub(super) identity: Identity,
    /// Its state directory.
    pub(super) dir: Dir,
    pub(super) authority: Option<Authority>,
    pub(super) consensus: Consensus,
    pub(super) endpoint: Endpoint,
    pub(super) host: Arc<dyn Platform>,
    pub(super) changes: watch::Sender<u64>,
    pub(super) metrics: PrometheusHandle,
    pub(super) past: Mutex<Past>,
    pub(super) image_tool: Tool,
    pub(super) transfers: Transfers,
    pub(super) uploads: Uploads,
    /// The address of its port for users, or the reason why that is shut.
    pub(super) port: Mutex<Result<SocketAddr, RemoteError>>,
    pub(super) verifications: Verifications,
    /// Its fault on purpose, if it has one.
    pub(super) faults: Faults,
    /// The file by which the kernel resets this host. `None`: no fault on purpose can do so.
    pub(super) reset_by: Option<PathBuf>,
    /// Answers a question about this node.
    pub(super) reply: Reply,
    pub(super) minter: Minter,
    /// The time of day, for the log and for people.
    pub(super) wall: WallClock,
    pub(super) vms: OnceLock<Vms>,
    pub(super) volumes: OnceLock<Volumes>,
}

impl Daemon {
    /// The state that this node has applied.
    pub(super) fn applied(&self) -> Arc<ClusterState> {
        self.consensus.watch().borrow().state.clone()
    }

    pub(super) fn minter(&self) -> &Minter {
        &self.minter
    }

    /// The name of a node; its number, if it is not in the cluster any more.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        self.applied().node_name(node)
    }

    /// True if this node only votes.
    pub(super) fn is_witness(&self) -> bool {
        self.identity.role() == Role::Witness
    }

    /// The volumes of this node. `None`: the daemon does not manage them yet.
    pub(super) fn volumes(&self) -> Option<&Volumes> {
        self.volumes.get()
    }

    /// The VMs of this node. `None`: the daemon does not manage them yet.
    pub(super) fn vms(&self) -> Option<&Vms> {
        self.vms.get()
    }
}
