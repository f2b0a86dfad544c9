//! Cluster settings, and what nodes and users report about a node: its rack, links, uplinks and CA key.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, affinity::check_label};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::NodeId,
    limits::{BRIDGE_MAX, BRIDGES_MAX, REBUILD_AFTER_MS},
    node::{LINKS_MAX, Node, NodeLink},
    settings::RebuildPolicy,
    text_sanitizing::{duration, sanitize},
    validation::check_address,
};

impl LogEntryApplier<'_> {
    pub(super) fn change_settings(
        &mut self,
        rebuild: Option<RebuildPolicy>,
        auto_balance: Option<bool>,
    ) -> ApplyResult {
        if let Some(RebuildPolicy::After(ms)) = rebuild
            && !REBUILD_AFTER_MS.contains(&ms)
        {
            let [given, min, max] = [ms, *REBUILD_AFTER_MS.start(), *REBUILD_AFTER_MS.end()].map(duration);
            return Err(Refusal::invalid("rebuild-after", format!("{given}; give {min} to {max}, or `off`")));
        }
        if let Some(policy) = rebuild.filter(|policy| *policy != self.state.settings.rebuild) {
            self.state.settings.rebuild = policy;
            let text = match self.state.settings.rebuild_after_ms() {
                Some(ms) => format!("lost replicas are now rebuilt after {}", duration(ms)),
                None => "lost replicas are no longer rebuilt automatically".into(),
            };
            self.event(EventSubject::default(), text);
        }
        if let Some(on) = auto_balance.filter(|on| *on != self.state.settings.auto_balance) {
            self.state.settings.auto_balance = on;
            self.event(EventSubject::default(), format!("automatic balancing is {}", if on { "on" } else { "off" }));
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_rack(&mut self, id: NodeId, rack: Option<&str>) -> ApplyResult {
        let name = self.node(id)?.name.clone();
        rack.map_or(Ok(()), |rack| check_label("rack", rack))?;
        let Some(node) = self.state.nodes.get_mut(&id).filter(|node| node.rack.as_deref() != rack) else {
            return Ok(ApplyOutcome::Done);
        };
        node.rack = rack.map(String::from);
        let text = rack.map_or_else(|| format!("{name} is in no rack"), |rack| format!("{name} is in rack {rack}"));
        self.event(EventSubject::node(id), text);
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_link(&mut self, id: NodeId, number: u8, link: Option<&NodeLink>) -> ApplyResult {
        let node = self.node(id)?;
        let name = node.name.clone();
        if !(1..LINKS_MAX).contains(&number) {
            return Err(Refusal::invalid(
                "link",
                format!("{number}; give 1 to {}. Link 0 is the main address", LINKS_MAX - 1),
            ));
        }
        let text = match link {
            None if node.links.contains_key(&number) => format!("link {number} of {name} was removed"),
            None => return Err(Refusal::invalid("link", format!("{name} has no link {number}"))),
            Some(NodeLink { address, .. }) => {
                check_address(*address)?;
                let has_it = |node: &&Node| {
                    node.address == *address
                        || node
                            .links
                            .iter()
                            .any(|(other, it)| it.address == *address && (node.id, *other) != (id, number))
                };
                if let Some(other) = self.state.nodes.values().find(has_it) {
                    return Err(Refusal::invalid(
                        "address",
                        format!("{address} is already an address of {}", other.name),
                    ));
                }
                format!("{name} has link {number} at {address}")
            }
        };
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.links.remove(&number);
            node.links.extend(link.map(|link| (number, link.clone())));
        }
        self.event(EventSubject::node(id), text);
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn report_uplinks(&mut self, lost: &BTreeSet<String>, present: &BTreeSet<String>) -> ApplyResult {
        let id = self.proposal.by;
        let node = self.host(id)?;
        let is_invalid = |name: &String| name.len() > BRIDGE_MAX || sanitize(name) != *name;
        if lost.len().max(present.len()) > BRIDGES_MAX || lost.iter().chain(present).any(is_invalid) {
            return Err(Refusal::invalid("bridges", "there are too many, or a name is not valid"));
        }
        let name = &node.name;
        let down =
            lost.difference(&node.lost_uplinks).map(|bridge| format!("{name} has lost the uplink of bridge {bridge}"));
        let up =
            node.lost_uplinks.difference(lost).map(|bridge| format!("the uplink of bridge {bridge} on {name} is back"));
        let changes: Vec<String> = down.chain(up).collect();
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.lost_uplinks.clone_from(lost);
            node.uplinked_bridges.clone_from(present);
        }
        changes.iter().for_each(|text| self.event(EventSubject::node(id), text));
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn record_ca_key(&mut self) -> ApplyResult {
        let id = self.proposal.by;
        let text = format!("{} has a copy of the cluster's CA key; hosts can join through it", self.host(id)?.name);
        if let Some(node) = self.state.nodes.get_mut(&id).filter(|node| !node.authority) {
            node.authority = true;
            self.event(EventSubject::node(id), text);
        }
        Ok(ApplyOutcome::Done)
    }
}
