//! Deleted VMs and volumes that can still be undeleted.

use serde::{Deserialize, Serialize};

/// The deleted objects, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RecycleBinView {
    pub vms: Vec<DeletedView>,
    pub volumes: Vec<DeletedView>,
}

/// A deleted VM or volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DeletedView {
    /// Its number, never reused. That of a volume can be given in place of its name.
    #[serde(default)]
    pub id: u64,
    /// Its name. Several may have the same.
    pub name: String,
    /// The time of its deletion.
    pub deleted: u64,
    /// The time at which it is purged, unless its space is needed earlier.
    pub expires: u64,
    /// The size of the volume, or of the VM's deleted volumes, in bytes.
    pub size_bytes: u64,
    /// The deleted VMs that need this volume, and are purged with it.
    #[serde(default)]
    pub vms: Vec<String>,
}

/// Bring back the VM or volume of a name that was deleted last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Undelete {
    /// Its new name; by default the old one.
    pub name: Option<String>,
}
