//! This host's client for one pool: its connections, and the requests that concern no open replica.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{sync::Mutex, time::timeout};

use crate::{
    connection::Connection,
    directory::Directory,
    error::NfsError,
    session::Session,
    wire::{operation::Deny, reply::Attributes, rpc::Credentials},
};

/// The connections that the replicas share. One for each replica would exhaust the reserved ports.
const REPLICA_CONNECTIONS: usize = 4;
/// The longest wait for a session. The server may be finishing the writes of a former gateway.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
const DATA_EXTENSION: &str = ".raw";
const METADATA_EXTENSION: &str = ".meta";
/// The bytes of a foreign file by which its format can be told.
const FIRST_BYTES: u64 = 4096;

/// Everything that is needed to reach a pool's directory.
#[derive(Debug, Clone)]
pub struct NfsAccess {
    /// All hosts must use the same address: some servers keep the clients of each address apart.
    pub server: SocketAddr,
    /// From the server's NFS 4 root.
    pub path: String,
    pub uid: u32,
    pub gid: u32,
    /// The name of this host's own client, which no other may have.
    pub host_name: String,
    /// The name of an empty file that tells the pool's directory from an empty mount point.
    pub marker: String,
    /// A negative control, which only tests set: a replica's client has another name on each host.
    pub is_unfenced: bool,
}

/// The space of the pool's file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NfsSpace {
    /// That of all its users.
    pub used: u64,
    /// As far as this user may take it.
    pub free: u64,
}

/// A file of another program, which no NFS 4 client had open a moment ago.
#[derive(Debug, Clone)]
pub struct ForeignFile {
    /// In bytes.
    pub size: u64,
    pub first_bytes: Vec<u8>,
}

/// The client. It connects when it is used.
#[derive(Debug)]
pub struct NfsClient {
    pub(crate) access: NfsAccess,
    /// In this host's session, which has a connection of its own, so that no guest's writes delay a probe.
    directory: Mutex<Option<Directory>>,
    connections: [Mutex<Option<Arc<Connection>>>; REPLICA_CONNECTIONS],
    next_connection: AtomicUsize,
}

pub(crate) fn data_file(replica: &str) -> String {
    format!("{replica}{DATA_EXTENSION}")
}

pub(crate) fn metadata_file(replica: &str) -> String {
    format!("{replica}{METADATA_EXTENSION}")
}

impl NfsClient {
    /// A client that has no connection yet.
    #[must_use]
    pub fn new(access: NfsAccess) -> Self {
        Self { access, directory: Mutex::default(), connections: Default::default(), next_connection: 0.into() }
    }

    /// Waits for a response of the server, and returns the pool's space. `None`: the server does not report it.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn probe(&self) -> Result<Option<NfsSpace>, NfsError> {
        let directory = self.directory().await?;
        // The directory may have been replaced, and has to be looked up again.
        let attributes = directory.file_system().await.inspect_err(|_| directory.session.lost.cancel())?;
        let Attributes { space_available: Some(free), space_free, space_total: Some(total), .. } = attributes else {
            return Ok(None);
        };
        Ok(Some(NfsSpace { used: total.saturating_sub(space_free.unwrap_or(free)), free }))
    }

    /// The name that the server gives itself. Hosts that get different ones cannot fence each other.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn server_owner(&self) -> Result<String, NfsError> {
        Ok(self.directory().await?.session.server_owner.clone())
    }

    /// Checks that the directory has the pool's marker, and that this user may write to it.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn check_directory(&self) -> Result<(), NfsError> {
        let directory = self.directory().await?;
        let (has_marker, is_writable) = tokio::join!(directory.has(&self.access.marker), directory.is_writable());
        if has_marker != Ok(true) {
            // Another directory may have its path by now, and has to be looked up.
            directory.session.lost.cancel();
            return has_marker.and_then(|_| Err(NfsError::NoMarker(self.access.marker.clone())));
        }
        if is_writable? { Ok(()) } else { Err(NfsError::ReadOnly) }
    }

    /// True while the server opens a file only for a client that had it open before a restart.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn is_in_grace_period(&self) -> Result<bool, NfsError> {
        // NFS has no query for it.
        match self.directory().await?.open(&self.access.marker, false, Deny::Nothing).await {
            Ok(marker) => marker.close().await.map(|()| false),
            Err(NfsError::GracePeriod) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Makes the directory that of this pool.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn create_marker(&self) -> Result<(), NfsError> {
        self.directory().await?.open(&self.access.marker, true, Deny::Nothing).await?.close().await
    }

    /// Removes the marker, if it exists.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn remove_marker(&self) -> Result<(), NfsError> {
        self.directory().await?.remove(&self.access.marker).await
    }

    /// The replicas whose names begin with `prefix`, and of which any file exists.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn list(&self, prefix: &str) -> Result<Vec<String>, NfsError> {
        let files = self.directory().await?.list(prefix).await?;
        let replicas = files.iter().filter_map(|file| {
            file.strip_suffix(DATA_EXTENSION).or_else(|| file.strip_suffix(METADATA_EXTENSION)).map(str::to_owned)
        });
        Ok(replicas.collect::<BTreeSet<String>>().into_iter().collect())
    }

    /// Deletes the files of a replica, if they exist. That needs no free space.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn delete(&self, replica: &str) -> Result<(), NfsError> {
        // The replica's own client closes the files of a gateway that has died.
        let directory = self.directory().await?.in_session(self.replica_session(replica).await?);
        directory.session.finish_reclaiming().await?;
        directory.remove(&data_file(replica)).await?;
        // Last: without it, a former gateway could open the data.
        directory.remove(&metadata_file(replica)).await?;
        directory.session.destroy().await
    }

    /// Checks that this user may write to a file below the pool's directory and move it there, and that no NFS 4 client has it open.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn inspect(&self, path: &str) -> Result<ForeignFile, NfsError> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        let pool = self.directory().await?;
        let directory = pool.descend(parent).await?;
        if directory.file_system().await?.file_system != pool.file_system().await?.file_system {
            return Err(NfsError::OtherFileSystem(parent.to_owned()));
        }
        if !directory.is_writable().await? {
            return Err(NfsError::Forbidden(format!("move {name} out of its directory")));
        }
        let file = directory.open(name, false, Deny::Everything).await?;
        let size = file.size_and_id().await.map(|(size, _)| size);
        let first_bytes = file.read(0, FIRST_BYTES).await;
        file.close().await?;
        Ok(ForeignFile { size: size?, first_bytes: first_bytes?.concat() })
    }

    /// Makes a file below the pool's directory the data of a replica, unless that has data already.
    ///
    /// # Errors
    /// See [`NfsError`].
    pub async fn adopt(&self, path: &str, replica: &str) -> Result<(), NfsError> {
        let directory = self.directory().await?;
        if directory.has(&data_file(replica)).await? {
            return Ok(());
        }
        self.inspect(path).await?;
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        directory.move_here(&directory.descend(parent).await?, name, &data_file(replica)).await
    }

    /// The pool's directory, in this host's session.
    pub(crate) async fn directory(&self) -> Result<Directory, NfsError> {
        let mut known = self.directory.lock().await;
        if let Some(directory) = known.take().filter(|directory| !directory.session.lost.is_cancelled()) {
            return Ok(known.insert(directory).clone());
        }
        let connection = self.connect().await?;
        let finding = async {
            let session = Session::create(connection, &self.access.host_name).await?;
            session.finish_reclaiming().await?;
            Directory::find(Arc::new(session), &self.access.path).await
        };
        // All others wait for this, and the next attempt has a new connection.
        let found = timeout(SETUP_TIMEOUT, finding).await.map_err(|_| NfsError::NoSession)??;
        Ok(known.insert(found).clone())
    }

    /// A new session of a replica's client, which ends all earlier ones.
    pub(crate) async fn replica_session(&self, replica: &str) -> Result<Session, NfsError> {
        let connection = self.shared_connection().await?;
        let owner = if self.access.is_unfenced { &format!("{replica} on {}", self.access.host_name) } else { replica };
        timeout(SETUP_TIMEOUT, Session::create(connection, owner)).await.map_err(|_| NfsError::NoSession)?
    }

    async fn shared_connection(&self) -> Result<Arc<Connection>, NfsError> {
        let index = self.next_connection.fetch_add(1, Ordering::Relaxed) % REPLICA_CONNECTIONS;
        let mut known = self.connections[index].lock().await;
        let connection = match known.take().filter(|connection| !connection.lost.is_cancelled()) {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        Ok(Arc::clone(known.insert(connection)))
    }

    async fn connect(&self) -> Result<Arc<Connection>, NfsError> {
        let credentials = Credentials { uid: self.access.uid, gid: self.access.gid };
        Ok(Arc::new(Connection::open(self.access.server, credentials).await?))
    }
}
