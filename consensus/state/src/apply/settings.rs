//! Cluster settings, and what nodes and users report about a node: its rack, links, uplinks and CA key.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};
use core::net::SocketAddr;

use super::{ApplyResult, EventSubject, LogEntryApplier, affinity::check_label};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::NodeId,
    limits::{BRIDGE_MAX, BRIDGES_MAX, MEMORY_OVERCOMMIT_PERCENT, REBUILD_AFTER_MS},
    node::{LINKS_MAX, Node, NodeLink},
    settings::RebuildPolicy,
    text_sanitizing::{duration, sanitize},
    validation::check_address,
    validation::check_name,
    vm::Protection,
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
            let given = duration(ms);
            let min = duration(*REBUILD_AFTER_MS.start());
            let max = duration(*REBUILD_AFTER_MS.end());
            return Err(Refusal::invalid("rebuild-after", format!("{given}; give {min} to {max}, or `off`")));
        }

        if let Some(policy) = rebuild.filter(|policy| *policy != self.state.settings.rebuild) {
            self.state.settings.rebuild = policy;
            let text = match self.state.settings.rebuild_after_ms() {
                Some(ms) => format!("lost replicas are now rebuilt after {}", duration(ms)),
                None => "lost replicas are no longer rebuilt automatically".into(),
            };
            self.record_event(EventSubject::default(), text);
        }

        if let Some(on) = auto_balance.filter(|on| *on != self.state.settings.auto_balance) {
            self.state.settings.auto_balance = on;
            self.record_event(
                EventSubject::default(),
                format!("automatic balancing is {}", if on { "on" } else { "off" }),
            );
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_default_pool(&mut self, name: Option<&str>) -> ApplyResult {
        if let Some(name) = name {
            check_name("default pool", name)?;
            if self.state.pools.values().all(|pool| pool.name != name) {
                return Err(Refusal::invalid(
                    "default pool",
                    format!("no node has a pool {name}; see `pollux pool list`"),
                ));
            }
        }

        if self.state.settings.default_pool.as_deref() != name {
            self.state.settings.default_pool = name.map(Into::into);
            let text = match name {
                Some(name) => format!("new volumes now use the pools named {name} by default"),
                None => "the cluster no longer has a default pool".into(),
            };
            self.record_event(EventSubject::default(), text);
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_default_protection(&mut self, protection: Protection) -> ApplyResult {
        let text = match protection {
            Protection::None => "new VMs now have no protection by default",
            Protection::Restart => "new VMs now have restart protection by default",
            Protection::Lockstep => {
                let why = "lockstep slows a guest down, so it is chosen for each VM; give `restart` or `none`";
                return Err(Refusal::invalid("default-protection", why));
            }
        };
        if self.state.settings.default_protection() != protection {
            self.state.settings.default_protection = Some(protection);
            self.record_event(EventSubject::default(), text);
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_memory_overcommit(&mut self, percent: u32) -> ApplyResult {
        if !MEMORY_OVERCOMMIT_PERCENT.contains(&percent) {
            let max = MEMORY_OVERCOMMIT_PERCENT.end();
            let why = format!("{percent} % of a host's memory; give 100 to {max} %, a ratio of 1 to {}", max / 100);
            return Err(Refusal::invalid("memory-overcommit", why));
        }
        if self.state.settings.memory_overcommit_percent() != percent {
            self.state.settings.memory_overcommit_percent = Some(percent);
            let text = format!("the VMs of a host may now have {percent} % of its memory");
            self.record_event(EventSubject::default(), text);
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn set_rack(&mut self, id: NodeId, rack: Option<&str>) -> ApplyResult {
        let name = self.node(id)?.name.clone();
        if let Some(rack) = rack {
            check_label("rack", rack)?;
        }
        // Setting the same rack again makes no event.
        let Some(node) = self.state.nodes.get_mut(&id).filter(|node| node.rack.as_deref() != rack) else {
            return Ok(ApplyOutcome::Done);
        };

        node.rack = rack.map(String::from);
        let text = match rack {
            Some(rack) => format!("{name} is in rack {rack}"),
            None => format!("{name} is in no rack"),
        };
        self.record_event(EventSubject::node(id), text);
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
                self.check_link_address_free(id, number, *address)?;
                format!("{name} has link {number} at {address}")
            }
        };

        if let Some(node) = self.state.nodes.get_mut(&id) {
            match link {
                Some(link) => node.links.insert(number, link.clone()),
                None => node.links.remove(&number),
            };
        }
        self.record_event(EventSubject::node(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// Checks that no main address and no link has `address`, apart from link `number` of node `id` itself.
    fn check_link_address_free(&self, id: NodeId, number: u8, address: SocketAddr) -> Result<(), Refusal> {
        let uses_address = |node: &&Node| {
            let mut other_links = node.links.iter().filter(|(other, _)| node.id != id || **other != number);
            node.address == address || other_links.any(|(_, link)| link.address == address)
        };
        let Some(other) = self.state.nodes.values().find(uses_address) else { return Ok(()) };
        Err(Refusal::invalid("address", format!("{address} is already an address of {}", other.name)))
    }

    /// Records which of the proposer's bridges have `lost` their uplink, with an event for each change. `present` lists
    /// the bridges in use that have an uplink there, with or without carrier.
    pub(super) fn report_uplinks(&mut self, lost: &BTreeSet<String>, present: &BTreeSet<String>) -> ApplyResult {
        let id = self.proposal.proposer;
        let node = self.host(id)?;
        let is_invalid = |name: &String| name.len() > BRIDGE_MAX || sanitize(name) != *name;
        if lost.len().max(present.len()) > BRIDGES_MAX || lost.iter().chain(present).any(is_invalid) {
            return Err(Refusal::invalid("bridges", "there are too many, or a name is not valid"));
        }

        let name = &node.name;
        let mut changes = Vec::new();
        for bridge in lost.difference(&node.lost_uplinks) {
            changes.push(format!("{name} has lost the uplink of bridge {bridge}"));
        }
        for bridge in node.lost_uplinks.difference(lost) {
            changes.push(format!("the uplink of bridge {bridge} on {name} is back"));
        }

        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.lost_uplinks.clone_from(lost);
            node.uplinked_bridges.clone_from(present);
        }
        for text in changes {
            self.record_event(EventSubject::node(id), text);
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn record_ca_key(&mut self) -> ApplyResult {
        let id = self.proposal.proposer;
        let text = format!("{} has a copy of the cluster's CA key; hosts can join through it", self.host(id)?.name);
        if let Some(node) = self.state.nodes.get_mut(&id).filter(|node| !node.holds_ca_key) {
            node.holds_ca_key = true;
            self.record_event(EventSubject::node(id), text);
        }
        Ok(ApplyOutcome::Done)
    }
}
