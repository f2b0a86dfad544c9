//! The fault table of lockstep: places in an epoch x faults. A few cells run always; `deploy/test --all` plays every cell.

use pollux_system_tests::{
    faults::Place,
    pairs::{Fault, PLACES, Pairs, at_owner},
};

fn play(cells: impl IntoIterator<Item = (Place, Fault)>) {
    let pairs = Pairs::lay();
    for (place, fault) in cells {
        pairs.play(place, fault);
    }
}

/// Each place with another fault.
#[test]
fn long_lockstep_survives_a_fault_at_the_owners_places() {
    play(PLACES.into_iter().zip(Fault::ALL).filter(|(place, _)| at_owner(*place)));
}

/// The secondary has won, and loses its copy before the guest ran there: the owner goes on with its own.
#[test]
fn long_a_takeover_in_vain_costs_the_guest_nothing() {
    play([Fault::SecondaryDaemon, Fault::SecondaryQemu].map(|fault| (Place::Run, fault)));
}

/// Faults that a guest survives while its pair protects nothing yet, at one place.
fn early(place: Place) -> impl Iterator<Item = (Place, Fault)> {
    Fault::ALL.into_iter().filter(|fault| fault.spares_the_owner()).map(move |fault| (place, fault))
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_before_lockstep_trial() {
    play(early(Place::Trial));
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_before_lockstep_begins() {
    play(early(Place::BeginEpochs));
}

/// Faults that a guest survives once the secondary has won, and nothing protects it again.
fn late(place: Place) -> impl Iterator<Item = (Place, Fault)> {
    Fault::ALL.into_iter().filter(|fault| fault.spares_the_winner()).map(move |fault| (place, fault))
}

/// An owner that sleeps there writes to its TAP when it wakes, and its kernel lets nothing of that pass. Here it would count as sent; what the
/// kernel does is tested in `pollux-net`.
#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_epoch_releasing() {
    let faults = Fault::ALL.into_iter().filter(|fault| *fault != Fault::OwnerSleeps);
    play(faults.map(|fault| (Place::Releasing, fault)));
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_takeover_won() {
    play(late(Place::Resume));
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_takeover_announce() {
    play(late(Place::Announce));
}

/// The whole row of one place.
macro_rules! row {
    ($($name:ident: $place:ident),* $(,)?) => {
        $(
            #[test]
            #[ignore = "part of the whole table: deploy/test --all"]
            fn $name() {
                play(Fault::ALL.map(|fault| (Place::$place, fault)));
            }
        )*
    };
}

row! {
    table_epoch_halted: EpochHalted,
    table_epoch_pages: Pages,
    table_epoch_sent: EpochSent,
    table_epoch_taken: EpochTaken,
    table_epoch_applied: EpochApplied,
    table_epoch_acknowledged: EpochAcknowledged,
    table_takeover_load: Load,
    table_takeover_asked: TakeOver,
}
