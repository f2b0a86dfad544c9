//! The state from which all pages are rendered.

use std::ops::Deref;

use pollux_api::{
    BackupJobView, BackupTaskView, ClusterView, EventView, HttpsEndpointView, ImageView, NodeHealthView, NodeView,
    OperationView, PoolView, Protection, RepositoryView, SnapshotView, UsageView, UserRole, UserView, VmView,
    VolumeView,
};

use crate::paging::PageQuery;

/// One node's view of the cluster at one instant, with or without a quorum. Users with the same limits share it.
#[derive(Debug, Clone)]
pub struct ClusterOverview {
    /// The moment, in milliseconds since 1970.
    pub now: u64,
    /// The time after which open pages get a newer one, in milliseconds.
    pub ttl_ms: u64,
    /// The cluster, with its nodes.
    pub cluster: ClusterView,
    /// All VMs.
    pub vms: Vec<VmView>,
    /// All pools.
    pub pools: Vec<PoolView>,
    /// All volumes.
    pub volumes: Vec<VolumeView>,
    /// All snapshots.
    pub snapshots: Vec<SnapshotView>,
    /// All backup jobs.
    pub backup_jobs: Vec<BackupJobView>,
    /// Running and recent operations.
    pub operations: Vec<OperationView>,
    pub usage: UsageView,
    /// The nodes' HTTPS endpoints.
    pub ports: Vec<HttpsEndpointView>,
    /// All images.
    pub images: Vec<ImageView>,
    /// All backup repositories.
    pub repositories: Vec<RepositoryView>,
    /// Pending and recent backup tasks.
    pub backup_tasks: Vec<BackupTaskView>,
}

impl ClusterOverview {
    pub(crate) fn vm(&self, name: &str) -> Option<&VmView> {
        self.vms.iter().find(|vm| vm.name == name)
    }

    pub(crate) fn volume(&self, name: &str) -> Option<&VolumeView> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeView> {
        self.cluster.nodes.iter().find(|node| node.name == name)
    }

    /// The nodes that take VMs.
    pub(crate) fn schedulable_hosts(&self) -> impl Iterator<Item = &NodeView> {
        self.cluster
            .nodes
            .iter()
            .filter(|node| !node.witness && node.drain.is_none() && node.health != NodeHealthView::Down)
    }

    /// The VMs that a node owns.
    pub(crate) fn vms_on(&self, node: &NodeView) -> impl Iterator<Item = &VmView> {
        self.vms.iter().filter(|vm| vm.node.as_ref() == Some(&node.name))
    }

    /// True if the VM runs, and would continue or reboot elsewhere if its host died now.
    pub(crate) fn is_protected(&self, vm: &VmView) -> bool {
        let is_up = |name: &String| self.node(name).is_some_and(|node| node.health == NodeHealthView::Alive);
        let has_target = match vm.protection {
            Protection::None => false,
            Protection::Lockstep => {
                vm.secondary.as_ref().is_some_and(|secondary| secondary.protects && is_up(&secondary.node))
            }
            Protection::Restart => true,
        };
        has_target && !vm.at_risk && vm.node.as_ref().is_some_and(is_up)
    }

    /// True if the leader has reported which nodes are up.
    pub(crate) fn is_health_known(&self) -> bool {
        self.cluster.may_lose.is_some()
    }

    /// True if the VM's owner counts as dead.
    pub(crate) fn is_host_down(&self, vm: &VmView) -> bool {
        vm.node.as_ref().and_then(|node| self.node(node)).is_some_and(|node| node.health == NodeHealthView::Down)
    }
}

/// An overview, and the request for which it is rendered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageRenderContext<'a> {
    pub(crate) overview: &'a ClusterOverview,
    pub(crate) user: &'a UserView,
    pub(crate) query: &'a PageQuery,
    /// The events of this page, oldest first.
    pub(crate) events: &'a [EventView],
}

impl PageRenderContext<'_> {
    /// For display only: the server enforces access.
    pub(crate) fn has_role(self, min_role: UserRole) -> bool {
        self.user.role >= min_role
    }
}

impl Deref for PageRenderContext<'_> {
    type Target = ClusterOverview;

    fn deref(&self) -> &ClusterOverview {
        self.overview
    }
}
