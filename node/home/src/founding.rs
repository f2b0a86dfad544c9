//! Creation of a node's state directory, by founding a cluster or by joining one.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pollux_link::{
    Authority, AuthorityError, Fingerprint, Identity, IdentityError, JoinError, NodeKey, Role, Token, TokenError,
};
use pollux_state::{
    Command, Proposal,
    id::{ClusterId, NodeId, OpId},
};
use serde::Serialize;

use crate::dir::{self, Dir, DirError, NodeFile};

/// The number of the node that founds a cluster.
const FIRST_NODE: NodeId = NodeId(1);
/// Time limit for joining, in milliseconds.
const JOIN_MS_MAX: u64 = 20_000;

/// A cluster that was founded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct InitReport {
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

/// No cluster was founded.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The directory belongs to a node already.
    #[error("{0} already belongs to a node; choose another directory, or delete it if that node no longer exists")]
    Used(PathBuf),
    /// Other nodes cannot reach the address.
    #[error("other nodes cannot reach {0}: give this host's own address and a port, such as 10.0.0.1:7700")]
    Listen(SocketAddr),
    /// The directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The CA cannot be created or stored.
    #[error("cannot create the cluster's CA: {0}")]
    Authority(#[from] AuthorityError),
    /// The first node's identity cannot be stored.
    #[error("cannot store the node's identity: {0}")]
    Identity(#[from] IdentityError),
}

/// Founds a cluster with this node as its first: creates the cluster's CA and the node's identity. The daemon does the
/// rest at its first start. `node.json` is written last, so that an incomplete directory never passes for a complete
/// one.
///
/// # Errors
/// [`InitError`]; the directory can be used again.
pub fn init(path: &Path, name: &str, listen: SocketAddr) -> Result<InitReport, InitError> {
    let dir = Dir::open(path);
    if dir.is_used() {
        return Err(InitError::Used(path.to_owned()));
    }
    if listen.ip().is_unspecified() || listen.port() == 0 {
        return Err(InitError::Listen(listen));
    }
    let dir = Dir::make(path)?;
    dir.clear_unfinished_founding()?;
    let cluster = ClusterId(rand::random());
    let authority = Authority::create(cluster)?;
    let identity = authority.identity(FIRST_NODE, name, Role::Member)?;
    authority.save(&dir.authority())?;
    identity.save(&dir.identity())?;
    let key = key_hash(identity.public_key());
    let command = Command::Found { cluster, name: name.to_owned(), address: listen, key };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let at = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let founding = Proposal { user: None, id: OpId(rand::random()), by: FIRST_NODE, at, command };
    dir::write_json(&dir.founding(), &founding)?;
    dir::write_json(&dir.node_file(), &NodeFile::new(listen))?;
    Ok(InitReport {
        cluster: cluster.to_string(),
        node: name.to_owned(),
        listen,
        ca: authority.fingerprint().to_string(),
        dir: path.to_owned(),
    })
}

/// A node that joined a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct JoinReport {
    /// The cluster's identity.
    pub cluster: String,
    /// This node's name.
    pub node: String,
    /// Its number.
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
pub enum JoinRefused {
    /// The directory belongs to a node already.
    #[error("{0} already belongs to a node; choose another directory, or delete it if that node no longer exists")]
    Used(PathBuf),
    /// Other nodes cannot reach the address.
    #[error("other nodes cannot reach {0}: give this host's own address and a port, such as 10.0.0.2:7700")]
    Listen(SocketAddr),
    /// The token is malformed.
    #[error("{0}")]
    Token(#[from] TokenError),
    /// The directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The cluster refused, or did not answer.
    #[error("{0}")]
    Join(#[from] JoinError),
    /// The node's key, or the identity that it received, cannot be stored.
    #[error("cannot store the node's key and identity: {0}")]
    Identity(#[from] IdentityError),
}

/// Joins the cluster that made `token`.
///
/// # Errors
/// [`JoinRefused`]; the directory can be used again. So can the token, unless the error says otherwise.
pub async fn join(path: &Path, token: &str, listen: SocketAddr) -> Result<JoinReport, JoinRefused> {
    let dir = Dir::open(path);
    if dir.is_used() {
        return Err(JoinRefused::Used(path.to_owned()));
    }
    if listen.ip().is_unspecified() || listen.port() == 0 {
        return Err(JoinRefused::Listen(listen));
    }
    let token: Token = token.trim().parse()?;
    let dir = Dir::make(path)?;
    let identity = match Identity::load(&dir.identity()) {
        // An earlier attempt was admitted, but could not write `node.json`.
        Ok(known) if known.cluster() == token.cluster && known.name() == token.node_name => known,
        Ok(_) | Err(_) => ask_to_join(&dir, &token, listen).await?,
    };
    dir::write_json(&dir.node_file(), &NodeFile::new(listen))?;
    dir.forget_joining()?;
    Ok(JoinReport {
        cluster: identity.cluster().to_string(),
        node: identity.name().to_owned(),
        id: identity.node().0,
        listen,
        dir: path.to_owned(),
        witness: identity.role() == Role::Witness,
    })
}

async fn ask_to_join(dir: &Dir, token: &Token, listen: SocketAddr) -> Result<Identity, JoinRefused> {
    let key = NodeKey::kept(&dir.joining_key(token))?;
    let deadline = Duration::from_millis(JOIN_MS_MAX);
    let joined = pollux_link::join(token, &token.node_name, listen, &key, deadline).await?;
    joined.identity.save(&dir.identity())?;
    Ok(joined.identity)
}

/// The hash of a node's key, as the cluster's state holds it.
#[must_use]
pub fn key_hash(public: &[u8]) -> [u8; 32] {
    Fingerprint::of(public).0
}
