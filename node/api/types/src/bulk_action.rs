//! One action on many VMs.

use serde::{Deserialize, Serialize};

use crate::{ApiError, MigrateVm, OperationView, RestartVm, SetVm, StopVm, VmView};

/// Maximum number of VMs in one request.
pub const BULK_VMS_MAX: usize = 1024;

/// Act on the VMs that have all of `tags`, or on those in `vms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BulkAction {
    #[serde(default)]
    pub tags: Vec<String>,
    /// Names of VMs.
    #[serde(default)]
    pub vms: Vec<String>,
    /// The action, as for a single VM.
    pub action: VmAction,
}

/// An action on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub enum VmAction {
    /// Start it.
    Start(crate::StartVm),
    /// Stop it.
    Stop(StopVm),
    /// Restart it, if it runs.
    Restart(RestartVm),
    /// Change its settings, tags or protection.
    Set(Box<SetVm>),
    /// Migrate it, unless it is on that node.
    Migrate(MigrateVm),
}

/// The result for one VM. A failure does not affect the others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BulkResult {
    /// The VM's name.
    pub name: String,
    /// The VM once the action was accepted; `null` if it failed, or had nothing to do.
    pub vm: Option<VmView>,
    /// The migration that was started.
    pub operation: Option<OperationView>,
    /// The failure, if any.
    pub error: Option<ApiError>,
}
