//! Tests the clock and the core across a host suspend. They use tokio's time, which stops during a suspend.

use std::cell::Cell;

use pollux_state::{
    ApplyOutcome,
    id::{Generation, Incarnation, NodeId, Owner, VmId},
    vm::{DesiredVmState, Protection, VmOwnershipPhase, VmStopCause},
};
use pollux_vm::{
    Effects, PreviousDaemonLeftovers, VmCore, VmEffect, VmEvent, VmReplicatedState, VmTimeouts,
    replicated_state_view::VmRecordForActor,
};
use tokio::time::advance;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

thread_local! {
    static SUSPENDED: Cell<Duration> = const { Cell::new(Duration::from_secs(7_000)) };
}

/// This test's host.
fn fake_suspend_time() -> Duration {
    SUSPENDED.get()
}

fn suspend(time: Duration) {
    SUSPENDED.set(SUSPENDED.get() + time);
}

#[tokio::test(start_paused = true)]
async fn clock_includes_host_suspend_time() {
    let clock = DaemonUptimeClock::start_with(fake_suspend_time);
    assert_eq!(clock.now(), 0, "whatever was before the daemon");
    advance(MINUTE).await;
    assert_eq!(clock.now(), 60_000);
    suspend(MINUTE);
    assert_eq!(clock.now(), 120_000);
    advance(MINUTE).await;
    assert_eq!(clock.now(), 180_000);
}

#[tokio::test(start_paused = true)]
async fn timer_fires_on_time_after_suspend() {
    let clock = DaemonUptimeClock::start_with(fake_suspend_time);
    let begun = Instant::now();
    assert_eq!(clock.to_instant(90_000), begun + Duration::from_secs(90));

    advance(Duration::from_secs(20)).await;
    suspend(MINUTE);

    tokio::time::sleep_until(clock.to_instant(90_000)).await;
    assert_eq!(clock.now(), 90_000);
    assert_eq!(Instant::now() - begun, Duration::from_secs(30));
    suspend(MINUTE);
    assert!(clock.to_instant(90_000) <= Instant::now(), "what is over is due");
}

/// The core's effects, given `clock`, when the host is suspended for a minute between gaining ownership and resuming
/// the guest.
async fn granted_before_a_suspension(clock: DaemonUptimeClock) -> Effects {
    let me = Owner { node: NodeId(1), incarnation: Incarnation(3) };
    let vm = VmId(7);
    let mut core = VmCore::new(me, vm, VmTimeouts::default(), PreviousDaemonLeftovers::default());
    let seen = VmRecordForActor {
        may_start: true,
        generation: Generation(4),
        phase: VmOwnershipPhase::Stopped { cause: VmStopCause::Operator },
        desired: DesiredVmState::Running,
        stops_for_shutdown: false,
        home: me.node,
        autostart: true,
        failed_starts: 0,
        cancel_requested: false,
        migration_options: None,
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
    let asked = core.on(clock.now(), VmEvent::ViewUpdated(VmReplicatedState { index: 100, vm: Some(seen) }));
    let [VmEffect::Propose { ticket, .. }] = asked[..] else { panic!("no claim: {asked:?}") };
    let answer = VmEvent::ProposalApplied { ticket, index: 101, outcome: ApplyOutcome::NewGeneration(Generation(5)) };
    let launched = core.on(clock.now(), answer);
    assert!(launched.iter().any(|effect| matches!(effect, VmEffect::Launch { .. })), "{launched:?}");
    advance(Duration::from_secs(1)).await;

    suspend(MINUTE);

    core.on(clock.now(), VmEvent::MachineReady)
}

fn resumes_guest(effects: &Effects) -> bool {
    effects.iter().any(|effect| matches!(effect, VmEffect::Resume { .. }))
}

#[tokio::test(start_paused = true)]
async fn ownership_is_reconfirmed_after_host_suspend() {
    let effects = granted_before_a_suspension(DaemonUptimeClock::start_with(fake_suspend_time)).await;
    assert!(!resumes_guest(&effects), "{effects:?}");
    assert!(effects.iter().any(|effect| matches!(effect, VmEffect::ConfirmView { .. })), "{effects:?}");
}

/// Negative control: a clock that stops during suspend.
#[tokio::test(start_paused = true)]
async fn guest_resumes_if_clock_ignores_suspend() {
    let effects = granted_before_a_suspension(DaemonUptimeClock::start_with(|| Duration::ZERO)).await;
    assert!(resumes_guest(&effects), "the control itself is broken: {effects:?}");
}
