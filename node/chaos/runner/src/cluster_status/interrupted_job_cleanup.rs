//! Cleanup of jobs that a fault interrupted, done by the operator before the next fault. Pure.

use std::collections::BTreeSet;

use pollux_api::SnapshotView;

use crate::{
    cluster_status::{
        cli_json::{Vm, Volume},
        inventory::{ClusterInventory, POOLS, SHARED_POOL, to_args},
    },
    lab::guest_definitions::LabVmDefinition,
};

/// Snapshots of a VM that an operator keeps.
const SNAPSHOTS_KEPT: usize = 2;
/// Replicas of a volume that an operator keeps.
const REPLICAS_KEPT: usize = 3;

impl ClusterInventory {
    /// The cleanup commands, as `pollux` arguments. Each VM gets one step at a time; the next poll yields the next.
    #[must_use]
    pub fn cleanup_commands(&self) -> Vec<Vec<String>> {
        let drained = self.nodes().iter().filter(|node| node.drain.is_some());
        let undrain = drained.map(|node| to_args(&["node", "undrain", &node.name]));
        let unwanted = self.snapshots.iter().filter(|snapshot| is_unwanted(snapshot)).map(delete);
        undrain.chain(unwanted).chain(self.guests.iter().filter_map(|guest| self.vm_cleanup(guest))).collect()
    }

    /// The commands that delete all snapshots.
    #[must_use]
    pub fn snapshot_deletions(&self) -> Vec<Vec<String>> {
        self.snapshots.iter().map(delete).collect()
    }

    fn vm_cleanup(&self, guest: &LabVmDefinition) -> Option<Vec<String>> {
        let vm = self.vm(guest).filter(|vm| vm.operation.is_none() && vm.phase == "running")?;
        let extra_disk = vm.disks.iter().find(|disk| !disk.volume.starts_with(guest.name));
        let extra_nic = vm.nics.get(1);
        if let Some(disk) = extra_disk {
            return Some(to_args(&["volume", "detach", &disk.volume]));
        }
        if let Some(nic) = extra_nic {
            return Some(to_args(&["vm", "nic", "remove", guest.name, &nic.mac]));
        }
        // A lab with racks must restore its replicas by itself.
        let has_racks = self.nodes().iter().any(|node| node.rack.is_some());
        if !has_racks && let Some(command) = self.replica_cleanup(guest, vm) {
            return Some(command);
        }
        if vm.protection != guest.protection.as_str() {
            return Some(to_args(&["vm", "protect", guest.name, guest.protection.as_str(), "--detach"]));
        }
        let snapshots = self.snapshots(guest);
        if snapshots.len() > SNAPSHOTS_KEPT {
            let oldest = snapshots[0];
            return Some(delete(oldest));
        }
        None
    }

    /// Ensures one replica on the VM's node, one on another, and not too many.
    fn replica_cleanup(&self, guest: &LabVmDefinition, vm: &Vm) -> Option<Vec<String>> {
        let volume = self.volume(guest).filter(|volume| volume.moving.is_none())?;
        let home = vm.node.as_deref()?;
        if self.has_shared_pool() {
            return return_to_shared_pool(volume);
        }

        // Remove first: the volume may not accept another replica.
        if volume.replicas.len() > REPLICAS_KEPT {
            let surplus = volume.replicas.iter().rev().find(|replica| replica.node != home)?;
            return Some(to_args(&["volume", "replica", "remove", &volume.name, &surplus.place]));
        }

        let holders: BTreeSet<&str> = volume.replicas.iter().map(|replica| replica.node.as_str()).collect();
        let lacking = if !holders.contains(home) {
            home
        } else if holders.len() < 2 {
            self.nodes().iter().map(|node| node.name.as_str()).find(|node| !holders.contains(node))?
        } else {
            return None;
        };
        let place = format!("{lacking}:{}", POOLS[0]);
        Some(to_args(&["volume", "replica", "add", &volume.name, &place]))
    }
}

/// The next step towards a single replica, in the shared pool.
fn return_to_shared_pool(volume: &Volume) -> Option<Vec<String>> {
    let local = volume.replicas.iter().find(|replica| replica.place != SHARED_POOL)?;
    if volume.replicas.iter().any(|replica| replica.place == SHARED_POOL) {
        return Some(to_args(&["volume", "replica", "remove", &volume.name, &local.place]));
    }
    Some(to_args(&["volume", "move", &volume.name, "--from", &local.place, "--to", SHARED_POOL]))
}

/// True if a fault left it unfinished, or it belongs to the hotplugged volume.
fn is_unwanted(snapshot: &SnapshotView) -> bool {
    !snapshot.usable || snapshot.vm.is_none()
}

fn delete(snapshot: &SnapshotView) -> Vec<String> {
    let volume = snapshot.volumes.first().map(|volume| volume.of.as_str()).unwrap_or_default();
    match &snapshot.vm {
        Some(vm) => to_args(&["snapshot", "delete", vm, &snapshot.name, "--yes"]),
        None => to_args(&["snapshot", "delete", volume, &snapshot.name, "--volume", "--yes"]),
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::SnapshotMemberVolume;

    use super::*;
    use crate::{
        cluster_status::inventory::EXTRA_VOLUME,
        fixtures::{disk, healthy_cluster, replica},
    };

    fn lines(inventory: &ClusterInventory) -> Vec<String> {
        inventory.cleanup_commands().iter().map(|words| words.join(" ")).collect()
    }

    fn cleanup_after(mutate: impl FnOnce(&mut ClusterInventory)) -> Vec<String> {
        let mut inventory = healthy_cluster();
        mutate(&mut inventory);
        lines(&inventory)
    }

    #[test]
    fn healthy_cluster_needs_no_cleanup() {
        assert_eq!(lines(&healthy_cluster()), Vec::<String>::new());
    }

    #[test]
    fn detaches_devices_and_restores_protection() {
        let mut inventory = healthy_cluster();
        inventory.vms[0].disks.push(disk(EXTRA_VOLUME.into()));
        inventory.vms[0].protection = "none".into();
        assert_eq!(lines(&inventory), ["volume detach extra"]);
        inventory.vms[0].disks.pop();
        assert_eq!(lines(&inventory), ["vm protect c-lockstep lockstep --detach"]);
    }

    #[test]
    fn keeps_local_and_remote_replicas() {
        let elsewhere = ["volume replica add c-restart1-disk n1:fast"];
        assert_eq!(cleanup_after(|inventory| inventory.vms[1].node = Some("n1".into())), elsewhere);
        assert_eq!(cleanup_after(|inventory| drop(inventory.volumes[1].replicas.pop())), elsewhere);
        let four = |inventory: &mut ClusterInventory| inventory.volumes[0].replicas.push(replica(2, "spare"));
        assert_eq!(cleanup_after(four), ["volume replica remove c-lockstep-disk n2:spare"]);
    }

    #[test]
    fn deletes_unfinished_and_oldest_snapshots() {
        let volume = |name| SnapshotMemberVolume { of: EXTRA_VOLUME.into(), name, size_bytes: 0, places: Vec::new() };
        let snapshot = |name: &str, vm: Option<&str>, taken, usable| SnapshotView {
            trouble: None,
            name: name.into(),
            vm: vm.map(Into::into),
            taken,
            usable,
            volumes: vec![volume(name.into())],
            frozen: None,
            pause_ms: None,
            detached: Vec::new(),
        };
        let none1 = Some("c-none1");
        let found = cleanup_after(|inventory| {
            inventory.snapshots = vec![snapshot("s1", none1, 1, false), snapshot("s2", None, 2, true)]
        });
        assert_eq!(found, ["snapshot delete c-none1 s1 --yes", "snapshot delete extra s2 --volume --yes"]);
        let found = cleanup_after(|inventory| {
            inventory.snapshots = (1..=3).map(|at| snapshot(&format!("s{at}"), none1, at, true)).collect()
        });
        assert_eq!(found, ["snapshot delete c-none1 s1 --yes"]);
    }
}
