//! Differences from a cluster that is well. Pure.

use pollux_api::ProblemCode;
use serde_json::json;

use crate::{facts::Facts, guests::Guest};

impl Facts {
    /// The first thing.
    #[must_use]
    pub fn amiss(&self) -> Option<String> {
        self.amiss_with_nodes()
            .or_else(|| self.guests.iter().find_map(|guest| self.amiss_with(guest)))
            .or_else(|| self.amiss_with_volumes())
            .or_else(|| self.under_way())
    }

    /// The first thing that is wrong with the nodes.
    pub(crate) fn amiss_with_nodes(&self) -> Option<String> {
        self.clusters.iter().find_map(|cluster| {
            let by = &cluster.answered_by;
            let ill = cluster.nodes.iter().find(|node| node.health != "alive");
            // A lab's pools share the disk of its machine, and a tenth of that is plenty for them.
            let problem = cluster.problems.iter().find(|problem| problem.code != ProblemCode::PoolSpaceLow);
            let problem = problem.map(|problem| format!("{by} says: {}", problem.what));
            let ill = ill.map(|node| format!("{by} says that {} is {}", node.name, node.health));
            problem.or(ill).or_else(|| (!cluster.quorum).then(|| format!("{by} sees no quorum")))
        })
    }

    fn amiss_with(&self, guest: &Guest) -> Option<String> {
        let Some(vm) = self.vm(guest) else { return Some(format!("there is no VM {}", guest.name)) };
        let runs = vm.phase == "running" && vm.runtime == "running" && !vm.restarting;
        if !runs || vm.trouble.is_some() || vm.operation.is_some() {
            let trouble = vm.trouble.as_deref().unwrap_or("no trouble");
            return Some(format!("VM {} is {} and {} ({trouble})", vm.name, vm.phase, vm.runtime));
        }
        vm.at_risk.then(|| format!("VM {} would not survive its host", vm.name))
    }

    fn amiss_with_volumes(&self) -> Option<String> {
        self.volumes.iter().find_map(|volume| {
            let lacking = volume.replicas.iter().find(|replica| !replica.in_sync);
            let lacking = lacking.map(|it| format!("volume {} is not in sync in {}", volume.name, it.place));
            lacking.or_else(|| volume.moving.is_some().then(|| format!("volume {} is moving", volume.name)))
        })
    }

    fn under_way(&self) -> Option<String> {
        let open = self.operations.iter().find(|operation| operation.result.is_none())?;
        Some(format!(
            "`op list` has a {} of {} that is {}",
            json!(open.kind).as_str().unwrap_or_default(),
            open.vm,
            open.phase
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{example::well, views::Problem};

    #[test]
    fn a_lab_is_well_on_a_machine_whose_disk_is_nearly_full() {
        let amiss = |code| {
            let mut facts = well();
            facts.clusters[0].problems.push(Problem::new(code, "", ""));
            facts.amiss()
        };
        assert_eq!(amiss(ProblemCode::PoolSpaceLow), None);
        assert!(amiss(ProblemCode::PoolFull).is_some());
    }

    #[test]
    fn whatever_is_amiss_is_named() {
        assert_eq!(well().amiss(), None);
        let amiss = |spoil: fn(&mut Facts)| {
            let mut facts = well();
            spoil(&mut facts);
            facts.amiss().expect("something is amiss")
        };
        assert!(amiss(|it| it.clusters[0].nodes[1].health = "down".into()).contains("n2 is down"));
        assert!(amiss(|it| it.vms[1].runtime = "waiting".into()).contains("c-restart1 is running and waiting"));
        assert!(amiss(|it| it.vms[0].at_risk = true).contains("c-lockstep would not survive"));
        assert!(amiss(|it| it.volumes[0].replicas[1].in_sync = false).contains("n2:fast"));
        assert!(amiss(|it| drop(it.vms.pop())).contains("no VM c-none2"));
        let mut facts = well();
        let drain = json!({
            "id": "", "kind": "drain", "vm": "n2", "from": "", "to": "", "phase": "emptying", "blackout_ms_max": 0,
            "cancel": false, "started": 0,
        });
        facts.operations.push(serde_json::from_value(drain).unwrap());
        assert!(facts.amiss().is_some_and(|why| why.contains("drain of n2")));
    }
}
