//! The technique as a whole: which pages are written, what saving costs, and a guest that goes on elsewhere.

use std::time::{Duration, Instant};

use crate::guest;
use crate::guest::{
    Disguise, PAGES_WRITTEN, PATIENCE, World, copy, counts_on, kvm_opens, memory, numbers, until, writes_all,
};
use bytes::Bytes;
use pollux_memory::{DirtyTracker, GuestMemory, PageSet, TrackError};
use pollux_qemu::{Launch, LoadError, Machine, MachineEvent, QmpError, Role, SaveError, Status, Tracking};

fn track(machine: &mut Machine, memory: &GuestMemory) -> DirtyTracker {
    let Tracking { pid, pidfd, uffd } = machine.take_tracking().unwrap();
    DirtyTracker::attach(pid, pidfd, uffd, memory).unwrap()
}

/// Ten scans of a counting guest see its 96 pages each time, and no other.
async fn sees_exactly_what_is_written(mut machine: Machine, memory: &GuestMemory) {
    let mut tracker = track(&mut machine, memory);
    let mut dirty = PageSet::empty(memory.pages());
    machine.cont().await.unwrap();
    counts_on(&machine, 3).await;
    // The firmware wrote all over the place.
    tracker.scan(&mut dirty).unwrap();
    for round in 0..10 {
        writes_all(memory).await;
        dirty.clear();
        let report = tracker.scan(&mut dirty).unwrap();
        assert_eq!(dirty.iter().collect::<Vec<_>>(), PAGES_WRITTEN.collect::<Vec<_>>(), "scan {round}");
        assert_eq!(report.pages, 96);
    }

    machine.stop().await.unwrap();
    tracker.scan(&mut dirty).unwrap();
    dirty.clear();
    assert_eq!(tracker.scan(&mut dirty).unwrap().pages, 0, "a paused guest writes nothing");

    machine.kill();
    machine.child().exited().await;
    assert!(
        matches!(tracker.scan(&mut dirty), Err(TrackError::Exited { .. })),
        "no pages of a dead process is no answer"
    );
}

#[tokio::test]
async fn each_scan_sees_the_96_pages_and_no_other() {
    for disguise in [Disguise::Sector, Disguise::Kernel] {
        let (world, memory) = (World::new(), memory());
        let machine = world.start("counts", &memory, disguise, Role::Fresh).await;
        sees_exactly_what_is_written(machine, &memory).await;
    }
}

/// Writes by the processor itself. Needs only a `/dev/kvm` that opens, even on a host where it boots no ordinary
/// kernel.
#[tokio::test]
async fn each_scan_sees_the_96_pages_under_kvm() {
    if !kvm_opens() {
        return;
    }
    let (world, memory) = (World::new(), memory());
    let launch = world.launch_kvm("counts", &memory, Role::Fresh);
    let machine = Machine::start(&world.spawner, launch).await.unwrap();
    sees_exactly_what_is_written(machine, &memory).await;
}

/// A guest that is left to the next daemon goes on in a new QEMU on its own memory (docs/adr/0026): one that wrote firmware or a kernel there, as for a
/// boot, would spoil it.
#[tokio::test]
async fn a_machine_that_waits_for_a_state_writes_nothing_into_memory() {
    for disguise in [Disguise::Sector, Disguise::Kernel] {
        let (world, memory) = (World::new(), memory());
        let page = [0xa5; 4096];
        (0..memory.pages()).for_each(|at| memory.write_page(at, &page));
        let machine = world.start("waits", &memory, disguise, Role::Incoming).await;
        assert_eq!(machine.status().await.unwrap(), Status::Incoming);
        let mut now = [0; 4096];
        for at in 0..memory.pages() {
            memory.read_page(at, &mut now);
            assert_eq!(now, page, "page {at}");
        }
    }
}

/// The steps of an epoch, many times: the state does not grow, and the guest counts on without a gap.
#[tokio::test]
async fn two_hundred_cycles_of_stop_save_cont() {
    const CYCLES: usize = 200;
    let (world, memory) = (World::new(), memory());
    let machine = world.start("epochs", &memory, Disguise::Kernel, Role::Fresh).await;
    machine.cont().await.unwrap();
    counts_on(&machine, 1).await;

    let (mut sizes, mut saves) = (Vec::new(), Vec::new());
    for _ in 0..CYCLES {
        machine.stop_to_save().await.unwrap();
        let begin = Instant::now();
        let state = machine.checkpoint().await.unwrap();
        saves.push(begin.elapsed());
        sizes.push(state.len());
        machine.cont().await.unwrap();
        // An owner takes its events.
        for expected in [MachineEvent::Stopped, MachineEvent::Resumed] {
            while machine.next_event().await != expected {}
        }
    }
    saves.sort_unstable();
    eprintln!(
        "save: median {:?}, p99 {:?}, max {:?}; {} bytes",
        saves[CYCLES / 2],
        saves[CYCLES * 99 / 100],
        saves[CYCLES - 1],
        sizes[0]
    );
    assert!(saves[CYCLES / 2] < Duration::from_millis(50), "QEMU's own throttling would show as 100 ms");
    let (least, most) = (*sizes.iter().min().unwrap(), *sizes.iter().max().unwrap());
    assert!(most - least < 4096, "the state does not grow: {least} to {most} bytes");
    counts_on(&machine, 5).await;
    let numbers = numbers(&machine.console().log());
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "no number is missing or twice");
}

/// An epoch has the pages that a scan beside the save finds.
#[tokio::test]
async fn saving_the_devices_writes_no_memory_of_the_guest() {
    let (world, memory) = (World::new(), memory());
    let (card, _wire) = guest::nic(1, true).await;
    let launch =
        Launch { nics: vec![card], ports: true, ..world.launch("castor", &memory, Disguise::Sector, Role::Fresh) };
    let mut machine = Machine::start(&world.spawner, launch).await.unwrap();
    let mut tracker = track(&mut machine, &memory);
    // The first is a whole state.
    for _ in 0..3 {
        machine.cont().await.unwrap();
        writes_all(&memory).await;
        machine.stop().await.unwrap();
        let mut written = PageSet::empty(memory.pages());
        assert!(tracker.scan(&mut written).unwrap().pages > 0);

        machine.checkpoint().await.unwrap();

        assert_eq!(tracker.scan(&mut written).unwrap().pages, 0);
    }
}

/// The way in which a device state is saved.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Move,
    /// The third of three checkpoints, of which the first alone is saved whole.
    Epochs,
}

/// The whole move, by hand: run, stop, copy the memory, save, load elsewhere, go on.
#[tokio::test]
async fn a_guest_goes_on_in_another_qemu() {
    for (disguise, way) in
        [(Disguise::Sector, Way::Epochs), (Disguise::Kernel, Way::Move), (Disguise::Kernel, Way::Epochs)]
    {
        let world = World::new();
        let (here, there) = (memory(), memory());
        let ((first, _wire1), (second, _wire2)) = (guest::nic(1, true).await, guest::nic(2, true).await);
        let launch = Launch { nics: vec![first, second], ..world.launch("castor", &here, disguise, Role::Fresh) };
        let source = Machine::start(&world.spawner, launch).await.unwrap();
        source.cont().await.unwrap();
        counts_on(&source, 20).await;
        let ((first, mut wire), (second, _wire4)) = (guest::nic(1, true).await, guest::nic(2, true).await);
        let launch = Launch { nics: vec![first, second], ..world.launch("castor", &there, disguise, Role::Incoming) };
        let mut target = Machine::start(&world.spawner, launch).await.unwrap();
        assert_eq!(target.status().await.unwrap(), Status::Incoming);
        let mut tracker = track(&mut target, &there);

        source.stop().await.unwrap();
        let state = match way {
            Way::Move => source.save_state().await.unwrap(),
            Way::Epochs => {
                for _ in 0..2 {
                    source.checkpoint().await.unwrap();
                    source.cont().await.unwrap();
                    source.stop_to_save().await.unwrap();
                }
                // What nobody asked for afterwards is not taken for the next.
                source.cont().await.unwrap();
                counts_on(&source, 2).await;
                source.stop_to_save().await.unwrap();
                source.checkpoint().await.unwrap()
            }
        };
        copy(&here, &there);
        let said = numbers(&source.console().log());
        let (before, mut written) = (contents(&there), PageSet::empty(there.pages()));
        tracker.scan(&mut written).unwrap();
        target.load_state(state).await.unwrap();
        assert_eq!(contents(&there), before, "loading changes no page");
        assert_eq!(target.status().await.unwrap(), Status::Paused("paused".to_owned()));

        source.kill();
        target.cont().await.unwrap();
        counts_on(&target, 20).await;
        let goes_on = numbers(&target.console().log());

        // The line at the cut may be in two halves, one on each side.
        let gap = goes_on[0] - said.last().unwrap();
        assert!((1..=2).contains(&gap), "{:x} then {:x}", said.last().unwrap(), goes_on[0]);
        assert!(goes_on.windows(2).all(|pair| pair[1] == pair[0] + 1));
        written.clear();
        tracker.scan(&mut written).unwrap();
        writes_all(&there).await;
        written.clear();
        tracker.scan(&mut written).unwrap();
        assert_eq!(
            written.iter().collect::<Vec<_>>(),
            PAGES_WRITTEN.collect::<Vec<_>>(),
            "its writes are tracked there"
        );

        // QEMU announced the card once, when the guest ran: the rest belongs to whoever knows that the move is committed.
        let heard = guest::frame(&mut wire, PATIENCE).await.unwrap();
        assert_eq!((heard.len(), &heard[12..14]), (60, &[0x80, 0x35][..]), "a RARP frame");
        assert_eq!(guest::frame(&mut wire, Duration::ZERO).await, None);

        // And on from there.
        target.stop().await.unwrap();
        target.save_state().await.unwrap();
        target.cont().await.unwrap();
        counts_on(&target, 2).await;
    }
}

/// Has a driver for its first network card, says so, and starts over when something is typed at it.
///
/// ```text
///         cli
///         mov dx, 0xcf8; mov eax, 0x80004010; out dx, eax     where are the ports of the card in slot 8?
///         mov dl, 0xfc; in eax, dx; and al, 0xfc; xchg ax, dx
///         add dx, 18; mov al, 3; out dx, al                   its status: there is a driver
///         sub dx, 14; mov eax, 0x220000; out dx, eax          which has a control queue and can announce itself
///         mov dx, 0x3f8; mov al, 'd'; out dx, al
///         mov dl, 0xfd
///   wait: in al, dx; test al, 1; jz wait                      until the serial port has a byte
///         mov al, 0xfe; out 0x64, al                          reset, by the keyboard controller
///   halt: hlt; jmp halt
/// ```
const DRIVER: [u8; 56] = [
    0xfa, 0xba, 0xf8, 0x0c, 0x66, 0xb8, 0x10, 0x40, 0x00, 0x80, 0x66, 0xef, 0xb2, 0xfc, 0x66, 0xed, 0x24, 0xfc, 0x92,
    0x83, 0xc2, 0x12, 0xb0, 0x03, 0xee, 0x83, 0xea, 0x0e, 0x66, 0xb8, 0x00, 0x00, 0x22, 0x00, 0x66, 0xef, 0xba, 0xf8,
    0x03, 0xb0, 0x64, 0xee, 0xb2, 0xfd, 0xec, 0xa8, 0x01, 0x74, 0xfb, 0xb0, 0xfe, 0xe6, 0x64, 0xf4, 0xeb, 0xfd,
];

/// A reset is where QEMU meets again what loading has left behind.
#[tokio::test]
async fn a_guest_with_a_network_driver_starts_over_after_a_move() {
    let (world, here, there) = (World::new(), memory(), memory());
    let (first, _wire1) = guest::nic(1, true).await;
    let launch = |boot, nic, memory, role| Launch {
        boot,
        nics: vec![nic],
        ..world.launch("castor", memory, Disguise::Sector, role)
    };
    let boot = guest::sector(&world.path("driver"), &DRIVER);
    let source = Machine::start(&world.spawner, launch(boot.clone(), first, &here, Role::Fresh)).await.unwrap();
    source.cont().await.unwrap();
    until("the driver to be there", || source.console().log().ends_with(b"d")).await;

    source.stop().await.unwrap();
    let state = source.save_state().await.unwrap();
    let (second, _wire2) = guest::nic(1, true).await;
    let target = Machine::start(&world.spawner, launch(boot, second, &there, Role::Incoming)).await.unwrap();
    copy(&here, &there);
    target.load_state(state).await.unwrap();
    target.cont().await.unwrap();

    assert_eq!(target.console().type_in(b"r").unwrap(), 1);
    let reset = async {
        loop {
            match target.next_event().await {
                MachineEvent::Reset { guest } => break assert!(guest),
                MachineEvent::Exited(exit) => panic!("QEMU ended: {exit}"),
                MachineEvent::GuestShutdown { .. }
                | MachineEvent::Stopped
                | MachineEvent::Resumed
                | MachineEvent::Panicked
                | MachineEvent::WatchdogExpired
                | MachineEvent::ControlLost { .. } => {}
            }
        }
    };
    tokio::time::timeout(PATIENCE, reset).await.unwrap();
    until("the driver of its next life", || target.console().log().ends_with(b"d")).await;
}

/// Data of the pages that hold anything else than zeros.
fn contents(memory: &GuestMemory) -> Vec<(u64, [u8; 4096])> {
    let mut page = [0; 4096];
    let mut contents = Vec::new();
    for number in memory.data_ranges().unwrap().into_iter().flatten() {
        memory.read_page(number, &mut page);
        if page != [0; 4096] {
            contents.push((number, page));
        }
    }
    contents
}

/// Safety rule 8: whether a state loads is tried beside the copy that it belongs to.
#[tokio::test]
async fn a_trial_leaves_the_memory_as_it_is() {
    let (world, memory) = (World::new(), memory());
    let source = world.start("tried", &memory, Disguise::Kernel, Role::Fresh).await;
    source.cont().await.unwrap();
    counts_on(&source, 3).await;
    source.stop().await.unwrap();
    let (state, before) = (source.checkpoint().await.unwrap(), contents(&memory));

    let trial = world.start("trial", &memory, Disguise::Kernel, Role::Trial).await;
    trial.load_state(state).await.unwrap();

    assert_eq!(trial.status().await.unwrap(), Status::Paused("paused".to_owned()));
    assert_eq!(contents(&memory), before);
    drop(trial);
    source.cont().await.unwrap();
    counts_on(&source, 3).await;
}

#[tokio::test]
async fn a_state_that_is_none_ends_the_machine_and_says_so() {
    let (world, memory) = (World::new(), memory());
    let source = world.start("good", &memory, Disguise::Sector, Role::Fresh).await;
    let state = source.save_state().await.unwrap();
    let waiting = world.start("wary", &guest::memory(), Disguise::Sector, Role::Incoming).await;
    for none in [Bytes::new(), Bytes::from_static(b"not a device state at all")] {
        assert!(matches!(waiting.load_state(none).await, Err(LoadError::NotState { .. })));
    }

    let broken = Bytes::from_static(b"QEVM, or so it says; but what follows is no device state");
    for broken in [broken, state.slice(..4), state.slice(..state.len() / 2), state.slice(..state.len() - 100)] {
        let elsewhere = guest::memory();
        let target = world.start("broken", &elsewhere, Disguise::Sector, Role::Incoming).await;
        let length = broken.len();
        match target.load_state(broken).await {
            Err(LoadError::Exited { exit, .. }) => assert!(!exit.stderr_tail.is_empty(), "{length} bytes: {exit}"),
            other => panic!("{length} bytes: {other:?}"),
        }
    }
    // The state of a machine with other devices.
    let elsewhere = guest::memory();
    let launch = Launch { vcpus: 2, ..world.launch("other", &elsewhere, Disguise::Sector, Role::Incoming) };
    let other = Machine::start(&world.spawner, launch).await.unwrap();
    assert!(matches!(other.load_state(state).await, Err(LoadError::Exited { .. })));
}

#[tokio::test]
async fn a_save_that_is_refused_or_cancelled_leaves_the_machine_whole() {
    let (world, memory) = (World::new(), memory());
    let waiting = world.start("waiting", &memory, Disguise::Sector, Role::Incoming).await;
    let refused = waiting.save_state().await;
    assert!(
        matches!(&refused, Err(SaveError::Qmp { source: QmpError::Rejected { .. }, .. })),
        "nothing to save before the load: {refused:?}"
    );
    drop(waiting);

    let machine = world.start("hasty", &memory, Disguise::Sector, Role::Fresh).await;
    machine.cont().await.unwrap();
    counts_on(&machine, 1).await;
    for after in [0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 12] {
        machine.stop().await.unwrap();
        let _ = tokio::time::timeout(Duration::from_millis(after), machine.save_state()).await;
        machine.cont().await.expect("whatever became of the save");
        machine.stop().await.unwrap();
        machine.save_state().await.unwrap();
        machine.cont().await.unwrap();
        counts_on(&machine, 1).await;
    }
}
