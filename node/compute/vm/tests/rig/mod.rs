//! A test rig for one core: the test plays the log, the shell and the clock, and checks the effects.
#![allow(unreachable_pub, reason = "test fixtures")]

pub mod lockstep;

pub use pollux_state::{
    ApplyOutcome, Command, Refusal, VmCommand,
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    operation::{MigrationOptions, MigrationReport},
    vm::{DesiredVmState, LockstepPair, Protection, TakeoverAwaitingLease, VmOwnershipPhase, VmStopCause},
};
pub use pollux_vm::{
    Effects, GuestPreservationStatus, PreviousDaemonLeftovers, VmCore, VmEffect, VmEffectTicket, VmEvent,
    VmReplicatedState, VmRoleActivityKind, VmTimeouts, events_and_effects::PrecopyRoundReport,
    replicated_state_view::VmRecordForActor,
};

/// The daemon whose core is tested.
pub const ME: Owner = Owner { node: NodeId(1), incarnation: Incarnation(3) };
/// Its previous incarnation.
pub const ME_BEFORE: Owner = Owner { node: NodeId(1), incarnation: Incarnation(2) };
/// The migration peer.
pub const OTHER: Owner = Owner { node: NodeId(2), incarnation: Incarnation(5) };
pub const VM: VmId = VmId(7);
pub const OP: OpId = OpId([9; 16]);
pub const NEXT_OP: OpId = OpId([10; 16]);
pub const STOPPED: VmOwnershipPhase = VmOwnershipPhase::Stopped { cause: VmStopCause::Operator };
pub const LIMITS: VmTimeouts = VmTimeouts { confirmation_ttl_ms: 2_000, ..VmTimeouts::DEFAULT };
pub const OPTIONS: MigrationOptions =
    MigrationOptions { blackout_ms_max: 300, bandwidth: None, may_throttle: false, pause_throughout: false };
/// Longer than the pause after a refusal.
pub const A_SECOND: u64 = 1_000;

pub fn migrating_out(op: OpId) -> VmOwnershipPhase {
    VmOwnershipPhase::Migrating { op, from: ME, to: OTHER }
}

pub fn migrating_in(op: OpId) -> VmOwnershipPhase {
    VmOwnershipPhase::Migrating { op, from: OTHER, to: ME }
}

pub fn running(owner: Owner) -> VmOwnershipPhase {
    VmOwnershipPhase::Running { owner }
}

pub struct VmCoreTestRig {
    pub core: VmCore,
    /// The committed state; `publish` delivers it to the core.
    pub record: VmRecordForActor,
    pub now: u64,
    pub index: u64,
}

impl VmCoreTestRig {
    pub fn new() -> Self {
        Self::with_inherited(PreviousDaemonLeftovers::default())
    }

    pub fn after_restart(unused_standby: Option<OpId>) -> Self {
        Self::with_inherited(PreviousDaemonLeftovers { unused_standby, ..Default::default() })
    }

    pub fn with_kept_guest(generation: u64) -> Self {
        Self::with_inherited(PreviousDaemonLeftovers {
            kept_generation: Some(Generation(generation)),
            ..Default::default()
        })
    }

    /// Starts with this state from an earlier incarnation.
    pub fn with_inherited(inherited: PreviousDaemonLeftovers) -> Self {
        let record = VmRecordForActor {
            generation: Generation(4),
            phase: STOPPED,
            desired: DesiredVmState::Running,
            stops_for_shutdown: false,
            home: ME.node,
            autostart: true,
            failed_starts: 0,
            may_start: true,
            cancel_requested: false,
            migration_options: Some(OPTIONS),
            protection: Protection::None,
            pair: None,
            successor: None,
            unwanted_pair: None,
            migration_pending: false,
            leases_supported: true,
            migration_leases_supported: true,
            committed_to_lease: false,
            yields_to_priority: false,
            takeover: None,
            secondary_may_end_pair: true,
            target_may_resume: true,
            has_shared_volume: false,
            owner_incarnation: None,
        };
        Self { core: VmCore::new(ME, VM, LIMITS, inherited), record, now: 10_000, index: 100 }
    }

    /// The VM was claimed at generation 5, and its machine is being created.
    pub fn launching() -> Self {
        let mut rig = Self::new();
        let fx = rig.commit(4, STOPPED);
        rig.reply(&fx, owned(5));
        rig
    }

    /// A guest that runs here at generation 5.
    pub fn with_running_guest() -> Self {
        let mut rig = Self::launching();
        rig.send(VmEvent::MachineReady);
        rig.send(VmEvent::Resumed);
        rig.commit(5, running(ME));
        assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::Running, Some(Generation(5))));
        rig
    }

    /// Sends an event to the core, and returns its effects without progress reports.
    pub fn send(&mut self, event: VmEvent) -> Effects {
        let mut fx = self.core.on(self.now, event);
        fx.retain(|effect| !matches!(effect, VmEffect::MigrationProgress(_)));
        fx
    }

    /// Commits a new generation and phase.
    pub fn commit(&mut self, generation: u64, phase: VmOwnershipPhase) -> Effects {
        self.record.generation = Generation(generation);
        self.record.phase = phase;
        self.publish()
    }

    /// Delivers `record` at the next log index.
    pub fn publish(&mut self) -> Effects {
        self.index += 1;
        let view = VmReplicatedState { index: self.index, vm: Some(self.record.clone()) };
        self.send(VmEvent::ViewUpdated(view))
    }

    /// Replies to the one proposal in `fx`, at the next log index.
    pub fn reply(&mut self, fx: &Effects, outcome: ApplyOutcome) -> Effects {
        let (ticket, _) = proposal(fx).expect("something was proposed");
        self.index += 1;
        self.send(VmEvent::ProposalApplied { ticket, index: self.index, outcome })
    }

    /// The read among `fx` is done.
    pub fn confirm(&mut self, fx: &Effects, took_ms: u32) -> Effects {
        let ticket = read_ticket(fx).expect("a read");
        let began = self.now.saturating_sub(u64::from(took_ms));
        self.send(VmEvent::ViewConfirmed { ticket, began, took_ms })
    }

    /// Time passes.
    pub fn wait(&mut self, ms: u64) -> Effects {
        self.now += ms;
        self.send(VmEvent::Tick)
    }
}

pub fn read_ticket(fx: &Effects) -> Option<VmEffectTicket> {
    fx.iter().find_map(|effect| if let VmEffect::ConfirmView { ticket } = effect { Some(*ticket) } else { None })
}

pub fn proposal(fx: &Effects) -> Option<(VmEffectTicket, &VmCommand)> {
    fx.iter().find_map(|effect| {
        let VmEffect::Propose { ticket, command } = effect else { return None };
        let Command::Vm(command) = &**command else { panic!("not a VM command: {command:?}") };
        Some((*ticket, command))
    })
}

pub fn proposed(fx: &Effects) -> Option<&VmCommand> {
    proposal(fx).map(|(_, command)| command)
}

pub fn claims(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(VmCommand::Claim { .. }))
}

pub fn resumes(fx: &Effects) -> bool {
    fx.iter().any(|effect| matches!(effect, VmEffect::Resume { .. }))
}

pub fn releases_because(fx: &Effects, expected: &VmStopCause) -> bool {
    matches!(proposed(fx), Some(VmCommand::Release { cause, .. }) if cause == expected)
}

pub fn aborts_because(fx: &Effects, text: &str) -> bool {
    matches!(proposed(fx), Some(VmCommand::AbortMigration { op, reason, .. }) if *op == OP && reason.contains(text))
}

#[track_caller]
pub fn assert_aborts(fx: &Effects, text: &str) {
    assert!(aborts_because(fx, text), "no abort with {text:?}: {fx:?}");
}

#[track_caller]
pub fn assert_releases(fx: &Effects, cause: &VmStopCause) {
    assert!(releases_because(fx, cause), "no release with {cause:?}: {fx:?}");
}

#[track_caller]
pub fn assert_contains(fx: &Effects, effect: &VmEffect) {
    assert!(fx.contains(effect), "no {effect:?} in {fx:?}");
}

pub fn qemu_killed() -> VmEvent {
    VmEvent::MachineExited("signal 9".into())
}

pub fn round(pages: u64, took_ms: u64) -> PrecopyRoundReport {
    PrecopyRoundReport { pages, zero_pages: 0, wire_bytes: pages * 4096, took_ms }
}

pub fn received(at: u64) -> VmEvent {
    VmEvent::AllReceived { report: MigrationReport::default(), at }
}

pub fn too_late() -> ApplyOutcome {
    ApplyOutcome::Refused(Refusal::OperationEnded(OP))
}

pub fn owned(generation: u64) -> ApplyOutcome {
    ApplyOutcome::NewGeneration(Generation(generation))
}
