//! Creates a node's state directory, by bootstrapping a cluster or joining one.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pollux_link::{
    CertificateFingerprint, ClusterCa, ClusterCaError, ClusterJoinError, JoinToken, JoinTokenParseError,
    NodeIdentityError, NodeKeyPair, NodeTlsIdentity, PeerMembershipRole,
};
use pollux_state::{
    Command, Proposal,
    id::{ClusterId, NodeId, OpId},
    whole_ms,
};
use serde::Serialize;

use crate::dir::{self, NodeConfigFile, StateDir, StateDirError};

/// The ID of the node that bootstraps a cluster.
const FIRST_NODE: NodeId = NodeId(1);
/// Time limit for joining, in milliseconds.
const JOIN_MS_MAX: u64 = 20_000;

/// A newly bootstrapped cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterInitReport {
    /// The cluster's identity.
    pub cluster: String,
    /// The first node's name.
    pub node: String,
    /// The address at which the node will listen.
    pub listen: SocketAddr,
    /// SHA-256 of the CA's certificate.
    pub ca: String,
    /// The node's state directory.
    pub dir: PathBuf,
}

/// Bootstrapping failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterInitError {
    /// The directory belongs to a node already.
    #[error("{0} already belongs to a node; choose another directory, or delete it if that node no longer exists")]
    AlreadyInitialized(PathBuf),
    /// Other nodes cannot reach the address.
    #[error("other nodes cannot reach {0}: give this host's own address and a port, such as 10.0.0.1:7700")]
    Listen(SocketAddr),
    /// The directory cannot be used.
    #[error(transparent)]
    Dir(#[from] StateDirError),
    /// The CA cannot be created or stored.
    #[error("cannot create the cluster's CA: {0}")]
    Authority(#[from] ClusterCaError),
    /// The first node's identity cannot be stored.
    #[error("cannot store the node's identity: {0}")]
    Identity(#[from] NodeIdentityError),
}

/// Bootstraps a cluster with this node as its first: creates the CA and the node's identity. The daemon does the rest
/// at its first start. `node.json` is written last, so that an incomplete directory is never taken for a complete one.
///
/// # Errors
/// [`ClusterInitError`]; the directory can be used again.
pub fn init(path: &Path, name: &str, listen: SocketAddr) -> Result<ClusterInitReport, ClusterInitError> {
    let dir = StateDir::open(path);
    if dir.is_initialized() {
        return Err(ClusterInitError::AlreadyInitialized(path.to_owned()));
    }
    if listen.ip().is_unspecified() || listen.port() == 0 {
        return Err(ClusterInitError::Listen(listen));
    }

    let dir = StateDir::create(path)?;
    dir.clear_unfinished_bootstrap()?;
    let cluster = ClusterId(rand::random());
    let authority = ClusterCa::create(cluster)?;
    let identity = authority.identity(FIRST_NODE, name, PeerMembershipRole::Member)?;
    authority.save(&dir.authority())?;
    identity.save(&dir.identity())?;

    let key = key_hash(identity.public_key());
    let command = Command::Bootstrap { cluster, name: name.to_owned(), address: listen, key };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let at = whole_ms(now);
    let proposal = Proposal {
        user: None,
        scope: None,
        automatic_reason: None,
        id: OpId(rand::random()),
        proposer: FIRST_NODE,
        at,
        command,
    };
    dir::write_json(&dir.bootstrap_file(), &proposal)?;
    dir::write_json(&dir.node_file(), &NodeConfigFile::new(listen))?;

    Ok(ClusterInitReport {
        cluster: cluster.to_string(),
        node: name.to_owned(),
        listen,
        ca: authority.fingerprint().to_string(),
        dir: path.to_owned(),
    })
}

/// A node that joined a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeJoinReport {
    /// The cluster's identity.
    pub cluster: String,
    /// This node's name.
    pub node: String,
    pub id: u64,
    /// The address at which the node will listen.
    pub listen: SocketAddr,
    /// The node's state directory.
    pub dir: PathBuf,
    /// True if the node is a witness: it votes, and runs no VMs.
    pub witness: bool,
}

/// The node did not join.
#[derive(Debug, thiserror::Error)]
pub enum NodeJoinError {
    /// The directory belongs to a node already.
    #[error("{0} already belongs to a node; choose another directory, or delete it if that node no longer exists")]
    AlreadyInitialized(PathBuf),
    /// Other nodes cannot reach the address.
    #[error("other nodes cannot reach {0}: give this host's own address and a port, such as 10.0.0.2:7700")]
    Listen(SocketAddr),
    /// The token is malformed.
    #[error("{0}")]
    Token(#[from] JoinTokenParseError),
    /// The directory cannot be used.
    #[error(transparent)]
    Dir(#[from] StateDirError),
    /// The cluster refused, or did not answer.
    #[error("{0}")]
    Join(#[from] ClusterJoinError),
    /// The node's key, or the identity that it received, cannot be stored.
    #[error("cannot store the node's key and identity: {0}")]
    Identity(#[from] NodeIdentityError),
}

/// Joins the cluster that made `token`.
///
/// # Errors
/// [`NodeJoinError`]; the directory can be used again. So can the token, unless the error says otherwise.
pub async fn join(path: &Path, token: &str, listen: SocketAddr) -> Result<NodeJoinReport, NodeJoinError> {
    let dir = StateDir::open(path);
    if dir.is_initialized() {
        return Err(NodeJoinError::AlreadyInitialized(path.to_owned()));
    }
    if listen.ip().is_unspecified() || listen.port() == 0 {
        return Err(NodeJoinError::Listen(listen));
    }
    let token: JoinToken = token.trim().parse()?;

    let dir = StateDir::create(path)?;
    let identity = match NodeTlsIdentity::load(&dir.identity()) {
        // An earlier attempt was admitted, but could not write `node.json`.
        Ok(known) if known.cluster() == token.cluster && known.name() == token.node_name => known,
        Ok(_) | Err(_) => request_join(&dir, &token, listen).await?,
    };
    dir::write_json(&dir.node_file(), &NodeConfigFile::new(listen))?;
    dir.remove_join_keys()?;

    Ok(NodeJoinReport {
        cluster: identity.cluster().to_string(),
        node: identity.name().to_owned(),
        id: identity.node().0,
        listen,
        dir: path.to_owned(),
        witness: identity.role() == PeerMembershipRole::Witness,
    })
}

async fn request_join(dir: &StateDir, token: &JoinToken, listen: SocketAddr) -> Result<NodeTlsIdentity, NodeJoinError> {
    let key = NodeKeyPair::load_or_generate(&dir.joining_key(token))?;
    let deadline = Duration::from_millis(JOIN_MS_MAX);
    let joined = pollux_link::join(token, &token.node_name, listen, &key, deadline).await?;
    joined.identity.save(&dir.identity())?;
    Ok(joined.identity)
}

/// The hash of a node's key, as the cluster's state holds it.
#[must_use]
pub fn key_hash(public: &[u8]) -> [u8; 32] {
    CertificateFingerprint::compute(public).0
}
