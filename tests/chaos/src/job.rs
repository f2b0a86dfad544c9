//! An operator's jobs. Pure: a job is turned into commands by what the cluster says of itself at that time.
//!
//! The second command of a job takes back what the first one did. What stays all the same, [`crate::facts::Facts::chores`] tidies up.

use std::time::Duration;

use crate::{
    facts::{EXTRA, Facts, POOLS, words},
    guests::{GUESTS, Protection},
    views::Volume,
};

/// A volume grows by so many bytes each time, up to [`SIZE_BYTES_MAX`].
const GROWTH_BYTES: u64 = 4 << 20;
/// Volumes are copied again and again: beyond this that would take too long.
const SIZE_BYTES_MAX: u64 = 256 << 20;

/// The kinds of an operator's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A VM moves to another node, once in four times while it stands still.
    Migrate,
    /// A snapshot is taken, and the oldest one deleted.
    Snapshot,
    /// A volume is attached and detached.
    Attach,
    /// A network card comes and goes.
    Nic,
    /// A VM's volume grows.
    Grow,
    /// A replica moves to another pool, of its node or of another.
    MoveVolume,
    /// A volume gets one replica more.
    AddReplica,
    /// A volume has one replica less.
    RemoveReplica,
    /// A VM's protection is ended and begins again; one without protection gets some for a while.
    Protect,
    /// A node is emptied, and takes VMs again.
    Drain,
    /// A VM is restarted.
    Restart,
    /// The VM in lockstep changes places with its second node.
    Failover,
}

impl Kind {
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
pub struct Job {
    /// Its kind.
    pub kind: Kind,
    /// For which guest, by its number from 0.
    pub guest: usize,
    /// So long after the beginning of the round.
    pub after: Duration,
    /// Decides what else there is to choose.
    pub dice: u64,
}

impl Job {
    /// The node on which the operator sits.
    #[must_use]
    pub fn via(&self, nodes: usize) -> usize {
        self.pick(3, nodes)
    }

    /// Dice by which the operator sits on node `via`, from 0.
    #[must_use]
    pub fn dice_for(via: u8) -> u64 {
        u64::from(via) << 24
    }

    /// The job as words for `pollux`, one command after the other. None: there is nothing to do.
    #[must_use]
    pub fn commands(&self, facts: &Facts) -> Vec<Vec<String>> {
        let guest = &GUESTS[self.guest];
        let (Some(vm), Some(volume)) = (facts.vm(guest), facts.volume(guest)) else { return Vec::new() };
        let name = guest.name;
        let home = vm.node.as_deref().unwrap_or_default();
        let nodes: Vec<&str> = facts.nodes().iter().map(|node| node.name.as_str()).collect();
        match self.kind {
            Kind::Migrate => {
                let others: Vec<&str> = nodes.iter().copied().filter(|node| *node != home).collect();
                let Some(to) = self.one(0, &others) else { return Vec::new() };
                let mut migrate = words(&["vm", "migrate", name, "--to", to]);
                migrate.extend((self.pick(1, 4) == 0).then(|| "--warm".to_owned()));
                vec![migrate]
            }
            Kind::Snapshot => {
                let new = words(&["snapshot", "create", name, &format!("s{:08x}", self.dice >> 32)]);
                let oldest = facts.snapshots(guest).first().map(|it| it.name.clone());
                let delete = oldest.map(|it| words(&["snapshot", "delete", name, &it, "--yes"]));
                [Some(new), delete].into_iter().flatten().collect()
            }
            Kind::Attach => {
                vec![words(&["volume", "attach", EXTRA, "--vm", name]), words(&["volume", "detach", EXTRA])]
            }
            Kind::Nic => {
                let mac = format!("52:54:00:c4:a0:{:02x}", self.guest);
                let card = format!("br0,mac={mac}");
                vec![words(&["vm", "nic", "add", name, &card]), words(&["vm", "nic", "remove", name, &mac])]
            }
            Kind::Grow => {
                let size = volume.size_bytes + GROWTH_BYTES;
                let kib = format!("{}K", size / 1024);
                let grow = (size <= SIZE_BYTES_MAX).then(|| words(&["volume", "grow", &volume.name, "--size", &kib]));
                grow.into_iter().collect()
            }
            Kind::MoveVolume => self.moves(volume, home, &nodes).into_iter().collect(),
            Kind::AddReplica => {
                let free: Vec<&str> = nodes.into_iter().filter(|node| !has(volume, node)).collect();
                let place = self.one(0, &free).map(|node| format!("{node}:{}", POOLS[self.pick(1, POOLS.len())]));
                place.iter().map(|place| words(&["volume", "replica", "add", &volume.name, place])).collect()
            }
            Kind::RemoveReplica => {
                // One stays elsewhere.
                let away = volume.replicas.iter().filter(|it| it.node != home).map(|it| it.place.as_str());
                let away: Vec<&str> = away.collect();
                let place = self.one(0, &away).filter(|_| away.len() > 1);
                place.iter().map(|place| words(&["volume", "replica", "remove", &volume.name, place])).collect()
            }
            Kind::Protect => {
                let [first, then] = match guest.protection {
                    Protection::None => [Protection::Restart, Protection::None],
                    protection @ (Protection::Lockstep | Protection::Restart) => [Protection::None, protection],
                };
                [first, then].iter().map(|kind| words(&["vm", "protect", name, kind.word()])).collect()
            }
            Kind::Drain => {
                let Some(node) = self.one(0, &nodes) else { return Vec::new() };
                vec![words(&["node", "drain", node, "--deadline", "90s"]), words(&["node", "undrain", node])]
            }
            Kind::Restart => {
                let mut restart = words(&["vm", "restart", name]);
                restart.extend((self.pick(0, 2) == 0).then(|| "--force".to_owned()));
                vec![restart]
            }
            Kind::Failover => vec![words(&["vm", "failover", name])],
        }
    }

    /// A replica where the VM is stays on that node; another one may go to a node that has none.
    fn moves(&self, volume: &Volume, home: &str, nodes: &[&str]) -> Option<Vec<String>> {
        let places: Vec<(&str, &str)> =
            volume.replicas.iter().map(|it| (it.node.as_str(), it.place.as_str())).collect();
        let (node, from) = self.one(0, &places)?;
        let free: Vec<&str> = nodes.iter().copied().filter(|node| !has(volume, node)).collect();
        let to = match self.one(1, &free).filter(|_| node != home && self.pick(2, 2) == 0) {
            Some(other) => format!("{other}:{}", POOLS[0]),
            None => POOLS.iter().map(|pool| format!("{node}:{pool}")).find(|place| place != from)?,
        };
        Some(words(&["volume", "move", &volume.name, "--from", from, "--to", &to]))
    }

    /// Throw number `throw`, one of `0..of`.
    fn pick(&self, throw: u32, of: usize) -> usize {
        // Below `of`, which is a usize.
        usize::try_from((self.dice >> (8 * throw)) % 251 % of.max(1) as u64).unwrap_or_default()
    }

    fn one<T: Copy>(&self, throw: u32, of: &[T]) -> Option<T> {
        of.get(self.pick(throw, of.len())).copied()
    }
}

fn has(volume: &Volume, node: &str) -> bool {
    volume.replicas.iter().any(|replica| replica.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::well;

    fn lines(kind: Kind, guest: usize, dice: u64) -> Vec<String> {
        let job = Job { kind, guest, after: Duration::ZERO, dice };
        job.commands(&well()).iter().map(|words| words.join(" ")).collect()
    }

    #[test]
    fn a_job_names_what_there_is() {
        // c-restart1 is on n2, and has replicas there and on n3.
        assert_eq!(lines(Kind::Migrate, 1, 0x0100), ["vm migrate c-restart1 --to n3"]);
        assert_eq!(lines(Kind::AddReplica, 1, 0), ["volume replica add c-restart1-disk n1:fast"]);
        assert_eq!(lines(Kind::Grow, 1, 0), ["volume grow c-restart1-disk --size 69632K"]);
        assert_eq!(lines(Kind::Protect, 3, 0), ["vm protect c-none1 restart", "vm protect c-none1 none"]);
        assert_eq!(lines(Kind::RemoveReplica, 1, 0), Vec::<String>::new(), "it is the only one elsewhere");
    }

    #[test]
    fn a_replica_beside_its_vm_stays_on_that_node() {
        for dice in (0..0x0100_0000).step_by(9_973) {
            let line = lines(Kind::MoveVolume, 1, dice).concat();
            let (from, to) = line.split_once(" --to ").expect("a volume has replicas");
            assert!(!from.ends_with("--from n2:fast") || to == "n2:spare", "{line}");
        }
    }
}
