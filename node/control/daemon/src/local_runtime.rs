//! The parts of the daemon that run this node's guests and replicas.

use std::sync::{Arc, OnceLock};

use pollux_agent::{VmActorRegistry, platform::HostHypervisorBackend};
use pollux_api::ApiError;
use pollux_pools::NodeStorage;
use tokio::sync::SetOnce;

use crate::api_errors::starting_error;

/// This node's hypervisor, VMs and volumes. The last two are set once this daemon's incarnation has committed.
pub(crate) struct LocalRuntime {
    pub(crate) hypervisor: Arc<dyn HostHypervisorBackend>,
    pub(crate) vms: SetOnce<VmActorRegistry>,
    pub(crate) volumes: OnceLock<NodeStorage>,
}

impl LocalRuntime {
    pub(crate) fn new(hypervisor: Arc<dyn HostHypervisorBackend>) -> Self {
        Self { hypervisor, vms: SetOnce::new(), volumes: OnceLock::new() }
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
        self.volumes().ok_or_else(starting_error)
    }
}
