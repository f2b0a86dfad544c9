//! Leftovers of jobs that a fault interrupted: an operator tidies them up before the next fault. Pure.

use std::collections::BTreeSet;

use pollux_api::SnapshotView;

use crate::{
    facts::{Facts, POOLS, words},
    guests::Guest,
    views::Vm,
};

/// Snapshots of a VM that an operator keeps.
const SNAPSHOTS_KEPT: usize = 2;
/// Replicas of a volume that an operator keeps.
const REPLICAS_KEPT: usize = 3;

impl Facts {
    /// All of that, as words for `pollux`. One thing at a time for each VM: the next look shows what is next.
    #[must_use]
    pub fn chores(&self) -> Vec<Vec<String>> {
        let drained = self.nodes().iter().filter(|node| node.drain.is_some());
        let undrain = drained.map(|node| words(&["node", "undrain", &node.name]));
        let unwanted = self.snapshots.iter().filter(|it| is_unwanted(it)).map(delete);
        undrain.chain(unwanted).chain(self.guests.iter().filter_map(|guest| self.chore(guest))).collect()
    }

    fn chore(&self, guest: &Guest) -> Option<Vec<String>> {
        let vm = self.vm(guest).filter(|vm| vm.operation.is_none() && vm.phase == "running")?;
        let more_disk = vm.disks.iter().find(|disk| !disk.volume.starts_with(guest.name));
        let more_nic = vm.nics.get(1);
        if let Some(disk) = more_disk {
            return Some(words(&["volume", "detach", &disk.volume]));
        }
        if let Some(nic) = more_nic {
            return Some(words(&["vm", "nic", "remove", guest.name, &nic.mac]));
        }
        if let Some(chore) = self.replica(guest, vm) {
            return Some(chore);
        }
        if vm.protection != guest.protection.word() {
            return Some(words(&["vm", "protect", guest.name, guest.protection.word(), "--detach"]));
        }
        let snapshots = self.snapshots(guest);
        snapshots.first().filter(|_| snapshots.len() > SNAPSHOTS_KEPT).map(|oldest| delete(oldest))
    }

    /// The volume has a replica where its VM is, one elsewhere, and not too many.
    fn replica(&self, guest: &Guest, vm: &Vm) -> Option<Vec<String>> {
        let volume = self.volume(guest).filter(|volume| volume.moving.is_none())?;
        let home = vm.node.as_deref()?;
        let on: BTreeSet<&str> = volume.replicas.iter().map(|replica| replica.node.as_str()).collect();
        // First of all: a volume takes no replica more.
        if volume.replicas.len() > REPLICAS_KEPT {
            let surplus = volume.replicas.iter().rev().find(|replica| replica.node != home)?;
            return Some(words(&["volume", "replica", "remove", &volume.name, &surplus.place]));
        }
        let mut nodes = self.nodes().iter().map(|node| node.name.as_str());
        let lacks = if on.contains(home) { nodes.find(|node| on.len() < 2 && !on.contains(node)) } else { Some(home) };
        let place = format!("{}:{}", lacks?, POOLS[0]);
        Some(words(&["volume", "replica", "add", &volume.name, &place]))
    }
}

/// A fault left it unfinished, or it is of the volume that goes from VM to VM.
fn is_unwanted(snapshot: &SnapshotView) -> bool {
    !snapshot.usable || snapshot.vm.is_none()
}

fn delete(snapshot: &SnapshotView) -> Vec<String> {
    let volume = snapshot.volumes.first().map(|volume| volume.of.as_str()).unwrap_or_default();
    match &snapshot.vm {
        Some(vm) => words(&["snapshot", "delete", vm, &snapshot.name, "--yes"]),
        None => words(&["snapshot", "delete", volume, &snapshot.name, "--volume", "--yes"]),
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::SnapshotVolume;

    use super::*;
    use crate::{
        example::{disk, replica, well},
        facts::EXTRA,
    };

    fn lines(facts: &Facts) -> Vec<String> {
        facts.chores().iter().map(|words| words.join(" ")).collect()
    }

    fn spoilt(spoil: impl FnOnce(&mut Facts)) -> Vec<String> {
        let mut facts = well();
        spoil(&mut facts);
        lines(&facts)
    }

    #[test]
    fn a_cluster_that_is_well_leaves_nothing_to_do() {
        assert_eq!(lines(&well()), Vec::<String>::new());
    }

    #[test]
    fn devices_leave_a_vm_and_its_protection_comes_back() {
        let mut facts = well();
        facts.vms[0].disks.push(disk(EXTRA.into()));
        facts.vms[0].protection = "none".into();
        assert_eq!(lines(&facts), ["volume detach extra"]);
        facts.vms[0].disks.pop();
        assert_eq!(lines(&facts), ["vm protect c-lockstep lockstep --detach"]);
    }

    #[test]
    fn a_volume_is_where_its_vm_is_and_elsewhere() {
        let elsewhere = ["volume replica add c-restart1-disk n1:fast"];
        assert_eq!(spoilt(|it| it.vms[1].node = Some("n1".into())), elsewhere);
        assert_eq!(spoilt(|it| drop(it.volumes[1].replicas.pop())), elsewhere);
        let four = |it: &mut Facts| {
            let more = replica(2, "spare");
            it.volumes[0].replicas.push(more);
        };
        assert_eq!(spoilt(four), ["volume replica remove c-lockstep-disk n2:spare"]);
    }

    #[test]
    fn unfinished_snapshots_go_and_of_the_others_the_oldest() {
        let snapshot = |name: &str, vm: Option<&str>, taken, usable| SnapshotView {
            name: name.into(),
            vm: vm.map(Into::into),
            taken,
            usable,
            volumes: vec![SnapshotVolume { of: EXTRA.into(), name: name.into(), size_bytes: 0, places: Vec::new() }],
            frozen: None,
            pause_ms: None,
        };
        let none1 = Some("c-none1");
        let found = spoilt(|it| it.snapshots = vec![snapshot("s1", none1, 1, false), snapshot("s2", None, 2, true)]);
        assert_eq!(found, ["snapshot delete c-none1 s1 --yes", "snapshot delete extra s2 --volume --yes"]);
        let found =
            spoilt(|it| it.snapshots = (1..=3).map(|at| snapshot(&format!("s{at}"), none1, at, true)).collect());
        assert_eq!(found, ["snapshot delete c-none1 s1 --yes"]);
    }
}
