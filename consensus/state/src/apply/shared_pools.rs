//! Adds shared pools, and chooses the gateways of their replicas.
//!
//! A gateway follows the volume's writer, in the entry that changes the writer. That needs no lease and no wait,
//! because the storage fences the previous gateway (safety rule 39). In lockstep the secondary is the gateway instead, for
//! as long as it may have to undo writes (rule 13).

use alloc::{collections::BTreeSet, format, string::String, vec, vec::Vec};
use core::ops::RangeInclusive;

use super::{ApplyResult, EventSubject, LogEntryApplier, changes::Baseline};
use crate::{
    ClusterState, Command, Proposal, VmCommand,
    backup_ids::SecretsId,
    command::{ApplyOutcome, Refusal},
    id::{Generation, NodeId, PoolId, ReplicaId, VolumeId},
    limits::{CEPH_MONITORS_MAX, CEPH_NAME_MAX, NFS_PATH_MAX, POOLS_MAX, SHARED_POOLS_MAX},
    shared_pool::{CephPool, Gateway, NfsPool, SharedStorage},
    validation::check_name,
    vm::{Protection, Vm, VmOwnershipPhase, VmSpec, VmStopCause},
    volume::{Pool, Replica, Volume},
};

impl LogEntryApplier<'_> {
    /// Adds a pool whose fence the proposer has tested.
    pub(super) fn add_shared_pool(&mut self, name: &str, storage: &SharedStorage) -> ApplyResult {
        check_name("pool", name)?;
        check_storage(storage)?;
        // A name without a node selects among the nodes' pools, too, so it must not mean both.
        if let Some(same) = self.state.pools.values().find(|pool| pool.name == name) {
            return Err(Refusal::NameTaken(self.state.pool_location(same.id)));
        }
        let url = storage.url();
        self.check_place_is_free(storage, None)?;
        if self.state.pools.len() >= POOLS_MAX {
            return Err(Refusal::limit_reached("pools", POOLS_MAX));
        }
        if self.state.shared_pools().count() >= SHARED_POOLS_MAX {
            return Err(Refusal::limit_reached("shared pools", SHARED_POOLS_MAX));
        }

        let id = self.state.last_pool_id.next();
        self.state.last_pool_id = id;
        self.state.pools.insert(id, Pool::shared(id, name, storage, self.proposal.at));
        self.record_event(EventSubject::default(), format!("shared pool {name} was added: {url}"));
        Ok(ApplyOutcome::PoolAdded(id))
    }

    /// Images that are open keep their connections.
    pub(super) fn set_ceph_login(&mut self, id: PoolId, monitors: &str, user: &str, key: SecretsId) -> ApplyResult {
        let pool = self.pool(id)?;
        let Some(before) = pool.storage.as_deref().and_then(SharedStorage::as_ceph) else {
            return Err(Refusal::invalid("pool", format!("{} is not on Ceph", self.state.pool_location(id))));
        };
        let storage =
            SharedStorage::Ceph(CephPool { monitors: monitors.into(), user: user.into(), key, ..before.clone() });
        check_storage(&storage)?;

        let pool = Pool { storage: Some(storage.into()), ..pool.clone() };
        let text = format!("the hosts now connect to pool {} as client.{user}", pool.name);
        self.state.pools.insert(id, pool);
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    /// Gateways use the new location once they have lost their sessions at the old one.
    pub(super) fn set_nfs_location(&mut self, id: PoolId, nfs: &NfsPool) -> ApplyResult {
        let pool = self.pool(id)?;
        let Some(SharedStorage::Nfs(before)) = pool.storage.as_deref() else {
            return Err(Refusal::invalid("pool", format!("{} is not on NFS", self.state.pool_location(id))));
        };
        let storage = SharedStorage::Nfs(NfsPool { image_tag: before.image_tag, ..nfs.clone() });
        check_storage(&storage)?;
        self.check_place_is_free(&storage, Some(id))?;

        let pool = Pool { path: storage.url(), storage: Some(storage.into()), ..pool.clone() };
        let text = format!("pool {} is now at {}", pool.name, pool.path);
        self.state.pools.insert(id, pool);
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    fn check_place_is_free(&self, storage: &SharedStorage, except: Option<PoolId>) -> Result<(), Refusal> {
        let is_same = |pool: &&Pool| pool.storage.as_ref().is_some_and(|other| other.is_same_place(storage));
        match self.state.shared_pools().filter(|pool| Some(pool.id) != except).find(is_same) {
            Some(same) => {
                Err(Refusal::invalid("path", format!("{} is pool {} already; use that", storage.url(), same.name)))
            }
            None => Ok(()),
        }
    }

    /// From here on the image belongs to the volume, and is deleted with it. A gateway that has failed to rename
    /// it tries again only if this is repeated: the user may have gone back to the old VM.
    pub(super) fn adopt_image(&mut self, name: &str, size: u64, id: PoolId, image: &str) -> ApplyResult {
        let pool = self.shared_pool(id)?.name.clone();
        check_text("image", image, 1..=NFS_PATH_MAX)?;
        let awaits_image = |replica: &Replica| !replica.is_created && replica.adopted_image.as_deref() == Some(image);
        let adopting = self.state.volumes_in(id).find(|volume| volume.replicas.values().any(awaits_image));
        if let Some(other) = adopting {
            if other.name != name {
                return Err(Refusal::wrong_volume_state(other, format!("it is adopting {image} already")));
            }
            let volume = other.id;
            for replica in self.volume_mut(volume)?.replicas.values_mut().filter(|replica| awaits_image(replica)) {
                replica.failure = None;
            }
            return Ok(ApplyOutcome::VolumeCreated(volume));
        }

        let volume = self.add_volume(name, size, &[id], Some(image))?;
        self.set_has_booted(volume, true);
        self.record_event(EventSubject::volume(volume), format!("volume {name} adopts {image} in pool {pool}"));
        Ok(ApplyOutcome::VolumeCreated(volume))
    }

    fn shared_pool(&self, id: PoolId) -> Result<&Pool, Refusal> {
        let is_local = || Refusal::invalid("pool", format!("{} is not shared", self.state.pool_location(id)));
        Some(self.pool(id)?).filter(|pool| pool.is_shared()).ok_or_else(is_local)
    }

    /// The proposer has lost its path to a shared pool, or has it again. The gateways follow.
    pub(super) fn record_pool_path(&mut self, id: PoolId, is_lost: bool) -> ApplyResult {
        let by = self.proposal.proposer;
        let host = self.host(by)?.name.clone();
        let pool = self.shared_pool(id)?;
        if pool.unreachable_from.contains(&by) == is_lost {
            return Ok(ApplyOutcome::Done);
        }

        let mut pool = pool.clone();
        pool.unreachable_from.retain(|node| *node != by && self.state.nodes.contains_key(node));
        let text = if is_lost {
            pool.unreachable_from.insert(by);
            format!("{host} cannot reach pool {}, and uses it through other hosts", pool.name)
        } else {
            format!("{host} reaches pool {} again", pool.name)
        };
        self.state.pools.insert(id, pool);
        self.record_event(EventSubject::node(by), text);
        // A secondary without a path cannot stay the gateway.
        self.end_pairs_without_disks(&self.state.volumes_in(id).filter_map(|volume| volume.attached_vm).collect());
        Ok(ApplyOutcome::Done)
    }

    /// The grace period of a pool's server has begun or ended.
    pub(super) fn record_grace_period(&mut self, id: PoolId, is_active: bool) -> ApplyResult {
        let pool = self.shared_pool(id)?;
        if pool.is_in_grace_period == is_active {
            return Ok(ApplyOutcome::Done);
        }

        let text = if is_active {
            format!("the NFS server of pool {} is in its grace period", pool.name)
        } else {
            format!("the grace period of pool {} has ended", pool.name)
        };
        let pool = Pool { is_in_grace_period: is_active, ..pool.clone() };
        self.state.pools.insert(id, pool);
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    /// The hosts have begun or ceased to reach different servers at a pool's address.
    pub(super) fn record_server_split(&mut self, id: PoolId, is_split: bool) -> ApplyResult {
        let pool = self.shared_pool(id)?;
        if pool.has_several_servers == is_split {
            return Ok(ApplyOutcome::Done);
        }

        let text = if is_split {
            format!("the hosts reach different NFS servers for pool {}, so none takes its disks over", pool.name)
        } else {
            format!("all hosts reach the same NFS server for pool {} again", pool.name)
        };
        let pool = Pool { has_several_servers: is_split, ..pool.clone() };
        self.state.pools.insert(id, pool);
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }

    /// Gives every shared replica the gateway that it should have now. Only those that changed after `last` can lack it.
    pub(super) fn assign_gateways(&mut self, last: &Baseline) {
        let state = &*self.state;
        let mut changes = Vec::new();
        for volume in state.gateway_candidates(last).iter().filter_map(|id| state.volumes.get(id)) {
            for (id, replica) in &volume.replicas {
                let Some(pool) = state.pools.get(&replica.pool).filter(|pool| pool.is_shared()) else { continue };
                let next = state.next_gateway(volume, pool, replica.gateway, self.proposal);
                changes.extend(next.map(|next| (volume.id, *id, next)));
            }
        }
        for (volume, replica, gateway) in changes {
            self.set_gateway(volume, replica, gateway);
        }
    }

    fn set_gateway(&mut self, volume: VolumeId, replica: ReplicaId, gateway: Gateway) {
        if let Some(replica) = self.state.volumes.get_mut(&volume).and_then(|volume| volume.replicas.get_mut(&replica))
        {
            replica.gateway = Some(gateway);
        }
    }
}

impl Vm {
    /// The node that may have to undo writes to its volumes: its secondary, also after that has taken over and until the
    /// guest runs there. Only its memory has the old data, so no other may be the gateway meanwhile (safety rule 13).
    #[must_use]
    pub fn undo_log_node(&self) -> Option<NodeId> {
        let is_taking_over = self.takeover.is_some_and(|taken| !taken.guest_never_ran);
        let new_owner = self.phase.owner().filter(|_| is_taking_over);
        self.pair.as_ref().map(|pair| pair.secondary).or(new_owner).map(|holder| holder.node)
    }
}

impl ClusterState {
    /// True if a node may work in a shared pool for others, as by being the gateway of volumes that it does not write.
    #[must_use]
    pub fn can_stand_in(&self, node: NodeId, pool: &Pool) -> bool {
        let is_in_service = self.nodes.get(&node).is_some_and(|node| !node.witness && node.drain.is_none());
        is_in_service && self.is_working_in(node, pool) && !self.shutdowns.exiting.contains(&node)
    }

    /// The reason why such a VM should not get another secondary now: that would be the gateway, and could not open the disks.
    #[must_use]
    pub fn reason_to_defer_pairing(&self, spec: &VmSpec) -> Option<String> {
        if let Some(Pool { name, .. }) = self.pools_of(spec).find(|pool| pool.has_several_servers) {
            return Some(format!("the hosts reach different NFS servers for pool {name}, which do not fence"));
        }
        let pool = &self.pools_of(spec).find(|pool| pool.is_in_grace_period)?.name;
        Some(format!(
            "the NFS server of pool {pool} has restarted, and a new secondary cannot open its disks until the grace period \
             ends, which usually takes up to 90 s"
        ))
    }

    /// The node of the volume's writer, unless its daemon has restarted since.
    #[must_use]
    pub fn live_writer(&self, volume: &Volume) -> Option<NodeId> {
        self.writer(volume).filter(|writer| self.is_current_incarnation(*writer)).map(|writer| writer.node)
    }

    /// True if a node's daemon runs and reaches the pool, as far as the log knows.
    fn is_working_in(&self, node: NodeId, pool: &Pool) -> bool {
        let has_started = self.nodes.get(&node).is_some_and(|node| node.incarnation.0 > 0);
        has_started && !self.recorded_availability.down.contains(&node) && !pool.unreachable_from.contains(&node)
    }

    /// The volumes for which anything that decides a gateway may have changed.
    fn gateway_candidates(&self, last: &Baseline) -> BTreeSet<VolumeId> {
        if self.hosts_changed_since(last) || self.availability_changed_since(last) {
            return self.shared_pools().flat_map(|pool| self.volumes_in(pool.id)).map(|volume| volume.id).collect();
        }
        let mut volumes: BTreeSet<VolumeId> = self.volumes_changed_since(last).map(|(id, _)| id).collect();
        for vm in self.vms_changed_since(last).iter().filter_map(|id| self.vms.get(id)) {
            volumes.extend(vm.spec.disks.iter().map(|disk| disk.volume));
        }
        volumes
    }

    /// The gateway that has to replace `present`, if any. A new replica without a writer goes to the proposer.
    fn next_gateway(
        &self,
        volume: &Volume,
        pool: &Pool,
        present: Option<Gateway>,
        proposal: &Proposal,
    ) -> Option<Gateway> {
        let creator = proposal.proposer;
        let vm = volume.attached_vm.and_then(|vm| self.vms.get(&vm));
        let is_switching_over = vm.is_some_and(|vm| matches!(vm.phase, VmOwnershipPhase::SwitchedOver { .. }));
        let is_restarting =
            vm.is_some_and(|vm| matches!(vm.phase, VmOwnershipPhase::Stopped { cause: VmStopCause::HostLost(_) }));
        let has_lost_secondary = matches!(proposal.command, Command::Vm(VmCommand::EndPair { .. }))
            && vm.is_some_and(|vm| vm.protection == Protection::Lockstep);
        let present_node = present.map(|present| present.node);
        let working = present_node.filter(|node| self.is_working_in(*node, pool));
        let writer = self.live_writer(volume);
        let can_stand_in = |node: &NodeId| self.can_stand_in(*node, pool);

        // The first of these that exists is chosen.
        let candidates = [
            vm.and_then(Vm::undo_log_node),
            // A successor at another server would not shut it out. Whoever removes a node vouches that it is off.
            present_node.filter(|node| pool.has_several_servers && self.nodes.contains_key(node)),
            // The guest is paused, and may still return to the source. A takeover would lengthen that pause.
            working.filter(|_| is_switching_over),
            // No other host could open the files, so the guest would wait for the end of the grace period. A gateway that
            // has just failed is replaced once it is recorded as down.
            working.filter(|node| pool.is_in_grace_period && !self.shutdowns.exiting.contains(node)),
            writer.filter(|writer| !pool.unreachable_from.contains(writer)),
            vm.map(|vm| vm.home).filter(|home| is_restarting && can_stand_in(home)),
            Some(present_node.unwrap_or(creator)).filter(can_stand_in),
        ];
        let node = candidates.into_iter().flatten().next().or_else(|| self.any_stand_in(volume, pool));
        let node = node.or(writer).or(present_node).unwrap_or(creator);

        let generation = present.map_or(Generation(1), |present| present.generation.next());
        // A failed host may not have been recorded as down yet.
        let expects_release = working.is_some() && !is_restarting && !has_lost_secondary;
        let next = Gateway { node, generation, expects_release };
        (present_node != Some(node)).then_some(next)
    }

    /// The volumes of a full host are spread over all others.
    fn any_stand_in(&self, volume: &Volume, pool: &Pool) -> Option<NodeId> {
        let hosts: Vec<NodeId> =
            self.hosts().map(|host| host.id).filter(|host| self.can_stand_in(*host, pool)).collect();
        let index = volume.id.0.checked_rem(hosts.len() as u64)?;
        hosts.get(usize::try_from(index).ok()?).copied()
    }
}

fn check_storage(storage: &SharedStorage) -> Result<(), Refusal> {
    let texts = match storage {
        SharedStorage::Ceph(ceph) => vec![
            ("monitors", &ceph.monitors, 1..=CEPH_MONITORS_MAX),
            ("Ceph pool", &ceph.pool, 1..=CEPH_NAME_MAX),
            ("namespace", &ceph.namespace, 0..=CEPH_NAME_MAX),
            ("Ceph user", &ceph.user, 1..=CEPH_NAME_MAX),
        ],
        SharedStorage::Nfs(nfs) => vec![("path", &nfs.path, 1..=NFS_PATH_MAX)],
    };
    texts.into_iter().try_for_each(|(what, text, length)| check_text(what, text, length))
}

fn check_text(what: &'static str, text: &str, length: RangeInclusive<usize>) -> Result<(), Refusal> {
    if !length.contains(&text.len()) || text.chars().any(char::is_control) {
        let why = format!("give {} to {} bytes, without control characters", length.start(), length.end());
        return Err(Refusal::invalid(what, why));
    }
    Ok(())
}
