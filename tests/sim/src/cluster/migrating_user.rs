//! A simulated user with one VM per protection mode, who keeps migrating them, sometimes cancels, and retries without a
//! reply.
//!
//! Requests go through any running daemon and trust its view. Every acknowledgement is kept for the final check.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pollux_state::{
    AppliedEntry, Command, Proposal, VmCommand,
    id::{NodeId, OpId, VmId, VolumeId},
    vm::{AttachedDisk, DesiredVmState, DiskRole, LockstepPolicy, Protection, VmOwnershipPhase, VmSpec},
};

use super::{host::SimHost, leader_task_adapter::migrate_command, safety_recorder::SafetyRecorder};
use crate::{SeededSimRng, small_vm};

/// Number of times, at most, that a proposal whose outcome is unknown is made again.
const TRIES_MAX: u32 = 4;
/// A user does something this often, in milliseconds.
const ACTION_INTERVAL_MS: (u64, u64) = (100, 1_000);

/// The VMs, named as those of a lab.
pub(super) const VMS: [(&str, Protection); 3] =
    [("c-none1", Protection::None), ("c-restart1", Protection::Restart), ("c-lockstep", Protection::Lockstep)];

pub(super) struct SimMigratingUser {
    rng: SeededSimRng,
    next: Duration,
    /// Proposals without an answer, with the number of tries.
    pending: BTreeMap<OpId, u32>,
    /// The outcomes that the cluster has acknowledged.
    pub(super) acknowledged: BTreeMap<OpId, AppliedEntry>,
    recorder: Arc<SafetyRecorder>,
}

impl SimMigratingUser {
    pub(super) fn new(rng: SeededSimRng, recorder: Arc<SafetyRecorder>) -> Self {
        Self { rng, next: Duration::ZERO, pending: BTreeMap::new(), acknowledged: BTreeMap::new(), recorder }
    }

    /// Proposes `command` through the given host.
    pub(super) fn propose(&mut self, host: &SimHost, command: Command) -> OpId {
        let id = OpId(self.rng.bytes());
        let proposal = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id,
            proposer: host.id,
            at: host.wall_ms(),
            command,
        };
        self.recorder.note(format!("the user asks {} for {:?}", host.name, proposal.command));
        self.pending.insert(id, 1);
        // The proposal is lost if no daemon is running.
        host.submit(proposal);
        id
    }

    /// Reads the answers.
    pub(super) fn poll_replies(&mut self, hosts: &[Arc<SimHost>]) {
        for host in hosts {
            for (proposal, result) in host.results() {
                match result {
                    Ok(applied) => {
                        self.recorder.note(format!("the user receives {:?}", applied.outcome));
                        self.pending.remove(&proposal.id);
                        let first = self.acknowledged.entry(proposal.id).or_insert_with(|| applied.clone());
                        if *first != applied {
                            self.recorder.violation(format!("{} was answered twice: {applied:?}", proposal.id));
                        }
                    }
                    Err(error) => {
                        self.recorder.note(format!("the user gets no reply: {error}"));
                        self.retry(hosts, proposal);
                    }
                }
            }
        }
    }

    /// Retries through the same node, because the proposal names it as proposer.
    fn retry(&mut self, hosts: &[Arc<SimHost>], proposal: Proposal) {
        let Some(tries) = self.pending.get_mut(&proposal.id) else { return };
        *tries += 1;
        let host = hosts.iter().find(|host| host.id == proposal.proposer);
        if *tries > TRIES_MAX || !host.is_some_and(|host| host.submit(proposal.clone())) {
            self.pending.remove(&proposal.id);
        }
    }

    /// Performs an action if one is due.
    pub(super) fn tick(&mut self, now: Duration, hosts: &[Arc<SimHost>]) {
        if now < self.next {
            return;
        }
        self.next = now + self.rng.duration(ACTION_INTERVAL_MS);
        let host = &hosts[self.rng.index(hosts.len())];
        let Some(daemon) = host.daemon() else { return };
        let state = daemon.consensus.watch().borrow().state.clone();
        let vms: Vec<_> = state.vms.values().collect();
        let Some(vm) = (!vms.is_empty()).then(|| self.rng.pick(&vms)) else { return };
        let command = match (&vm.phase, self.rng.below(100)) {
            (VmOwnershipPhase::Running { owner }, chance) if chance < migration_percent(vm.protection) => {
                let others: Vec<NodeId> = state.nodes.keys().copied().filter(|node| *node != owner.node).collect();
                migrate_command(vm, self.rng.pick(&others))
            }
            (VmOwnershipPhase::Migrating { op, .. } | VmOwnershipPhase::SwitchedOver { op, .. }, 0..20) => {
                Command::Cancel { op: *op }
            }
            _ => return,
        };
        self.propose(host, command);
    }
}

/// Probability of migrating a picked VM. One that always migrates would exercise nothing else.
fn migration_percent(protection: Protection) -> u64 {
    match protection {
        Protection::None => 90,
        Protection::Restart => 40,
        Protection::Lockstep => 15,
    }
}

/// The command that creates a VM.
pub(super) fn create(name: &str, home: NodeId, volume: Option<VolumeId>) -> Command {
    let disks = volume.into_iter().map(|volume| AttachedDisk { volume, role: DiskRole::Data }).collect();
    Command::CreateVm { spec: VmSpec { disks, ..small_vm(name) }, home, desired: DesiredVmState::Running }
}

/// The command that sets its protection.
pub(super) fn protect(vm: VmId, protection: Protection) -> Command {
    VmCommand::SetProtection { vm, protection, policy: LockstepPolicy::default() }.into()
}
