//! A port between a stand-in for QEMU and a real bridge. Needs root: each test makes a network namespace.

use std::{io::Write as _, time::Duration};

use crate::world::*;
use pollux_net::{AnnounceError, FRAME_BYTES_MAX, GateError, PortEnd, Tap, rtnl};
use pollux_wire::id::{Generation, MacAddr};

const G1: Generation = Generation(1);
const G2: Generation = Generation(2);
const G3: Generation = Generation(3);
/// Size of a small frame that is held, with its offload header.
const HELD: u64 = 70;

#[test]
fn frames_leave_only_under_the_committed_generation() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G2).await;

        guest.says(1); // closed
        until("the first frame was refused", || guest.port.counters().refused_closed == 1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.says(2); // ahead of the commit
        until("the second frame was refused", || guest.port.counters().refused_ahead == 1).await;
        guest.port.open_gate(G2).await.unwrap();
        guest.says(3);
        assert_eq!(world.sees_number().await, 3, "no refused frame reached the bridge before this one");
        guest.port.open_gate(G3).await.unwrap();
        guest.says(4); // the VM has moved on
        until("the fourth frame was refused", || guest.port.counters().refused_stale == 1).await;

        let counters = guest.port.stop().await;
        assert_eq!((counters.frames_out, counters.bytes_out, counters.refused()), (1, 60, 3));
    });
}

#[test]
fn a_gate_never_reopens_below_what_it_has_seen() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        guest.port.fence(G2).await;

        assert!(matches!(guest.port.open_gate(G1).await, Err(GateError::Refused(_))));
        guest.port.open_gate(G2).await.unwrap();
    });
}

#[test]
fn what_a_guest_in_lockstep_says_waits_for_its_epoch() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.hold(2, 1).await.unwrap();
        let mut held = guest.port.held();

        guest.says(1);
        held.wait_for(|bytes| *bytes > 0).await.unwrap();
        guest.says(2);
        assert_eq!(guest.port.seal().await.unwrap(), 1, "what lies in the wire belongs to it");
        guest.says(3);
        until("the third frame was read", || *guest.port.held().borrow() == 3 * HELD).await;
        guest.port.advance(G2).await.unwrap();
        assert_eq!(guest.port.counters().frames_out, 0);

        guest.port.release(1).await;
        assert_eq!((world.sees_number().await, world.sees_number().await), (1, 2));
        assert_eq!(guest.port.counters().frames_out, 2);
        guest.port.let_go(1).await;
        assert_eq!(*guest.port.held().borrow(), HELD, "that was about an earlier second node");
        guest.port.let_go(2).await;
        guest.says(4);
        assert_eq!((world.sees_number().await, world.sees_number().await), (3, 4));
        assert_eq!(guest.port.counters().refused(), 0, "the right went on without a gap");
    });
}

/// The barrier, against a guest that emits without pause, by the kernel's own count of what entered the bridge.
#[test]
fn after_the_gate_has_closed_nothing_leaves() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        let (mut qemu, (floods, ends)) = (guest.qemu, std::sync::mpsc::sync_channel::<()>(1));
        let flood = std::thread::spawn(move || {
            while ends.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                qemu.write_all(&plain(&frame(WORLD, GUEST, 0, 1000))).unwrap();
            }
        });

        for round in 0..20 {
            let before = guest.port.counters();
            guest.port.open_gate(G1).await.unwrap();
            until("frames flow", || guest.port.counters().frames_out > before.frames_out + 500).await;

            guest.port.close_gate().await;

            let entered = packets_received(&guest.tap).unwrap();
            let closed = guest.port.counters();
            until("the guest ran into the gate", || guest.port.counters().refused_closed > closed.refused_closed + 500)
                .await;
            assert_eq!(packets_received(&guest.tap).unwrap(), entered, "round {round}: a frame left after the barrier");
            assert_eq!(guest.port.frames_out(), entered, "round {round}: the port's count is the kernel's");
        }

        drop(floods);
        flood.join().unwrap();
    });
}

#[test]
fn draining_judges_everything_qemu_emitted_before_it() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        for number in 0..100 {
            guest.says(number);
        }

        let drained = guest.port.drained().await.unwrap();

        assert!(drained.complete);
        assert_eq!((guest.port.frames_out(), guest.port.counters().frames_out), (100, 100));
        assert_eq!(packets_received(&guest.tap), Some(100));
    });
}

/// Give-back: the source's QEMU is continued under a new generation. What it emitted before was not the new owner's.
#[test]
fn what_was_emitted_before_a_new_stamp_keeps_the_old_one() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G3).await.unwrap();

        guest.says(1);
        guest.port.runs_under(G3).await.unwrap();
        guest.says(2);

        assert_eq!(world.sees_number().await, 2);
        assert_eq!(guest.port.counters().refused_stale, 1);
    });
}

/// QEMU passes on whatever a guest hands to its card, up to 69,632 bytes.
#[test]
fn a_frame_larger_than_its_card_carries_is_counted_and_skipped() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        for bytes in [69_632, FRAME_BYTES_MAX, MTU as usize + 23] {
            guest.emits(1, bytes);
        }
        guest.emits(7, MTU as usize + 18);

        assert_eq!(world.sees_number().await, 7);
        assert_eq!((guest.port.counters().oversize_out, guest.port.frames_out()), (3, 1));
    });
}

/// The tag of VLAN 42.
const TAG: [u8; 4] = [0x81, 0, 0, 42];

#[test]
fn vlan_tags_pass_both_ways() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        let tagged =
            |to: MacAddr, from: MacAddr, tags: &[u8]| [&to.0, &from.0, tags, &frame(to, from, 1, 1514)[12..]].concat();

        for tags in [&TAG[..], &[0x88, 0xa8, 0x20, 7, 0x81, 0, 0, 42]] {
            guest.hands_over(&plain(&tagged(WORLD, GUEST, tags)));
            assert_eq!(world.sees().await, tagged(WORLD, GUEST, tags));
            world.hands_over(&tagged(GUEST, WORLD, tags)).await;
            assert_eq!(guest.sees().await, tagged(GUEST, WORLD, tags));
        }
    });
}

/// It passes gate and hold in one piece. The second guest's driver takes no large frames.
#[test]
fn a_large_part_of_a_stream_is_cut_into_segments_only_where_it_has_to_be() {
    in_a_namespace(|| async {
        let other = Guest::behind(Tap::open("px2n0", BRIDGE, MTU).unwrap(), None, G1).await;
        let guest = Guest::start(G1).await;
        for port in [&guest.port, &other.port] {
            port.open_gate(G1).await.unwrap();
        }
        guest.port.hold(1, 1).await.unwrap();

        for tag in [&[][..], &TAG] {
            let stream = stream(WORLD, GUEST, tag, 65_000);
            guest.hands_over(&stream);
            let epoch = guest.port.seal().await.unwrap();
            assert_eq!(*guest.port.held().borrow(), stream.len() as u64);
            guest.port.release(epoch).await;

            for _ in 0..65 {
                let segment = other.sees().await;
                assert_eq!((segment.len(), &segment[12..12 + tag.len()]), (54 + tag.len() + 1_000, tag));
                assert_eq!(segment[54 + tag.len()..], [0x5a; 1_000]);
            }
        }
        assert_eq!((guest.port.frames_out(), other.port.counters().frames_in), (2, 2));
    });
}

/// A guest that got at the host's own network by its wire would go round gate and fence.
#[test]
fn the_host_has_no_interface_for_a_wire() {
    in_a_namespace(|| async {
        let before = interfaces();
        let _wire = pollux_net::Wire::open(true).await.unwrap();
        assert_eq!(interfaces(), before);
    });
}

#[test]
fn frames_that_find_no_room_on_the_wire_are_counted() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        // The port's task does not run meanwhile.
        (0..20_000).for_each(|number| guest.emits(number, 1_000));

        until("each frame is in a counter", || guest.port.counters().seen_out() == 20_000).await;
        assert!((1..19_000).contains(&guest.port.counters().lost_out), "{:?}", guest.port.counters());
    });
}

#[test]
fn an_announcement_teaches_the_bridge_where_the_guest_is() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;

        assert!(matches!(guest.port.announce(GUEST).await, Err(AnnounceError::Refused(_))));
        assert_eq!(learnt_port(GUEST), None, "a closed gate announces nothing");
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce(GUEST).await.unwrap();

        assert_eq!(learnt_port(GUEST), Some(guest.tap.clone()));
        for _ in 0..3 {
            let frame = world.sees().await;
            assert_eq!(frame[..14], [&[0xff; 6][..], &GUEST.0, &[0x80, 0x35]].concat());
        }
        assert_eq!(guest.port.counters().announced, 3);
    });
}

/// Its second node may have taken the guest over, and the kernel would not know yet.
#[test]
fn an_announcement_in_lockstep_waits_for_its_epoch() {
    in_a_namespace(|| async {
        let _world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.hold(1, 1).await.unwrap();

        guest.port.announce(GUEST).await.unwrap();
        until("all three frames wait", || *guest.port.held().borrow() == 3 * HELD).await;
        assert_eq!((learnt_port(GUEST), guest.port.counters().announced), (None, 0));

        let epoch = guest.port.seal().await.unwrap();
        guest.port.release(epoch).await;
        assert_eq!(learnt_port(GUEST), Some(guest.tap.clone()));
        assert_eq!((guest.port.counters().announced, guest.port.counters().frames_out), (3, 0));
    });
}

/// A bridge that speaks the spanning tree protocol keeps new ports back for twice its delay, and drops what is said on them.
#[test]
fn an_announcement_is_made_again_when_the_bridge_lets_the_port_pass() {
    in_a_namespace(|| async {
        let world = World::join();
        ip(&["link", "set", BRIDGE, "type", "bridge", "forward_delay", "200", "stp_state", "1"]);
        let outlook = pollux_net::outlook(BRIDGE, &pollux_net::Vlans::default()).unwrap();
        assert_eq!(outlook.held_back_ms, 4_000);
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        guest.port.announce(GUEST).await.unwrap();

        assert!(guest.port.is_held_back().await);
        let heard = loop {
            let frame = world.sees().await;
            if frame[6..12] == GUEST.0 {
                break frame;
            }
        };
        assert_eq!(heard[12..14], [0x80, 0x35]);
        assert!(!guest.port.is_held_back().await);
    });
}

/// The bridge knows nobody behind a new port who wants a group's frames: the guest is asked, and tells it.
#[test]
fn a_guest_that_is_announced_is_asked_for_its_groups() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce(GUEST).await.unwrap();

        let (igmp, mld) = (guest.sees().await, guest.sees().await);
        assert_eq!((igmp[..6].to_vec(), igmp[38]), (vec![1, 0, 0x5e, 0, 0, 1], 0x11), "a query of IGMP");
        assert_eq!((mld[..6].to_vec(), mld[62]), (vec![0x33, 0x33, 0, 0, 0, 1], 130), "a query of MLD");
    });
}

/// QEMU announces a guest that it has loaded, before the guest itself has said anything.
#[test]
fn an_announcement_of_qemus_own_is_no_word_of_the_guest() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce(GUEST).await.unwrap();
        let announcement = world.sees().await;

        guest.hands_over(&plain(&announcement));
        until("it was passed on", || guest.port.counters().announced == 4).await;
        assert_eq!((guest.port.frames_out(), guest.port.counters().seen_out()), (0, 0));

        guest.says(1);
        assert_eq!(world.sees_number().await, 1);
        assert_eq!(guest.port.frames_out(), 1);
    });
}

#[test]
fn an_announcement_ends_with_the_right_to_make_it() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce(GUEST).await.unwrap();

        guest.port.close_gate().await;
        let announced = guest.port.counters().announced;
        assert_eq!(announced, 1, "the second frame is 50 ms away");

        for _ in 0..announced {
            world.sees().await;
        }
        // Twice the schedule of 200 ms: whatever was still to come would have come.
        let late = tokio::time::timeout(Duration::from_millis(400), world.sees()).await;
        assert!(late.is_err(), "a frame left: {late:02x?}");
        assert_eq!(guest.port.counters().announced, announced);
    });
}

#[test]
fn the_worlds_frames_reach_the_guest_while_the_gate_is_open() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;

        world.says(1, 60).await;
        until("the first frame was dropped", || guest.port.counters().dropped_in_closed == 1).await;
        guest.port.open_gate(G1).await.unwrap();
        world.says(2, 1514).await;

        let seen = guest.sees().await;
        assert_eq!((number(&seen), seen.len()), (Some(2), 1514));
    });
}

/// The guest reads nothing for a long while. It loses frames of the world's; it does not lose its own, and the daemon
/// does not grow; and once it reads again, what it gets is whole and in order.
#[test]
fn a_guest_that_does_not_read_loses_only_what_was_sent_to_it() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        let mut said = 0;
        while guest.port.counters().dropped_in_full == 0 {
            world.says(said, 1514).await;
            said += 1;
            tokio::task::yield_now().await;
        }
        guest.says(1);
        assert_eq!(world.sees_number().await, 1, "the guest still reaches the world");

        let kept = guest.port.counters().frames_in;
        let mut last = None;
        // One more: then the TAP has room again.
        for _ in 0..=kept {
            let seen = guest.sees().await;
            let number = number(&seen).expect("a frame of the test's own");
            assert!(seen.len() == 1514 && last < Some(number), "frame {number} came after {last:?}");
            last = Some(number);
        }
        // And what the TAP held meanwhile.
        world.says(said, 60).await;
        while last < Some(said) {
            let next = number(&guest.sees().await);
            assert!(last < next, "frame {next:?} came after {last:?}");
            last = next;
        }
        assert_eq!(last, Some(said), "the guest is back");
        assert!(guest.port.stop().await.dropped_in_full > 0, "the kernel's count outlives its TAP");
    });
}

/// The largest frame of a card that carries the most, header included.
const LARGE: usize = 9_000 + 14;

#[test]
fn large_frames_pass_whole_both_ways_where_the_card_carries_them() {
    in_a_namespace(|| async {
        ip(&["link", "set", BRIDGE, "mtu", "9000"]);
        let world = World::join_with(9_000);
        let guest = Guest::start_with(G1, 9_000).await;
        guest.port.open_gate(G1).await.unwrap();

        for number in 1..=100 {
            guest.emits(number, LARGE);
            let out = world.sees().await;
            assert_eq!((out.len(), self::number(&out)), (LARGE, Some(number)));
            world.says(number, LARGE).await;
            let into = guest.sees().await;
            assert_eq!((into.len(), self::number(&into)), (LARGE, Some(number)));
        }

        let counters = guest.port.stop().await;
        assert_eq!((counters.frames_out, counters.bytes_out), (100, 100 * LARGE as u64));
        assert_eq!((counters.frames_in, counters.bytes_in), (100, 100 * LARGE as u64));
    });
}

/// Negative control: it is the card's MTU that lets them pass.
#[test]
fn a_large_frame_does_not_reach_a_card_of_the_default() {
    in_a_namespace(|| async {
        ip(&["link", "set", BRIDGE, "mtu", "9000"]);
        let world = World::join_with(9_000);
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        world.says(1, LARGE).await;
        world.says(2, 60).await;

        assert_eq!(number(&guest.sees().await), Some(2));
    });
}

#[test]
fn a_port_ends_with_its_qemu() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;

        drop(guest.qemu);

        let end = guest.port.ended().await;
        assert!(matches!(end, PortEnd::QemuClosed), "ended otherwise: {end}");
        assert!(!has_interface(&guest.tap));
    });
}

#[test]
fn a_port_ends_with_its_handle() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        assert!(has_interface(&guest.tap));

        drop(guest.port);
        guest.tasks.close();
        guest.tasks.wait().await;

        assert!(!has_interface(&guest.tap));
    });
}

#[test]
fn a_tap_deleted_by_someone_else_is_made_again() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        ip(&["link", "delete", &guest.tap]);
        guest.says(1);
        until("the frame was lost", || guest.port.counters().lost_out == 1).await;
        guest.repeats_until_written(2).await;

        assert_eq!(world.sees_number().await, 2);
        world.says(3, 60).await;
        assert_eq!(number(&guest.sees().await), Some(3));
        assert_eq!(guest.port.trouble(), None);
    });
}

#[test]
fn a_bridge_that_is_deleted_is_missed_and_has_its_ports_again_when_it_is_back() {
    in_a_namespace(|| async {
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        for interface in [BRIDGE, &guest.tap.clone()] {
            ip(&["link", "set", interface, "down"]);
            let told = || guest.port.trouble().is_some_and(|why| why.contains(&format!("'{interface}' is down")));
            until("it is told", told).await;
            ip(&["link", "set", interface, "up"]);
            until("nothing is to be told any more", || guest.port.trouble().is_none()).await;
        }

        ip(&["link", "delete", BRIDGE]);
        until("it is told", || guest.port.trouble().is_some_and(|why| why.contains(BRIDGE))).await;
        ip(&["link", "add", BRIDGE, "type", "bridge", "mcast_snooping", "0"]);
        ip(&["link", "set", BRIDGE, "up"]);
        until("nothing is to be told any more", || guest.port.trouble().is_none()).await;

        let world = World::join();
        guest.says(1);
        assert_eq!(world.sees_number().await, 1);
    });
}

#[test]
fn an_interface_that_is_down_loses_frames_and_nothing_else() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        guest.port.open_gate(G1).await.unwrap();

        ip(&["link", "set", &guest.tap, "down"]);
        guest.says(1);
        until("the frame was lost", || guest.port.counters().lost_out == 1).await;
        ip(&["link", "set", &guest.tap, "up"]);
        guest.says(2);

        assert_eq!(world.sees_number().await, 2);
    });
}

/// The lock itself would stall every other test, so the threads that wait for it are kept busy instead.
#[test]
fn frames_and_epochs_do_not_wait_for_the_rtnl_lock() {
    in_a_namespace(|| async {
        let world = World::join();
        let guest = Guest::start(G1).await;
        let lock = std::sync::Arc::new(tokio::sync::Mutex::new(()));
        let (held, mut waiters) = (lock.lock().await, tokio::task::JoinSet::new());
        for lock in std::iter::repeat_n(lock.clone(), rtnl::THREADS_MAX) {
            waiters.spawn(rtnl::run(move || drop(lock.blocking_lock())));
        }

        // An announcement starts a check of the TAP.
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce(GUEST).await.unwrap();
        until("it is announced", || guest.port.counters().announced == 3).await;
        guest.port.hold(1, 1).await.unwrap();
        guest.says(7);
        guest.port.release(guest.port.seal().await.unwrap()).await;
        assert_eq!(world.sees_number().await, 7);

        drop(held);
        guest.port.stop().await;
        assert!(!has_interface("px1n0"));
    });
}

#[tokio::test]
#[cfg(debug_assertions)]
async fn a_task_that_takes_the_rtnl_lock_itself_is_caught() {
    let tasks = tokio_util::task::TaskTracker::new();
    assert!(tasks.spawn(async { pollux_net::bridges() }).await.unwrap_err().is_panic());
    assert!(tasks.spawn(rtnl::run(pollux_net::bridges)).await.is_ok());
}
