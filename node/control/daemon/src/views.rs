//! Builds API views from the cluster state, replacing IDs with names.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use pollux_agent::VmActorStatus;
use pollux_api as api;
use pollux_raft::{ConsensusStatus, LivenessVerdict, NodeHealth, RaftLogHealth};
use pollux_replication::{EpochStats, MemoryVerifyProgress};
use pollux_stamps::host_ms;
use pollux_state::{
    ClusterState, ReplaceSecondaryReason, UnixMs,
    event::ClusterEvent,
    frozen_reason_texts::{is_not_converging, is_pool_full},
    id::{NodeId, VmId},
    node::Node,
    operation::{MigrationReport, Operation, OperationKind, OperationResult, ReplicaCopyReport},
    vm::{self, Vm},
    volume::{StorageMigrationStage, Volume},
};
use pollux_vm::{
    VmRoleActivityKind,
    events_and_effects::{MigrationProgress, MigrationStage},
};
use pollux_wire::limits::PAGE_BYTES;

use crate::{
    peers::rpc::VmRuntimeStatus,
    vms::{
        nic_conversions::nic_view,
        spec_conversions::{self, affinity_rules, spec_to_api, vm_name},
    },
};

/// The sources of a view.
pub(crate) struct ApiViewBuilder<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) consensus: &'a ConsensusStatus,
    /// The leader's judgement of the nodes; `None`: it could not be asked.
    pub(crate) health: Option<&'a BTreeMap<NodeId, NodeHealth>>,
}

/// The state of a node's log, and what is wrong with it.
fn log(health: Option<&NodeHealth>) -> (api::RaftLogHealthView, String) {
    match health.map(|health| &health.log) {
        None => (api::RaftLogHealthView::Unknown, String::new()),
        Some(RaftLogHealth::Healthy) => (api::RaftLogHealthView::Ok, String::new()),
        Some(RaftLogHealth::Low { free_bytes }) => {
            (api::RaftLogHealthView::Low, format!("{} free on its file system", ByteSize(*free_bytes).display().iec()))
        }
        Some(RaftLogHealth::Failed { why }) => (api::RaftLogHealthView::Failed, why.clone()),
    }
}

/// The time for which these VMs have lacked their protection until `now`, together; `None`: never.
pub(crate) fn unprotected<'a>(vms: impl IntoIterator<Item = &'a Vm>, now: UnixMs) -> Option<api::UnprotectedTimeView> {
    let exposed = vms.into_iter().map(|vm| vm.unprotected_time).filter(|exposure| !exposure.is_none());
    let times = exposed.map(|exposure| api::UnprotectedTimeView {
        today_ms: exposure.today_ms(now),
        total_ms: exposure.total_ms(now),
    });
    times.reduce(|sum, time| api::UnprotectedTimeView {
        today_ms: sum.today_ms.saturating_add(time.today_ms),
        total_ms: sum.total_ms.saturating_add(time.total_ms),
    })
}

impl ApiViewBuilder<'_> {
    /// A node as users see it: its facts from the log, its Raft role, and its health as the leader judges it.
    pub(crate) fn node(&self, node: &Node) -> api::NodeView {
        let info = &node.capabilities;
        let health = self.health.and_then(|health| health.get(&node.id));
        let voter = self.consensus.voters.contains(&node.id);
        let (log, log_trouble) = log(health);
        api::NodeView {
            id: node.id.0,
            name: node.name.clone(),
            address: node.address.to_string(),
            incarnation: node.incarnation.0,
            role: if voter { api::NodeRole::Voter } else { api::NodeRole::Learner },
            leader: self.consensus.leader == Some(node.id),
            witness: node.witness,
            health: match health.map(|health| health.verdict) {
                // It is alive, but unreliable.
                Some(LivenessVerdict::Alive) if log == api::RaftLogHealthView::Failed => api::NodeHealthView::Suspect,
                Some(LivenessVerdict::Alive) => api::NodeHealthView::Alive,
                Some(LivenessVerdict::Suspect) => api::NodeHealthView::Suspect,
                Some(LivenessVerdict::Down) => api::NodeHealthView::Down,
                None => api::NodeHealthView::Unknown,
            },
            ca_key: node.holds_ca_key,
            silent_ms: health.map(|health| health.silent_ms),
            log,
            log_trouble,
            version: info.version.clone(),
            level: info.level(),
            qemu: info.qemu.clone(),
            accelerator: info.accelerator.clone(),
            memory_mib: info.memory_mib,
            memory_budget: if node.witness { None } else { Some(self.memory_budget(node)) },
            uefi: info.uefi().unwrap_or_default().to_owned(),
            secure_boot: info.firmware(true).unwrap_or_default().to_owned(),
            tpm: info.has_tpm(),
            processors: info.processors,
            bridges: info.bridges.clone(),
            kernel: info.kernel.clone(),
            // Whether the host can track the pages that a guest writes, which live migration needs.
            tracking: if info.dirty_tracking_error.is_empty() {
                "ok".into()
            } else {
                info.dirty_tracking_error.clone()
            },
            lacks: info.missing_reasons().map(str::to_owned).collect(),
            labels: node.labels.iter().cloned().collect(),
            rack: node.rack.clone(),
            links: crate::nodes::links::views(node),
            drain: node.drain.as_ref().map(|drain| api::DrainView {
                operation: drain.op.to_string(),
                since: drain.since,
                reason: drain.spec.reason.clone(),
                deadline: drain.spec.deadline,
                left: self.remaining_vms(node.id),
            }),
            // Only the node itself knows how many requests it has rejected. The caller may ask it.
            refused: None,
        }
    }

    fn memory_budget(&self, node: &Node) -> api::MemoryBudgetView {
        let budget = self.state.memory_budget(node);
        let is_default = node.memory_budget_mib.is_none();
        api::MemoryBudgetView { total_mib: budget.total_mib, reserved_mib: budget.reserved_mib, is_default }
    }

    /// Names of the VMs that keep a node from being drained.
    fn remaining_vms(&self, node: NodeId) -> Vec<String> {
        self.state
            .vms_blocking_drain(node)
            .filter(|vm| crate::visibility::vm(vm))
            .map(|vm| vm.spec.name.clone())
            .collect()
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        self.state.node_name(node)
    }

    /// A VM as users see it: its settings and ownership from the log, and the live `status` from its node.
    pub(crate) fn vm(&self, vm: &Vm, status: VmRuntimeStatus) -> api::VmView {
        let spec = &vm.spec;
        // A VM that migrates in lockstep stays `Running` in the log, but users should see it migrate.
        let shown = vm.display_phase();
        let (phase, peer, cause) = match &shown {
            vm::VmOwnershipPhase::Stopped { cause } => (api::VmOwnershipPhaseView::Stopped, None, Some(cause)),
            vm::VmOwnershipPhase::Running { .. } => (api::VmOwnershipPhaseView::Running, None, None),
            vm::VmOwnershipPhase::Migrating { to, .. } => (api::VmOwnershipPhaseView::Moving, Some(to.node), None),
            vm::VmOwnershipPhase::SwitchedOver { from, .. } => {
                (api::VmOwnershipPhaseView::Arriving, Some(from.node), None)
            }
        };
        let operation = shown.migration().map(|(op, _, _)| op).or_else(|| self.state.queued_migration(vm.id));
        let definition = |spec: &vm::VmSpec| spec_to_api(self.state, vm, spec);
        // `vm.next_spec` has the settings that take effect at the next start. Users see how they differ from the
        // current ones.
        let pending = vm.next_spec.as_deref().map(|next| definition(spec).changes_to(&definition(next)));

        api::VmView {
            id: vm.id.0,
            name: spec.name.clone(),
            desired: match vm.desired {
                vm::DesiredVmState::Running => api::Desired::Running,
                vm::DesiredVmState::Stopped { .. } => api::Desired::Stopped,
            },
            phase,
            node: vm.phase.owner().map(|owner| self.node_name(owner.node)),
            peer: peer.map(|node| self.node_name(node)),
            home: self.node_name(vm.home),
            generation: vm.generation.0,
            runtime: status.runtime.unwrap_or(api::VmRunStateView::Unknown),
            trouble: status.trouble,
            unsaved: status.unsaved,
            cut_off: status.cut_off,
            guard_drops: status.guard_drops,
            addresses: status.addresses,
            agent_silent_since: status.agent_silent_since,
            more_addresses: status.more_addresses,
            memory_mib: spec.memory_mib,
            vcpus: spec.vcpus,
            nics: spec.nics.iter().map(|nic| nic_view(self.state, nic)).collect(),
            last_backup: last_backup_time(self.state, vm.id),
            disks: spec.data_disks().map(|disk| self.disk(vm, disk)).collect(),
            screen: spec.screen,
            secure_boot: spec.secure_boot,
            windows: spec.windows,
            tpm: spec.tpm().and_then(|id| self.state.volumes.get(&id)).map(|volume| volume.name.clone()),
            discs: self.isos(spec),
            firmware: spec.firmware().and_then(|id| self.state.volumes.get(&id)).map(|volume| volume.name.clone()),
            kernel: spec.kernel.clone(),
            initrd: spec.initrd.clone(),
            append: spec.append.clone(),
            machine: spec.machine.clone(),
            cpu: spec.cpu.clone(),
            cpu_warning: spec.inherited_nesting(),
            uuid: spec.uuid.map(|uuid| uuid.to_string()),
            limits: spec_conversions::limits_to_api(spec.limits()),
            rng: spec.rng,
            max_vcpus: spec.max_vcpus,
            max_memory_mib: spec.max_memory_mib,
            generation_id: if spec.vmgenid { vm.generation_id.map(|id| id.guid.to_string()) } else { None },
            hotplug: spec.ports.is_some(),
            watchdog: spec_conversions::watchdog_to_api(spec.watchdog),
            priority: spec_conversions::priority_to_api(spec.priority),
            autostart: spec.autostart,
            since: vm.phase_changed_at,
            created: vm.created_at,
            stop_cause: cause.map(|cause| crate::visibility::resolve_ids(self.state, &stop_cause(cause))),
            failed_starts: vm.failed_starts,
            waits_for: None,
            operation: operation.map(|op| op.to_string()),
            protection: spec_conversions::protection_to_api(vm.protection),
            // `output_held`: the VM has lost its secondary, but the log does not say so yet.
            at_risk: self.state.is_unprotected(vm) || status.output_held,
            fails_rehearsal: false,
            unprotected: unprotected([vm], host_ms()),
            placement: affinity_rules(self.state, &vm.placement),
            max_latency_ms: vm.lockstep_policy.max_latency_ms,
            max_held_back_percent: vm.lockstep_policy.max_throttle_percent,
            preferred_secondary: vm.lockstep_policy.preferred_secondary.map(|node| self.node_name(node)),
            secondary: vm.pair.as_ref().map(|pair| self.secondary(vm, pair, status.cost, status.comparison)),
            restarting: vm.pending_reboot.is_some(),
            tags: spec.annotations().tags.iter().cloned().collect(),
            notes: spec.annotations().notes.clone(),
            managed_by: spec.annotations().managed_by.clone(),
            boot_order: spec.boot_order().iter().map(ToString::to_string).collect(),
            // The same changes for the CLI of 0.3.0, which rejects settings that it does not know.
            next: pending.clone().map(|changes| changes.without_newer_settings().into()),
            pending: pending.map(Box::new),
        }
    }

    /// A lockstep VM's secondary as users see it. `leaves` tells a client that this secondary is about to be replaced
    /// or dropped. `protects` is false until the secondary has its first complete copy of the guest.
    fn secondary(
        &self,
        vm: &Vm,
        pair: &vm::LockstepPair,
        cost: Option<api::LockstepCost>,
        comparison: Option<api::MemoryVerifyProgressView>,
    ) -> api::SecondaryView {
        let successor = vm.successor.filter(|successor| successor.role == vm::PairRole::Secondary);
        let is_unresponsive = |node| {
            self.health.and_then(|all| all.get(&node)).is_some_and(|health| health.verdict != LivenessVerdict::Alive)
        };
        let must_replace = match self.state.reason_to_replace_secondary(vm) {
            // The user prefers another node. Clients wait for that only if this pair is older than the request, and the
            // node responds. Otherwise it gets the copy whenever it can.
            Some(ReplaceSecondaryReason::Prefers(node)) => {
                pair.since <= vm.protection_requested_at && !is_unresponsive(node)
            }
            Some(
                ReplaceSecondaryReason::Drained
                | ReplaceSecondaryReason::LosesReplica
                | ReplaceSecondaryReason::LostUplink,
            ) => true,
            // Sharing the primary's rack is no reason to wait: the secondary stays until a better one is found.
            Some(ReplaceSecondaryReason::SameRack) | None => false,
        };

        api::SecondaryView {
            node: self.node_name(pair.secondary.node),
            protects: pair.is_protecting,
            since: pair.since,
            leaves: self.state.unwanted_pair(vm).is_some() || successor.is_some() || must_replace,
            successor: successor.map(|successor| self.node_name(successor.to.node)),
            // A guest can be throttled during the initial copy, which should be visible too.
            cost: cost.filter(|cost| pair.is_protecting || cost.held_back_percent > 0),
            comparison: if pair.is_protecting { comparison } else { None },
        }
    }

    fn disk(&self, vm: &vm::Vm, disk: &vm::AttachedDisk) -> api::DiskView {
        let spec = &vm.spec;
        let volume = self.state.volumes.get(&disk.volume);
        api::DiskView {
            volume: volume.map_or_else(|| disk.volume.to_string(), |volume| volume.name.clone()),
            size_bytes: volume.map(|volume| volume.size).unwrap_or_default(),
            boot: spec.boot_disk() == Some(disk.volume),
            serial: volume.map_or_else(|| disk.volume.to_string(), |volume| volume.serial()),
            made_with_vm: volume.is_some_and(|volume| volume.was_created_with(vm)),
            sata: spec.is_sata(disk.volume),
        }
    }

    fn isos(&self, spec: &vm::VmSpec) -> Vec<api::IsoView> {
        let view = |(volume, drive): (_, u8)| {
            let volume = self.state.volumes.get(&volume)?;
            // Users count drives from 1.
            Some(api::IsoView { volume: volume.name.clone(), size_bytes: volume.size, drive: drive + 1 })
        };
        let mut isos: Vec<_> = spec.isos().filter_map(view).collect();
        isos.sort_by_key(|iso| iso.drive);
        isos
    }

    /// The operation's phase, according to the log.
    fn phase_of(&self, operation: &Operation) -> &'static str {
        if operation.ended.is_some() {
            return "ended";
        }
        match operation.kind {
            // A migration stays queued while the VM's volumes are copied to the target.
            OperationKind::Migrate { .. } if operation.is_queued() && self.is_mirroring(operation) => "mirroring",
            OperationKind::Migrate { .. } if operation.is_queued() => "queued",
            OperationKind::Migrate { vm, .. } => {
                let arriving = self.state.vms.get(&vm).is_some_and(|vm| vm.has_switched_over(operation.id));
                if arriving { "arriving" } else { "moving" }
            }
            OperationKind::MigrateVolume { volume, .. } => {
                match self.state.volumes.get(&volume).and_then(Volume::migration_stage) {
                    Some(StorageMigrationStage::Copying) | None => "copying",
                    Some(StorageMigrationStage::Comparing) => "comparing",
                    // The copy is verified. The old replica is kept in case the user changes their mind.
                    Some(StorageMigrationStage::VerifiedCopy { .. }) => "kept",
                }
            }
            OperationKind::Drain { .. } => "emptying",
            OperationKind::Rebuild { .. } => "copying",
            OperationKind::Balance => "balancing",
        }
    }

    /// True if a volume that migrates with the VM is not at the target yet.
    fn is_mirroring(&self, operation: &Operation) -> bool {
        self.state
            .migrating_volumes(operation.id)
            .any(|volume| !matches!(volume.migration_stage(), Some(StorageMigrationStage::VerifiedCopy { .. })))
    }

    /// An operation as users see it. `progress` comes from the node that does the work, since the log has none.
    pub(crate) fn operation(&self, operation: &Operation, progress: Option<api::ProgressView>) -> api::OperationView {
        let (kind, from, to, options) = match &operation.kind {
            OperationKind::Migrate { from, to, options, .. } => {
                (api::OperationKind::Migrate, self.node_name(*from), self.node_name(*to), Some(options))
            }
            OperationKind::Balance => (api::OperationKind::Balance, String::new(), String::new(), None),
            // The API shows a rebuild as a storage migration with the flag `rebuild`.
            OperationKind::MigrateVolume { from_location, to_location, .. }
            | OperationKind::Rebuild { from_location, to_location, .. } => {
                (api::OperationKind::MoveVolume, from_location.clone(), to_location.clone(), None)
            }
            OperationKind::Drain { node_name, .. } => {
                (api::OperationKind::Drain, node_name.clone(), String::new(), None)
            }
        };

        let (result, reason, report) = match operation.ended.as_ref().map(|(_, result)| result) {
            None => (None, None, None),
            Some(OperationResult::Succeeded(report)) => {
                (Some(api::OperationResult::Succeeded), None, Some(report_view(report)))
            }
            Some(OperationResult::Failed { reason }) => {
                (Some(api::OperationResult::Failed), Some(crate::visibility::resolve_ids(self.state, reason)), None)
            }
            Some(OperationResult::Cancelled) => (Some(api::OperationResult::Cancelled), None, None),
            Some(
                OperationResult::VolumeMoved(_)
                | OperationResult::ColdMigrated
                | OperationResult::Drained
                | OperationResult::Rebuilt
                | OperationResult::Balanced,
            ) => (Some(api::OperationResult::Succeeded), None, None),
        };

        api::OperationView {
            id: operation.id.to_string(),
            kind,
            // Despite its name, this field has the volume or the node if the operation is about one.
            vm: operation.subject_name().to_owned(),
            from,
            to,
            blackout_ms_max: options.map_or(0, |options| options.blackout_ms_max),
            bandwidth: operation.kind.bandwidth(),
            allow_throttle: options.is_some_and(|options| options.may_throttle),
            phase: self.phase_of(operation).into(),
            cancel: operation.cancel_requested,
            started: operation.accepted_at,
            ended: operation.ended.as_ref().map(|(at, _)| *at),
            result,
            code: reason.as_deref().map(|reason| failure_code(kind, reason)),
            reason,
            report,
            progress,
            copy: copy_view(operation),
            left: self.vms_left(operation),
            volumes_left: self.volumes_left(operation),
            rebuild: matches!(operation.kind, OperationKind::Rebuild { .. }),
            trigger: operation.automatic_reason.clone(),
        }
    }

    /// The VMs that a drain still waits for or, after its end, that are on its node.
    fn vms_left(&self, operation: &Operation) -> Vec<String> {
        let OperationKind::Drain { node, .. } = operation.kind else { return Vec::new() };
        if operation.ended.is_none() {
            return self.remaining_vms(node);
        }
        self.state.vms_involving(node).filter(|vm| vm.is_located_on(node)).map(|vm| vm.spec.name.clone()).collect()
    }

    /// The volumes that a running drain still waits for.
    fn volumes_left(&self, operation: &Operation) -> Vec<String> {
        let OperationKind::Drain { node, .. } = operation.kind else { return Vec::new() };
        if operation.ended.is_some() {
            return Vec::new();
        }
        self.state.volumes_blocking_drain(node).map(|volume| volume.name.clone()).collect()
    }

    pub(crate) fn event(&self, event: &ClusterEvent) -> api::EventView {
        api::EventView {
            number: event.number,
            at: event.at,
            node: event.node.map(|node| self.node_name(node)),
            vm: event.vm.map(|vm| vm_name(self.state, vm)),
            operation: event.op.map(|op| op.to_string()),
            text: crate::visibility::resolve_ids(self.state, &event.text),
            user: event.user.clone(),
        }
    }
}

/// Maps the owner's actor activity to the API. `waits`: the guest is paused by a disk error.
pub(crate) fn runtime(status: Option<&VmActorStatus>, waits: bool) -> api::VmRunStateView {
    let Some(status) = status else { return api::VmRunStateView::None };
    match status.activity {
        VmRoleActivityKind::Idle => api::VmRunStateView::None,
        VmRoleActivityKind::Starting => api::VmRunStateView::Starting,
        // Only the source of a migration reports progress.
        VmRoleActivityKind::Running if status.progress.is_some() => api::VmRunStateView::Sending,
        VmRoleActivityKind::Running if waits => api::VmRunStateView::Paused,
        VmRoleActivityKind::Running => api::VmRunStateView::Running,
        // In both cases none of the guest's output leaves the host.
        VmRoleActivityKind::Fenced | VmRoleActivityKind::OutputHeld => api::VmRunStateView::Fenced,
        VmRoleActivityKind::WaitingForLease => api::VmRunStateView::Waiting,
        VmRoleActivityKind::HandingOver => api::VmRunStateView::Saving,
        VmRoleActivityKind::Suspended
        | VmRoleActivityKind::HandedOver
        | VmRoleActivityKind::Resuming
        | VmRoleActivityKind::WaitingForDaemon => api::VmRunStateView::Paused,
        // A secondary owns the VM just before its copy resumes.
        VmRoleActivityKind::Preparing | VmRoleActivityKind::Secondary | VmRoleActivityKind::TakingOver => {
            api::VmRunStateView::Receiving
        }
        VmRoleActivityKind::Receiving | VmRoleActivityKind::Loading | VmRoleActivityKind::Deciding => {
            api::VmRunStateView::Receiving
        }
        VmRoleActivityKind::Stopping | VmRoleActivityKind::Ending => api::VmRunStateView::Stopping,
    }
}

/// Converts a comparison's page counts to bytes.
pub(crate) fn comparison_view(compared: &MemoryVerifyProgress) -> api::MemoryVerifyProgressView {
    let page = PAGE_BYTES as u64;
    api::MemoryVerifyProgressView {
        bytes: compared.pages * page,
        of_bytes: compared.total * page,
        differed_bytes: compared.mismatched_pages * page,
    }
}

pub(crate) fn cost_view(cost: &EpochStats) -> api::LockstepCost {
    api::LockstepCost {
        epochs_per_10_s: cost.epochs_per_10_s,
        pause_us_p50: cost.pause_us_p50,
        pause_us_p99: cost.pause_us_p99,
        delay_us_p50: cost.delay_us_p50,
        delay_us_p99: cost.delay_us_p99,
        stall_ms_max: cost.stall_ms_max,
        speed_percent: cost.runs_percent,
        held_back_percent: cost.throttled_percent,
        held_bytes: cost.held_bytes,
        epoch_bytes: cost.wire_bytes,
        clock_behind_ms: cost.paused_ms,
    }
}

/// A migration's progress as users see it. `since` is the time of the change, not of the read, or every long poll would
/// return immediately.
pub(crate) fn progress_view(progress: &MigrationProgress, since: UnixMs) -> api::ProgressView {
    #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
    let mib_per_s = progress.bytes_per_s as f64 / f64::from(1 << 20);
    api::ProgressView {
        phase: match progress.phase {
            MigrationStage::Preparing => "preparing",
            MigrationStage::Copying => "copying",
            MigrationStage::SwitchingOver => "switching",
            MigrationStage::Deciding => "arriving",
        }
        .into(),
        round: progress.round,
        sent_bytes: progress.memory_bytes,
        wire_bytes: progress.wire_bytes,
        pages_left: progress.pending_pages,
        dirty_pages_per_s: progress.dirty_pages_per_s,
        mib_per_s,
        // 0 means that there is no prediction.
        predicted_blackout_ms: (progress.predicted_blackout_ms > 0).then_some(progress.predicted_blackout_ms),
        eta_s: eta_s(progress),
        throttle_percent: progress.throttle_percent,
        updated: since,
    }
}

/// Seconds until what is left has been copied, what the guest writes meanwhile included; `None`: it writes faster.
fn eta_s(progress: &MigrationProgress) -> Option<u64> {
    let page = PAGE_BYTES as u64;
    let net_bytes_per_s = progress.bytes_per_s.checked_sub(progress.dirty_pages_per_s.saturating_mul(page))?;
    progress.pending_pages.saturating_mul(page).checked_div(net_bytes_per_s)
}

/// The reason code of a failed operation. The log stores only text, so specific codes are limited to its frozen texts.
fn failure_code(kind: api::OperationKind, reason: &str) -> api::ErrorCode {
    match kind {
        _ if is_not_converging(reason) => api::ErrorCode::MigrationNotConverging,
        _ if is_pool_full(reason) => api::ErrorCode::InsufficientSpace,
        api::OperationKind::Migrate => api::ErrorCode::MigrationFailed,
        api::OperationKind::MoveVolume => api::ErrorCode::StorageMigrationFailed,
        api::OperationKind::Drain => api::ErrorCode::DrainFailed,
        api::OperationKind::Balance | api::OperationKind::Unknown => api::ErrorCode::OperationFailed,
    }
}

fn copy_view(operation: &Operation) -> Option<api::StorageMigrationStatsView> {
    let Some((_, OperationResult::VolumeMoved(report))) = operation.ended else { return None };
    let ReplicaCopyReport { copied_bytes, copy_ms, compare_ms } = report;
    Some(api::StorageMigrationStatsView { copied_bytes, copy_ms, compare_ms })
}

fn report_view(report: &MigrationReport) -> api::MigrationStatsView {
    api::MigrationStatsView {
        rounds: report.rounds,
        wire_bytes: report.wire_bytes,
        pages: report.pages,
        zero_pages: report.zero_pages,
        pause_ms: report.pause_ms,
        total_ms: report.total_ms,
        parts: api::DowntimeBreakdownView {
            stop_us: report.pause_breakdown.stop_us,
            pages_us: report.pause_breakdown.pages_us,
            save_us: report.pause_breakdown.save_us,
            commit_us: report.pause_breakdown.commit_us,
            load_us: report.pause_breakdown.load_us,
            resume_us: report.pause_breakdown.resume_us,
        },
        throttle_percent: report.throttle_percent,
        silence_ms: report.network_downtime_ms,
    }
}

fn stop_cause(cause: &vm::VmStopCause) -> String {
    match cause {
        vm::VmStopCause::NeverStarted => "never started".into(),
        vm::VmStopCause::GuestPowerOff => "the guest powered off".into(),
        vm::VmStopCause::Operator => "stopped by a user".into(),
        vm::VmStopCause::DaemonEnded => "its node's daemon exited".into(),
        vm::VmStopCause::Shutdown => "shut down with the hosts that it needs".into(),
        vm::VmStopCause::QemuEnded(why) => format!("QEMU exited: {why}"),
        vm::VmStopCause::StartFailed(why) => format!("it could not be started: {why}"),
        vm::VmStopCause::HostLost(who) => format!("its host was lost: {who}"),
    }
}

/// The moment that a VM's newest backup shows.
pub(crate) fn last_backup_time(state: &ClusterState, vm: VmId) -> Option<UnixMs> {
    state.backups.newest_backup(state.vms.get(&vm)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_lease_has_its_own_runtime_state() {
        let of = |activity| runtime(Some(&VmActorStatus { activity, ..VmActorStatus::default() }), false);
        assert_eq!(of(VmRoleActivityKind::WaitingForLease), api::VmRunStateView::Waiting);
        assert_eq!(of(VmRoleActivityKind::WaitingForDaemon), api::VmRunStateView::Paused);
        assert_eq!(of(VmRoleActivityKind::TakingOver), api::VmRunStateView::Receiving);
        assert_eq!(runtime(None, false), api::VmRunStateView::None);
    }
}
