//! The VM generation ID, by which a guest learns that its disks went back in time or were copied.
//!
//! Domain controllers then stop reusing sequence numbers, and Linux reseeds its random number generator. The ID changes
//! only at a start: after a rollback, after a stale replica was accepted, and with another boot volume, as after a
//! restore. It never changes in a migration, failover or restart. QEMU writes it into guest memory whenever it loads a
//! guest, so all nodes must use the one in the log.

use serde::{Deserialize, Serialize};

use crate::{id::VolumeId, smbios_uuid::SmbiosUuid};

/// A VM's generation ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmGenerationId {
    /// The value that the guest reads.
    pub guid: SmbiosUuid,
    /// The VM's first disk when the value was assigned.
    pub boot_volume: Option<VolumeId>,
}
