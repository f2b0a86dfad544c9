//! The daemon model: startup and applying the log. For shutdown see [`super::daemon_exit`].
//!
//! The real shell shares three duties: no core exists before the incarnation is committed; a daemon exits when it sees
//! a later incarnation of its node; a core is dropped only when it is idle and its VM no longer involves the node.

use pollux_state::{
    ClusterState, Command,
    feature_level::LEVEL,
    id::{Incarnation, NodeId, OpId, Owner, VmId},
    node::HostCapabilities,
    vm::{Vm, VmOwnershipPhase},
};
use pollux_vm::{PreviousDaemonLeftovers, VmCore, VmEvent, VmReplicatedState, VmTimeouts};

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolFaultRecovery, SimDaemonId, SimDaemonTask},
    lockstep::{PAIR_FENCE_MS, SimLockstepPairState},
    raft_log_model::SimReplicatedLog,
    world::{ProtocolSimWorld, SimDaemon, SimVmActor},
};
use crate::address;

/// The real limits, scaled to simulated time.
pub(super) const LIMITS: VmTimeouts = VmTimeouts {
    connect_ms: 300,
    confirmation_ttl_ms: 100,
    switchover_ms: 150,
    start_backoff_ms: 10,
    start_backoff_ms_max: 100,
    pair_fence_ms: 2 * PAIR_FENCE_MS,
    pair_connect_ms: 200,
    kept_guest_ms: 600,
    take_over_ms: 400,
    priority_wait_ms: 200,
    watchdog_grace_ms: 600,
};

impl ProtocolSimWorld {
    /// The daemon of a node is started. What it knows of the log may be older than what its earlier process knew.
    pub(super) fn start(&mut self, node: usize) {
        if self.nodes[node].daemon.is_some() {
            return;
        }
        let serial = self.serial();
        if self.rng.chance(300) {
            let known = self.rng.below(self.nodes[node].applied + 1);
            self.nodes[node].state = ClusterState::default();
            self.nodes[node].applied = 0;
            self.apply_up_to(node, known);
        }
        let host = &mut self.nodes[node];
        host.daemon = Some(SimDaemon { serial, ..SimDaemon::default() });
        let id = host.id;
        let applied = host.applied;
        self.trace_line(format_args!("{id} starts a daemon (process {serial}), which knows the log up to {applied}"));
        let process = SimDaemonId { node, serial };
        self.request_incarnation(process);
        self.schedule_apply(process);
    }

    /// Reads the previous incarnation and proposes the next.
    pub(super) fn request_incarnation(&mut self, process: SimDaemonId) {
        let SimDaemonId { node, .. } = process;
        let previous_incarnation =
            self.log.state.nodes.get(&self.nodes[node].id).map(|node| node.incarnation).unwrap_or_default();
        let command = Command::StartIncarnation {
            previous_incarnation,
            address: address(node),
            capabilities: HostCapabilities::default().with_level(LEVEL),
        };
        self.propose(process, None, command);
    }

    pub(super) fn begin_incarnation(&mut self, process: SimDaemonId, incarnation: Incarnation) {
        let node = self.nodes[process.node].id;
        self.trace_line(format_args!("{node} begins incarnation {incarnation}"));
        // A daemon catches up with the log before it manages VMs, so it never acts on stale state.
        self.apply_up_to(process.node, self.log.index());
        self.prune_kept_guests(process.node);
        if let Some(daemon) = self.daemon(process) {
            daemon.identity = Some(Owner { node, incarnation });
        }
        self.notify_all(process);
        self.process_greetings(process);
    }

    pub(super) fn dispatch(&mut self, process: SimDaemonId, task: SimDaemonTask) {
        let Some(daemon) = self.daemon(process) else { return };
        if daemon.stopped.is_some() {
            daemon.backlog.push_back(task);
            return;
        }
        self.perform(process, task);
    }

    pub(super) fn perform(&mut self, process: SimDaemonId, task: SimDaemonTask) {
        match task {
            SimDaemonTask::Apply => self.apply(process),
            SimDaemonTask::ProposalReply { id, about, applied } => self.on_proposal_reply(process, id, about, applied),
            SimDaemonTask::Retry { id } => self.send_proposal(process, id),
            SimDaemonTask::ReadReply { vm, ticket, began, index } => {
                self.on_read_reply(process, vm, ticket, began, index)
            }
            SimDaemonTask::Leased { vm, ticket } => self.on_lease_granted(process, vm, ticket),
            SimDaemonTask::ReadRetry { vm, ticket } => self.send_read(process, vm, ticket),
            SimDaemonTask::LeaderLost => self.leader_lost(process),
            SimDaemonTask::Tick(vm) => {
                if let Some(actor) = self.actor(process, vm) {
                    actor.tick = None;
                    self.notify(process, vm, VmEvent::Tick);
                }
            }
            SimDaemonTask::RenewFence { vm, renewal } => self.on_renewal_due(process, vm, renewal),
            SimDaemonTask::Machine { vm, machine, work } => self.on_machine_event(process, vm, machine, work),
            SimDaemonTask::Gone { vm, machine } => self.on_machine_gone(process, vm, machine),
            SimDaemonTask::Send { vm, session, pages } => self.send_pages(process, vm, session, pages),
            SimDaemonTask::Session { vm, session, event } => {
                if self.actor(process, vm).is_some_and(|actor| actor.session == Some(session)) {
                    self.notify(process, vm, event);
                }
            }
            SimDaemonTask::Deliver { session, to, wire } => self.on_message(session, to, wire),
            SimDaemonTask::SessionLost { session, to } => self.session_lost(session, to),
            SimDaemonTask::Epoch { vm, session } => self.epoch(process, vm, session),
            SimDaemonTask::EpochLate { vm, session, epoch } => self.epoch_late(process, vm, session, epoch),
            SimDaemonTask::CheckOwner { vm, session } => self.check_owner(process, vm, session),
            SimDaemonTask::Regroup(vm, step) => self.regroup_step(process, vm, step),
            SimDaemonTask::ReleaseOutput { vm, machine, session, epoch } => {
                let held =
                    self.machine(process, vm).filter(|qemu| qemu.serial == machine).and_then(|qemu| qemu.hold.as_ref());
                if held.is_some_and(|hold| hold.session == session) {
                    self.release_output(process, vm, epoch);
                }
            }
            SimDaemonTask::Shutdown { keeps } => self.begin_shutdown(process.node, keeps),
            SimDaemonTask::ShutdownTimeout => self.on_shutdown_timeout(process),
            SimDaemonTask::KeepTimeout => self.shut_down(process.node),
        }
    }

    fn leader_lost(&mut self, process: SimDaemonId) {
        let now = self.now;
        for vm in self.vms_of(process) {
            if let Some(actor) = self.actor(process, vm) {
                actor.stale_since = now;
                if self.settings.control != Some(ProtocolNegativeControl::LeaderLossUntold) {
                    self.notify(process, vm, VmEvent::LeaderLost);
                }
            }
        }
    }

    fn vms_of(&mut self, process: SimDaemonId) -> Vec<VmId> {
        self.daemon(process).map(|daemon| daemon.actors.keys().copied().collect()).unwrap_or_default()
    }

    fn apply(&mut self, process: SimDaemonId) {
        let Some(daemon) = self.daemon(process) else { return };
        daemon.applying = false;
        let linked = self.nodes[process.node].has_quorum;
        let behind = self.log.index() - self.nodes[process.node].applied;
        if !linked || self.log.down || behind == 0 {
            return;
        }
        let some = if self.rng.chance(700) { behind } else { self.rng.between(1, behind) };
        let index = self.nodes[process.node].applied + some;
        self.apply_up_to(process.node, index);
        self.schedule_apply(process);
        if self.is_superseded(process) {
            let id = self.nodes[process.node].id;
            self.trace_line(format_args!("{id} sees a later incarnation of itself and exits"));
            self.crash(process.node);
            return self.heal_later(5, 50, ProtocolFaultRecovery::Start(process.node));
        }
        self.notify_all(process);
        self.finish_reads(process);
        self.process_greetings(process);
    }

    /// True if an earlier process's `StartIncarnation` was appended late and superseded this one.
    fn is_superseded(&mut self, process: SimDaemonId) -> bool {
        let identity = self.daemon(process).and_then(|daemon| daemon.identity);
        let node = &self.nodes[process.node];
        let current = node.state.nodes.get(&node.id).map(|node| node.incarnation);
        identity.is_some_and(|identity| current > Some(identity.incarnation))
    }

    fn apply_up_to(&mut self, node: usize, index: u64) {
        let SimReplicatedLog { entries, .. } = &self.log;
        let host = &mut self.nodes[node];
        let entries = entries.iter().zip(1u64..).filter(|(_, at)| (host.applied + 1..=index).contains(at));
        for (entry, at) in entries {
            host.state.apply_with(&self.settings.rules, at, entry);
        }
        host.applied = index;
    }

    /// Sends the newest state to every core of a node, creating and dropping cores as needed.
    pub(super) fn notify_all(&mut self, process: SimDaemonId) {
        let Some(me) = self.daemon(process).and_then(|daemon| daemon.identity) else { return };
        let node = &self.nodes[process.node];
        let leaving = node.daemon.as_ref().is_some_and(|daemon| daemon.leaving);
        let concern = |vm: &&Vm| concerns(vm, node.id) && !leaving;
        let mut vms: Vec<VmId> = node.state.vms.values().filter(concern).map(|vm| vm.id).collect();
        for vm in &vms {
            self.create_actor(process, me, *vm);
        }
        vms.extend(self.vms_of(process));
        vms.sort_unstable();
        vms.dedup();
        for vm in vms {
            let node = &self.nodes[process.node];
            let view = VmReplicatedState::from_state(&node.state, node.applied, vm);
            let concerned = node.state.vms.get(&vm).is_some_and(|vm| concerns(vm, node.id));
            self.notify(process, vm, VmEvent::ViewUpdated(view));
            let idle = |actor: &mut SimVmActor| actor.core.is_idle() && actor.machine.is_none();
            if !concerned
                && self.actor(process, vm).is_some_and(idle)
                && let Some(daemon) = self.daemon(process)
            {
                daemon.actors.remove(&vm);
                daemon.reads.retain(|read| read.vm != vm);
            }
        }
    }

    fn create_actor(&mut self, process: SimDaemonId, me: Owner, vm: VmId) {
        let node = &self.nodes[process.node];
        let record = node.records.get(&vm).copied();
        let certain =
            record.filter(|record| !record.committed_to_run && record.by != process.serial && record.boot == node.boot);
        let mut unused_standby: Option<OpId> = certain.map(|record| record.op);
        if self.settings.control == Some(ProtocolNegativeControl::AlwaysUntouched) {
            unused_standby = record.map(|record| record.op);
        } else if self.settings.control == Some(ProtocolNegativeControl::NeverUntouched) {
            unused_standby = None;
        }
        let taken = node.state.vms.get(&vm).and_then(|vm| vm.takeover).map(|taken| taken.op);
        let ran = |op: &OpId| record.is_some_and(|record| record.op == *op && record.committed_to_run);
        // Unlike a migration's record, this one survives a host reboot.
        let mut failed_takeover = taken.filter(|op| !ran(op));
        if self.settings.control == Some(ProtocolNegativeControl::AlwaysInVain) {
            failed_takeover = taken;
        } else if self.settings.control == Some(ProtocolNegativeControl::NeverInVain) {
            failed_takeover = None;
        }
        let mut limits = LIMITS;
        let phase = node.state.vms.get(&vm).map(|vm| &vm.phase);
        let was_source =
            matches!(phase, Some(VmOwnershipPhase::Migrating { from, .. }) if from.node == me.node && *from != me);
        if was_source && self.settings.control == Some(ProtocolNegativeControl::HastySource) {
            limits.switchover_ms = 0;
        }
        if self.settings.control == Some(ProtocolNegativeControl::HastySecondary) {
            limits.pair_fence_ms = 0;
        }
        if self.settings.control == Some(ProtocolNegativeControl::AnswersNeverAge) {
            limits.confirmation_ttl_ms = Time::MAX;
        }
        let now = self.now;
        let kept_generation = self.kept_generation(process.node, vm);
        let Some(daemon) = self.daemon(process) else { return };
        let keeping = daemon.keeping;
        daemon.actors.entry(vm).or_insert_with(|| SimVmActor {
            core: {
                let leftovers = PreviousDaemonLeftovers { unused_standby, kept_generation, failed_takeover };
                let mut core = VmCore::new(me, vm, limits, leftovers);
                let begun = if keeping { core.on(0, VmEvent::KeepRequested) } else { Vec::new() };
                assert!(begun.is_empty(), "a new core has no effects: {begun:?}");
                core
            },
            machine: None,
            session: None,
            admitted: None,
            pending: 0,
            device: None,
            stale_since: now,
            confirmed_at: None,
            tick: None,
            renewal: None,
            lockstep: SimLockstepPairState::default(),
            regroup: Default::default(),
            restored: false,
            report_pending: false,
        });
    }
}

/// True if the VM involves this node in any role.
fn concerns(vm: &Vm, node: NodeId) -> bool {
    let migrating = vm.phase.migration().is_some_and(|(_, from, to)| from.node == node || to.node == node);
    let has_copy = vm.has_copy_on(node);
    let taken = vm.takeover.is_some_and(|taken| taken.previous_owner.node == node);
    vm.home == node || migrating || has_copy || taken || vm.phase.owner().is_some_and(|owner| owner.node == node)
}
