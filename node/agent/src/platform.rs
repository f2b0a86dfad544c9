//! The daemon's interface to the machines of its host, besides making them ([`Host`]). The product's machines are QEMU's
//! ([`super::qemu`]), a witness has none ([`super::NoMachines`]), and tests of whole daemons have others.

use std::{path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use pollux_api::Obstacle;
use pollux_net::Counters;
use pollux_state::{
    id::{Generation, VmId, VolumeId},
    node::Facts,
    vm::VmSpec,
};

use super::host::{Disks, Host};

/// The machines of one host, for one incarnation of its daemon.
#[async_trait]
pub trait Platform: Host {
    /// Adds what machines can do here to the facts about this node.
    async fn examine(&self, facts: Facts) -> Facts;

    /// The obstacles to running a VM with this specification here now.
    async fn obstacles(&self, spec: &VmSpec) -> Vec<Obstacle>;

    /// Lets guests have disks from here on.
    fn use_disks(&self, disks: Arc<dyn Disks>);

    /// Lets guests be left to the next incarnation of this daemon, and takes over those that an earlier one left.
    async fn leave_guests_in(&self, place: LeftGuests) -> std::io::Result<()>;

    /// True if guests can be left to the next incarnation of this daemon.
    fn can_leave_guests(&self) -> bool;

    /// True if the memory of a guest of `vm` or of its copy is here, and would be that of its next standby (safety rule 26).
    fn has_remnant(&self, _vm: VmId) -> bool {
        false
    }

    /// Frees the remnants that are old, or not `wanted`.
    fn sweep_remnants(&self, _wanted: &dyn Fn(VmId) -> bool) {}

    /// No daemon follows this one: frees all remnants.
    async fn end_remnants(&self) {}

    /// The number of guests on this node, standbys included.
    fn machines(&self) -> usize;

    /// Counts of all frames of guests on this node since the daemon started.
    async fn frames(&self) -> Counters;

    /// Call this when every machine has ended.
    fn close(&self);
}

/// The place where paused guests wait for the next incarnation of a daemon, and the conditions under which it may continue
/// with those that an earlier one left.
pub struct LeftGuests {
    /// The directory with what is known of them.
    pub dir: PathBuf,
    /// The current boot of this host.
    pub boot: String,
    /// Time for which they wait.
    pub wait: Duration,
    /// The generation at which this incarnation may continue with a VM that was left at the given one
    /// ([`pollux_vm::view::Seen::left_at`]). `None`: the guest is discarded.
    pub left_at: Box<dyn Fn(VmId, Generation) -> Option<Generation> + Send>,
    /// The current generation of a volume. That of a VM rises with its pair, too.
    pub written: Box<dyn Fn(VolumeId) -> Option<Generation> + Send>,
}
