//! Judges the log's entries by the model's truth.

use std::collections::BTreeSet;

use pollux_healing::rebuild::COPIES_PER_NODE_MAX;
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::{NodeId, ReplicaId},
    volume::Volume,
};

use super::{
    HealingFaultKind, HealingMilestone,
    model::{HealingWorld, REBUILD_AFTER_MS, gib},
};

fn node_of(volume: &Volume, replica: ReplicaId) -> NodeId {
    NodeId(volume.replicas[&replica].pool.0)
}

fn ensure(holds: bool, volume: &Volume, what: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("volume {}: {what}", volume.name)) }
}

impl HealingWorld {
    /// Checks an entry that was accepted.
    pub(super) fn judge(&mut self, before: &ClusterState, command: &Command) -> Result<(), String> {
        for (old, new) in before.volumes.values().zip(self.state.volumes.values()) {
            let complete = |volume: &Volume| volume.replicas.values().filter(|replica| !replica.is_filling).count();
            let keeps_synced = old.in_sync.iter().all(|id| new.replicas.contains_key(id));
            ensure(keeps_synced && complete(new) >= complete(old), new, "its redundancy was lowered")?;
            ensure(
                self.state.wanted_replicas(new) == before.wanted_replicas(old),
                new,
                "its wanted replicas have changed",
            )?;
            ensure(
                new.in_sync.difference(&old.in_sync).all(|id| self.stored(*id) == gib(new)),
                new,
                "an incomplete replica is in sync",
            )?;
            let nodes: BTreeSet<NodeId> = new.replicas.keys().map(|id| node_of(new, *id)).collect();
            ensure(nodes.len() == new.replicas.len(), new, "two of its replicas are on one node")?;
        }
        let Command::Volume(command) = command else { return Ok(()) };
        if let VolumeCommand::BeginRebuild { volume, from, pool, .. } = command {
            self.judge_begin(&before.volumes[volume], *from, NodeId(pool.0))?;
        } else if let VolumeCommand::AbortRebuild { .. } = command {
            self.outcome.milestones.reach(HealingMilestone::Aborted);
        } else if let VolumeCommand::JoinSet { volume, replica, .. } = command
            && let Some(rebuild) = before.rebuild_of(*volume).filter(|_| self.state.rebuild_of(*volume).is_none())
        {
            self.outcome.milestones.reach(if rebuild.to == *replica {
                HealingMilestone::Rebuilt
            } else {
                HealingMilestone::OldReplicaWon
            });
        }
        Ok(())
    }

    fn judge_begin(&self, volume: &Volume, from: Option<ReplicaId>, to: NodeId) -> Result<(), String> {
        ensure(self.now >= self.suspended_until, volume, "a rebuild began while healing was suspended")?;
        let lost = from.map(|from| self.hosts[&node_of(volume, from)]);
        let is_due = lost.is_none_or(|host| host.down.is_none_or(|(since, _)| self.now - since >= REBUILD_AFTER_MS));
        ensure(is_due, volume, "a rebuild began before the delay had passed")?;
        ensure(self.stays_below_mark(to, 0), volume, "a rebuild will fill a pool beyond its warning mark")?;
        ensure(
            !self.has_pool_fault(to, HealingFaultKind::PoolReadOnly),
            volume,
            "a rebuild began in a read-only pool",
        )?;
        let is_running = |(copied, id): &(&Volume, ReplicaId)| {
            copied.replicas[id].is_filling && self.with_source.contains(&copied.id)
        };
        let copies = self.replicas_on(to).filter(is_running).count();
        ensure(copies <= COPIES_PER_NODE_MAX, volume, "a node receives too many copies at once")
    }

    /// True if a tenth of a node's pool stays free once its copies have finished, and so much more is added.
    fn stays_below_mark(&self, node: NodeId, more: u64) -> bool {
        let unwritten: u64 = self.replicas_on(node).map(|(volume, id)| gib(volume) - self.stored(id)).sum();
        self.free(node).saturating_sub(unwritten + more) * 10 > self.hosts[&node].pool_size
    }

    /// Each volume that has survived has all its replicas again, unless no sound pool has room for another.
    pub(super) fn check_recovered(&self) -> Result<(), String> {
        self.state.volumes.values().try_for_each(|volume| {
            let nodes: BTreeSet<NodeId> =
                volume.in_sync.iter().map(|id| node_of(volume, *id)).filter(|node| self.is_up(*node)).collect();
            let is_spare = |node: &NodeId| {
                self.is_up(*node)
                    && self.hosts[node].pool_fault.is_none()
                    && !nodes.contains(node)
                    && self.stays_below_mark(*node, gib(volume))
            };
            let is_done = nodes.len() >= self.state.wanted_replicas(volume) || !self.hosts.keys().any(is_spare);
            ensure(nodes.is_empty() || is_done, volume, "it has not regained its replicas")
        })
    }
}
