//! Adds and changes shared pools, and collects the hosts' reports about them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::join_all;
use pollux_api::{AddPool, ApiError, CephLogin, ErrorCode, PoolView};
use pollux_failpoints::safeguard_switches::{DisableableSafeguard, is_off};
use pollux_pools::{NfsError, NodeStorage, PoolKeySource, PoolUsage, SharedPoolError};
use pollux_state::{
    ApplyOutcome, ClusterState, Command,
    backup::SecretsId,
    id::{NodeId, PoolId},
    notifications::Secret,
    shared_pool::{CephPool, NfsPool, SharedStorage},
};
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::time::{Instant, sleep, timeout};

use super::{
    shared_pool_urls::{CephUrl, NfsUrl},
    views,
};
use crate::{
    cluster_handle::DownNodes,
    host_secrets,
    peers::{rpc::ask, rpc_client::PeerClient},
    services::{HostSecretService, VolumeService},
};

/// The time for each step of the fence test. It exceeds that for connecting to Ceph.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest wait for the hosts' first reports about a new pool.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_REPORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The shared pools as each host that responds sees them.
#[derive(Debug, Default)]
pub(crate) struct SharedPoolReports(BTreeMap<NodeId, Vec<PoolUsage>>);

/// The keys of the shared pools, for this node's storage.
pub(crate) struct HostPoolKeys(pub(crate) Weak<HostSecretService>);

#[async_trait]
impl PoolKeySource for HostPoolKeys {
    async fn key(&self, id: SecretsId) -> Option<Secret> {
        host_secrets::fetch(&*self.0.upgrade()?, id).await.ok()
    }
}

impl SharedPoolReports {
    /// Asks all hosts that are not `down`, unless there is no shared pool.
    pub(crate) async fn collect(peers: &PeerClient, state: &ClusterState, down: &DownNodes) -> Self {
        if state.shared_pools().next().is_none() {
            return Self::default();
        }
        let ask_host = async |node| Some((node, peers.query_unless_down(node, down, ask::SharedPools).await?));
        let replies = join_all(state.hosts().map(|host| ask_host(host.id))).await;
        Self(replies.into_iter().flatten().collect())
    }

    /// Each host's report about a pool.
    pub(crate) fn of(&self, pool: PoolId) -> impl Iterator<Item = (NodeId, &PoolUsage)> {
        self.0.iter().filter_map(move |(node, all)| Some((*node, all.iter().find(|usage| usage.pool == pool)?)))
    }

    /// The report that stands for the pool: it works if any host can use it.
    pub(crate) fn best(&self, pool: PoolId) -> Option<&PoolUsage> {
        self.of(pool).map(|(_, usage)| usage).min_by_key(|usage| usage.space.is_err())
    }
}

impl VolumeService {
    /// Adds a pool on Ceph or NFS, once its fence has held.
    pub(crate) async fn add_shared_pool(self: &Arc<Self>, request: AddPool) -> Result<PoolView, ApiError> {
        self.cluster.reject_on_witness("add a shared pool")?;
        if let Some(node) = &request.node {
            let hint = format!("name it {}, without {node}", request.name);
            return Err(ApiError::invalid("a shared pool belongs to no node").hint(hint));
        }

        let mut storage = self.new_storage(&request).await?;
        let add = |storage: &SharedStorage| Command::AddSharedPool {
            name: request.name.clone(),
            storage: Box::new(storage.clone()),
        };
        // Nothing is stored or tested for a pool that would be refused.
        self.cluster.dry_run(&*self.cluster.current_state().await, [&add(&storage)])?;
        if let (SharedStorage::Ceph(ceph), Some(login)) = (&mut storage, &request.ceph) {
            ceph.key = self.store_key(login).await?;
        }
        let local = self.local.require_volumes()?;
        let marked = step(local.set_pool_marked(&storage, true)).await;
        marked.map_err(|error| test_error(&storage, self.cluster.identity.name(), &error))?;
        if let Err(error) = self.run_fence_test(&storage).await {
            // At worst an empty file stays.
            let _ = step(local.set_pool_marked(&storage, false)).await;
            return Err(error);
        }

        let (_, ApplyOutcome::PoolAdded(id)) = self.cluster.propose(add(&storage)).await? else {
            return Err(ApiError::internal("unexpected outcome of adding a pool"));
        };
        self.first_view(id).await
    }

    /// The storage that a request names. That of Ceph has no key yet.
    async fn new_storage(&self, request: &AddPool) -> Result<SharedStorage, ApiError> {
        let mut image_tag = [0; 4];
        self.cluster.ids.fill(&mut image_tag);
        let image_tag = u32::from_le_bytes(image_tag);

        if request.path.starts_with("nfs://") && request.ceph.is_none() {
            return Ok(SharedStorage::Nfs(nfs_pool(&request.path, image_tag).await?));
        }
        let CephUrl { pool, namespace } = CephUrl::parse(&request.path)?;
        let Some(login) = &request.ceph else {
            let hint = "give `ceph`, or run `pollux pool add` with --conf and --keyring";
            return Err(ApiError::invalid("a pool on Ceph needs the monitors, a user and its key").hint(hint));
        };
        let monitors = login.monitors.trim().to_owned();
        Ok(SharedStorage::Ceph(CephPool {
            monitors,
            pool,
            namespace,
            user: bare_user(login),
            key: SecretsId(0),
            image_tag,
        }))
    }

    /// Gives a pool on Ceph other monitors, or another user or key, after the same test as for a new one.
    pub(crate) async fn set_pool_login(self: &Arc<Self>, place: &str, login: CephLogin) -> Result<PoolView, ApiError> {
        self.cluster.reject_on_witness("change a shared pool")?;
        let state = self.cluster.current_state().await;
        let pool = super::find_pool(&state, place)?;
        let monitors = login.monitors.trim().to_owned();
        let user = bare_user(&login);
        let set = |key| Command::SetCephLogin { pool: pool.id, monitors: monitors.clone(), user: user.clone(), key };
        // This also refuses a pool of another kind.
        self.cluster.dry_run(&state, [&set(SecretsId(0))])?;
        let before = pool.storage.as_deref().and_then(SharedStorage::as_ceph);
        let before = before.ok_or_else(|| ApiError::internal("a pool of another kind was not refused"))?;

        let key = self.store_key(&login).await?;
        let ceph = CephPool { monitors: monitors.clone(), user: user.clone(), key, ..before.clone() };
        let storage = SharedStorage::Ceph(ceph);
        let mut replicas = state.volumes_in(pool.id).flat_map(|volume| volume.replicas.values());
        if replicas.any(|replica| replica.pool == pool.id && replica.is_created) {
            let found = step(self.local.require_volumes()?.has_own_images(&storage)).await;
            if !found.map_err(|error| test_error(&storage, self.cluster.identity.name(), &error))? {
                let message = format!("{} at these monitors has none of the images of pool {place}", storage.url());
                return Err(ApiError::invalid(message).hint("nothing was changed; give the monitors of the same Ceph"));
            }
        }
        self.run_fence_test(&storage).await?;

        self.cluster.propose(set(key)).await?;
        self.first_view(pool.id).await
    }

    /// Gives a pool on NFS another URL, after the same test as for a new one. That fails without the pool's marker.
    pub(crate) async fn set_pool_url(self: &Arc<Self>, place: &str, url: &str) -> Result<PoolView, ApiError> {
        self.cluster.reject_on_witness("change a shared pool")?;
        let state = self.cluster.current_state().await;
        let pool = super::find_pool(&state, place)?;
        let before = pool.storage.as_deref();
        let nfs = nfs_pool(url, before.map_or(0, SharedStorage::image_tag)).await?;
        let set = Command::SetNfsLocation { pool: pool.id, nfs: Box::new(nfs.clone()) };
        // This also refuses a pool of another kind.
        self.cluster.dry_run(&state, [&set])?;

        // A gateway at one address cannot fence a gateway at another (safety rule 39).
        let storage = SharedStorage::Nfs(nfs);
        let reports = SharedPoolReports::collect(&self.peers, &state, &self.cluster.down_nodes().await).await;
        let has_moved = before.is_some_and(|before| !before.is_same_place(&storage));
        if has_moved && reports.best(pool.id).is_some_and(|usage| usage.space.is_ok()) {
            let message = format!("pool {place} still works at {}, so hosts could write through both", pool.path);
            let hint =
                "nothing was changed; remove the old address or export from the server first. Guests pause meanwhile";
            return Err(ApiError::new(ErrorCode::PoolInUse, message).hint(hint));
        }
        self.run_fence_test(&storage).await?;

        self.cluster.propose(set).await?;
        self.first_view(pool.id).await
    }

    async fn store_key(&self, login: &CephLogin) -> Result<SecretsId, ApiError> {
        host_secrets::store(&self.secrets, Secret(login.key.0.trim().to_owned())).await
    }

    /// The test deletes its image even if the client goes away.
    async fn run_fence_test(self: &Arc<Self>, storage: &SharedStorage) -> Result<(), ApiError> {
        if is_off(DisableableSafeguard::StorageFence) {
            return Ok(());
        }
        let service = Arc::clone(self);
        let storage = storage.clone();
        let testing = self.local.require_volumes()?.run_detached(async move { service.test_fence(&storage).await });
        testing.await.ok_or_else(crate::api_errors::stopping_error)?
    }

    async fn test_fence(&self, storage: &SharedStorage) -> Result<(), ApiError> {
        let me = self.cluster.identity.node();
        let state = self.cluster.applied();
        let down = self.cluster.down_nodes().await;
        let mut others: Vec<NodeId> =
            state.hosts().map(|host| host.id).filter(|host| *host != me && !down.contains(host)).collect();
        // A load balancer may send any host to another NFS server. Ceph has one blocklist, to which each test adds.
        if storage.as_ceph().is_some() {
            others.truncate(1);
        }
        // In a cluster with one host, a second client has to do.
        if others.is_empty() {
            others.push(me);
        }
        for other in others {
            self.test_fence_with(&state, storage, other).await?;
        }
        Ok(())
    }

    /// Has `other` take an image over from this host.
    async fn test_fence_with(
        &self,
        state: &ClusterState,
        storage: &SharedStorage,
        other: NodeId,
    ) -> Result<(), ApiError> {
        let mut test = self.local.require_volumes()?.fence_test(storage);
        let fail = |error| test_error(storage, self.cluster.identity.name(), &error);

        let begun = step(test.begin()).await;
        if begun.as_ref().is_err_and(SharedPoolError::is_unreachable) {
            // Nothing was created, and a second attempt to connect would take as long.
            return begun.map_err(fail);
        }
        let tested = async {
            begun.map_err(fail)?;
            let taken = self.peers.query(other, ask::TakeOverFenceTest(storage.clone())).await;
            if let Err(error) = taken.unwrap_or_else(|| Err(RemoteError("it does not respond".into()))) {
                let host = state.node_name(other);
                let message = format!("{host} cannot take an image in {} over: {error}", storage.url());
                return Err(ApiError::new(ErrorCode::PoolUnavailable, message).node(&host).hint("nothing was changed"));
            }
            step(test.write_late()).await.map_err(fail)
        };
        let tested = tested.await;
        if let Err(error) = step(test.end()).await {
            tracing::warn!(pool = storage.url(), %error, "cannot delete the image of the fence test");
        }
        tested
    }

    /// The view of a new or changed pool, once all hosts have tried it.
    async fn first_view(&self, id: PoolId) -> Result<PoolView, ApiError> {
        let until = Instant::now() + FIRST_REPORT_TIMEOUT;
        let down = self.cluster.down_nodes().await;
        loop {
            let state = self.cluster.applied();
            let pool = state.pools.get(&id).ok_or_else(|| ApiError::unknown("the pool was removed at once"))?;
            let reports = SharedPoolReports::collect(&self.peers, &state, &down).await;
            if reports.of(id).count() == reports.0.len() || Instant::now() >= until {
                return Ok(views::shared_pool(&state, pool, &reports));
            }
            sleep(FIRST_REPORT_POLL_INTERVAL).await;
        }
    }
}

/// The other host's part of the fence test.
pub(crate) async fn take_over_fence_test(
    local: Option<&NodeStorage>,
    storage: &SharedStorage,
) -> Result<(), RemoteError> {
    let local = local.ok_or_else(|| RemoteError("its daemon is starting".into()))?;
    step(local.fence_test(storage).take_over()).await.map_err(|error| RemoteError(error.to_string()))
}

/// Limits the time of a request that a user waits for.
pub(crate) async fn step<T>(work: impl Future<Output = Result<T, SharedPoolError>>) -> Result<T, SharedPoolError> {
    timeout(STEP_TIMEOUT, Box::pin(work)).await.map_err(|_| SharedPoolError::Timeout(STEP_TIMEOUT))?
}

fn test_error(storage: &SharedStorage, host: &str, error: &SharedPoolError) -> ApiError {
    let (code, hint) = match (error, storage) {
        (SharedPoolError::FenceFailed, _) => (ErrorCode::HostIncompatible, "two hosts could write to one disk there"),
        (SharedPoolError::Timeout(_), SharedStorage::Ceph(_)) => {
            (ErrorCode::PoolUnavailable, "see `ceph status`, and check the paths to the OSDs")
        }
        (SharedPoolError::Timeout(_), SharedStorage::Nfs(_)) => {
            (ErrorCode::PoolUnavailable, "check the server and its disks")
        }
        (SharedPoolError::Nfs(NfsError::GracePeriod), _) => (ErrorCode::PoolUnavailable, "repeat the command then"),
        _ => (ErrorCode::PoolUnavailable, "correct that, and repeat the command"),
    };
    ApiError::new(code, format!("{host} cannot use {}: {error}", storage.url()))
        .hint(format!("nothing was changed; {hint}"))
}

async fn nfs_pool(url: &str, image_tag: u32) -> Result<NfsPool, ApiError> {
    let url = NfsUrl::parse(url)?;
    let server = url.resolve().await?;
    Ok(NfsPool { server, path: url.path, uid: url.uid, gid: url.gid, image_tag })
}

fn bare_user(login: &CephLogin) -> String {
    login.user.strip_prefix("client.").unwrap_or(&login.user).to_owned()
}
