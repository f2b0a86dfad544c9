//! Cluster bootstrap, node admission, and daemon incarnations.

use alloc::{
    collections::BTreeSet,
    format,
    string::{String, ToString},
};
use core::net::SocketAddr;

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    UnixMs,
    command::{ApplyOutcome, JoinTokenRefusal, Refusal},
    feature_level::{ADDRESS_REUSE_SINCE, HEALING_SINCE, TOKEN_CLOCKS_SINCE},
    id::{ClusterId, Incarnation, NodeId},
    limits::{BRIDGE_MAX, BRIDGES_MAX, ClusterLimits, EXTRA_HOST_INFO_MAX, HOST_INFO_MAX, NAME_MAX, NODES_MAX},
    node::{HostCapabilities, JoinTokenRecord, Node},
    settings::{REBUILD_AFTER_MS_DEFAULT, RebuildPolicy},
    text_sanitizing::clip,
    validation::{check_address, check_name},
};

impl LogEntryApplier<'_> {
    /// Creates the cluster with its first node, which holds the CA key.
    pub(super) fn bootstrap(
        &mut self,
        cluster: ClusterId,
        name: &str,
        address: SocketAddr,
        key: [u8; 32],
    ) -> ApplyResult {
        check_name("name", name)?;
        check_address(address)?;

        self.state.cluster = Some(cluster);
        let id = self.admit_node(name, address, key, true);
        self.record_event(EventSubject::node(id), format!("the cluster was created on {name}"));
        Ok(ApplyOutcome::Joined(id))
    }

    /// Records a token with which one node may join as `node_name`. The log gets only the hash of its secret.
    pub(super) fn add_token(
        &mut self,
        secret_hash: [u8; 32],
        node_name: &str,
        expires_at: UnixMs,
        witness: bool,
    ) -> ApplyResult {
        check_name("node name", node_name)?;
        self.check_name_free(node_name)?;
        let now = self.proposal.at;
        if expires_at <= now {
            return Err(Refusal::invalid("ttl", "the token would expire immediately; give it a longer lifetime"));
        }
        if self.state.tokens.contains_key(&secret_hash) {
            return Err(Refusal::JoinToken(JoinTokenRefusal::InUse));
        }
        let limit = ClusterLimits::at_level(self.state.level).tokens;
        if self.state.tokens.values().filter(|token| token.expires_at > now).count() >= limit {
            return Err(Refusal::limit_reached("join tokens", limit));
        }

        // Expired tokens are dropped only after the checks, because a refusal must change nothing.
        self.state.tokens.retain(|_, token| token.expires_at > now);
        // The token expires by the clock of this node. Older daemons would not store that.
        let created_by = (self.state.level >= TOKEN_CLOCKS_SINCE).then_some(self.proposal.proposer);
        let token =
            JoinTokenRecord { node_name: node_name.to_string(), expires_at, used_by: None, created_by, witness };
        self.state.tokens.insert(secret_hash, token);

        let what = if witness { "witness " } else { "" };
        self.record_event(EventSubject::default(), format!("a join token was created for {what}{node_name}"));
        Ok(ApplyOutcome::Done)
    }

    /// Admits a node that presents a token. `key` is the hash of the node's public key, and tells a retry by the same
    /// node from a second use of the token.
    pub(super) fn join(
        &mut self,
        secret_hash: &[u8; 32],
        name: &str,
        address: SocketAddr,
        key: [u8; 32],
    ) -> ApplyResult {
        let token = self.state.tokens.get(secret_hash).ok_or(Refusal::JoinToken(JoinTokenRefusal::Unknown))?;
        if token.node_name != name {
            let made_for = token.node_name.clone();
            let asked = format!("{:?}", clip(name, NAME_MAX));
            return Err(Refusal::JoinToken(JoinTokenRefusal::OtherName { made_for, asked }));
        }
        match token.used_by {
            // The first answer may have been lost. The same node may ask again at any time.
            Some((used_by, node)) if used_by == key && !self.state.is_removed(node) => {
                return Ok(ApplyOutcome::Joined(node));
            }
            Some((used_by, node)) if used_by == key => return Err(Refusal::NodeRemoved(self.node_name(node))),
            Some((_, node)) => {
                return Err(Refusal::JoinToken(JoinTokenRefusal::Used { by: self.node_name(node) }));
            }
            None => {}
        }
        if token.expires_at <= self.proposal.at {
            return Err(Refusal::JoinToken(JoinTokenRefusal::Expired));
        }
        self.check_may_join(name, address, key)?;

        let witness = token.witness;
        // `false`: a new node does not hold the CA key yet.
        let id = self.admit_node(name, address, key, false);
        if let Some(token) = self.state.tokens.get_mut(secret_hash) {
            token.used_by = Some((key, id));
        }
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.witness = witness;
        }

        let what = if witness { " as a witness" } else { "" };
        self.record_event(EventSubject::node(id), format!("{name} joined at {address}{what}"));
        Ok(ApplyOutcome::Joined(id))
    }

    /// A daemon started a new incarnation. This changes no VM: the new incarnation claims, releases, gives back or
    /// aborts what the earlier one ran, because only it knows when the earlier one's processes are gone.
    ///
    /// The address may belong to another node: two hosts that swapped addresses must both be able to report it.
    /// Certificates identify nodes, not addresses.
    pub(super) fn start_incarnation(
        &mut self,
        after: Incarnation,
        address: SocketAddr,
        facts: &HostCapabilities,
    ) -> ApplyResult {
        check_address(address)?;
        let id = self.proposal.proposer;
        let node = self.state.nodes.get(&id).ok_or_else(|| Refusal::NoSuchNode(id.to_string()))?;
        // `after` is the incarnation that the daemon read. A late proposal of a dead process must not end a living one.
        if node.incarnation != after {
            return Err(Refusal::IncarnationChanged { node: node.name.clone(), after, current: node.incarnation });
        }
        let name = node.name.clone();
        // A daemon that is older than the level could not apply the entries that are in use.
        self.check_daemon_level(&name, facts.level())?;

        let node = self.state.nodes.get_mut(&id).ok_or_else(|| Refusal::NoSuchNode(id.to_string()))?;
        let is_first_start = node.incarnation == Incarnation::default();
        let has_moved = node.address != address;
        node.incarnation = node.incarnation.next();
        node.address = address;
        // A witness never holds the CA key (rule 21).
        node.holds_ca_key = facts.holds_ca_key().unwrap_or(node.holds_ca_key) && !node.witness;
        node.capabilities = truncate_host_info(facts);
        let incarnation = node.incarnation;

        let again = if is_first_start { "" } else { " again" };
        let place = if has_moved { format!(" at {address}") } else { String::new() };
        let text = format!("the daemon of {} started{again}{place}", node.name);
        self.record_event(EventSubject::node(id), text);

        // The node is no longer shutting down. It may also have been the last one to be upgraded.
        self.record_daemon_return(id);
        self.raise_level();

        // At levels 7 and 8, only a new cluster rebuilds by default. The cluster is new if this is the first start of
        // the only node that it ever had.
        let is_new_cluster = is_first_start && self.state.last_node_id == NodeId::default().next();
        if is_new_cluster && self.state.level >= HEALING_SINCE {
            self.state.settings.rebuild = RebuildPolicy::After(REBUILD_AFTER_MS_DEFAULT);
        }
        Ok(ApplyOutcome::Incarnation(incarnation))
    }

    /// Checks that a new node clashes with no other, and that the cluster has room for it.
    fn check_may_join(&self, name: &str, address: SocketAddr, key: [u8; 32]) -> Result<(), Refusal> {
        self.check_name_free(name)?;
        check_address(address)?;
        self.check_address_free(address)?;
        if let Some(other) = self.state.nodes.values().find(|node| node.key_hash == key) {
            let reason = format!("{} has the same key; a new node must generate a new one", other.name);
            return Err(Refusal::invalid("key", reason));
        }
        // Identities are never reused (rule 19).
        if let Some(removed) = self.state.removed_nodes.values().find(|removed| removed.key_hash == key) {
            return Err(Refusal::NodeRemoved(removed.name.clone()));
        }
        if self.state.nodes.len() >= NODES_MAX {
            return Err(Refusal::limit_reached("nodes", NODES_MAX));
        }
        Ok(())
    }

    /// Checks that a joining node does not take the address of one that still uses it.
    fn check_address_free(&self, address: SocketAddr) -> Result<(), Refusal> {
        // A node that never started may be a join whose answer was lost, so it does not block the address.
        let uses_address = |node: &&Node| node.address == address && node.incarnation != Incarnation::default();
        for other in self.state.nodes.values().filter(uses_address) {
            let name = &other.name;
            // Older daemons refuse every address in use, and all nodes must reach the same outcome.
            if self.state.level < ADDRESS_REUSE_SINCE {
                return Err(Refusal::invalid(
                    "address",
                    format!("{address} is the address of {name}; give this node another"),
                ));
            }
            // A reinstalled host has to join before its old node is removed, or the replicas in its pools are lost.
            if !self.state.recorded_availability.down.contains(&other.id) {
                let reason = format!(
                    "{address} is the address of {name}, which is not down; give this node another. If this host was \
                     {name}, try again when `pollux node list` shows {name} as down"
                );
                return Err(Refusal::invalid("address", reason));
            }
        }
        Ok(())
    }

    fn check_name_free(&self, name: &str) -> Result<(), Refusal> {
        if self.state.nodes.values().any(|node| node.name == name) {
            return Err(Refusal::NameTaken(name.to_string()));
        }
        Ok(())
    }

    /// Adds a member under a new ID. `holds_ca_key` is true if it holds the CA key. Its incarnation stays at the
    /// default until its daemon first starts.
    fn admit_node(&mut self, name: &str, address: SocketAddr, key_hash: [u8; 32], holds_ca_key: bool) -> NodeId {
        let id = self.state.last_node_id.next();
        let node = Node {
            id,
            name: name.to_string(),
            address,
            key_hash,
            incarnation: Incarnation::default(),
            capabilities: HostCapabilities::default(),
            joined_at: self.proposal.at,
            holds_ca_key,
            labels: BTreeSet::new(),
            drain: None,
            witness: false,
            rack: None,
            memory_budget_mib: None,
            lost_uplinks: BTreeSet::new(),
            uplinked_bridges: BTreeSet::new(),
            links: Default::default(),
        };
        self.state.last_node_id = id;
        self.state.nodes.insert(id, node);
        id
    }
}

/// Host info is only displayed and compared. Overlong values are truncated, not refused: an unusual host must not keep
/// its daemon from starting. Overlong bridge names are dropped instead, since a truncated one would name another
/// bridge.
fn truncate_host_info(facts: &HostCapabilities) -> HostCapabilities {
    let fact = |text: &String| clip(text, HOST_INFO_MAX);
    HostCapabilities {
        version: fact(&facts.version),
        kernel: fact(&facts.kernel),
        qemu: fact(&facts.qemu),
        accelerator: fact(&facts.accelerator),
        memory_mib: facts.memory_mib,
        processors: facts.processors,
        bridges: facts.bridges.iter().filter(|name| name.len() <= BRIDGE_MAX).take(BRIDGES_MAX).cloned().collect(),
        dirty_tracking_error: fact(&facts.dirty_tracking_error),
        extra: facts.extra.iter().take(EXTRA_HOST_INFO_MAX).map(|(name, value)| (fact(name), fact(value))).collect(),
    }
}
