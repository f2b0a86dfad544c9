//! Creates, starts, stops and deletes VMs, and cancels operations.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{Generation, NodeId, OpId, VmId},
    limits::ClusterLimits,
    operation::{OperationKind, OperationResult},
    vm::{AffinityRules, DesiredVmState, LockstepPolicy, Protection, Vm, VmOwnershipPhase, VmSpec, VmStopCause},
};

impl LogEntryApplier<'_> {
    /// Checks that the cluster can have such a VM in addition.
    pub(super) fn check_new_vm(&self, spec: &VmSpec, home: NodeId) -> Result<(), Refusal> {
        spec.validate()?;
        self.check_old_daemons_accept_disk_count(spec)?;
        // A witness cannot be a home.
        self.host(home)?;
        self.check_name_and_macs_unique(spec, None)?;
        self.check_serials_unique(spec)?;
        for disk in &spec.disks {
            self.check_attachable(self.volume(disk.volume)?)?;
        }
        let max = ClusterLimits::at_level(self.state.level).vms;
        if self.state.vms.len() >= max {
            return Err(Refusal::limit_reached("VMs", max));
        }
        Ok(())
    }

    pub(super) fn create_vm(&mut self, spec: &VmSpec, home: NodeId, desired: DesiredVmState) -> ApplyResult {
        self.check_new_vm(spec, home)?;
        let home_name = self.node_name(home);
        let id = self.state.last_vm_id.next();
        let now = self.proposal.at;
        let vm = Vm {
            id,
            // The UUID is assigned at the first start.
            spec: VmSpec { uuid: None, ..spec.clone() },
            desired,
            home,
            generation: Generation::default(),
            phase: VmOwnershipPhase::Stopped { cause: VmStopCause::NeverStarted },
            failed_starts: 0,
            generation_id: None,
            boot_memory_mib: None,
            tsc_khz: None,
            phase_changed_at: now,
            created_at: now,
            protection: Protection::default(),
            lockstep_policy: LockstepPolicy::default(),
            unwanted_pair: None,
            protection_requested_at: 0,
            pair: None,
            committed_to_lease: false,
            placement: AffinityRules::default(),
            next_spec: None,
            pending_reboot: None,
            earlier_backup: None,
            assigned_backup_identity: None,
            imposed_limits: None,
            takeover: None,
            successor: None,
            unprotected_time: Default::default(),
        };

        self.state.last_vm_id = id;
        self.state.vms.insert(id, vm);
        self.assign_disks(id, Some(id));
        let about = EventSubject { node: Some(home), vm: Some(id), ..EventSubject::default() };
        self.record_event(about, format!("VM {} was created on {home_name}", spec.name));
        Ok(ApplyOutcome::VmCreated(id))
    }

    /// Records that a VM is to run or to stop, and on which home. Any node may pass on a user's request. Allowed in
    /// every phase: the owner or the home sees it and acts.
    pub(super) fn set_desired(&mut self, id: VmId, desired: DesiredVmState, home: Option<NodeId>) -> ApplyResult {
        let vm = self.vm(id)?;
        let home = home.unwrap_or(vm.home);
        let is_change = desired != vm.desired || home != vm.home;
        self.host(home)?;
        // The home of a running VM follows its guest, so only a migration or a failover changes it.
        if home != vm.home && !matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            let reason = "its home can only be changed while it is stopped; stop it first, migrate it, or use `pollux \
                          vm release` if its host is permanently lost";
            return Err(Refusal::wrong_phase(vm, reason));
        }

        let vm = self.vm_mut(id)?;
        vm.desired = desired;
        vm.home = home;
        match desired {
            // A user's start does not wait out the delay after earlier failures.
            DesiredVmState::Running => vm.failed_starts = 0,
            // A stop cancels a pending reboot.
            DesiredVmState::Stopped { .. } => vm.pending_reboot = None,
        }

        let name = vm.spec.name.clone();
        if is_change {
            let host = self.node_name(home);
            let text = match desired {
                DesiredVmState::Running => format!("VM {name} is being started on {host}"),
                DesiredVmState::Stopped { force: false } => format!("VM {name} is being stopped"),
                DesiredVmState::Stopped { force: true } => format!("VM {name} is being stopped immediately"),
            };
            self.record_event(EventSubject { node: Some(home), vm: Some(id), ..EventSubject::default() }, text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Deletes a VM that is stopped and not about to start. Its volumes are detached, and stay.
    pub(super) fn delete_vm(&mut self, id: VmId) -> ApplyResult {
        let vm = self.vm(id)?;
        if vm.desired == DesiredVmState::Running || !matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            let reason = format!("it is not stopped; run `pollux vm stop {}` first", vm.spec.name);
            return Err(Refusal::wrong_phase(vm, reason));
        }

        let name = vm.spec.name.clone();
        let text = format!("VM {name} was deleted");
        self.assign_disks(id, None);
        self.state.vms.remove(&id);
        self.remove_backup_tasks_of(id);
        // The backup jobs remember its name, so that a VM that takes the name joins them.
        self.note_deleted_vm_in_jobs(id, &name);
        self.record_event(EventSubject::vm(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// Cancels an operation. For a running VM migration this is only a request: the source sees it and aborts, unless
    /// the switchover was committed first. One in lockstep, a queued one and all other operations end at once.
    pub(super) fn cancel(&mut self, op: OpId) -> ApplyResult {
        let operation = self.state.operations.get(&op).ok_or(Refusal::NoSuchOperation(op))?;
        if operation.ended.is_some() {
            // Storage migrations can outlast their VM's operation. Cancelling ends them, and keeps all replicas.
            let had_storage_migrations = self.keep_operation_replicas(op);
            return if had_storage_migrations { Ok(ApplyOutcome::Done) } else { Err(Refusal::OperationEnded(op)) };
        }

        let was_cancelled = operation.cancel_requested;
        let is_queued = operation.is_queued();
        let (vm, vm_name, to) = match &operation.kind {
            OperationKind::Migrate { vm, vm_name, to, .. } => (*vm, vm_name.clone(), *to),
            OperationKind::MigrateVolume { volume, .. } => return self.cancel_storage_migration(*volume, op),
            OperationKind::Rebuild { .. } => return self.abort_rebuild(op, None),
            OperationKind::Balance => return self.end_balance(op, OperationResult::Cancelled),
            OperationKind::Drain { node, .. } => {
                self.undrain(*node, op);
                return Ok(ApplyOutcome::Done);
            }
        };
        // The target owns the VM now, and the guest may already run there.
        if let Some(arriving) = self.state.vms.get(&vm).filter(|vm| vm.has_switched_over(op)) {
            let reason =
                format!("its switchover to {} was committed; it can no longer be cancelled", self.node_name(to));
            return Err(Refusal::wrong_phase(arriving, reason));
        }

        self.mark_cancelled(op);
        // No source acts on a queued migration, so it ends here.
        if is_queued {
            self.end_operation(op, OperationResult::Cancelled);
        }
        if !was_cancelled {
            let text = format!("a user cancelled the migration of VM {vm_name} to {}", self.node_name(to));
            self.record_event(EventSubject { node: None, vm: Some(vm), op: Some(op), ..EventSubject::default() }, text);
        }
        Ok(ApplyOutcome::Done)
    }
}
