//! Victims of a fault, found by their part in the cluster at that moment. Pure.

use pollux_state::chaos::FaultKind;

use crate::{
    file::Target,
    views::{Cluster, Node, Vm},
};

/// A fault of a scenario cannot be applied to this cluster now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum AimError {
    #[error("it has no victim")]
    NoTarget,
    #[error("no node answers")]
    NoAnswer,
    #[error("no node leads")]
    NoLeader,
    #[error("{0} is on no node")]
    NoOwner(String),
    #[error("no second node stands by for {0}")]
    NoSecondary(String),
    #[error("the cluster has no node {name}; it has {}", .known.join(", "))]
    UnknownNode { name: String, known: Vec<String> },
    #[error("no node has the label {0}; `pollux node set NODE --label {0}` gives it one")]
    UnknownLabel(String),
    #[error("the cluster has no such VM; it has {}", .known.join(", "))]
    UnknownVm { known: Vec<String> },
    #[error("the lab has no such VM; it has {}", .known.join(", "))]
    UnknownLabVm { known: Vec<&'static str> },
    #[error("{0} is no node of a lab")]
    UnknownLabNode(String),
    #[error("`{command}` is none of the commands for an operator: {}", .known.join(", "))]
    UnknownCommand { command: String, known: Vec<&'static str> },
    #[error("that is no VM")]
    NotAVm,
    #[error("that is a cable")]
    NotANode,
    #[error("a lab shares its host's kernel; `kill` is the nearest to `reset`")]
    ResetInLab,
    #[error("`with-vms` is for labs: a daemon stops itself alone")]
    WithVmsOnHosts,
    #[error("{0} is spared: the run reaches the cluster through no other node")]
    OnlyEndpoint(String),
    #[error("{node} is spared, as it has VM {vm}")]
    Excluded { node: String, vm: String },
    #[error("no faults are allowed on {0}")]
    NodeNotAllowed(String),
    #[error("`{0}` is not among the allowed faults")]
    FaultNotAllowed(FaultKind),
}

/// The parts of a cluster by which a scenario names its victims.
#[derive(Clone, Copy, Debug)]
pub struct Parts<'a> {
    /// The cluster itself.
    pub cluster: &'a Cluster,
    /// Its VMs.
    pub vms: &'a [Vm],
}

/// The victim of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Victim {
    /// A node.
    Node(String),
    /// The cable between two nodes.
    Between(String, String),
    /// One direction of it.
    Towards {
        /// The node that is not heard any more.
        from: String,
        /// The node that does not hear it.
        to: String,
    },
}

impl Parts<'_> {
    /// The victim of fault number `number`, from 1. Nodes with the same label take turns.
    ///
    /// # Errors
    /// There is none now, for this reason.
    pub fn find(&self, target: &Target, number: u32) -> Result<Victim, AimError> {
        Ok(match target {
            Target::Leader => Victim::Node(self.cluster.leader.clone().ok_or(AimError::NoLeader)?),
            Target::Node(name) => Victim::Node(self.node(name)?),
            Target::Label(label) => Victim::Node(self.labelled(label, number)?),
            Target::Owner(vm) => Victim::Node(self.vm(vm)?.node.clone().ok_or(AimError::NoOwner(vm.clone()))?),
            Target::Second(vm) => {
                let second = self.vm(vm)?.secondary.as_ref().map(|second| second.node.clone());
                Victim::Node(second.ok_or(AimError::NoSecondary(vm.clone()))?)
            }
            Target::Between(one, other) => Victim::Between(self.node(one)?, self.node(other)?),
            Target::Towards { from, to } => Victim::Towards { from: self.node(from)?, to: self.node(to)? },
        })
    }

    fn node(&self, name: &str) -> Result<String, AimError> {
        let names = || self.cluster.nodes.iter().map(|node| node.name.as_str());
        if names().any(|known| known == name) {
            return Ok(name.to_owned());
        }
        Err(AimError::UnknownNode { name: name.to_owned(), known: names().map(str::to_owned).collect() })
    }

    fn labelled(&self, label: &str, number: u32) -> Result<String, AimError> {
        let has_it = |node: &&Node| node.labels.iter().any(|known| known == label);
        let nodes: Vec<&String> = self.cluster.nodes.iter().filter(has_it).map(|node| &node.name).collect();
        let turn = usize::try_from(number.saturating_sub(1)).unwrap_or_default().checked_rem(nodes.len());
        let node = turn.and_then(|turn| nodes.get(turn));
        node.map(|name| (*name).clone()).ok_or_else(|| AimError::UnknownLabel(label.to_owned()))
    }

    fn vm(&self, name: &str) -> Result<&Vm, AimError> {
        let unknown = || AimError::UnknownVm { known: self.vms.iter().map(|vm| vm.name.clone()).collect() };
        self.vms.iter().find(|vm| vm.name == name).ok_or_else(unknown)
    }
}

impl Victim {
    /// The nodes that it concerns.
    #[must_use]
    pub fn nodes(&self) -> Vec<&str> {
        match self {
            Self::Node(node) => vec![node],
            Self::Between(one, other) | Self::Towards { from: one, to: other } => vec![one, other],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::secondary_on;

    fn found(target: &str, number: u32) -> Result<String, AimError> {
        let node =
            |name: &str, label: &str| Node { name: name.to_owned(), labels: vec![label.to_owned()], ..Node::default() };
        let vm = |name: &str, node: &str, second: Option<&str>| Vm {
            name: name.to_owned(),
            node: Some(node.to_owned()),
            secondary: second.map(|node| secondary_on(node.to_owned())),
            ..Vm::default()
        };
        let cluster = Cluster {
            leader: Some("n1".to_owned()),
            nodes: vec![node("n1", "rack1"), node("n2", "rack2"), node("n3", "rack1")],
            ..Cluster::default()
        };
        let vms = [vm("web", "n2", Some("n3")), vm("db", "n3", None)];
        Parts { cluster: &cluster, vms: &vms }
            .find(&target.parse().unwrap(), number)
            .map(|victim| victim.nodes().join(" "))
    }

    #[test]
    fn a_victim_is_found_by_its_part() {
        for (target, nodes) in [
            ("leader", "n1"),
            ("n2", "n2"),
            ("owner:db", "n3"),
            ("second:web", "n3"),
            ("n1:n2", "n1 n2"),
            ("n3>n1", "n3 n1"),
        ] {
            assert_eq!(found(target, 1).as_deref(), Ok(nodes));
        }
        for (target, why) in [
            ("n4", "no node n4; it has n1, n2, n3"),
            ("n1>n4", "no node n4"),
            ("owner:cron", "no such VM; it has web, db"),
            ("second:db", "no second node"),
            ("label:rack3", "no node has the label rack3"),
        ] {
            assert!(found(target, 1).is_err_and(|error| error.to_string().contains(why)), "{target}");
        }
    }

    #[test]
    fn nodes_with_the_same_label_take_turns() {
        assert_eq!([1, 2, 3].map(|number| found("label:rack1", number).unwrap()), ["n1", "n3", "n1"]);
    }
}
