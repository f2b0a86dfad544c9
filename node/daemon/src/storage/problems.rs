//! Problems of volumes, and their remedies.

use pollux_api::{Problem, ProblemCode};
use pollux_pools::Space;
use pollux_state::{
    ClusterState,
    id::ReplicaId,
    volume::{Purpose, Replica, Volume},
};

use super::{Room, views};
use crate::api::Down;

/// The reason why a replica does not count.
enum Fault {
    /// Its node cannot use it, for this reason.
    Failed(String),
    /// Its node, of this name, is down.
    Down(String),
    /// It lacks writes.
    Behind,
    /// It lacks writes, and its pool has no room for them.
    Full,
}

/// Problems of all volumes that have fewer usable replicas than they should have, or none. Those that only wait for hosts
/// that are down are told with their hosts.
pub(crate) fn of(state: &ClusterState, down: &Down, room: &Room) -> Vec<Problem> {
    let waits = |volume: &Volume| {
        let faults = faults(state, volume, down, room);
        !faults.is_empty() && faults.iter().all(|(_, fault)| matches!(fault, Fault::Down(_)))
    };
    let volumes = state.volumes.values().filter(|volume| interrupted(state, volume).is_some() || !waits(volume));
    volumes.filter_map(|volume| of_volume(state, volume, down, room)).collect()
}

/// The problem of one volume.
pub(crate) fn of_volume(state: &ClusterState, volume: &Volume, down: &Down, room: &Room) -> Option<Problem> {
    if let Some(problem) = interrupted(state, volume) {
        return Some(problem);
    }
    let faults = faults(state, volume, down, room);
    let (place, first) = faults.first()?;
    let (all, name) = (volume.replicas.len(), &volume.name);
    let sound = all - faults.len();
    let told: Vec<String> = faults.iter().map(|(place, fault)| fault.told(place)).collect();
    let told = told.join("; ");
    if sound == 0 {
        let what = format!("volume {name} cannot be used, because none of its replicas can: {told}");
        let todo = first.todo(name, place, false);
        // The replica that was in sync last lacks the least.
        let behind = volume.replicas.iter().filter(|(id, replica)| {
            !volume.set.contains(id)
                && !replica.filling
                && matches!(fault(state, volume, **id, replica, down), Some(Fault::Behind))
        });
        let left = |id: ReplicaId| views::left_at(state, volume, state.node_of_replica(volume, id));
        let older = behind.max_by_key(|(id, _)| left(**id)).map(|(_, replica)| state.place_of(replica.pool));
        let todo = match older {
            Some(older) => {
                let lost = faults
                    .iter()
                    .find(|(_, fault)| !matches!(fault, Fault::Behind | Fault::Full))
                    .map(|(place, fault)| fault.todo(name, place, false));
                format!(
                    "{}; if that is lost for good, there is an older copy in {older}: `pollux volume accept {name} --from {older} --operator YOU`",
                    lost.unwrap_or(todo)
                )
            }
            None => todo,
        };
        return Some(Problem::new(ProblemCode::VolumeUnavailable, what, todo).volumes([name]));
    }
    let what = format!("volume {name} has {sound} of {all} replicas in sync: {told}");
    Some(Problem::new(ProblemCode::VolumeDegraded, what, first.todo(name, place, true)).volumes([name]))
}

/// The replicas that do not count, by place.
fn faults(state: &ClusterState, volume: &Volume, down: &Down, room: &Room) -> Vec<(String, Fault)> {
    let faulty = volume.replicas.iter().filter_map(|(id, replica)| {
        let fault = fault(state, volume, *id, replica, down)?;
        let is_full = matches!(fault, Fault::Behind) && room.get(&replica.pool).is_some_and(Space::is_full);
        Some((state.place_of(replica.pool), if is_full { Fault::Full } else { fault }))
    });
    faulty.collect()
}

/// The problem of an import that ended before the volume was complete.
fn interrupted(state: &ClusterState, volume: &Volume) -> Option<Problem> {
    let lives = volume.holder.is_some_and(|hold| hold.purpose == Purpose::Import && state.lives(hold.owner));
    if !volume.incomplete || lives {
        return None;
    }
    let name = &volume.name;
    let what = format!("an import into volume {name} was never finished, and its content is incomplete");
    Some(
        Problem::new(
            ProblemCode::VolumeIncomplete,
            what,
            format!("delete it (`pollux volume delete {name}`) and import it again"),
        )
        .volumes([name]),
    )
}

fn fault(state: &ClusterState, volume: &Volume, id: ReplicaId, replica: &Replica, down: &Down) -> Option<Fault> {
    // A replica that a move creates is no loss while it is incomplete.
    let coming = volume.moving.is_some_and(|moving| moving.to == id);
    if let Some(why) = &replica.failed {
        return Some(Fault::Failed(state.in_names(why)));
    }
    let node = state.node_of_replica(volume, id)?;
    if down.contains(&node) {
        return Some(Fault::Down(state.name_of(node).unwrap_or_default().to_owned()));
    }
    // A replica that does not exist yet will be made in a moment.
    (replica.made && !coming && !volume.set.contains(&id)).then_some(Fault::Behind)
}

impl Fault {
    fn told(&self, place: &str) -> String {
        match self {
            Self::Failed(why) => format!("the one in {place} cannot be used ({why})"),
            Self::Down(node) => format!("the one in {place} is unreachable, because {node} is down"),
            Self::Behind => format!("the one in {place} lacks writes"),
            Self::Full => format!("the one in {place} lacks writes, and waits until that pool has room"),
        }
    }

    fn todo(&self, volume: &str, place: &str, others: bool) -> String {
        match self {
            Self::Failed(_) if others => format!(
                "repair the cause, and the replica is used again automatically; or replace it: `pollux volume replica add {volume} \
                 NODE:POOL`, then `pollux volume replica remove {volume} {place}`"
            ),
            Self::Failed(_) => "repair the cause; the replica is then used again automatically".to_owned(),
            Self::Down(node) => format!("bring {node} back; its replica then catches up by itself"),
            Self::Behind => {
                format!("none, it catches up by itself; see the progress with `pollux volume show {volume}`")
            }
            Self::Full => format!(
                "make room in {place}, and the replica catches up by itself; or give the volume another one: `pollux volume replica \
                 add {volume} NODE:POOL`, then `pollux volume replica remove {volume} {place}`"
            ),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use pollux_examples::state::volume;
    use pollux_state::{
        id::{Incarnation, NodeId, Owner, PoolId},
        volume::{Hold, Pool},
    };

    use super::*;

    /// A volume with replicas 1 and 2 in pools of n1 and n2, both in sync.
    pub(in super::super) fn data() -> (ClusterState, Volume) {
        let mut state = ClusterState::default();
        for id in [1, 2] {
            let (node, name, path) = (NodeId(id), "fast".to_owned(), "/srv/fast".to_owned());
            state.pools.insert(PoolId(id), Pool { id: PoolId(id), node, name, path, since: 0 });
        }
        (state, volume(&[1, 2], &[1, 2]))
    }

    #[test]
    fn a_volume_that_is_whole_is_no_problem_and_one_that_is_not_is_told_once_with_what_to_do() {
        let (state, whole) = data();
        let none = Down::new();
        assert_eq!(of_volume(&state, &whole, &none, &Room::new()), None);

        let down = Down::from([NodeId(2)]);
        let problem = of_volume(&state, &whole, &down, &Room::new()).expect("n2 is down");
        assert!(problem.what.starts_with("volume data has 1 of 2 replicas in sync"), "{problem:?}");

        let mut both = state.clone();
        both.volumes.insert(whole.id, whole.clone());
        assert!(of(&both, &down, &Room::new()).is_empty(), "it is told with its host");

        let behind = Volume { set: BTreeSet::from([ReplicaId(1)]), ..whole.clone() };
        let problem = of_volume(&state, &behind, &none, &Room::new()).expect("one is behind");
        assert!(problem.what.contains("lacks writes") && problem.todo.starts_with("none, "), "{problem:?}");
        let (size, free) = (1 << 30, 4096);
        let full = Space { size, free, used: 0, file_max: None, in_memory: false, shares: false, replicas: Vec::new() };
        let problem = of_volume(&state, &behind, &none, &[(PoolId(2), full)].into()).expect("it waits for room");
        assert!(problem.what.contains("waits until") && problem.todo.starts_with("make room"), "{problem:?}");

        let mut failed = whole.clone();
        failed.replicas.get_mut(&ReplicaId(2)).expect("it").failed = Some("its log is torn".into());
        let problem = of_volume(&state, &failed, &none, &Room::new()).expect("one failed");
        assert!(
            problem.what.contains("its log is torn") && problem.todo.contains("replica remove data"),
            "{problem:?}"
        );

        let all = of_volume(&state, &whole, &Down::from([NodeId(1), NodeId(2)]), &Room::new()).expect("all are down");
        assert!(all.what.starts_with("volume data cannot be used"), "{all:?}");
    }

    #[test]
    fn half_of_an_import_is_told_as_that() {
        let (state, volume) = data();
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(4) };
        let holder = Some(Hold { owner, purpose: Purpose::Import, since: 0 });
        let half = Volume { incomplete: true, holder, ..volume };
        let problem = of_volume(&state, &half, &Down::new(), &Room::new()).expect("that life is over");
        assert!(problem.what.contains("never finished") && problem.todo.contains("volume delete data"), "{problem:?}");
    }
}
