//! Negative controls: scenarios that fail without one of the log's checks.

use super::{
    ha_restart::{restart, restart_requested},
    *,
};

/// A user tries to start `web` on n2 while n1 runs it. Returns the nodes that believe they own it.
fn owners_after_start_on_n2(mut cluster: ClusterStateFixture) -> Vec<NodeId> {
    if cluster.propose(N3, start_on(N2)) != ApplyOutcome::Done {
        return vec![N1];
    }
    cluster.accept(N2, claim(cluster.web().generation.0, FIRST_RUN));
    vec![N1, N2]
}

/// n1 stopped `web` and, lacking a response, proposed the release twice. In between the user started it again. Returns
/// the nodes that believe they own it.
fn late_release(rules: ApplySafetyChecks) -> Vec<NodeId> {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.rules = rules;
    let late = cluster.proposal(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    cluster.accept(N3, set_desired(DesiredVmState::Running));
    cluster.accept(N1, claim(2, FIRST_RUN));

    // If the late release takes effect, the user sees the VM stopped and starts it elsewhere.
    cluster.apply(&late);
    owners_after_start_on_n2(cluster)
}

#[test]
fn a_late_release_stops_nothing() {
    assert_eq!(late_release(ApplySafetyChecks::default()), [N1]);
}

#[test]
fn without_generation_check_late_release_causes_split_brain() {
    assert_eq!(late_release(ApplySafetyChecks::without_generation_check()), [N1, N2]);
}

/// An operator declared the unresponsive n1 lost and released `web` at generation 1, but the proposal was delayed.
/// Meanwhile n1 returned and restarted `web`. Returns the nodes that believe they own it.
fn late_loss_declaration(rules: ApplySafetyChecks) -> Vec<NodeId> {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.rules = rules;
    let late = cluster.proposal(N3, release_lost(1));
    let incarnation = cluster.restart(N1);
    cluster.accept(N1, claim(1, incarnation));

    cluster.apply(&late);
    owners_after_start_on_n2(cluster)
}

#[test]
fn late_loss_declaration_spares_a_returned_host() {
    assert_eq!(late_loss_declaration(ApplySafetyChecks::default()), [N1]);
}

#[test]
fn without_generation_check_late_loss_declaration_causes_split_brain() {
    assert_eq!(late_loss_declaration(ApplySafetyChecks::without_generation_check()), [N1, N2]);
}

/// An operator took `web` back from the unresponsive n2 at generation 2, but the proposal was delayed. Meanwhile n2
/// handed it back, and a second migration switched over to n3. Returns the final owner.
fn late_take_back(rules: ApplySafetyChecks) -> Option<Owner> {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    cluster.rules = rules;
    let late = cluster.proposal(N3, take_back(2));
    cluster.accept(N2, give_back(op, 2));
    let second = cluster.begin(N3, begin_migration(3, N3));
    cluster.accept(N3, switchover(second, 3, FIRST_RUN));
    cluster.apply(&late);
    cluster.web().phase.owner()
}

#[test]
fn late_take_back_spares_a_later_target() {
    assert_eq!(late_take_back(ApplySafetyChecks::default()), Some(daemon(N3, 1)));
}

#[test]
fn without_generation_check_late_take_back_revives_the_source() {
    assert_eq!(late_take_back(ApplySafetyChecks::without_generation_check()), Some(daemon(N1, 1)));
}

/// The acknowledged writes, and the last that each replica has. A write is acknowledged when every replica of the set
/// has it; no other gets it.
#[derive(Default)]
struct AckedWritesTestModel {
    acknowledged: u64,
    has: alloc::collections::BTreeMap<ReplicaId, u64>,
}

impl AckedWritesTestModel {
    fn write(&mut self, cluster: &ClusterStateFixture) {
        self.acknowledged += 1;
        for replica in &cluster.data().in_sync {
            self.has.insert(*replica, self.acknowledged);
        }
    }

    /// Number of acknowledged writes that are lost if all nodes restart and the authority's data counts.
    fn lost(&self, cluster: &ClusterStateFixture) -> u64 {
        self.acknowledged - self.has.get(&cluster.data().authoritative_replica).copied().unwrap_or_default()
    }
}

/// n1 resynced r2 and proposed `JoinSet`, with unknown outcome. r2 failed again, and n1's `LeaveSet` voids that
/// proposal. Writes continued without r2; then r1 failed. Returns the number of acknowledged writes lost.
fn late_join_set(rules: ApplySafetyChecks) -> u64 {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let mut ledger = AckedWritesTestModel::default();
    ledger.write(&cluster);
    cluster.rules = rules;
    cluster.accept(N1, leave(R2, 2, 1));
    let late = cluster.proposal(N1, join_set(R2, 2, 2));
    cluster.accept(N1, leave(R2, 2, 2));
    ledger.write(&cluster);

    cluster.apply(&late);
    let version = cluster.data().set_version;
    cluster.propose(N1, leave(R1, 2, version));
    ledger.lost(&cluster)
}

#[test]
fn late_join_admits_no_stale_replica() {
    assert_eq!(late_join_set(ApplySafetyChecks::default()), 0);
}

#[test]
fn without_version_check_late_join_loses_writes() {
    assert_eq!(late_join_set(ApplySafetyChecks::without_version_check()), 1);
}

/// n1 resynced r2 and proposed `JoinSet`, which was delayed. Meanwhile `web` was stopped and started, and its new
/// writer, unaware of that, writes only to r1. Returns the number of acknowledged writes lost when r1 fails.
fn stale_writer_join(rules: ApplySafetyChecks) -> u64 {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let mut ledger = AckedWritesTestModel::default();
    ledger.write(&cluster);
    cluster.rules = rules;
    cluster.accept(N1, leave(R2, 2, 1));
    let late = cluster.proposal(N1, join_set(R2, 2, 2));
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    cluster.accept(N1, claim(2, FIRST_RUN));
    ledger.write(&cluster);
    cluster.apply(&late);
    let generation = cluster.data().generation.0;
    let version = cluster.data().set_version;
    cluster.propose(N1, leave(R1, generation, version));
    ledger.lost(&cluster)
}

#[test]
fn stale_writer_cannot_change_the_set() {
    assert_eq!(stale_writer_join(ApplySafetyChecks::default()), 0);
}

#[test]
fn without_generation_check_stale_writer_loses_writes() {
    assert_eq!(stale_writer_join(ApplySafetyChecks::without_generation_check()), 1);
}

/// A user deleted the unused `data`, but the proposal was delayed. Meanwhile it was attached, used and detached.
/// Returns whether it still exists.
fn late_deletion(rules: ApplySafetyChecks) -> bool {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.rules = rules;
    cluster.accept(N1, create("web", N1, STOP));
    let late = cluster.proposal(N3, VolumeCommand::DeleteVolume { volume: DATA, expect: Generation(0) });
    cluster.accept(N1, attach(0));
    cluster.accept(N1, detach(1));
    cluster.apply(&late);
    cluster.state.volumes.contains_key(&DATA)
}

#[test]
fn late_deletion_spares_a_volume_used_since() {
    assert!(late_deletion(ApplySafetyChecks::default()));
    assert!(!late_deletion(ApplySafetyChecks::without_generation_check()));
}

/// n2 requested a hold on the unused `data` for an import, but the proposal was delayed. Meanwhile n1 began to verify
/// it. Returns the writer.
fn late_hold(rules: ApplySafetyChecks) -> Option<Owner> {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.rules = rules;
    let late = cluster.proposal(N2, hold(0, 1, VolumeHoldPurpose::Import));
    cluster.accept(N1, hold(0, 1, VolumeHoldPurpose::Verify));
    cluster.apply(&late);
    cluster.writer()
}

#[test]
fn late_hold_does_not_preempt_a_newer_one() {
    assert_eq!(late_hold(ApplySafetyChecks::default()), Some(daemon(N1, 1)));
    assert_eq!(late_hold(ApplySafetyChecks::without_generation_check()), Some(daemon(N2, 1)));
}

/// n1 proposed to start `web`, and its daemon died before the proposal arrived. Returns whether `web` has no owner or a
/// live one.
fn late_claim(rules: ApplySafetyChecks) -> bool {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.rules = rules;
    let late = cluster.proposal(N1, claim(0, FIRST_RUN));
    cluster.restart(N1);
    cluster.apply(&late);
    cluster.web().phase.owner().is_none_or(|owner| cluster.state.is_current_incarnation(owner))
}

#[test]
fn late_claim_of_dead_daemon_is_refused() {
    assert!(late_claim(ApplySafetyChecks::default()));
}

#[test]
fn without_incarnation_check_dead_daemon_owns_a_vm() {
    assert!(!late_claim(ApplySafetyChecks::without_incarnation_check()));
}

/// The answer to the creation of `web` was lost, so it is asked for again. It was deleted in between. Returns the number of VMs.
fn repeated_creation(rules: ApplySafetyChecks) -> usize {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.rules = rules;
    let asked = cluster.proposal(N1, create("web", N1, STOP));
    cluster.apply(&asked);
    cluster.accept(N2, VmCommand::DeleteVm { vm: WEB });
    cluster.apply(&asked);
    cluster.state.vms.len()
}

#[test]
fn a_repeated_creation_makes_no_second_vm() {
    assert_eq!(repeated_creation(ApplySafetyChecks::default()), 0);
}

#[test]
fn without_deduplication_deleted_vm_reappears() {
    assert_eq!(repeated_creation(ApplySafetyChecks::without_deduplication()), 1);
}

/// n1 runs `web` behind a partition, and never committed to a lease. Returns the nodes that believe they own it.
fn unleased_restart(rules: ApplySafetyChecks) -> Vec<NodeId> {
    let mut cluster = restart_requested();
    cluster.rules = rules;
    let mut owners = vec![N1];
    if let ApplyOutcome::NewGeneration(Generation(generation)) = cluster.propose(N3, restart(1, N2)) {
        let incarnation = cluster.state.nodes[&N2].incarnation;
        cluster.accept(N2, claim(generation, incarnation));
        owners.push(N2);
    }
    owners
}

#[test]
fn unleased_vm_is_not_restarted_elsewhere() {
    assert_eq!(unleased_restart(ApplySafetyChecks::default()), [N1]);
}

#[test]
fn without_lease_commitment_restart_causes_split_brain() {
    assert_eq!(unleased_restart(ApplySafetyChecks::without_lease_commitment()), [N1, N2]);
}

/// `data` migrates to n3 in its own operation while a migration of `web` to n2 fails. Returns whether the new replica
/// still exists.
fn concurrent_rollback(rules: ApplySafetyChecks) -> bool {
    let (mut cluster, _) = ClusterStateFixture::with_data_migrating();
    cluster.rules = rules;
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N1, abort_migration(op, 1));
    cluster.data().replicas.contains_key(&R3)
}

#[test]
fn rollback_removes_only_its_own_replicas() {
    assert!(concurrent_rollback(ApplySafetyChecks::default()));
}

#[test]
fn greedy_rollback_removes_replicas_of_other_operations() {
    assert!(!concurrent_rollback(ApplySafetyChecks::with_greedy_rollbacks()));
}

/// n3 was removed while partitioned, and n4 joins. Then n3's daemon, unaware of that, adds a pool. `reused`: node IDs
/// are reissued. Returns whether the pool exists, and whether the invariants hold.
fn removed_node_proposal(reused: bool) -> (bool, bool) {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.accept(N1, remove(N3));
    if reused {
        cluster.state.last_node_id = N2;
    }
    let n4 = NodeId(4);
    let entries = [(N1, token(n4, NOON + 1_000)), (N1, join(n4)), (N3, add_pool("fast"))];
    for (index, (by, command)) in (100_u64..).zip(entries) {
        let proposal = cluster.proposal(by, command);
        // Applied directly: the invariants are checked at the end.
        cluster.state.apply(index, &proposal);
    }
    (!cluster.state.pools.is_empty(), cluster.state.check().is_ok())
}

#[test]
fn a_removed_node_is_not_taken_for_the_next_one() {
    assert_eq!(removed_node_proposal(false), (false, true));
}

#[test]
fn with_reused_ids_removed_node_impersonates_the_next() {
    assert_eq!(removed_node_proposal(true), (true, false));
}
