//! Results of comparing replicas: each node knows its own, and the newest result for a volume counts.

use std::collections::BTreeMap;

use pollux_api::{ComparedView, DifferingReplica, Problem, ProblemCode};
use pollux_pools::Compared;
use pollux_state::{
    ClusterState,
    id::{ReplicaId, VolumeId},
    volume::Volume,
};

use super::super::forward;
use crate::{
    api::{Api, Down},
    question::ask,
};

/// The newest result for each volume.
pub(crate) type Newest = BTreeMap<VolumeId, Compared>;

impl Api {
    /// Asks every node that is not down.
    pub(crate) async fn comparisons(&self, state: &ClusterState, down: &Down) -> Newest {
        if state.volumes.values().all(|volume| volume.replicas.len() < 2) {
            return Newest::new();
        }
        let nodes = state.hosts().map(|node| node.id).filter(|node| !down.contains(node));
        let ask = nodes.map(|node| forward::ask(&self.0, node, ask::Compared));
        newest(futures::future::join_all(ask).await.into_iter().flatten())
    }
}

fn newest(told: impl Iterator<Item = Vec<(VolumeId, Compared)>>) -> Newest {
    let mut newest = Newest::new();
    for (volume, compared) in told.flatten() {
        match newest.get(&volume) {
            Some(known) if known.at >= compared.at => {}
            Some(_) | None => drop(newest.insert(volume, compared)),
        }
    }
    newest
}

/// The API's view of a result, without replicas that no longer exist.
pub(super) fn view(state: &ClusterState, volume: &Volume, compared: &Compared) -> ComparedView {
    let there = compared.differs.iter().filter(|it| volume.replicas.contains_key(&ReplicaId(it.replica)));
    ComparedView {
        at: compared.at,
        by: compared.by.clone(),
        whole: compared.whole,
        left_out_bytes: compared.left_out,
        differs: there
            .map(|it| DifferingReplica {
                place: state.place_of_replica(volume, ReplicaId(it.replica)),
                bytes: it.bytes,
                first: it.first,
            })
            .collect(),
    }
}

/// Volumes whose replicas were found to differ.
pub(crate) fn problems_of(state: &ClusterState, newest: &Newest) -> Vec<Problem> {
    let found = newest.iter().filter_map(|(id, compared)| {
        let volume = state.volumes.get(id)?;
        let name = &volume.name;
        let view = view(state, volume, compared);
        let told: Vec<String> = view
            .differs
            .iter()
            .map(|it| format!("{} by {} bytes, the first at offset {}", it.place, it.bytes, it.first))
            .collect();
        if told.is_empty() {
            return None;
        }
        let authority = state.place_of_replica(volume, volume.authority);
        let what = format!(
            "volume {name}: replicas differ from the authority {authority}: {}; found by {}",
            told.join("; "),
            view.by
        );
        let todo = format!(
            "check the disks of these replicas; then run `pollux volume verify {name} --repair`, or, if the disk of {authority} is broken, \
             `pollux volume replica remove {name} {authority}`"
        );
        Some(Problem::new(ProblemCode::ReplicasDiffer, what, todo).volumes([name]))
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use pollux_pools::Differing;

    use super::{super::problems::tests::data, *};

    fn compared(at: u64, differs: &[u64]) -> Compared {
        let differs = differs.iter().map(|replica| Differing { replica: *replica, bytes: 65_536, first: 4_096 });
        Compared { at, by: "scrub".into(), whole: true, left_out: 0, differs: differs.collect() }
    }

    #[test]
    fn the_newest_word_about_a_volume_counts() {
        let (mut state, volume) = data();
        state.volumes.insert(volume.id, volume.clone());
        let told = |words: &[Compared]| newest(words.iter().map(|word| vec![(volume.id, word.clone())]));
        let problems = problems_of(&state, &told(&[compared(2, &[2]), compared(1, &[])]));
        assert_eq!(problems.len(), 1);
        assert!(problems[0].what.starts_with("volume data: ") && problems[0].todo.contains("--repair"), "{problems:?}");
        assert!(problems_of(&state, &told(&[compared(1, &[2]), compared(2, &[])])).is_empty(), "it was repaired since");
        assert!(problems_of(&state, &told(&[compared(2, &[7])])).is_empty(), "that replica is gone");
        assert!(problems_of(&ClusterState::default(), &told(&[compared(2, &[2])])).is_empty(), "the volume is gone");
    }
}
