//! Resolves the targets of a fault by their current role in the cluster. Pure.

use pollux_state::chaos::FaultKind;

use crate::{
    cluster_status::cli_json::{ClusterStatusJson, Node, Vm},
    scenario::scenario_file::FaultTarget,
};

/// A fault of a scenario cannot be applied to this cluster now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FaultTargetError {
    #[error("it has no target")]
    NoTarget,
    #[error("no node responds")]
    NoAnswer,
    #[error("there is no leader")]
    NoLeader,
    #[error("{0} is not running on any node")]
    NoOwner(String),
    #[error("{0} has no secondary")]
    NoSecondary(String),
    #[error("the cluster has no node {name}; it has {}", .known.join(", "))]
    UnknownNode { name: String, known: Vec<String> },
    #[error("no node has the label {0}; add it with `pollux node set NODE --label {0}`")]
    UnknownLabel(String),
    #[error("the cluster has no such VM; it has {}", .known.join(", "))]
    UnknownVm { known: Vec<String> },
    #[error("the lab has no such VM; it has {}", .known.join(", "))]
    UnknownLabVm { known: Vec<&'static str> },
    #[error("{0} is not a lab node")]
    UnknownLabNode(String),
    #[error("`{command}` is not a supported operator command; use one of: {}", .known.join(", "))]
    UnknownCommand { command: String, known: Vec<&'static str> },
    #[error("the target is not a VM")]
    NotAVm,
    #[error("the target is a link, not a node")]
    NotANode,
    #[error("a lab shares its host's kernel; `kill` is the nearest to `reset`")]
    ResetInLab,
    #[error("`with-vms` works only in a lab: a daemon can pause only itself")]
    WithVmsOnHosts,
    #[error("`{0}` works only in a lab; add --lab")]
    SiteFaultOnHosts(&'static str),
    #[error("{0} is excluded: it is the run's only connection to the cluster")]
    OnlyEndpoint(String),
    #[error("{node} is excluded because it hosts VM {vm}")]
    Excluded { node: String, vm: String },
    #[error("no faults are allowed on {0}")]
    NodeNotAllowed(String),
    #[error("`{0}` is not among the allowed faults")]
    FaultNotAllowed(FaultKind),
}

/// The cluster state against which a scenario's targets are resolved.
#[derive(Clone, Copy, Debug)]
pub struct VictimResolver<'a> {
    /// The cluster itself.
    pub cluster: &'a ClusterStatusJson,
    pub vms: &'a [Vm],
}

/// The victim of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultVictim {
    Node(String),
    /// The link between two nodes.
    Between(String, String),
    /// One direction of it.
    Towards {
        /// The node whose packets are dropped.
        from: String,
        /// Their destination.
        to: String,
    },
}

impl VictimResolver<'_> {
    /// The victim of fault number `number`, from 1. Nodes with the same label take turns.
    ///
    /// # Errors
    /// There is none now, for this reason.
    pub fn find(&self, target: &FaultTarget, number: u32) -> Result<FaultVictim, FaultTargetError> {
        Ok(match target {
            FaultTarget::Leader => FaultVictim::Node(self.cluster.leader.clone().ok_or(FaultTargetError::NoLeader)?),
            FaultTarget::Node(name) => FaultVictim::Node(self.node(name)?),
            FaultTarget::Label(label) => FaultVictim::Node(self.node_with_label(label, number)?),
            FaultTarget::Owner(vm) => {
                FaultVictim::Node(self.vm(vm)?.node.clone().ok_or(FaultTargetError::NoOwner(vm.clone()))?)
            }
            FaultTarget::Secondary(vm) => {
                let secondary = self.vm(vm)?.secondary.as_ref().map(|secondary| secondary.node.clone());
                FaultVictim::Node(secondary.ok_or(FaultTargetError::NoSecondary(vm.clone()))?)
            }
            FaultTarget::Between(one, other) => FaultVictim::Between(self.node(one)?, self.node(other)?),
            FaultTarget::Towards { from, to } => FaultVictim::Towards { from: self.node(from)?, to: self.node(to)? },
        })
    }

    fn node(&self, name: &str) -> Result<String, FaultTargetError> {
        let names = || self.cluster.nodes.iter().map(|node| node.name.as_str());
        if names().any(|known| known == name) {
            return Ok(name.to_owned());
        }
        Err(FaultTargetError::UnknownNode { name: name.to_owned(), known: names().map(str::to_owned).collect() })
    }

    fn node_with_label(&self, label: &str, number: u32) -> Result<String, FaultTargetError> {
        let has_label = |node: &&Node| node.labels.iter().any(|known| known == label);
        let nodes: Vec<&String> = self.cluster.nodes.iter().filter(has_label).map(|node| &node.name).collect();
        if nodes.is_empty() {
            return Err(FaultTargetError::UnknownLabel(label.to_owned()));
        }
        let turn = usize::try_from(number.saturating_sub(1)).unwrap_or_default();
        Ok(nodes[turn % nodes.len()].clone())
    }

    fn vm(&self, name: &str) -> Result<&Vm, FaultTargetError> {
        let unknown = || FaultTargetError::UnknownVm { known: self.vms.iter().map(|vm| vm.name.clone()).collect() };
        self.vms.iter().find(|vm| vm.name == name).ok_or_else(unknown)
    }
}

impl FaultVictim {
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
    use crate::cluster_status::cli_json::secondary_on;

    fn resolve(target: &str, number: u32) -> Result<String, FaultTargetError> {
        let node =
            |name: &str, label: &str| Node { name: name.to_owned(), labels: vec![label.to_owned()], ..Node::default() };
        let vm = |name: &str, node: &str, secondary: Option<&str>| Vm {
            name: name.to_owned(),
            node: Some(node.to_owned()),
            secondary: secondary.map(|node| secondary_on(node.to_owned())),
            ..Vm::default()
        };
        let cluster = ClusterStatusJson {
            leader: Some("n1".to_owned()),
            nodes: vec![node("n1", "rack1"), node("n2", "rack2"), node("n3", "rack1")],
            ..ClusterStatusJson::default()
        };
        let vms = [vm("web", "n2", Some("n3")), vm("db", "n3", None)];
        VictimResolver { cluster: &cluster, vms: &vms }
            .find(&target.parse().unwrap(), number)
            .map(|victim| victim.nodes().join(" "))
    }

    #[test]
    fn victim_is_resolved_by_role() {
        for (target, nodes) in [
            ("leader", "n1"),
            ("n2", "n2"),
            ("owner:db", "n3"),
            ("second:web", "n3"),
            ("n1:n2", "n1 n2"),
            ("n3>n1", "n3 n1"),
        ] {
            assert_eq!(resolve(target, 1).as_deref(), Ok(nodes));
        }
        for (target, why) in [
            ("n4", "no node n4; it has n1, n2, n3"),
            ("n1>n4", "no node n4"),
            ("owner:cron", "no such VM; it has web, db"),
            ("second:db", "no secondary"),
            ("label:rack3", "no node has the label rack3"),
        ] {
            assert!(resolve(target, 1).is_err_and(|error| error.to_string().contains(why)), "{target}");
        }
    }

    #[test]
    fn nodes_with_the_same_label_take_turns() {
        assert_eq!([1, 2, 3].map(|number| resolve("label:rack1", number).unwrap()), ["n1", "n3", "n1"]);
    }
}
