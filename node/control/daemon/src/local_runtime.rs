//! The parts of the daemon that run this node's guests and replicas.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pollux_agent::{VmActorRegistry, platform::HostHypervisorBackend};
use pollux_api::{ApiError, ErrorCode};
use pollux_http::caller::inherit_caller;
use pollux_pools::NodeStorage;
use tokio::{sync::SetOnce, time::timeout};

use crate::job_boundary::contain_job;

/// The longest wait for a daemon that is still starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's hypervisor, VMs and volumes. The last two are set once this daemon's incarnation has committed.
pub(crate) struct LocalRuntime {
    node_name: String,
    pub(crate) hypervisor: Arc<dyn HostHypervisorBackend>,
    pub(crate) vms: SetOnce<VmActorRegistry>,
    pub(crate) volumes: OnceLock<NodeStorage>,
}

impl LocalRuntime {
    pub(crate) fn new(node_name: String, hypervisor: Arc<dyn HostHypervisorBackend>) -> Self {
        Self { node_name, hypervisor, vms: SetOnce::new(), volumes: OnceLock::new() }
    }

    /// The VMs of this node. `None`: the daemon does not manage them yet.
    pub(crate) fn vms(&self) -> Option<&VmActorRegistry> {
        self.vms.get()
    }

    /// The volumes of this node. `None`: the daemon does not manage them yet.
    pub(crate) fn volumes(&self) -> Option<&NodeStorage> {
        self.volumes.get()
    }

    /// The volumes of this node, which also run the tasks that outlive a request. Fails while the daemon is starting.
    pub(crate) fn require_volumes(&self) -> Result<&NodeStorage, ApiError> {
        self.volumes().ok_or_else(|| self.starting_error())
    }

    /// The same, but gives a daemon that is starting some seconds to finish.
    pub(crate) async fn wait_for_volumes(&self) -> Result<&NodeStorage, ApiError> {
        // A node counts as alive a moment before it manages its storage, and then its VMs.
        let _ = timeout(STARTUP_TIMEOUT, self.vms.wait()).await;
        self.require_volumes()
    }

    /// The VMs of this node. Fails while the daemon is starting.
    pub(crate) fn require_vms(&self) -> Result<&VmActorRegistry, ApiError> {
        self.vms().ok_or_else(|| self.starting_error())
    }

    /// Runs `job` in the caller's name, to its end even if the client leaves, and waits for it. A panic becomes its
    /// error; so does `interrupted`, if the daemon stops first.
    pub(crate) async fn run_job<T: Send + 'static>(
        &self,
        job: impl Future<Output = Result<T, ApiError>> + Send + 'static,
        interrupted: ApiError,
    ) -> Result<T, ApiError> {
        let result = self.require_volumes()?.run_detached(inherit_caller(contain_job(job))).await;
        result.unwrap_or(Err(interrupted))
    }

    /// It names the node, since the user may have sent the request to another.
    fn starting_error(&self) -> ApiError {
        let error = ApiError::new(ErrorCode::DaemonNotReady, format!("the daemon of {} is starting", self.node_name));
        error.node(&self.node_name).hint("try again in a moment; a start needs a quorum")
    }
}
