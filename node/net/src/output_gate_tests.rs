use pollux_wire::id::Generation;
use proptest::prelude::*;

use super::{FrameGateOpenError, FrameGateRefusal, FrameGateVerdict, NicGenerationGate};
use FrameGateVerdict::{Pass, Refuse};

const G1: Generation = Generation(1);
const G2: Generation = Generation(2);
const G3: Generation = Generation(3);

fn open_at(generation: Generation) -> NicGenerationGate {
    let mut gate = NicGenerationGate::closed();
    gate.open(generation).unwrap();
    gate
}

#[test]
fn a_new_gate_lets_nothing_through() {
    let mut gate = NicGenerationGate::closed();

    assert_eq!(gate.check(G1), Refuse(FrameGateRefusal::Closed));
    assert_eq!((gate.passed(), gate.refused()), (0, 1));
}

#[test]
fn only_the_committed_generation_passes() {
    let mut gate = open_at(G2);

    assert_eq!(gate.check(G1), Refuse(FrameGateRefusal::Stale { stamp: G1, committed: G2 }));
    assert_eq!(gate.check(G2), Pass);
    assert_eq!(gate.check(G3), Refuse(FrameGateRefusal::Ahead { stamp: G3, committed: G2 }));
    assert_eq!((gate.passed(), gate.refused()), (1, 2));
}

#[test]
fn a_closed_gate_reopens_at_the_same_generation_but_never_at_a_lower_one() {
    let mut gate = open_at(G2);
    gate.close();

    assert_eq!(gate.open(G1), Err(FrameGateOpenError::Superseded { requested: G1, highest: G2 }));
    assert_eq!(gate.check(G1), Refuse(FrameGateRefusal::Closed), "a refused open leaves the gate closed");
    gate.open(G2).unwrap();
    assert_eq!(gate.check(G2), Pass);
}

#[test]
fn a_refused_open_leaves_an_open_gate_as_it_was() {
    let mut gate = open_at(G3);

    assert!(gate.open(G2).is_err());

    assert_eq!(gate.open_at(), Some(G3));
}

#[test]
fn a_fence_closes_the_gate_of_an_older_owner_and_leaves_the_owner_itself_alone() {
    let mut gate = open_at(G2);

    gate.record_committed_generation(G2);
    assert_eq!(gate.check(G2), Pass);
    gate.record_committed_generation(G3);
    assert_eq!(gate.check(G2), Refuse(FrameGateRefusal::Closed));
    assert!(gate.open(G2).is_err());
    gate.open(G3).unwrap();
}

#[test]
fn frame_stamp_cannot_lock_out_owner() {
    let mut gate = NicGenerationGate::closed();
    let _ = gate.check(Generation(u64::MAX));

    gate.open(G1).unwrap();

    assert_eq!(gate.check(G1), Pass);
}

#[test]
fn nobody_owns_the_frames_of_a_vm_that_never_ran() {
    assert_eq!(NicGenerationGate::closed().open(Generation(0)), Err(FrameGateOpenError::NeverRan));
}

#[derive(Debug, Clone, Copy)]
enum GateTestStep {
    Open(u64),
    Close,
    Fence(u64),
    Frame(u64),
}

fn step() -> impl Strategy<Value = GateTestStep> {
    prop_oneof![
        (0..6_u64).prop_map(GateTestStep::Open),
        Just(GateTestStep::Close),
        (0..6_u64).prop_map(GateTestStep::Fence),
        (0..6_u64).prop_map(GateTestStep::Frame),
    ]
}

proptest! {
    /// The gate against the plainest statement of its rule: a frame passes if and only if the last thing that succeeded
    /// was an open at the frame's generation and nothing higher was committed since.
    #[test]
    fn in_any_order_of_events_only_the_latest_owner_emits(steps in prop::collection::vec(step(), 0..64)) {
        let mut gate = NicGenerationGate::closed();
        let mut committed_max = 0;
        let mut owner = None;
        let mut judged = 0;
        for step in steps {
            match step {
                GateTestStep::Open(generation) => {
                    let allowed = generation > 0 && generation >= committed_max;
                    prop_assert_eq!(gate.open(Generation(generation)).is_ok(), allowed);
                    if allowed {
                        owner = Some(generation);
                        committed_max = generation;
                    }
                }
                GateTestStep::Close => {
                    gate.close();
                    owner = None;
                }
                GateTestStep::Fence(generation) => {
                    gate.record_committed_generation(Generation(generation));
                    committed_max = committed_max.max(generation);
                    owner = owner.filter(|held| *held >= generation);
                }
                GateTestStep::Frame(stamp) => {
                    judged += 1;
                    let passes = gate.check(Generation(stamp)) == Pass;
                    prop_assert_eq!(passes, owner == Some(stamp));
                    prop_assert!(!passes || stamp == committed_max, "a frame of a generation that is over left");
                }
            }
            prop_assert_eq!(gate.highest(), Generation(committed_max));
        }
        prop_assert_eq!(gate.passed() + gate.refused(), judged);
    }
}

/// A host knows that its VM has migrated away, but acts on an older log response. Returns whether a frame of its QEMU
/// leaves.
fn passes_after_stale_response(open: fn(&mut NicGenerationGate, Generation)) -> bool {
    let mut gate = open_at(G1);
    gate.record_committed_generation(G2);
    open(&mut gate, G1);
    gate.check(G1) == Pass
}

#[test]
fn stale_response_does_not_reopen_gate() {
    assert!(!passes_after_stale_response(|gate, generation| _ = gate.open(generation)));
}

/// Negative control: the same with a gate that forgets its highest generation.
#[test]
fn forgetful_gate_reopens_for_former_owner() {
    assert!(passes_after_stale_response(|gate, generation| *gate = open_at(generation)));
}

/// One VM migrates from host to host. Each host keeps its QEMU running at its original generation, as a stalled daemon
/// would, and every gate sees each commit. Returns how many frames left from former owners.
fn frames_of_former_owners(judge: fn(&mut NicGenerationGate, Generation) -> FrameGateVerdict) -> usize {
    const MIGRATIONS: u64 = 5;
    let mut gates: Vec<NicGenerationGate> = Vec::new();
    let mut escaped = 0;
    for current in 1..=MIGRATIONS {
        gates.push(NicGenerationGate::closed());
        for gate in &mut gates {
            // The hole that the check is for: a shell that opens every gate on every commit. Only the stamp is left to
            // tell the owner's QEMU from the others.
            gate.open(Generation(current)).unwrap();
        }
        for (gate, stamp) in gates.iter_mut().zip(1..) {
            let passes = judge(gate, Generation(stamp)) == Pass;
            escaped += usize::from(passes && stamp != current);
            assert!(passes || stamp != current, "the owner itself was shut out");
        }
    }
    escaped
}

#[test]
fn former_owner_that_missed_migration_emits_nothing() {
    assert_eq!(frames_of_former_owners(NicGenerationGate::check), 0);
}

/// Negative control: a gate that skips the comparison must pass frames of two owners.
#[test]
fn without_the_generation_check_a_former_owner_emits() {
    let blind: fn(&mut NicGenerationGate, Generation) -> FrameGateVerdict = |gate, _stamp| match gate.open_at() {
        Some(_) => Pass,
        None => Refuse(FrameGateRefusal::Closed),
    };

    assert!(frames_of_former_owners(blind) > 0);
}
