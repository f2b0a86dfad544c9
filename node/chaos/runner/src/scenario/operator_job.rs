//! Operator jobs. Pure: a job becomes commands based on the current cluster state.
//!
//! A job's second command undoes its first. [`crate::cluster_status::inventory::ClusterInventory::cleanup_commands`]
//! cleans up whatever remains.

use std::time::Duration;

use crate::{
    cluster_status::{
        cli_json::Volume,
        inventory::{ClusterInventory, EXTRA_VOLUME, POOLS, SHARED_POOL, to_args},
    },
    lab::guest_definitions::{GUESTS, LabGuestProtection},
};

/// A volume grows by so many bytes each time, up to [`SIZE_BYTES_MAX`].
const GROWTH_BYTES: u64 = 4 << 20;
/// Volumes are copied again and again: beyond this that would take too long.
const SIZE_BYTES_MAX: u64 = 256 << 20;

/// The kinds of an operator's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChaosOperatorJobKind {
    /// A VM migrates, one time in four while paused.
    Migrate,
    /// A snapshot is taken, and the oldest one deleted.
    Snapshot,
    /// A volume is attached and detached.
    Attach,
    /// A NIC is hotplugged and removed.
    Nic,
    /// A VM's volume grows.
    Grow,
    /// A replica moves to another pool, of its node or of another.
    MoveVolume,
    /// A volume gets one replica more.
    AddReplica,
    /// A volume has one replica less.
    RemoveReplica,
    /// A VM's protection is disabled and re-enabled, or the reverse for an unprotected VM.
    Protect,
    /// A node is drained and undrained.
    Drain,
    /// A VM is restarted.
    Restart,
    /// The lockstep VM's primary and secondary swap roles.
    Failover,
}

impl ChaosOperatorJobKind {
    /// All of them.
    pub const ALL: [Self; 12] = [
        Self::Migrate,
        Self::Snapshot,
        Self::Attach,
        Self::Nic,
        Self::Grow,
        Self::MoveVolume,
        Self::AddReplica,
        Self::RemoveReplica,
        Self::Protect,
        Self::Drain,
        Self::Restart,
        Self::Failover,
    ];

    /// True if the job unplugs a device, which only a guest that has booted can release.
    #[must_use]
    pub const fn needs_booted_guest(self) -> bool {
        matches!(self, Self::Attach | Self::Nic)
    }

    /// In one or two words.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Migrate => "migrate",
            Self::Snapshot => "snapshot",
            Self::Attach => "attach, detach",
            Self::Nic => "nic add, remove",
            Self::Grow => "grow",
            Self::MoveVolume => "volume move",
            Self::AddReplica => "replica add",
            Self::RemoveReplica => "replica remove",
            Self::Protect => "protect",
            Self::Drain => "drain, undrain",
            Self::Restart => "vm restart",
            Self::Failover => "failover",
        }
    }
}

/// One job of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChaosScenarioOperatorJob {
    pub kind: ChaosOperatorJobKind,
    /// For which guest, by its number from 0.
    pub guest: usize,
    /// Delay from the start of the round.
    pub after: Duration,
    /// Random bits for the remaining choices.
    pub seed: u64,
}

impl ChaosScenarioOperatorJob {
    /// The node on which the commands run.
    #[must_use]
    pub fn via(&self, nodes: usize) -> usize {
        self.pick(3, nodes)
    }

    /// A seed that runs the commands on node `via` (from 0).
    #[must_use]
    pub fn seed_for(via: u8) -> u64 {
        u64::from(via) << 24
    }

    /// The job's `pollux` commands, in order. Empty if there is nothing to do.
    #[must_use]
    pub fn commands(&self, inventory: &ClusterInventory) -> Vec<Vec<String>> {
        let guest = &GUESTS[self.guest];
        let Some(vm) = inventory.vm(guest) else { return Vec::new() };
        let Some(volume) = inventory.volume(guest) else { return Vec::new() };
        let name = guest.name;
        let home = vm.node.as_deref().unwrap_or_default();
        let nodes: Vec<&str> = inventory.nodes().iter().map(|node| node.name.as_str()).collect();

        match self.kind {
            ChaosOperatorJobKind::Migrate => self.migrate_command(name, home, &nodes).into_iter().collect(),
            ChaosOperatorJobKind::Snapshot if inventory.has_shared_pool() => Vec::new(),
            ChaosOperatorJobKind::Snapshot => self.snapshot_commands(inventory),
            ChaosOperatorJobKind::Attach => {
                let attach = to_args(&["volume", "attach", EXTRA_VOLUME, "--vm", name]);
                vec![attach, to_args(&["volume", "detach", EXTRA_VOLUME])]
            }
            ChaosOperatorJobKind::Nic => {
                let mac = format!("52:54:00:c4:a0:{:02x}", self.guest);
                let nic = format!("br0,mac={mac}");
                vec![to_args(&["vm", "nic", "add", name, &nic]), to_args(&["vm", "nic", "remove", name, &mac])]
            }
            ChaosOperatorJobKind::Grow => grow_command(volume).into_iter().collect(),
            ChaosOperatorJobKind::MoveVolume => self.move_command(volume, home, &nodes).into_iter().collect(),
            ChaosOperatorJobKind::AddReplica => self.add_replica_command(volume, &nodes).into_iter().collect(),
            ChaosOperatorJobKind::RemoveReplica => self.remove_replica_command(volume, home).into_iter().collect(),
            ChaosOperatorJobKind::Protect => {
                let is_protected = guest.protection != LabGuestProtection::None;
                let interim = if is_protected { LabGuestProtection::None } else { LabGuestProtection::Restart };
                let protect = |mode: LabGuestProtection| to_args(&["vm", "protect", name, mode.as_str()]);
                vec![protect(interim), protect(guest.protection)]
            }
            ChaosOperatorJobKind::Drain => {
                let Some(node) = self.choose(0, &nodes) else { return Vec::new() };
                vec![to_args(&["node", "drain", node, "--deadline", "90s"]), to_args(&["node", "undrain", node])]
            }
            ChaosOperatorJobKind::Restart => {
                let mut restart = to_args(&["vm", "restart", name]);
                if self.pick(0, 2) == 0 {
                    restart.push("--force".to_owned());
                }
                vec![restart]
            }
            ChaosOperatorJobKind::Failover => vec![to_args(&["vm", "failover", name])],
        }
    }

    fn migrate_command(&self, vm: &str, home: &str, nodes: &[&str]) -> Option<Vec<String>> {
        let others: Vec<&str> = nodes.iter().copied().filter(|node| *node != home).collect();
        let to = self.choose(0, &others)?;
        let mut migrate = to_args(&["vm", "migrate", vm, "--to", to]);
        if self.pick(1, 4) == 0 {
            migrate.push("--warm".to_owned());
        }
        Some(migrate)
    }

    fn snapshot_commands(&self, inventory: &ClusterInventory) -> Vec<Vec<String>> {
        let guest = &GUESTS[self.guest];
        let new_name = format!("s{:08x}", self.seed >> 32);
        let mut commands = vec![to_args(&["snapshot", "create", guest.name, &new_name])];
        if let Some(oldest) = inventory.snapshots(guest).first() {
            commands.push(to_args(&["snapshot", "delete", guest.name, &oldest.name, "--yes"]));
        }
        commands
    }

    fn add_replica_command(&self, volume: &Volume, nodes: &[&str]) -> Option<Vec<String>> {
        let free: Vec<&str> = nodes.iter().copied().filter(|node| !has_replica(volume, node)).collect();
        let node = self.choose(0, &free)?;
        let pool = POOLS[self.pick(1, POOLS.len())];
        Some(to_args(&["volume", "replica", "add", &volume.name, &format!("{node}:{pool}")]))
    }

    fn remove_replica_command(&self, volume: &Volume, home: &str) -> Option<Vec<String>> {
        let remote = volume.replicas.iter().filter(|replica| replica.node != home);
        let places: Vec<&str> = remote.map(|replica| replica.place.as_str()).collect();
        // Keep one remote replica.
        if places.len() <= 1 {
            return None;
        }
        let place = self.choose(0, &places)?;
        Some(to_args(&["volume", "replica", "remove", &volume.name, place]))
    }

    /// A replica where the VM is stays on that node; another one may go to a node that has none.
    fn move_command(&self, volume: &Volume, home: &str, nodes: &[&str]) -> Option<Vec<String>> {
        let places: Vec<(&str, &str)> =
            volume.replicas.iter().map(|replica| (replica.node.as_str(), replica.place.as_str())).collect();
        let (node, from) = self.choose(0, &places)?;
        let free: Vec<&str> = nodes.iter().copied().filter(|node| !has_replica(volume, node)).collect();
        let leaves_node = from == SHARED_POOL || (node != home && self.pick(2, 2) == 0);
        let to = match self.choose(1, &free) {
            Some(other) if leaves_node => format!("{other}:{}", POOLS[0]),
            _ => POOLS.iter().map(|pool| format!("{node}:{pool}")).find(|place| place != from)?,
        };
        Some(to_args(&["volume", "move", &volume.name, "--from", from, "--to", &to]))
    }

    /// Random draw number `draw`, in `0..of`.
    fn pick(&self, draw: u32, of: usize) -> usize {
        // Below `of`, which is a usize.
        usize::try_from((self.seed >> (8 * draw)) % 251 % of.max(1) as u64).unwrap_or_default()
    }

    fn choose<T: Copy>(&self, draw: u32, of: &[T]) -> Option<T> {
        of.get(self.pick(draw, of.len())).copied()
    }
}

/// `None` once the volume has reached its largest size.
fn grow_command(volume: &Volume) -> Option<Vec<String>> {
    let size_bytes = volume.size_bytes + GROWTH_BYTES;
    if size_bytes > SIZE_BYTES_MAX {
        return None;
    }
    Some(to_args(&["volume", "grow", &volume.name, "--size", &format!("{}K", size_bytes / 1024)]))
}

fn has_replica(volume: &Volume, node: &str) -> bool {
    volume.replicas.iter().any(|replica| replica.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::healthy_cluster;

    fn lines(kind: ChaosOperatorJobKind, guest: usize, seed: u64) -> Vec<String> {
        let job = ChaosScenarioOperatorJob { kind, guest, after: Duration::ZERO, seed };
        job.commands(&healthy_cluster()).iter().map(|words| words.join(" ")).collect()
    }

    #[test]
    fn job_commands_name_existing_objects() {
        // c-restart1 is on n2, and has replicas there and on n3.
        assert_eq!(lines(ChaosOperatorJobKind::Migrate, 1, 0x0100), ["vm migrate c-restart1 --to n3"]);
        assert_eq!(lines(ChaosOperatorJobKind::AddReplica, 1, 0), ["volume replica add c-restart1-disk n1:fast"]);
        assert_eq!(lines(ChaosOperatorJobKind::Grow, 1, 0), ["volume grow c-restart1-disk --size 69632K"]);
        assert_eq!(
            lines(ChaosOperatorJobKind::Protect, 3, 0),
            ["vm protect c-none1 restart", "vm protect c-none1 none"]
        );
        assert_eq!(
            lines(ChaosOperatorJobKind::RemoveReplica, 1, 0),
            Vec::<String>::new(),
            "it is the only one elsewhere"
        );
    }

    #[test]
    fn local_replica_stays_on_its_node() {
        for seed in (0..0x0100_0000).step_by(9_973) {
            let line = lines(ChaosOperatorJobKind::MoveVolume, 1, seed).concat();
            let (from, to) = line.split_once(" --to ").expect("a volume has replicas");
            assert!(!from.ends_with("--from n2:fast") || to == "n2:spare", "{line}");
        }
    }
}
