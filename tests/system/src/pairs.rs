//! The fault table of lockstep: every place in an epoch and in a takeover, and everything that can be done to the two nodes there.
//!
//! A cell holds the pair at its place, does its fault, lets the pair go on, undoes the fault, and looks: the same guest with its memory and
//! every acknowledged request, one owner at a time, and protected again without anyone asking.

use std::time::Duration;

use crate::{
    World,
    client::Client,
    faults::{Hold, Place},
    views::Vm,
    waiting::{SETTLE, until, within},
};

/// Some of the places at which a daemon is held while the pair protects, in order.
pub const PLACES: [Place; 6] = [
    Place::EpochHalted,
    Place::EpochSent,
    Place::EpochTaken,
    Place::EpochApplied,
    Place::EpochAcknowledged,
    Place::Load,
];

/// The owner is held there; otherwise the secondary.
#[must_use]
pub fn at_owner(place: Place) -> bool {
    !matches!(place, Place::EpochTaken | Place::EpochApplied) && !is_takeover(place)
}

/// The secondary goes on with the guest.
fn is_takeover(place: Place) -> bool {
    matches!(place, Place::Load | Place::TakeOver) || has_won(place)
}

/// The secondary has won, and nothing protects the guest again.
fn has_won(place: Place) -> bool {
    matches!(place, Place::Run | Place::Resume | Place::Announce)
}

/// Nothing protects the guest yet.
fn is_early(place: Place) -> bool {
    matches!(place, Place::Trial | Place::BeginEpochs)
}

/// Something that is done to a pair. A guest survives each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The owner's daemon is killed, and started again.
    OwnerDaemon,
    /// The guest's QEMU is killed.
    OwnerQemu,
    /// The secondary's daemon is killed, and started again.
    SecondaryDaemon,
    /// The standby's QEMU is killed.
    SecondaryQemu,
    /// The third node is killed, and started again.
    Third,
    /// Packets from the owner to the secondary are lost.
    LinkThere,
    /// Packets from the secondary to the owner are lost.
    LinkBack,
    /// They do not hear each other.
    Link,
    /// The owner hears nobody.
    OwnerAlone,
    /// The secondary hears nobody.
    SecondaryAlone,
    /// The owner's host stops in its tracks for a while.
    OwnerSleeps,
    /// The secondary's host does.
    SecondarySleeps,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 12] = [
        Self::OwnerDaemon,
        Self::LinkThere,
        Self::SecondaryQemu,
        Self::OwnerSleeps,
        Self::OwnerQemu,
        Self::SecondaryAlone,
        Self::Link,
        Self::SecondaryDaemon,
        Self::OwnerAlone,
        Self::Third,
        Self::LinkBack,
        Self::SecondarySleeps,
    ];

    /// A guest that the secondary has taken over, and that nothing protects again yet, survives it. Its former owner has no QEMU any more.
    #[must_use]
    pub fn spares_the_winner(self) -> bool {
        !matches!(self, Self::SecondaryDaemon | Self::SecondaryQemu | Self::OwnerQemu)
    }

    /// A guest survives it also while nothing protects it.
    #[must_use]
    pub fn spares_the_owner(self) -> bool {
        !matches!(self, Self::OwnerDaemon | Self::OwnerQemu)
    }
}

/// Memory of the guest that is compared afterwards.
const FILL: &str = "FILL 8 random";
const DIRTY: &str = "DIRTY 8 2";
/// For how long links are cut, and hosts sleep: longer than any suspicion takes.
const AWAY: Duration = Duration::from_secs(6);
/// The same while nothing protects the guest: after 5 s it would be started elsewhere, and rightly so.
const AWAY_ALONE: Duration = Duration::from_secs(3);

/// A cluster in which cell after cell is played.
pub struct Pairs {
    world: World,
    guest: Client,
    boot: String,
}

impl Pairs {
    /// A cluster with a protected guest in it.
    #[must_use]
    pub fn lay() -> Self {
        let world = World::start(3);
        let (guest, boot) = world.boot("n1");
        guest.ask(FILL);
        guest.ask(DIRTY);
        let _ = world.pollux("n1", &["vm", "protect", "web", "lockstep"]).code(0);
        Self { world, guest, boot }
    }

    /// Plays one cell.
    ///
    /// # Panics
    /// If anything is not as it must be.
    #[track_caller]
    pub fn play(&self, place: Place, fault: Fault) {
        eprintln!("=== {fault:?} at {place:?}");
        let world = &self.world;
        // Asked for again, it is tried at once: the cells before cost pair after pair. After the fault nobody asks.
        let _ = world.pollux("n1", &["vm", "protect", "web", "lockstep"]).code(0);
        let vm = self.protected();
        let owner = vm.on().to_owned();
        let watch = world.watch(&self.guest);
        watch.is_under_way();

        // A pair that changes places needs no takeover.
        let _offer = is_takeover(place).then(|| Hold::make(world, &owner, Place::Offer));
        let (hold, vm, wish) = if is_early(place) {
            let _ = world.pollux(&owner, &["vm", "protect", "web", "none"]).code(0);
            let hold = Hold::make(world, &owner, place);
            let wish = self.wants(&owner, &["vm", "protect", "web", "lockstep"]);
            hold.is_reached_soon();
            (hold, world.vm(&owner, "web"), Some(wish))
        } else {
            let secondary = &vm.secondary.as_ref().expect("it is protected").node;
            let hold = Hold::make(world, if at_owner(place) { &owner } else { secondary }, place);
            let wish = is_takeover(place).then(|| self.wants(&owner, &["vm", "failover", "web", "--detach"]));
            hold.is_reached_soon();
            (hold, vm, wish)
        };
        let secondary = vm.secondary.as_ref().expect("it has a second node").node.clone();
        let away = if is_early(place) || has_won(place) { AWAY_ALONE } else { AWAY };
        self.strike(fault, [&owner, &secondary, &world.third(&owner, &secondary)], hold, away);
        if let Some(mut wish) = wish {
            // What became of it is for the cell to see.
            let _ = wish.wait();
        }

        let after = self.protected();
        assert_eq!(self.guest.boot(), self.boot, "the guest went on: {after:?}");
        self.guest.check_memory();
        let seen = watch.finish();
        eprintln!("    from {owner} to {}", after.on());
        seen.one_owner();
        seen.nothing_lost(&self.boot);
    }

    /// Asks for something and does not wait for it.
    fn wants(&self, via: &str, what: &[&str]) -> std::process::Child {
        let mut command = self.world.command(via, what);
        command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        command.spawn().expect("it can be asked for")
    }

    /// Waits until every node is well and the guest has a second node.
    fn protected(&self) -> Vm {
        self.world.healthy();
        until("the guest to be protected", SETTLE, || {
            let vm = self.world.vm("n1", "web");
            let protects = vm.secondary.as_ref().is_some_and(|secondary| secondary.protects);
            if protects && vm.runtime == "running" { Ok(vm) } else { Err(format!("{vm:?}")) }
        })
    }

    fn strike(&self, fault: Fault, [owner, secondary, third]: [&str; 3], hold: Hold, away: Duration) {
        match fault {
            Fault::OwnerDaemon => self.dies(owner, hold),
            Fault::SecondaryDaemon => self.dies(secondary, hold),
            Fault::Third => self.dies(third, hold),
            Fault::OwnerQemu => {
                self.world.kill_qemu(owner);
                drop(hold);
            }
            Fault::SecondaryQemu => {
                // The daemon continues before it can have noticed.
                self.world.kill_qemu_without_waiting(secondary);
                drop(hold);
            }
            Fault::LinkThere => self.is_cut(&format!("{owner}>{secondary}"), hold, away),
            Fault::LinkBack => self.is_cut(&format!("{secondary}>{owner}"), hold, away),
            Fault::Link => self.is_cut(&format!("{owner}:{secondary}"), hold, away),
            Fault::OwnerAlone => self.is_cut(owner, hold, away),
            Fault::SecondaryAlone => self.is_cut(secondary, hold, away),
            Fault::OwnerSleeps => self.sleeps(owner, hold, away),
            Fault::SecondarySleeps => self.sleeps(secondary, hold, away),
        }
    }

    fn dies(&self, node: &str, hold: Hold) {
        self.world.kill(node);
        drop(hold);
        until("its QEMUs to die with it", SETTLE, || self.world.has(node, 0));
        self.world.start_again(node);
    }

    fn is_cut(&self, cable: &str, hold: Hold, away: Duration) {
        self.world.cut(cable);
        drop(hold);
        lasts(away);
        self.world.heal();
    }

    fn sleeps(&self, node: &str, hold: Hold, away: Duration) {
        self.world.pause(node);
        drop(hold);
        lasts(away);
        self.world.resume(node);
    }
}

/// The whole time, whatever others decide meanwhile.
fn lasts(away: Duration) {
    let _ = within(away, || Err::<(), _>("it is away".to_owned()));
}
