//! The steps of a careless operator, who never thinks of their effect on protection. Pure.

use rand::{RngExt, seq::IndexedRandom as _};

use crate::{
    cluster_status::inventory::{ClusterInventory, EXTRA_VOLUME, POOLS, split_args},
    observe::label_linearizability::LABELLED,
};

/// A bridge that only some hosts have.
pub(crate) const SIDE_BRIDGE: &str = "br9";
const LABEL: &str = "ssd";

/// One thing that the operator does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CarelessStep {
    /// A `pollux` command.
    Command(Vec<String>),
    /// Creates or deletes the side bridge of a host, without telling the cluster.
    SideBridge { node: String, exists: bool },
}

/// A random step that names existing objects.
pub fn draw(random: &mut impl RngExt, inventory: &ClusterInventory) -> Option<CarelessStep> {
    let number = random.random_range(0..inventory.guests.len());
    let guest = &inventory.guests[number];
    let vm = guest.name;
    let other_vm = inventory.guests[(number + 1) % inventory.guests.len()].name;
    let node = &inventory.nodes().choose(random)?.name;
    let other_node = &inventory.nodes().choose(random)?.name;
    let pool = format!("{node}:{}", POOLS.choose(random)?);
    let volume = inventory.volumes.choose(random)?;
    let replica = &volume.replicas.choose(random)?.place;
    let volume = &volume.name;

    let line = match random.random_range(0..18) {
        0..=2 => format!("volume move {volume} --from {replica} --to {pool}"),
        3..=5 => format!("volume replica remove {volume} {replica}"),
        6 => format!("volume replica add {volume} {pool}"),
        7 => format!("vm migrate {vm} --to {node} {}", ["--with-storage", "--compute-only", ""].choose(random)?),
        8 | 9 => {
            let only_on = format!("--only-on {node} --only-on {other_node}");
            let rules = [only_on, format!("--label {LABEL}"), format!("--apart-from {other_vm}"), String::new()];
            format!("vm place {vm} {}", rules.choose(random)?)
        }
        // The labels of these nodes are the registers of the check for linearizability.
        10 if LABELLED.contains(&node.as_str()) => return None,
        10 if random.random() => format!("node set {node} --label {LABEL}"),
        10 => format!("node set {node} --no-labels"),
        11 => format!("volume attach {EXTRA_VOLUME} --vm {vm}"),
        12 | 13 => format!("vm nic add {vm} {SIDE_BRIDGE}"),
        14 => format!("node drain {node} --deadline 90s"),
        15 => "cluster pause-healing 1h".to_owned(),
        _ => return Some(CarelessStep::SideBridge { node: node.clone(), exists: random.random_ratio(1, 3) }),
    };
    let consent = if random.random_ratio(1, 3) { " --allow-unprotected" } else { "" };
    Some(CarelessStep::Command(split_args(&(line + consent))))
}

/// The command in a problem's advice, as its reader would type it. `None`: there is none, it only shows something, or
/// it has a word in capitals for the reader to fill in.
#[must_use]
pub fn remedy_in(advice: &str) -> Option<Vec<String>> {
    let (_, rest) = advice.split_once("`pollux ")?;
    let words = split_args(rest.split_once('`')?.0);
    let only_shows = ["show", "why", "list", "watch", "status"].contains(&words.get(1)?.as_str());
    let has_blank = words.iter().any(|word| word.contains(|letter: char| letter.is_ascii_uppercase()));
    if only_shows || has_blank { None } else { Some(words) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_command_is_a_remedy() {
        let remedy = |advice| remedy_in(advice).map(|words| words.join(" "));
        assert_eq!(remedy("end it: `pollux node undrain n2`").as_deref(), Some("node undrain n2"));
        for advice in ["add a host", "see `pollux volume show data`", "`pollux vm protect NAME none`"] {
            assert_eq!(remedy(advice), None, "{advice}");
        }
    }
}
