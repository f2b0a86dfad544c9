//! The fault table: every place in a move, and everything that can be done to it there.
//!
//! A cell holds the move at its place, does its fault, lets the move go on, undoes the fault, and looks: one owner, nothing
//! left behind, the guest's memory and every acknowledged request there whenever a whole copy survived, and an operation that
//! says what happened.

use std::{fs, path::PathBuf, time::Duration};

pub use pollux_hooks::fault_points::Place;

use crate::{
    World,
    client::Client,
    views::{Operation, OperationResult},
    waiting::{SETTLE, until, within},
    watching::PATIENCE,
};

/// The places at which a daemon is held in a move, in order.
pub const PLACES: [Place; 8] = [
    Place::Connect,
    Place::Round,
    Place::Paused,
    Place::Complete,
    Place::Switchover,
    Place::Load,
    Place::Run,
    Place::Arrived,
];

/// The source is held there; otherwise the target.
fn at_source(place: Place) -> bool {
    place < Place::Switchover
}

/// Something that is done to a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The source's daemon is killed, and started again.
    SourceDaemon,
    /// The source's QEMU is killed.
    SourceQemu,
    /// The target's daemon is killed, and started again.
    TargetDaemon,
    /// The target's QEMU is killed.
    TargetQemu,
    /// The target's host is shut down in good order and booted anew.
    TargetReboots,
    /// The third node, which leads, is killed, and started again.
    Leader,
    /// Messages of the source to the target are lost.
    LinkThere,
    /// Messages of the target to the source are lost.
    LinkBack,
    /// Source and target do not hear each other.
    Link,
    /// The source and the leader do not hear each other.
    SourceAndLeader,
    /// The target and the leader do not hear each other.
    TargetAndLeader,
    /// The source hears nobody.
    SourceAlone,
    /// The target hears nobody.
    TargetAlone,
    /// The source's host stops in its tracks for a minute.
    SourceSleeps,
    /// The target's host stops in its tracks for a minute.
    TargetSleeps,
    /// A user cancels the move.
    Cancel,
    /// All daemons are killed at once, and started again.
    Everything,
}

impl Fault {
    /// Those that take seconds.
    pub const QUICK: [Self; 15] = [
        Self::SourceDaemon,
        Self::SourceQemu,
        Self::TargetDaemon,
        Self::TargetQemu,
        Self::TargetReboots,
        Self::Leader,
        Self::LinkThere,
        Self::LinkBack,
        Self::Link,
        Self::SourceAndLeader,
        Self::TargetAndLeader,
        Self::SourceAlone,
        Self::TargetAlone,
        Self::Cancel,
        Self::Everything,
    ];

    /// The guest may be gone afterwards: whoever had its memory was killed.
    fn may_lose(self, place: Place) -> bool {
        match self {
            // Until the target has everything, only the source has it.
            Self::SourceDaemon | Self::SourceQemu => at_source(place),
            // Once the guest may have acted at the target, the source's older copy must not act.
            Self::TargetDaemon => place >= Place::Run,
            // A daemon that ends in order says what it did not let run.
            Self::TargetQemu | Self::TargetReboots => place == Place::Arrived,
            Self::Everything => true,
            Self::Leader
            | Self::LinkThere
            | Self::LinkBack
            | Self::Link
            | Self::SourceAndLeader
            | Self::TargetAndLeader
            | Self::SourceAlone
            | Self::TargetAlone
            | Self::SourceSleeps
            | Self::TargetSleeps
            | Self::Cancel => false,
        }
    }
}

/// Memory of the guest that is compared afterwards: enough for a move to have rounds.
const FILL: &str = "FILL 24 random";
const DIRTY: &str = "DIRTY 24 5";
/// Time for which a link stays cut if the move does not end by that.
const CUT: Duration = Duration::from_secs(12);
/// Time for which a host sleeps.
const SLEEP: Duration = Duration::from_secs(60);
/// A cancelled operation has ended within this.
const CANCEL: Duration = Duration::from_secs(1);

/// A cluster in which cell after cell is played.
pub struct Table {
    world: World,
    guest: Client,
    boot: String,
}

/// The node that leads the cluster when the move begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leads {
    /// The source.
    Source,
    /// The target.
    Target,
    /// The one that has no part in the move.
    Third,
}

/// The nodes' roles in a cell.
#[derive(Debug)]
struct Roles {
    source: String,
    target: String,
    third: String,
}

impl Table {
    /// A cluster with a guest in it.
    #[must_use]
    pub fn lay() -> Self {
        let world = World::start(3);
        let (guest, boot) = world.boot("n1");
        guest.ask(FILL);
        guest.ask(DIRTY);
        Self { world, guest, boot }
    }

    /// Plays one cell.
    ///
    /// # Panics
    /// If anything is not as it must be.
    #[track_caller]
    pub fn play(&mut self, place: Place, fault: Fault, leads: Leads) {
        eprintln!("=== {fault:?} at {place:?}; leader: {leads:?}");
        let roles = self.roles(leads);
        let before = self.world.settled(&roles.third);
        // A client that gave up would find its connection gone, whatever the guest did; and its kernel, which doubles the time
        // between two attempts, makes the next one up to as long after the sleep as the sleep was.
        let sleeps = matches!(fault, Fault::SourceSleeps | Fault::TargetSleeps);
        let watch = self.world.watch_with(&self.guest, if sleeps { SLEEP * 4 } else { PATIENCE });
        watch.is_under_way();
        let hold = Hold::make(&self.world, if at_source(place) { &roles.source } else { &roles.target }, place);
        let begun = self.world.begin_detached(&roles.third, &roles.target);
        hold.is_reached(&self.world, &roles.third, &begun);

        self.strike(fault, place, &roles, &begun, hold);

        let asked = self.world.somebody(&[&roles.third, &roles.source, &roles.target]);
        let ended = self.world.ended(&asked, &begun);
        let vm = self.world.settled(&asked);
        let boot = self.guest.boot();
        let seen = watch.finish();
        eprintln!("    {:?}: {}; on {}", ended.result, ended.reason.as_deref().unwrap_or("-"), vm.on());
        seen.one_owner();
        self.told(&ended, &before.generation, &vm.generation);
        if (place, fault) == (Place::Round, Fault::Link) {
            let reason = ended.reason.as_deref().unwrap_or_default();
            assert!(reason.contains("connection"), "it does not name the connection: {ended:?}");
        }
        if boot == self.boot {
            self.guest.check_memory();
            seen.nothing_lost(&boot);
            let expected = if ended.result == Some(OperationResult::Succeeded) { &roles.target } else { &roles.source };
            assert_eq!(vm.on(), expected, "{ended:?}");
        } else {
            assert!(fault.may_lose(place), "a whole copy survived, and the guest booted anew: {ended:?}");
            self.boot = boot;
            self.guest.ask(FILL);
            self.guest.ask(DIRTY);
        }
        self.world.healthy();
    }

    /// Moves the VM where it has to be for that.
    fn roles(&self, leads: Leads) -> Roles {
        let leader = self.world.leader("n1");
        let at = self.world.settled(&leader).on().to_owned();
        let other_than = |taken: &[&str]| {
            let free = self.world.nodes().into_iter().find(|node| !taken.contains(node));
            free.expect("three nodes").to_owned()
        };
        let source = match leads {
            Leads::Source => leader.clone(),
            Leads::Target | Leads::Third if at == leader => other_than(&[&leader]),
            Leads::Target | Leads::Third => at.clone(),
        };
        if source != at {
            self.world.moves(&leader, &source);
        }
        let target = if leads == Leads::Target { leader } else { other_than(&[&leader, &source]) };
        let third = other_than(&[&source, &target]);
        Roles { source, target, third }
    }

    fn strike(&self, fault: Fault, place: Place, roles: &Roles, begun: &str, hold: Hold) {
        let world = &self.world;
        let Roles { source, target, third } = roles;
        match fault {
            Fault::SourceDaemon => self.dies(source, hold, !at_source(place)),
            Fault::TargetDaemon => self.dies(target, hold, at_source(place)),
            Fault::TargetReboots => self.reboots(target, hold),
            Fault::Leader => self.dies(third, hold, false),
            Fault::SourceQemu => self.loses_qemu(source, hold),
            Fault::TargetQemu if place == Place::Connect => {
                // The standby may still be being made.
                until("the standby", SETTLE, || world.has(target, 1));
                self.loses_qemu(target, hold);
            }
            Fault::TargetQemu => self.loses_qemu(target, hold),
            Fault::LinkThere => self.is_cut(&format!("{source}>{target}"), third, begun, hold),
            Fault::LinkBack => self.is_cut(&format!("{target}>{source}"), third, begun, hold),
            Fault::Link => self.is_cut(&format!("{source}:{target}"), third, begun, hold),
            Fault::SourceAndLeader => self.is_cut(&format!("{source}:{third}"), target, begun, hold),
            Fault::TargetAndLeader => self.is_cut(&format!("{target}:{third}"), source, begun, hold),
            Fault::SourceAlone => self.is_cut(source, third, begun, hold),
            Fault::TargetAlone => self.is_cut(target, third, begun, hold),
            Fault::SourceSleeps => self.sleeps(source, third, begun, hold),
            Fault::TargetSleeps => self.sleeps(target, third, begun, hold),
            Fault::Cancel => self.is_cancelled(place, third, begun, hold),
            Fault::Everything => {
                let nodes = world.nodes();
                nodes.iter().for_each(|node| world.kill(node));
                drop(hold);
                nodes.iter().for_each(|node| until("all to be gone", SETTLE, || world.has(node, 0)));
                nodes.iter().for_each(|node| world.start_again(node));
            }
        }
    }

    /// `held_elsewhere`: the other side of the move is what stands still, and goes on only when this one is back: whoever acts first
    /// then must not lose the guest.
    fn dies(&self, node: &str, hold: Hold, held_elsewhere: bool) {
        self.world.kill(node);
        let held = Some(hold).filter(|_| held_elsewhere);
        until("its QEMUs to die with it", SETTLE, || self.world.has(node, 0));
        self.world.start_again(node);
        drop(held);
    }

    /// Shuts a host down and boots it. The held side of the move stands still until the host is back: its next life knows nothing that this
    /// one did not leave with the cluster.
    fn reboots(&self, node: &str, hold: Hold) {
        self.world.stop(node);
        until("its QEMUs to end with it", SETTLE, || self.world.has(node, 0));
        self.forget_boot(node);
        self.world.start_again(node);
        drop(hold);
    }

    /// Makes the records of standbys in `node`'s directory look as if they were written before its host booted.
    fn forget_boot(&self, node: &str) {
        let host = self.world.host(node);
        let marks = host.dir().expect("a node has a directory").join("standby");
        for mark in fs::read_dir(&marks).expect("marks can be listed").map(|mark| mark.expect("a mark").path()) {
            let text = fs::read_to_string(&mark).expect("a mark can be read");
            let (operation, _) = text.split_once(' ').expect("an operation and a boot");
            fs::write(&mark, format!("{operation} another-boot\n")).expect("a mark can be written");
        }
    }

    fn loses_qemu(&self, node: &str, hold: Hold) {
        self.world.kill_qemu(node);
        drop(hold);
    }

    /// Cut until the move has ended by it, or for a while; `via` hears a majority.
    fn is_cut(&self, cable: &str, via: &str, begun: &str, hold: Hold) {
        self.world.cut(cable);
        drop(hold);
        // Not ending by it is right, too: nobody can know what became of the other side.
        let _ = within(CUT, || self.world.has_ended(via, begun));
        self.world.heal();
    }

    fn sleeps(&self, node: &str, via: &str, begun: &str, hold: Hold) {
        self.world.pause(node);
        drop(hold);
        let began = std::time::Instant::now();
        let _ = within(SLEEP, || self.world.has_ended(via, begun));
        // The whole minute, for that is what it is about: it wakes up long after others have decided.
        std::thread::sleep(SLEEP.saturating_sub(began.elapsed()));
        self.world.resume(node);
    }

    fn is_cancelled(&self, place: Place, via: &str, begun: &str, hold: Hold) {
        if place >= Place::Load {
            // The switchover is under way when the target begins to load.
            until("the switchover", SETTLE, || {
                if self.world.switched_over(via, begun) { Ok(()) } else { Err("not yet".to_owned()) }
            });
        }
        let answer = self.world.pollux(via, &["op", "cancel", begun, "--detach"]);
        if answer.code == crate::cli::exit::OK {
            let within_limit = within(CANCEL, || self.world.has_ended(via, begun));
            assert!(within_limit.is_ok(), "cancelled at {place:?}, and not ended within {CANCEL:?}: {within_limit:?}");
        } else {
            // Only a switchover that was committed cannot be taken back.
            assert!(place >= Place::Switchover, "{answer:?}");
            answer.refused(crate::cli::exit::CONFLICT, &["cannot be cancelled"]);
        }
        drop(hold);
    }

    /// The operation says what happened.
    fn told(&self, ended: &Operation, before: &u64, after: &u64) {
        match ended.result {
            Some(OperationResult::Succeeded) => {
                assert!(ended.report.is_some(), "{ended:?}");
                assert!(after > before, "the right to run went over: {ended:?}");
            }
            Some(OperationResult::Failed) => {
                assert!(ended.reason.as_deref().is_some_and(|reason| !reason.is_empty()), "{ended:?}");
            }
            Some(OperationResult::Cancelled) => assert_eq!(after, before, "nothing changed hands: {ended:?}"),
            None => panic!("it has not ended: {ended:?}"),
        }
    }
}

/// A hold at one place of one node. Dropped, the move goes on.
#[derive(Debug)]
pub struct Hold {
    file: PathBuf,
    reached: PathBuf,
}

impl Hold {
    /// Holds the next move or epoch that comes there.
    ///
    /// # Panics
    /// If the node has no directory.
    #[track_caller]
    #[must_use]
    pub fn make(world: &World, node: &str, place: Place) -> Self {
        let place = place.name();
        let host = world.host(node);
        let dir = host.dir().expect("a node has a directory").join("fault-points");
        fs::create_dir_all(&dir).expect("a directory can be made");
        let (file, reached) = (dir.join(place), dir.join(format!("{place}.reached")));
        // One of an earlier cell, if there is any.
        let _ = fs::remove_file(&reached);
        fs::write(&file, "").expect("a file can be made");
        Self { file, reached }
    }

    /// A daemon has taken the order.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        !self.file.exists()
    }

    /// Waits until a daemon has come there.
    ///
    /// # Panics
    /// If none does for long.
    #[track_caller]
    pub fn is_reached_soon(&self) {
        until(&format!("a daemon to come to {}", self.file.display()), SETTLE, || {
            if self.reached.exists() { Ok(()) } else { Err("not yet".to_owned()) }
        });
    }

    /// Waits until the move has come there.
    ///
    /// # Panics
    /// If it does not for long.
    #[track_caller]
    pub fn is_reached(&self, world: &World, via: &str, begun: &str) {
        until(&format!("the move to come to {}", self.file.display()), SETTLE, || {
            if self.reached.exists() {
                return Ok(());
            }
            Err(format!("{:?}", world.operation(via, begun)))
        });
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // A daemon that was killed holds nothing.
        let _ = fs::remove_file(&self.file);
    }
}
