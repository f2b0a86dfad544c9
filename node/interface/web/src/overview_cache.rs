//! Reads the overview from which all pages are rendered, and shares it between them.

use std::{collections::HashMap, sync::Arc, time::Duration};

use pollux_api::{ApiError, ListQuery};
use pollux_display::{natural_order::naturally_sorted, units::now_ms};
use pollux_http::{ApiBackend, caller, read};
use tokio::{sync::Mutex, time::Instant};

use crate::cluster_view_model::ClusterOverview;

/// An overview is cached for a second for each so many nodes, or VMs and volumes, whichever is longer. That limits the
/// RPCs and the CPU time that open pages cause.
const NODES_PER_S: usize = 50;
const OBJECTS_PER_S: usize = 5_000;

struct CachedOverview {
    began: Instant,
    ended: Instant,
    overview: Arc<ClusterOverview>,
}

impl CachedOverview {
    /// A page that was just opened, or has just made a change, needs a read that began after its request. Without a
    /// quorum nothing changes, and each read takes seconds.
    fn is_fresh(&self, requested: Instant, is_refresh: bool) -> bool {
        let is_recent = self.ended + Duration::from_millis(self.overview.ttl_ms) > requested;
        let accepts_older = is_refresh || !self.overview.cluster.quorum;
        self.began >= requested || (is_recent && accepts_older)
    }
}

/// Shared by all open pages, since an overview queries every node.
pub(crate) struct OverviewCache {
    pub(crate) backend: Arc<dyn ApiBackend>,
    /// Users without limits share the one under `None`.
    last: Mutex<HashMap<Option<LimitedUser>, OverviewSlot>>,
}

/// The name of a user who sees only some tags, and only their own imports and clones; and those tags.
type LimitedUser = (String, Vec<String>);

type OverviewSlot = Arc<Mutex<Option<CachedOverview>>>;

/// How long an overview of so many nodes, and VMs and volumes, is cached.
fn overview_ttl_ms(nodes: usize, objects: usize) -> u64 {
    let seconds = nodes.div_ceil(NODES_PER_S).max(objects.div_ceil(OBJECTS_PER_S));
    seconds.max(1) as u64 * 1_000
}

impl OverviewCache {
    pub(crate) fn new(backend: Arc<dyn ApiBackend>) -> Self {
        Self { backend, last: Mutex::default() }
    }

    /// For a routine refresh, an overview that was read for another page will do.
    pub(crate) async fn overview(&self, is_refresh: bool) -> Result<Arc<ClusterOverview>, ApiError> {
        let requested = Instant::now();
        read(async {
            let limited = caller::current().filter(|user| !user.tags.is_empty()).map(|user| (user.name, user.tags));
            let slot = self.last.lock().await.entry(limited).or_default().clone();
            // The slot stays locked during the read, so that concurrent requests wait for it and can share its result.
            let mut last = slot.lock().await;
            if let Some(cached) = &*last
                && cached.is_fresh(requested, is_refresh)
            {
                return Ok(cached.overview.clone());
            }

            let began = Instant::now();
            let overview = Arc::new(self.read_all().await?);
            *last = Some(CachedOverview { began, ended: Instant::now(), overview: overview.clone() });
            Ok(overview)
        })
        .await
    }

    /// It needs no quorum; the cluster's view has the age.
    async fn read_all(&self) -> Result<ClusterOverview, ApiError> {
        let backend = &self.backend;
        let all = ListQuery::default();
        let (
            mut cluster,
            vms,
            pools,
            volumes,
            snapshots,
            backup_jobs,
            operations,
            usage,
            access,
            images,
            repositories,
            backup_tasks,
        ) = tokio::try_join!(
            backend.cluster(),
            backend.vms(&all),
            backend.pools(),
            backend.volumes(&all),
            backend.snapshots(),
            // A job names VMs of all teams, so it is only for users who may see an object without tags.
            async { if caller::may_see(|_| false) { backend.backup_jobs().await } else { Ok(Vec::new()) } },
            backend.operations(),
            backend.usage(),
            backend.access(),
            backend.images(),
            backend.repositories(),
            backend.backup_tasks(),
        )?;
        cluster.nodes = naturally_sorted(cluster.nodes, |node| &node.name);
        Ok(ClusterOverview {
            now: now_ms(),
            ttl_ms: overview_ttl_ms(cluster.nodes.len(), vms.len() + volumes.len()),
            cluster,
            vms: naturally_sorted(vms, |vm| &vm.name),
            pools: naturally_sorted(pools, |pool| &pool.place),
            volumes: naturally_sorted(volumes, |volume| &volume.name),
            snapshots,
            backup_jobs,
            operations,
            usage,
            ports: access.ports,
            images,
            repositories,
            backup_tasks,
        })
    }
}
