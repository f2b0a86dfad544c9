//! Adds and changes shared pools, and collects the hosts' reports about them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::join_all;
use pollux_api::{AddPool, ApiError, CephLogin, ErrorCode, PoolView};
use pollux_pools::{NodeStorage, PoolKeySource, PoolUsage, RbdError, SharedPoolError};
use pollux_state::{
    ApplyOutcome, ClusterState, Command,
    backup::SecretsId,
    id::{NodeId, PoolId},
    notifications::Secret,
    shared_pool::CephPool,
};
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::time::{Instant, sleep, timeout};

use super::views;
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
    /// Adds a pool of Ceph, once its fence has held between two hosts.
    pub(crate) async fn add_shared_pool(self: &Arc<Self>, request: AddPool) -> Result<PoolView, ApiError> {
        self.cluster.reject_on_witness("add a shared pool")?;
        let (pool, namespace) = parse_url(&request.path)?;
        if let Some(node) = &request.node {
            let hint = format!("name it {}, without {node}", request.name);
            return Err(ApiError::invalid("a shared pool belongs to no node").hint(hint));
        }
        let Some(login) = &request.ceph else {
            let hint = "give `ceph`, or run `pollux pool add` with --conf and --keyring";
            return Err(ApiError::invalid("a pool on Ceph needs the monitors, a user and its key").hint(hint));
        };

        let mut image_tag = [0; 4];
        self.cluster.ids.fill(&mut image_tag);
        let mut ceph = CephPool {
            monitors: login.monitors.trim().to_owned(),
            pool,
            namespace,
            user: bare_user(login),
            key: SecretsId(0),
            image_tag: u32::from_le_bytes(image_tag),
        };
        let add = |ceph: &CephPool| Command::AddCephPool { name: request.name.clone(), ceph: Box::new(ceph.clone()) };
        // Nothing is stored or tested for a pool that would be refused.
        self.cluster.dry_run(&*self.cluster.current_state().await, [&add(&ceph)])?;
        ceph.key = self.store_key(login).await?;
        self.run_fence_test(&ceph).await?;

        let (_, ApplyOutcome::PoolAdded(id)) = self.cluster.propose(add(&ceph)).await? else {
            return Err(ApiError::internal("unexpected outcome of adding a pool"));
        };
        self.first_view(id).await
    }

    /// Gives a shared pool other monitors, or another user or key, after the same test as for a new one.
    pub(crate) async fn set_pool_login(self: &Arc<Self>, place: &str, login: CephLogin) -> Result<PoolView, ApiError> {
        self.cluster.reject_on_witness("change a shared pool")?;
        let state = self.cluster.current_state().await;
        let pool = super::find_pool(&state, place)?;
        let monitors = login.monitors.trim().to_owned();
        let user = bare_user(&login);
        let set = |key| Command::SetCephLogin { pool: pool.id, monitors: monitors.clone(), user: user.clone(), key };
        // This also refuses a local pool.
        self.cluster.dry_run(&state, [&set(SecretsId(0))])?;
        let before = pool.ceph.as_deref().ok_or_else(|| ApiError::internal("a local pool was not refused"))?;

        let key = self.store_key(&login).await?;
        let ceph = CephPool { monitors: monitors.clone(), user: user.clone(), key, ..before.clone() };
        let mut replicas = state.volumes_in(pool.id).flat_map(|volume| volume.replicas.values());
        if replicas.any(|replica| replica.pool == pool.id && replica.is_created) {
            let found = step(self.local.require_volumes()?.has_own_images(&ceph)).await;
            if !found.map_err(|error| test_error(&ceph, self.cluster.identity.name(), &error))? {
                let message = format!("{} at these monitors has none of the images of pool {place}", ceph.url());
                return Err(ApiError::invalid(message).hint("nothing was changed; give the monitors of the same Ceph"));
            }
        }
        self.run_fence_test(&ceph).await?;

        self.cluster.propose(set(key)).await?;
        self.first_view(pool.id).await
    }

    async fn store_key(&self, login: &CephLogin) -> Result<SecretsId, ApiError> {
        host_secrets::store(&self.secrets, Secret(login.key.0.trim().to_owned())).await
    }

    /// The test deletes its image even if the client goes away.
    async fn run_fence_test(self: &Arc<Self>, ceph: &CephPool) -> Result<(), ApiError> {
        let service = Arc::clone(self);
        let ceph = ceph.clone();
        let testing = self.local.require_volumes()?.run_detached(async move { service.test_fence(&ceph).await });
        testing.await.ok_or_else(crate::api_errors::stopping_error)?
    }

    async fn test_fence(&self, ceph: &CephPool) -> Result<(), ApiError> {
        let storage = self.local.require_volumes()?;
        let me = self.cluster.identity.node();
        let state = self.cluster.applied();
        let down = self.cluster.down_nodes().await;
        // In a cluster with one host, a second process has to do.
        let other = state.hosts().map(|host| host.id).find(|host| *host != me && !down.contains(host)).unwrap_or(me);
        let fail = |error| test_error(ceph, self.cluster.identity.name(), &error);

        let begun = step(storage.begin_fence_test(ceph)).await;
        if let Err(SharedPoolError::Rbd(RbdError::Unreachable)) = begun {
            // Nothing was created, and a second attempt to connect would take as long.
            return begun.map(drop).map_err(fail);
        }
        let tested = async {
            let test = begun.map_err(fail)?;
            let taken = self.peers.query(other, ask::TakeOverFenceTest(ceph.clone())).await;
            if let Err(error) = taken.unwrap_or_else(|| Err(RemoteError("it does not respond".into()))) {
                // The user may lack the right to fence, without which nobody could delete an image that is still held.
                let _ = step(test.abandon()).await;
                let host = state.node_name(other);
                let message = format!("{host} cannot take an image in {} over: {error}", ceph.url());
                return Err(ApiError::new(ErrorCode::PoolUnavailable, message).node(&host).hint("nothing was changed"));
            }
            step(test.write_late()).await.map_err(fail)
        };
        let tested = tested.await;
        if let Err(error) = step(storage.end_fence_test(ceph)).await {
            tracing::warn!(pool = ceph.url(), %error, "cannot delete the image of the fence test");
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
pub(crate) async fn take_over_fence_test(storage: Option<&NodeStorage>, ceph: &CephPool) -> Result<(), RemoteError> {
    let storage = storage.ok_or_else(|| RemoteError("its daemon is starting".into()))?;
    step(storage.take_over_fence_test(ceph)).await.map_err(|error| RemoteError(error.to_string()))
}

async fn step<T>(work: impl Future<Output = Result<T, SharedPoolError>>) -> Result<T, SharedPoolError> {
    timeout(STEP_TIMEOUT, Box::pin(work)).await.map_err(|_| SharedPoolError::Timeout(STEP_TIMEOUT))?
}

fn test_error(ceph: &CephPool, host: &str, error: &SharedPoolError) -> ApiError {
    let (code, hint) = match error {
        SharedPoolError::FenceFailed => (ErrorCode::HostIncompatible, "two hosts could write to one disk there"),
        SharedPoolError::Timeout(_) => {
            (ErrorCode::PoolUnavailable, "see `ceph status`, and check the paths to the OSDs")
        }
        SharedPoolError::NoKey | SharedPoolError::NotGateway | SharedPoolError::Io(_) | SharedPoolError::Rbd(_) => {
            (ErrorCode::PoolUnavailable, "correct that, and repeat the command")
        }
    };
    ApiError::new(code, format!("{host} cannot use {}: {error}", ceph.url()))
        .hint(format!("nothing was changed; {hint}"))
}

fn bare_user(login: &CephLogin) -> String {
    login.user.strip_prefix("client.").unwrap_or(&login.user).to_owned()
}

/// The Ceph pool and the namespace in a URL.
fn parse_url(url: &str) -> Result<(String, String), ApiError> {
    let invalid = || {
        ApiError::new(ErrorCode::InvalidPath, format!("{url} is not the URL of a Ceph pool"))
            .hint("write rbd://POOL or rbd://POOL/NAMESPACE; the monitors are given separately")
    };
    let rest = url.strip_prefix("rbd://").ok_or_else(invalid)?.trim_end_matches('/');
    let (pool, namespace) = rest.split_once('/').unwrap_or((rest, ""));
    if pool.is_empty() || namespace.contains('/') {
        return Err(invalid());
    }
    Ok((pool.to_owned(), namespace.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_names_a_pool_and_perhaps_a_namespace() {
        let parsed = |url| parse_url(url).ok().map(|(pool, namespace)| format!("{pool} [{namespace}]"));
        assert_eq!(parsed("rbd://vms").as_deref(), Some("vms []"));
        assert_eq!(parsed("rbd://vms/").as_deref(), Some("vms []"));
        assert_eq!(parsed("rbd://vms/lab").as_deref(), Some("vms [lab]"));
        for wrong in ["rbd://", "rbd:///lab", "rbd://a/b/c", "nfs://nas/vms", "/srv/fast"] {
            assert_eq!(parsed(wrong), None, "{wrong}");
        }
    }
}
