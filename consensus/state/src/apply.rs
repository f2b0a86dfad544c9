//! Applies the log to the state.
//!
//! The consensus layer calls [`ClusterState::apply`] with every committed entry, in order, on every node. It
//! deduplicates proposals, dispatches the command and records the outcome. Each handler validates everything before it
//! changes anything, so a refusal leaves the state untouched.

mod access;
mod affinity;
mod backup_inventory;
mod backup_job_upkeep;
mod backup_rollbacks;
mod backup_settings;
mod backup_tasks;
mod balancing;
pub mod changes;
mod chaos;
mod daemon_crashes;
mod deduplication;
mod disk_attachment;
mod disk_serials;
mod drains;
mod failover_history;
mod follow_ups;
mod generation_ids;
mod ha_restart;
mod handovers;
mod hotplug;
mod images;
mod imposed_limits;
mod jobs;
mod lockstep_pairs;
pub mod lookup;
mod memory_admission;
mod memory_budgets;
mod migration_queue;
mod migration_volumes;
mod migrations;
mod nic_guards;
mod node_removal;
mod nodes;
mod notifications;
mod outage_event_dedup;
mod ownership;
mod pair_member_replacement;
mod pool_adoption;
mod pools;
pub(crate) mod quorum_recovery;
mod quotas;
mod rebuilds;
mod reconfigure;
mod recycle_bin;
mod replicas;
mod reserves;
mod restores;
mod scope_enforcement;
mod settings;
mod shared_pools;
mod shared_replicas;
mod shutdown;
mod shutdown_reasons;
mod sign_in;
mod space_reservations;
mod storage_migrations;
mod takeover_disk_rewinds;
mod vms;
mod volume_holds;
mod volume_snapshots;
mod volumes;
mod witnesses;

pub use pair_member_replacement::ReplaceSecondaryReason;

use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    access::AccessControl,
    backup::Backups,
    chaos::ChaosState,
    collections::{IndexedTable, Queue, Table},
    command::{AppliedEntry, ApplyOutcome, Command, Proposal, Refusal, VmCommand, VolumeCommand},
    event::{ClusterEvent, Notice},
    failover_history::FailoverHistory,
    feature_level::HEALING_SINCE,
    ha_settings::HaRestartOverrides,
    id::{ClusterId, Generation, Incarnation, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    image::Images,
    ip_claims::ReservedIps,
    job::NodeJob,
    limits::{AUTOMATIC_REASON_MAX, ClusterLimits, NAME_MAX},
    node::{JoinTokenRecord, Node, RemovedNode},
    notifications::Notifications,
    operation::{Operation, OperationKind, OperationResult},
    outage_event_dedup::OutageEventDedup,
    recycle_bin::RecycleBin,
    settings::ClusterSettings,
    shutdown::Shutdowns,
    text_sanitizing::{clip, sanitize},
    vm::{Vm, VmOwnershipPhase},
    volume::{Pool, Volume},
};

/// The replicated state of the cluster. A clone is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// Its identity; `None` before `Bootstrap`.
    pub cluster: Option<ClusterId>,
    /// Members by id.
    pub nodes: Table<NodeId, Node>,
    /// The highest node id ever minted.
    #[serde(rename = "last_node")]
    pub last_node_id: NodeId,
    /// Join tokens by the SHA-256 of their secret.
    pub tokens: BTreeMap<[u8; 32], JoinTokenRecord>,
    /// VMs by id.
    pub vms: IndexedTable<VmId, Vm>,
    /// The highest VM id ever minted.
    #[serde(rename = "last_vm")]
    pub last_vm_id: VmId,
    /// Operations by id.
    pub operations: IndexedTable<OpId, Operation>,
    /// Recent events, oldest first.
    pub events: Queue<ClusterEvent>,
    /// The number of the newest event.
    pub last_event: u64,
    /// Outcomes of recent proposals, so that a repeated proposal gets the same answer.
    pub outcomes: Table<OpId, AppliedEntry>,
    /// The keys of `outcomes`, oldest first.
    pub outcome_order: Queue<OpId>,
    /// Nodes that were removed.
    #[serde(rename = "removed")]
    pub removed_nodes: Table<NodeId, RemovedNode>,
    /// Pools by id.
    pub pools: Table<PoolId, Pool>,
    /// The highest pool id ever minted.
    #[serde(rename = "last_pool")]
    pub last_pool_id: PoolId,
    /// Volumes by id.
    pub volumes: IndexedTable<VolumeId, Volume>,
    /// The highest volume id ever minted.
    #[serde(rename = "last_volume")]
    pub last_volume_id: VolumeId,
    /// The highest replica id ever minted, in any volume. A pool deletes its replicas with this id or a lower one that
    /// no volume knows.
    #[serde(rename = "last_replica")]
    pub last_replica_id: ReplicaId,
    /// The level that all nodes understand: see [`crate::feature_level`].
    #[serde(default)]
    pub level: u32,
    /// Settings for HA restarts.
    #[serde(rename = "healing", default)]
    pub ha_overrides: HaRestartOverrides,
    /// Clusters that this one was recovered from. Pools may still carry their IDs.
    #[serde(rename = "former", default, skip_serializing_if = "Vec::is_empty")]
    pub former_clusters: Vec<PreRecoveryCluster>,
    /// The last failovers.
    #[serde(default, skip_serializing_if = "FailoverHistory::is_empty")]
    pub failovers: FailoverHistory,
    /// Fault injection.
    #[serde(default)]
    pub chaos: ChaosState,
    /// Remote users.
    #[serde(default, skip_serializing_if = "AccessControl::is_unused")]
    pub access: AccessControl,
    /// Failed hosts and lost quorums that events have recorded.
    #[serde(rename = "availability", default, skip_serializing_if = "OutageEventDedup::is_empty")]
    pub recorded_availability: OutageEventDedup,
    /// What the cluster does without an operator.
    #[serde(default)]
    pub settings: ClusterSettings,
    /// IP addresses that guests may use only if their NICs declare them.
    #[serde(default, skip_serializing_if = "ReservedIps::is_empty")]
    pub reserved_ips: alloc::sync::Arc<ReservedIps>,
    /// When an upgrade began to count what the guards of its existing VMs would drop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guards_count_since: Option<crate::UnixMs>,
    /// Notification channels.
    #[serde(default, skip_serializing_if = "Notifications::is_unused")]
    pub notifications: Notifications,
    /// Imports and exports under way.
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub jobs: Table<OpId, NodeJob>,
    /// Backup repositories, jobs and tasks.
    #[serde(default, skip_serializing_if = "Backups::is_unused")]
    pub backups: Backups,
    /// Deleted VMs and volumes that can still be undeleted.
    #[serde(default, skip_serializing_if = "RecycleBin::is_empty")]
    pub recycle_bin: RecycleBin,
    /// The space that is set aside for volumes that are being filled.
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub space_reservations: Table<VolumeId, crate::space_reservations::SpaceReservation>,
    /// Cloud images, ISOs and templates.
    #[serde(default, skip_serializing_if = "Images::is_empty")]
    pub images: Images,
    /// Exiting daemons, and the shutdown of the whole cluster.
    #[serde(default, skip_serializing_if = "Shutdowns::is_empty")]
    pub shutdowns: Shutdowns,
    #[serde(skip)]
    #[doc(hidden)]
    pub last_follow_ups: follow_ups::LastFollowUps,
}

/// A cluster that was recovered ([`crate::QuorumRecovery`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreRecoveryCluster {
    /// Its ID before the recovery.
    pub cluster: ClusterId,
    /// The last replica ID known to the node that recovered the cluster. The lost nodes may have issued later ones, up
    /// to `skipped_to_replica_id`.
    pub last_replica: ReplicaId,
    /// The replica ID from which the new cluster continued.
    #[serde(rename = "skipped")]
    pub skipped_to_replica_id: ReplicaId,
}

/// The position of an entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEntryPosition {
    /// Counts the log's entries, across all terms.
    pub index: u64,
    /// The term in which it was appended.
    pub term: u64,
}

/// For a log that has had only one leader.
impl From<u64> for LogEntryPosition {
    fn from(index: u64) -> Self {
        Self { index, term: 0 }
    }
}

/// The state that a node has applied. Equal `applied` means equal `state`, on any two nodes.
#[derive(Debug, Clone, Default)]
pub struct AppliedState {
    /// Index of the last entry applied; 0 before the first.
    pub applied: u64,
    /// The state after it.
    pub state: Arc<ClusterState>,
}

/// The enabled safety checks: normally all. Disabling any needs the feature `negative-controls`; tests use that to show
/// that a check is necessary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplySafetyChecks {
    compare_generation: bool,
    compare_version: bool,
    compare_incarnation: bool,
    deduplicate: bool,
    skip_late_retries: bool,
    require_lease_commitment: bool,
    scoped_rollback: bool,
    one_fault_at_a_time: bool,
    await_rebuild: bool,
    one_run_per_due_time: bool,
    enforce_scopes: bool,
    enforce_memory_budgets: bool,
    enforce_memory_admission: bool,
    /// The level from which pools exist: 0, except in tests that introduce a new kind of entry.
    pub(crate) pools_level: u32,
}

impl Default for ApplySafetyChecks {
    fn default() -> Self {
        Self {
            compare_generation: true,
            compare_version: true,
            compare_incarnation: true,
            deduplicate: true,
            skip_late_retries: true,
            require_lease_commitment: true,
            scoped_rollback: true,
            one_fault_at_a_time: true,
            await_rebuild: true,
            one_run_per_due_time: true,
            enforce_scopes: true,
            enforce_memory_budgets: true,
            enforce_memory_admission: true,
            pools_level: 0,
        }
    }
}

#[cfg(any(test, feature = "negative-controls"))]
impl ApplySafetyChecks {
    /// Ownership proposals take effect regardless of the generation that they name.
    #[must_use]
    pub fn without_generation_check() -> Self {
        Self { compare_generation: false, ..Self::default() }
    }

    /// Treats pools as a feature introduced at `level`.
    #[must_use]
    pub fn with_pools_since(level: u32) -> Self {
        Self { pools_level: level, ..Self::default() }
    }

    /// A fault may be injected while another one is active.
    #[must_use]
    pub fn without_one_fault_at_a_time() -> Self {
        Self { one_fault_at_a_time: false, ..Self::default() }
    }

    /// Proposals about replicas take effect regardless of the version of the set that they name.
    #[must_use]
    pub fn without_version_check() -> Self {
        Self { compare_version: false, ..Self::default() }
    }

    /// Proposals of an earlier incarnation take effect.
    #[must_use]
    pub fn without_incarnation_check() -> Self {
        Self { compare_incarnation: false, ..Self::default() }
    }

    /// A repeated proposal takes effect again.
    #[must_use]
    pub fn without_deduplication() -> Self {
        Self { deduplicate: false, ..Self::default() }
    }

    /// A retry takes effect again once the first outcome is forgotten.
    #[must_use]
    pub fn without_late_retry_check() -> Self {
        Self { skip_late_retries: false, ..Self::default() }
    }

    /// VMs are started elsewhere although their owner never committed to a lease.
    #[must_use]
    pub fn without_lease_commitment() -> Self {
        Self { require_lease_commitment: false, ..Self::default() }
    }

    /// A rebuild removes the lost replica when it begins.
    #[must_use]
    pub fn without_rebuild_wait() -> Self {
        Self { await_rebuild: false, ..Self::default() }
    }

    /// Each leader that finds a backup job due begins a run.
    #[must_use]
    pub fn without_due_time_check() -> Self {
        Self { one_run_per_due_time: false, ..Self::default() }
    }

    /// The limits of a user's role do not apply to their proposals.
    #[must_use]
    pub fn without_scope_check() -> Self {
        Self { enforce_scopes: false, ..Self::default() }
    }

    /// Pairs begin, migrate and grow whatever their nodes have reserved.
    #[must_use]
    pub fn without_memory_budgets() -> Self {
        Self { enforce_memory_budgets: false, ..Self::default() }
    }

    /// VMs start, migrate and grow whatever memory their hosts have.
    #[must_use]
    pub fn without_memory_admission() -> Self {
        Self { enforce_memory_admission: false, ..Self::default() }
    }

    /// A failed migration also removes the new replicas of other operations.
    #[must_use]
    pub fn with_greedy_rollbacks() -> Self {
        Self { scoped_rollback: false, ..Self::default() }
    }
}

impl ClusterState {
    /// Applies the entry at this log position. Total: every entry gets an outcome in every state, and a refusal changes
    /// nothing but the recorded outcomes.
    pub fn apply(&mut self, position: impl Into<LogEntryPosition>, proposal: &Proposal) -> AppliedEntry {
        self.apply_with(&ApplySafetyChecks::default(), position, proposal)
    }

    /// [`Self::apply`] under other rules. Other rules exist only with the feature `negative-controls`.
    pub fn apply_with(
        &mut self,
        safety_checks: &ApplySafetyChecks,
        position: impl Into<LogEntryPosition>,
        proposal: &Proposal,
    ) -> AppliedEntry {
        // A proposer that got no reply retries with the same ID. The retry gets the first outcome and changes nothing
        // (rule 2). Only tests turn `deduplicate` off.
        if let Some(applied) = self.outcomes.get(&proposal.id)
            && safety_checks.deduplicate
        {
            // Includes the original index: the outcome describes the state at that time, not the current one.
            return applied.clone();
        }

        let position = position.into();
        let mut applier = LogEntryApplier { state: self, safety_checks, position, proposal };
        let outcome = applier.execute().unwrap_or_else(ApplyOutcome::Refused);
        let applied = AppliedEntry { index: position.index, outcome };
        self.record_outcome(proposal.id, applied.clone());
        applied
    }

    /// True for a former member.
    #[must_use]
    pub fn is_removed(&self, node: NodeId) -> bool {
        node.0 > 0 && node <= self.last_node_id && !self.nodes.contains_key(&node)
    }

    /// True if this cluster, or one that it was recovered from, is known to have issued `replica`. Only then does its
    /// absence from all volumes mean that it was deleted.
    #[must_use]
    pub fn has_issued_replica_id(&self, replica: ReplicaId) -> bool {
        // A recovery from quorum loss skips a range of IDs, because the lost nodes may have issued them.
        let skipped =
            |former: &PreRecoveryCluster| replica > former.last_replica && replica <= former.skipped_to_replica_id;
        replica <= self.last_replica_id && !self.former_clusters.iter().any(skipped)
    }

    /// True if the data of `replica` may be deleted: it was in the log, and never will be again.
    #[must_use]
    pub fn was_replica_removed(&self, replica: ReplicaId) -> bool {
        let is_wanted = self.volume_of_replica(replica).is_some()
            || self.recycle_bin.has_replica(replica)
            || self.images.cached.contains_key(&replica);
        !is_wanted && self.has_issued_replica_id(replica)
    }

    /// The current or former name of a node; `None` if no node has that id, or if it was removed so long ago that it is
    /// forgotten.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> Option<&str> {
        match self.nodes.get(&node) {
            Some(member) => Some(&member.name),
            None => self.removed_nodes.get(&node).map(|removed| removed.name.as_str()),
        }
    }

    /// The display name of a node; its ID if the name is forgotten.
    #[must_use]
    pub fn node_name(&self, node: NodeId) -> String {
        self.name_of(node).map_or_else(|| node.to_string(), ToString::to_string)
    }

    /// True if `owner` is the current incarnation of its node's daemon, so that whatever it held still exists.
    #[must_use]
    pub fn is_current_incarnation(&self, owner: Owner) -> bool {
        self.nodes.get(&owner.node).is_some_and(|node| node.incarnation == owner.incarnation)
    }

    /// The queued migration of `vm`, if any.
    #[must_use]
    pub fn queued_migration(&self, vm: VmId) -> Option<OpId> {
        let of_vm = |operation: &&Operation| operation.kind.vm_migration().is_some_and(|(moved, _)| moved == vm);
        self.queued_operations().find(of_vm).map(|operation| operation.id)
    }

    /// The last finished migration of `vm`.
    #[must_use]
    pub fn last_migration(&self, vm: VmId) -> Option<&Operation> {
        let of_vm =
            |operation: &&Operation| matches!(operation.kind, OperationKind::Migrate { vm: moved, .. } if moved == vm);
        let ended = self.operations.values().filter(of_vm);
        let ended = ended.filter_map(|operation| Some((operation.ended.as_ref()?.0, operation)));
        ended.max_by_key(|(at, _)| *at).map(|(_, operation)| operation)
    }
}

type ApplyResult = Result<ApplyOutcome, Refusal>;

/// The context for applying one log entry.
pub(crate) struct LogEntryApplier<'a> {
    pub(crate) state: &'a mut ClusterState,
    safety_checks: &'a ApplySafetyChecks,
    position: LogEntryPosition,
    proposal: &'a Proposal,
}

/// The objects that an event is about.
#[derive(Default)]
pub(crate) struct EventSubject {
    node: Option<NodeId>,
    vm: Option<VmId>,
    op: Option<OpId>,
    volume: Option<VolumeId>,
}

impl EventSubject {
    fn node(node: NodeId) -> Self {
        Self { node: Some(node), ..Self::default() }
    }

    fn vm(vm: VmId) -> Self {
        Self { vm: Some(vm), ..Self::default() }
    }

    fn volume(volume: VolumeId) -> Self {
        Self { volume: Some(volume), ..Self::default() }
    }

    fn operation(op: OpId) -> Self {
        Self { op: Some(op), ..Self::default() }
    }

    fn vm_operation(vm: VmId, node: NodeId, op: OpId) -> Self {
        Self { node: Some(node), op: Some(op), ..Self::vm(vm) }
    }
}

impl LogEntryApplier<'_> {
    /// Applies one entry. It must come from a member, every node must understand it, and its user must be allowed to
    /// have its effects.
    fn execute(&mut self) -> ApplyResult {
        self.check_proposer()?;
        self.state.check_level(self.safety_checks, &self.proposal.command)?;
        let outcome = self.apply_within_scope(Self::apply_within_memory)?;
        // Any accepted entry may have consequences elsewhere, such as a queued migration that can start now.
        self.run_follow_ups();
        Ok(outcome)
    }

    fn apply_command(&mut self) -> ApplyResult {
        match &self.proposal.command {
            Command::Vm(command) => self.apply_vm_command(command),
            Command::Volume(command) => self.apply_volume_command(command),
            Command::Chaos(command) => self.apply_chaos_command(command),
            Command::Access(command) => self.apply_access_command(command),
            Command::Notify(command) => self.apply_notify_command(command),
            Command::Backup(command) => self.apply_backup_command(command),
            Command::RecycleBin(command) => self.apply_recycle_bin_command(command),
            Command::Image(command) => self.apply_image_command(command),
            Command::Bootstrap { cluster, name, address, key } => self.bootstrap(*cluster, name, *address, *key),
            Command::AddToken { secret_hash, node_name, expires, witness } => {
                self.add_token(*secret_hash, node_name, *expires, *witness)
            }
            Command::Join { secret_hash, name, address, key } => self.join(secret_hash, name, *address, *key),
            Command::StartIncarnation { previous_incarnation, address, capabilities } => {
                self.start_incarnation(*previous_incarnation, *address, capabilities)
            }
            Command::CreateVm { spec, home, desired } => self.create_vm(spec, *home, *desired),
            Command::Cancel { op } => self.cancel(*op),
            Command::RecordDowntime { op, network_downtime_ms } => self.record_downtime(*op, *network_downtime_ms),
            Command::RemoveNode { node, expected_incarnation, new_home, lost } => {
                self.remove_node(*node, *expected_incarnation, *new_home, *lost)
            }
            Command::AddPool { name, path } => self.add_pool(name, path),
            Command::AddSharedPool { name, storage } => self.add_shared_pool(name, storage),
            Command::SetNfsLocation { pool, nfs } => self.set_nfs_location(*pool, nfs),
            Command::SetCephLogin { pool, monitors, user, key } => self.set_ceph_login(*pool, monitors, user, *key),
            Command::ReportPoolPath { pool, is_lost } => self.record_pool_path(*pool, *is_lost),
            Command::ReportGracePeriod { pool, is_active } => self.record_grace_period(*pool, *is_active),
            Command::ReportServerSplit { pool, is_split } => self.record_server_split(*pool, *is_split),
            Command::AdoptPool { pool, path } => self.adopt_pool(*pool, path),
            Command::RemovePool { pool } => self.remove_pool(*pool),
            Command::CreateVolume { name, size, pools } => self.create_volume(name, *size, pools),
            Command::AdoptImage { name, size, pool, image } => self.adopt_image(name, *size, *pool, image),
            Command::RollBack { volumes } => self.roll_back(volumes),
            Command::RewindVolumes { replicas } => self.rewind_volumes(replicas),
            Command::RecordAvailability { what } => self.record_observation(*what),
            Command::SetHaOverrides { overrides } => self.set_ha_settings(*overrides),
            Command::LabelNode { node, labels } => self.label_node(*node, labels),
            Command::DrainNode { node, drain } => self.drain_node(*node, drain.as_ref()),
            Command::ChangeSettings { rebuild, auto_balance } => self.change_settings(*rebuild, *auto_balance),
            Command::SetDefaultPool { name } => self.set_default_pool(name.as_deref()),
            Command::SetDefaultProtection { protection } => self.set_default_protection(*protection),
            Command::SetMemoryOvercommit { percent } => self.set_memory_overcommit(*percent),
            Command::SetMemoryBudget { node, mib } => self.set_memory_budget(*node, *mib),
            Command::DecideGuards { mode } => self.decide_guards(*mode),
            Command::ReserveIps { reserve, release } => self.reserve_ips(reserve, release),
            Command::SetRack { node, rack } => self.set_rack(*node, rack.as_deref()),
            Command::SetLink { node, number, link } => self.set_link(*node, *number, link.as_ref()),
            Command::ReportUplinks { lost, present } => self.report_uplinks(lost, present),
            Command::CaKeyStored {} => self.record_ca_key(),
            Command::ReportCrash { lost } => self.record_crash(lost),
            Command::ReportEntryDrop { entry, unchecked, operator } => {
                self.record_entry_drop(entry, unchecked, operator.as_deref())
            }
            Command::AnnounceExit { incarnation } => self.announce_exit(*incarnation),
            Command::AnnounceQuorumEnd { incarnation } => self.announce_quorum_end(*incarnation),
            Command::ShutDownCluster {} => self.shut_down_cluster(),
            Command::ResumeVms { expected_phase_id, priority } => self.resume_vms(*expected_phase_id, *priority),
            Command::StartJob { job, incarnation, title, request } => {
                self.start_job(*job, *incarnation, title, request)
            }
            Command::EndJob { job, failure } => self.end_job(*job, failure.as_deref()),
            Command::BeginBalance {} => self.begin_balance(),
            Command::EndBalance { op } => self.end_balance(*op, OperationResult::Balanced),
        }
    }

    fn apply_vm_command(&mut self, command: &VmCommand) -> ApplyResult {
        match command {
            VmCommand::SetDesired { vm, desired, home } => self.set_desired(*vm, *desired, *home),
            VmCommand::DeleteVm { vm } => self.delete_vm(*vm),
            VmCommand::Claim { vm, expect, incarnation } => self.claim(*vm, *expect, *incarnation),
            VmCommand::ResumeKeptGuest { vm, expect, incarnation } => self.resume_guest(*vm, *expect, *incarnation),
            VmCommand::Release { vm, expect, incarnation, cause } => self.release(*vm, *expect, *incarnation, cause),
            VmCommand::BeginMigration { vm, expect, to, options, migrating_volumes } => {
                self.begin_migration(*vm, *expect, *to, *options, migrating_volumes)
            }
            VmCommand::Switchover { vm, op, expect, incarnation } => self.switchover(*vm, *op, *expect, *incarnation),
            VmCommand::CompleteMigration { vm, op, expect, report } => {
                self.complete_migration(*vm, *op, *expect, report)
            }
            VmCommand::HandBack { vm, op, expect, reason } => self.hand_back(*vm, *op, *expect, reason),
            VmCommand::AbortMigration { vm, op, expect, reason } => self.abort_migration(*vm, *op, *expect, reason),
            VmCommand::TakeBack { vm, expect, operator } => self.take_back(*vm, *expect, operator),
            VmCommand::ReleaseFromLostHost { vm, expect, operator } => {
                self.release_from_lost_host(*vm, *expect, operator)
            }
            VmCommand::SetProtection { vm, protection, policy } => self.set_protection(*vm, *protection, *policy),
            VmCommand::BeginPair { vm, expect, to } => self.begin_pair(*vm, *expect, *to),
            VmCommand::ActivatePair { vm, op, expect } => self.activate_pair(*vm, *op, *expect),
            VmCommand::TakeOver { vm, op, expect, incarnation, reason } => {
                self.take_over(*vm, *op, *expect, *incarnation, reason)
            }
            VmCommand::EndPair { vm, op, expect, reason } => self.end_pair(*vm, *op, *expect, reason),
            VmCommand::PromoteSuccessor { vm, op, expect } => self.promote_successor(*vm, *op, *expect),
            VmCommand::AbortSuccession { vm, op, expect, reason } => self.abort_succession(*vm, *op, *expect, reason),
            VmCommand::DismissSecondary { vm, expect } => self.dismiss_secondary(*vm, *expect),
            VmCommand::CommitToLease { vm, expect, incarnation } => self.commit_to_lease(*vm, *expect, *incarnation),
            VmCommand::RestartElsewhere { vm, expect, to, term, delays } => {
                self.restart_elsewhere(*vm, *expect, *to, *term, *delays)
            }
            VmCommand::SetAffinity { vm, placement } => self.set_affinity(*vm, placement),
            VmCommand::ChangeVm { vm, change } => self.reconfigure_vm(*vm, change),
            VmCommand::ChangeNicGuard { vm, mac, change } => self.change_nic_guard(*vm, *mac, change),
            VmCommand::Reboot { vm, force } => self.reboot(*vm, *force),
            VmCommand::ReportHang { vm, expect, incarnation } => self.report_hang(*vm, *expect, *incarnation),
            VmCommand::Plug { vm, expect, incarnation, device } => self.plug(*vm, *expect, *incarnation, device),
            VmCommand::Unplug { vm, expect, incarnation, device } => self.unplug(*vm, *expect, *incarnation, device),
            VmCommand::ReportDiskPause { vm, reason } => self.record_disk_pause(*vm, reason.as_deref()),
            VmCommand::EndOutage { vm, breakdown } => self.end_outage(*vm, *breakdown),
        }
    }

    fn apply_volume_command(&mut self, command: &VolumeCommand) -> ApplyResult {
        match command {
            VolumeCommand::DeleteVolume { volume, expect } => {
                let outcome = self.delete_volume(*volume, *expect)?;
                // A VM in the recycle bin cannot be undeleted without its disk.
                self.purge_vms_with(&[*volume].into());
                Ok(outcome)
            }
            VolumeCommand::GrowVolume { volume, size } => self.grow_volume(*volume, *size),
            VolumeCommand::AnnotateVolume { volume, change } => self.annotate_volume(*volume, change),
            VolumeCommand::SetSerial { volume, serial } => self.set_serial(*volume, serial),
            VolumeCommand::RenameVolume { volume, name } => self.rename_volume(*volume, name),
            VolumeCommand::Snapshot { volume, expect, label, sources, moment } => {
                self.snapshot(*volume, *expect, label, *moment, sources)
            }
            VolumeCommand::FinishSnapshot { volume, created_replicas } => {
                self.finish_snapshot(*volume, created_replicas)
            }
            VolumeCommand::CloneVolume { volume, name, sources } => self.clone_volume(*volume, name, sources),
            VolumeCommand::ReplicaMade { volume, replica } => self.mark_replica_created(*volume, *replica),
            VolumeCommand::ReplicaFailed { volume, replica, reason } => {
                self.mark_replica_failed(*volume, *replica, reason)
            }
            VolumeCommand::AddReplica { volume, pool, version } => self.add_replica(*volume, *pool, *version),
            VolumeCommand::RemoveReplica { volume, replica, version } => {
                self.remove_replica(*volume, *replica, *version)
            }
            VolumeCommand::ForceStaleReplica { volume, replica, expect, version, operator } => {
                self.force_stale_replica(*volume, *replica, *expect, *version, operator)
            }
            VolumeCommand::LeaveSet { volume, replica, generation, version, why } => {
                self.leave_in_sync_set(*volume, *replica, *generation, *version, why)
            }
            VolumeCommand::JoinSet { volume, replica, generation, version } => {
                self.join_in_sync_set(*volume, *replica, *generation, *version)
            }
            VolumeCommand::AttachVolume { vm, volume, expect, boot } => {
                self.attach_volume(*vm, *volume, *expect, *boot)
            }
            VolumeCommand::DetachVolume { vm, volume, expect } => self.detach_volume(*vm, *volume, *expect),
            VolumeCommand::HoldVolume { volume, expect, incarnation, purpose } => {
                self.hold_volume(*volume, *expect, *incarnation, *purpose)
            }
            VolumeCommand::ReleaseHold { volume, expect, done } => self.release_hold(*volume, *expect, *done),
            VolumeCommand::BeginStorageMigration { volume, from, pool, retention_ms, version, bandwidth } => {
                self.begin_storage_migration(*volume, *from, *pool, *retention_ms, *bandwidth, *version)
            }
            VolumeCommand::RecordComparison { volume, op, generation, version, comparison } => {
                self.record_comparison(*volume, *op, *generation, *version, comparison)
            }
            VolumeCommand::EndStorageMigration { volume, op, version } => {
                self.end_storage_migration(*volume, *op, *version)
            }
            VolumeCommand::BeginRebuild { volume, from, pool, version } => {
                self.begin_rebuild(*volume, *from, *pool, *version)
            }
            VolumeCommand::AbortRebuild { op, reason } => self.abort_rebuild(*op, Some(reason)),
            VolumeCommand::SetReplicaCount { volume, pools, version } => {
                self.set_replica_count(*volume, pools, *version)
            }
            VolumeCommand::WantReplicas { volume, count } => self.want_replicas(*volume, *count),
            VolumeCommand::ReserveSpace { volume, bytes } => self.reserve_space(*volume, *bytes),
            VolumeCommand::ReportMismatch { volume, generation, version, replicas, outvoted } => {
                self.record_mismatch(*volume, *generation, *version, replicas, outvoted)
            }
        }
    }

    /// A cluster is bootstrapped once; from then on only its members may propose.
    fn check_proposer(&self) -> Result<(), Refusal> {
        let is_bootstrap = matches!(self.proposal.command, Command::Bootstrap { .. });
        match self.state.cluster {
            Some(cluster) if is_bootstrap => Err(Refusal::BootstrapState(format!("already initialized, as {cluster}"))),
            None if !is_bootstrap => {
                Err(Refusal::BootstrapState("not initialized yet; run `pollux cluster init`".to_string()))
            }
            None => Ok(()),
            Some(_) => self.node(self.proposal.proposer).map(|_| ()),
        }
    }

    fn node(&self, id: NodeId) -> Result<&Node, Refusal> {
        self.state.nodes.get(&id).ok_or_else(|| {
            if self.state.is_removed(id) {
                Refusal::NodeRemoved(self.node_name(id))
            } else {
                Refusal::NoSuchNode(id.to_string())
            }
        })
    }

    fn vm(&self, id: VmId) -> Result<&Vm, Refusal> {
        self.state.vms.get(&id).ok_or_else(|| Refusal::NoSuchVm(id.to_string()))
    }

    fn vm_mut(&mut self, id: VmId) -> Result<&mut Vm, Refusal> {
        self.state.vms.get_mut(&id).ok_or_else(|| Refusal::NoSuchVm(id.to_string()))
    }

    /// The name of a node, for messages: people know nodes by name.
    fn node_name(&self, id: NodeId) -> String {
        self.state.node_name(id)
    }

    /// The VM, if it is still at the generation that the proposer knew (rule 1). Of any number of proposals for one
    /// generation, this comparison lets only one succeed.
    fn vm_at_generation(&self, id: VmId, expect: Generation) -> Result<&Vm, Refusal> {
        let vm = self.vm(id)?;
        if self.safety_checks.compare_generation && vm.generation != expect {
            return Err(Refusal::stale_generation(vm, expect));
        }
        Ok(vm)
    }

    /// Refuses an incarnation that is not the node's current one: whatever an earlier one ran is gone.
    fn check_incarnation(&self, vm: &Vm, claimed: Owner) -> Result<(), Refusal> {
        let current = self.node(claimed.node)?.incarnation;
        // The default incarnation marks a node that has joined, but whose daemon has never started.
        if current == Incarnation::default() {
            return Err(Refusal::not_permitted(vm, claimed.node, "its daemon never started"));
        }
        if self.safety_checks.compare_incarnation && claimed.incarnation != current {
            return Err(Refusal::stale_incarnation(vm, claimed, current));
        }
        Ok(())
    }

    /// Checks that the proposal comes from `owner`, and that this incarnation is still current.
    fn check_proposed_by(&self, vm: &Vm, owner: Owner, incarnation: Incarnation) -> Result<(), Refusal> {
        let by = self.proposal.proposer;
        if owner.node != by {
            return Err(Refusal::not_permitted(vm, by, format!("it runs on {}", self.node_name(owner.node))));
        }
        if owner.incarnation != incarnation {
            return Err(Refusal::stale_incarnation(vm, Owner { node: by, incarnation }, owner.incarnation));
        }
        // The VM still names its old owner after a daemon restart, so matching that owner is not enough.
        self.check_incarnation(vm, owner)
    }

    fn pool(&self, id: PoolId) -> Result<&Pool, Refusal> {
        self.state.pools.get(&id).ok_or_else(|| Refusal::NoSuchPool(id.to_string()))
    }

    fn volume(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        self.state.volumes.get(&id).ok_or_else(|| Refusal::NoSuchVolume(id.to_string()))
    }

    fn volume_mut(&mut self, id: VolumeId) -> Result<&mut Volume, Refusal> {
        self.state.volumes.get_mut(&id).ok_or_else(|| Refusal::NoSuchVolume(id.to_string()))
    }

    /// The volume, if it is still at the generation that the proposer knew.
    fn volume_at_generation(&self, id: VolumeId, expected: Generation) -> Result<&Volume, Refusal> {
        let volume = self.volume(id)?;
        if self.safety_checks.compare_generation && volume.generation != expected {
            return Err(Refusal::StaleVolumeGeneration {
                volume: volume.name.clone(),
                expected,
                current: volume.generation,
            });
        }
        Ok(volume)
    }

    /// The volume, if its set is still at the version that the proposer knew. The version rises whenever the replicas
    /// or the in-sync set change, so this refuses a decision based on outdated ones. Only tests turn the comparison
    /// off.
    fn volume_at_version(&self, id: VolumeId, expected: u64) -> Result<&Volume, Refusal> {
        let volume = self.volume(id)?;
        if self.safety_checks.compare_version && volume.set_version != expected {
            return Err(Refusal::StaleSetVersion {
                volume: volume.name.clone(),
                expected,
                current: volume.set_version,
            });
        }
        Ok(volume)
    }

    /// Sets the VM's phase. If the owner changes, so does the writer of each of its volumes.
    fn enter_phase(&mut self, id: VmId, phase: VmOwnershipPhase) -> Result<Generation, Refusal> {
        let at = self.proposal.at;
        let vm = self.vm_mut(id)?;
        let before = vm.generation;
        // This ends any lockstep pair, and raises the generation if the owner or the secondary changes.
        let generation = vm.enter_phase(phase, at);
        if generation != before {
            // Replicas reject writes of an older generation, which fences the previous owner off the disks (rule 4).
            self.bump_disk_generations(id);
        }
        Ok(generation)
    }

    /// Records the operation that this proposal starts, in a reserved slot. Without `dequeued_at` it is queued.
    fn insert_operation(&mut self, kind: OperationKind, dequeued_at: Option<UnixMs>) {
        let id = self.proposal.id;
        let operation = Operation {
            id,
            kind,
            cancel_requested: false,
            accepted_index: self.position.index,
            accepted_at: self.proposal.at,
            dequeued_at,
            ended: None,
            automatic_reason: self.automatic_reason(),
        };
        self.state.operations.insert(id, operation);
    }

    /// The reason why the cluster proposed this by itself. Older daemons would not store it.
    fn automatic_reason(&self) -> Option<String> {
        if self.state.level < HEALING_SINCE {
            return None;
        }
        self.proposal.automatic_reason.as_deref().map(|text| clip(text, AUTOMATIC_REASON_MAX))
    }

    fn mark_cancelled(&mut self, op: OpId) {
        if let Some(operation) = self.state.operations.get_mut(&op) {
            operation.cancel_requested = true;
        }
    }

    /// Ends an operation. If a VM migration failed, its storage migrations are rolled back, too.
    fn end_operation(&mut self, op: OpId, result: OperationResult) {
        let done = result.is_success();
        if let Some(operation) = self.state.operations.get_mut(&op) {
            operation.ended = Some((self.proposal.at, result));
        }
        if !done {
            self.revert_migration_volumes(op);
        }
    }

    /// Records an event. Those of automatic operations and of failovers are marked for notification.
    pub(crate) fn record_event(&mut self, subject: EventSubject, text: impl AsRef<str>) {
        let operation = subject.op.and_then(|op| self.state.operations.get(&op));
        // Only an operation that the cluster started by itself has a trigger: the reason why it did.
        let trigger = operation.and_then(|operation| operation.automatic_reason.as_deref());
        let is_failover = subject.vm.is_some()
            && matches!(
                self.proposal.command,
                Command::Vm(
                    VmCommand::RestartElsewhere { .. } | VmCommand::TakeOver { .. } | VmCommand::ReportHang { .. }
                )
            );
        // Older daemons have no notifications, and every node must store the same event.
        let notifies = self.state.level >= HEALING_SINCE && (trigger.is_some() || is_failover);
        let notice = notifies.then_some(Notice::Action);

        // Only the entry that starts an operation says what triggered it.
        let starts_operation = subject.op == Some(self.proposal.id);
        let text = match trigger {
            Some(trigger) if starts_operation => format!("{}, because {trigger}", text.as_ref()),
            Some(_) | None => text.as_ref().into(),
        };
        self.append_event(notice, subject, &text);
    }

    /// Appends an event, and drops the oldest one if the list is full.
    fn append_event(&mut self, notice: Option<Notice>, subject: EventSubject, text: &str) {
        let state = &mut *self.state;
        if state.events.len() >= ClusterLimits::at_level(state.level).events {
            state.events.pop_front();
        }
        state.last_event += 1;

        let EventSubject { node, vm, op, volume } = subject;
        let number = state.last_event;
        let at = self.proposal.at;
        let user = self.proposal.user.as_deref().map(|user| clip(user, NAME_MAX));
        state.events.push_back(ClusterEvent { number, at, node, vm, op, volume, user, text: sanitize(text), notice });
    }
}

/// Validates the name of the operator responsible for a decision. `hint` is the error text if it is empty.
fn require_operator(operator: &str, hint: &str) -> Result<String, Refusal> {
    let operator = clip(operator.trim(), NAME_MAX);
    if operator.is_empty() { Err(Refusal::invalid("operator", hint)) } else { Ok(operator) }
}
