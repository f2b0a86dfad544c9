//! A port between a stand-in for QEMU and a real bridge. Needs root: each test makes a network namespace.

use std::{io::Write as _, time::Duration};

use crate::fixture::*;
use pollux_net::{FRAME_BYTES_MAX, NicPortExitReason, PortGateOpenError, RarpAnnounceError, Tap, rtnl_lock_offload};
use pollux_wire::id::{Generation, MacAddr};

const G2: Generation = Generation(2);
const G3: Generation = Generation(3);
/// Size of a small frame that is held, with its offload header.
const HELD: u64 = 70;

#[test]
fn frames_leave_only_under_the_committed_generation() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start(G2).await;

        guest.send(1); // closed
        wait_until("the first frame was refused", || guest.port.counters().refused_closed == 1).await;
        guest.port.open_gate(G1).await.unwrap();
        guest.send(2); // ahead of the commit
        wait_until("the second frame was refused", || guest.port.counters().refused_ahead == 1).await;
        guest.port.open_gate(G2).await.unwrap();
        guest.send(3);
        assert_eq!(peer.recv_number().await, 3, "no refused frame reached the bridge before this one");
        guest.port.open_gate(G3).await.unwrap();
        guest.send(4); // the VM has moved on
        wait_until("the fourth frame was refused", || guest.port.counters().refused_stale == 1).await;

        let counters = guest.port.stop().await;
        assert_eq!((counters.frames_out, counters.bytes_out, counters.refused()), (1, 60, 3));
    });
}

#[test]
fn a_gate_never_reopens_below_what_it_has_seen() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start_open().await;

        guest.port.record_committed_generation(G2).await;

        assert!(matches!(guest.port.open_gate(G1).await, Err(PortGateOpenError::Refused(_))));
        guest.port.open_gate(G2).await.unwrap();
    });
}

#[test]
fn lockstep_frames_wait_for_their_epoch() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;
        guest.port.hold_output(2, 1).await.unwrap();
        let mut held = guest.port.held();

        guest.send(1);
        held.wait_for(|bytes| *bytes > 0).await.unwrap();
        guest.send(2);
        assert_eq!(guest.port.end_epoch().await.unwrap(), 1, "what lies in the wire belongs to it");
        guest.send(3);
        wait_until("the third frame was read", || *guest.port.held().borrow() == 3 * HELD).await;
        guest.port.advance_generation(G2).await.unwrap();
        assert_eq!(guest.port.counters().frames_out, 0);

        guest.port.release_output(1).await;
        assert_eq!((peer.recv_number().await, peer.recv_number().await), (1, 2));
        assert_eq!(guest.port.counters().frames_out, 2);
        guest.port.stop_holding(1).await;
        assert_eq!(*guest.port.held().borrow(), HELD, "that was for an earlier secondary");
        guest.port.stop_holding(2).await;
        guest.send(4);
        assert_eq!((peer.recv_number().await, peer.recv_number().await), (3, 4));
        assert_eq!(guest.port.counters().refused(), 0, "the generation advanced without a gap");
    });
}

/// The barrier, against a guest that emits without pause, by the kernel's own count of what entered the bridge.
#[test]
fn after_the_gate_has_closed_nothing_leaves() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start(G1).await;
        let mut qemu = guest.qemu;
        let (floods, ends) = std::sync::mpsc::sync_channel::<()>(1);
        let flood = std::thread::spawn(move || {
            while ends.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                qemu.write_all(&plain(&frame(PEER, GUEST, 0, 1000))).unwrap();
            }
        });

        for round in 0..20 {
            let before = guest.port.counters();
            guest.port.open_gate(G1).await.unwrap();
            wait_until("frames flow", || guest.port.counters().frames_out > before.frames_out + 500).await;

            guest.port.close_gate().await;

            let entered = packets_received(&guest.tap).unwrap();
            let closed = guest.port.counters();
            let is_refusing = || guest.port.counters().refused_closed > closed.refused_closed + 500;
            wait_until("the guest ran into the gate", is_refusing).await;
            assert_eq!(packets_received(&guest.tap).unwrap(), entered, "round {round}: a frame left after the barrier");
            assert_eq!(guest.port.frames_out(), entered, "round {round}: the port's count is the kernel's");
        }

        drop(floods);
        flood.join().unwrap();
    });
}

#[test]
fn drain_processes_all_earlier_frames() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start_open().await;
        for number in 0..100 {
            guest.send(number);
        }

        let drained = guest.port.drain().await.unwrap();

        assert!(drained.complete);
        assert_eq!((guest.port.frames_out(), guest.port.counters().frames_out), (100, 100));
        assert_eq!(packets_received(&guest.tap), Some(100));
    });
}

/// Hand-back: the source's QEMU resumes at a new generation, which must not apply to its earlier frames.
#[test]
fn earlier_frames_keep_the_old_generation() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start(G1).await;
        guest.port.open_gate(G3).await.unwrap();

        guest.send(1);
        guest.port.set_generation(G3).await.unwrap();
        guest.send(2);

        assert_eq!(peer.recv_number().await, 2);
        assert_eq!(guest.port.counters().refused_stale, 1);
    });
}

/// QEMU forwards whatever a guest gives its NIC, up to 69,632 bytes.
#[test]
fn oversize_frame_is_counted_and_dropped() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;

        for bytes in [69_632, FRAME_BYTES_MAX, MTU as usize + 23] {
            guest.send_sized(1, bytes);
        }
        guest.send_sized(7, MTU as usize + 18);

        assert_eq!(peer.recv_number().await, 7);
        assert_eq!((guest.port.counters().oversize_out, guest.port.frames_out()), (3, 1));
    });
}

/// The tag of VLAN 42.
const TAG: [u8; 4] = [0x81, 0, 0, 42];

#[test]
fn vlan_tags_pass_both_ways() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;
        let tagged =
            |to: MacAddr, from: MacAddr, tags: &[u8]| [&to.0, &from.0, tags, &frame(to, from, 1, 1514)[12..]].concat();

        for tags in [&TAG[..], &[0x88, 0xa8, 0x20, 7, 0x81, 0, 0, 42]] {
            guest.send_raw(&plain(&tagged(PEER, GUEST, tags)));
            assert_eq!(peer.recv().await, tagged(PEER, GUEST, tags));
            peer.send_raw(&tagged(GUEST, PEER, tags)).await;
            assert_eq!(guest.recv().await, tagged(GUEST, PEER, tags));
        }
    });
}

/// It passes gate and hold in one piece. The second guest's driver takes no large frames.
#[test]
fn large_frame_is_segmented_only_where_needed() {
    in_namespace(|| async {
        let other = NicPortWithFakeQemu::with_tap(Tap::open("px2n0", BRIDGE, MTU).unwrap(), None, G1).await;
        let guest = NicPortWithFakeQemu::start(G1).await;
        for port in [&guest.port, &other.port] {
            port.open_gate(G1).await.unwrap();
        }
        guest.port.hold_output(1, 1).await.unwrap();

        for tag in [&[][..], &TAG] {
            let stream = stream(PEER, GUEST, tag, 65_000);
            guest.send_raw(&stream);
            let epoch = guest.port.end_epoch().await.unwrap();
            assert_eq!(*guest.port.held().borrow(), stream.len() as u64);
            guest.port.release_output(epoch).await;

            for _ in 0..65 {
                let segment = other.recv().await;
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
    in_namespace(|| async {
        let before = interfaces();
        let _wire = pollux_net::NicPortQemuEndpoint::open(true).await.unwrap();
        assert_eq!(interfaces(), before);
    });
}

#[test]
fn wire_overflow_drops_are_counted() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start(G1).await;
        // The port's task does not run meanwhile.
        (0..20_000).for_each(|number| guest.send_sized(number, 1_000));

        wait_until("each frame is in a counter", || guest.port.counters().total_out() == 20_000).await;
        assert!((1..19_000).contains(&guest.port.counters().lost_out), "{:?}", guest.port.counters());
    });
}

#[test]
fn an_announcement_teaches_the_bridge_where_the_guest_is() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start(G1).await;

        assert!(matches!(guest.port.announce().await, Err(RarpAnnounceError::Refused(_))));
        assert_eq!(learnt_port(GUEST), None, "a closed gate announces nothing");
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce().await.unwrap();

        assert_eq!(learnt_port(GUEST), Some(guest.tap.clone()));
        for _ in 0..3 {
            let frame = peer.recv().await;
            assert_eq!(frame[..14], [&[0xff; 6][..], &GUEST.0, &[0x80, 0x35]].concat());
        }
        assert_eq!(guest.port.counters().announced, 3);
    });
}

/// The secondary may have taken over without the kernel knowing yet.
#[test]
fn an_announcement_in_lockstep_waits_for_its_epoch() {
    in_namespace(|| async {
        let _peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;
        guest.port.hold_output(1, 1).await.unwrap();

        guest.port.announce().await.unwrap();
        wait_until("all three frames wait", || *guest.port.held().borrow() == 3 * HELD).await;
        assert_eq!((learnt_port(GUEST), guest.port.counters().announced), (None, 0));

        let epoch = guest.port.end_epoch().await.unwrap();
        guest.port.release_output(epoch).await;
        assert_eq!(learnt_port(GUEST), Some(guest.tap.clone()));
        assert_eq!((guest.port.counters().announced, guest.port.counters().frames_out), (3, 0));
    });
}

/// With spanning tree, a bridge drops a new port's frames for twice the forward delay.
#[test]
fn announcement_repeats_once_port_forwards() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        ip(&["link", "set", BRIDGE, "type", "bridge", "forward_delay", "200", "stp_state", "1"]);
        let uplink = pollux_net::check_uplink(BRIDGE, &pollux_net::VlanConfig::default()).unwrap();
        assert_eq!(uplink.forward_delay_ms, 4_000);
        let guest = NicPortWithFakeQemu::start_open().await;

        guest.port.announce().await.unwrap();

        assert!(guest.port.is_blocked().await);
        let received = loop {
            let frame = peer.recv().await;
            if frame[6..12] == GUEST.0 {
                break frame;
            }
        };
        assert_eq!(received[12..14], [0x80, 0x35]);
        assert!(!guest.port.is_blocked().await);
    });
}

/// The bridge knows no multicast members on a new port, so the guest is queried.
#[test]
fn announcement_triggers_multicast_queries() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start_open().await;
        guest.port.announce().await.unwrap();

        let igmp = guest.recv().await;
        let mld = guest.recv().await;
        assert_eq!((igmp[..6].to_vec(), igmp[38]), (vec![1, 0, 0x5e, 0, 0, 1], 0x11), "a query of IGMP");
        assert_eq!((mld[..6].to_vec(), mld[62]), (vec![0x33, 0x33, 0, 0, 0, 1], 130), "a query of MLD");
    });
}

/// QEMU announces a loaded guest before the guest itself has sent anything.
#[test]
fn qemu_announcement_is_not_guest_traffic() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;
        guest.port.announce().await.unwrap();
        let announcement = peer.recv().await;

        guest.send_raw(&plain(&announcement));
        wait_until("it was passed on", || guest.port.counters().announced == 4).await;
        assert_eq!((guest.port.frames_out(), guest.port.counters().total_out()), (0, 0));

        guest.send(1);
        assert_eq!(peer.recv_number().await, 1);
        assert_eq!(guest.port.frames_out(), 1);
    });
}

#[test]
fn announcement_stops_when_gate_closes() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;
        guest.port.announce().await.unwrap();

        guest.port.close_gate().await;
        let announced = guest.port.counters().announced;
        assert_eq!(announced, 1, "the second frame is 50 ms away");

        for _ in 0..announced {
            peer.recv().await;
        }
        // Twice the schedule of 200 ms: whatever was still to come would have come.
        let late = tokio::time::timeout(Duration::from_millis(400), peer.recv()).await;
        assert!(late.is_err(), "a frame left: {late:02x?}");
        assert_eq!(guest.port.counters().announced, announced);
    });
}

/// The shared socket is in another process, which only a dying daemon leaves alone with it.
#[test]
fn stopped_port_closes_its_tap_even_if_the_close_was_deferred() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start_open().await;
        let _shared = guest.port.defer_close().await.unwrap();
        assert!(has_interface(&guest.tap));

        guest.port.stop().await;
        assert!(!has_interface(&guest.tap));
    });
}

#[test]
fn inbound_frames_need_an_open_gate() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start(G1).await;

        peer.send(1, 60).await;
        wait_until("the first frame was dropped", || guest.port.counters().dropped_in_closed == 1).await;
        guest.port.open_gate(G1).await.unwrap();
        peer.send(2, 1514).await;

        let seen = guest.recv().await;
        assert_eq!((number(&seen), seen.len()), (Some(2), 1514));
    });
}

/// A guest that stops reading loses inbound frames only, and the daemon does not grow. Once it reads again, frames are
/// intact and in order.
#[test]
fn a_guest_that_does_not_read_loses_only_what_was_sent_to_it() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;

        let mut sent = 0;
        while guest.port.counters().dropped_in_full == 0 {
            peer.send(sent, 1514).await;
            sent += 1;
            tokio::task::yield_now().await;
        }
        guest.send(1);
        assert_eq!(peer.recv_number().await, 1, "the guest still reaches the world");

        let kept = guest.port.counters().frames_in;
        let mut last = None;
        // One more: then the TAP has room again.
        for _ in 0..=kept {
            let seen = guest.recv().await;
            let number = number(&seen).expect("a frame of the test's own");
            assert!(seen.len() == 1514 && last < Some(number), "frame {number} came after {last:?}");
            last = Some(number);
        }
        // And what the TAP held meanwhile.
        peer.send(sent, 60).await;
        while last < Some(sent) {
            let next = number(&guest.recv().await);
            assert!(last < next, "frame {next:?} came after {last:?}");
            last = next;
        }
        assert_eq!(last, Some(sent), "the guest is back");
        assert!(guest.port.stop().await.dropped_in_full > 0, "the kernel's count outlives its TAP");
    });
}

/// A jumbo frame, including its header.
const LARGE: usize = 9_000 + 14;

#[test]
fn jumbo_frames_pass_with_large_mtu() {
    in_namespace(|| async {
        ip(&["link", "set", BRIDGE, "mtu", "9000"]);
        let peer = BridgePeer::join_with(9_000);
        let guest = NicPortWithFakeQemu::start_with(G1, 9_000).await;
        guest.port.open_gate(G1).await.unwrap();

        for number in 1..=100 {
            guest.send_sized(number, LARGE);
            let out = peer.recv().await;
            assert_eq!((out.len(), self::number(&out)), (LARGE, Some(number)));
            peer.send(number, LARGE).await;
            let into = guest.recv().await;
            assert_eq!((into.len(), self::number(&into)), (LARGE, Some(number)));
        }

        let counters = guest.port.stop().await;
        assert_eq!((counters.frames_out, counters.bytes_out), (100, 100 * LARGE as u64));
        assert_eq!((counters.frames_in, counters.bytes_in), (100, 100 * LARGE as u64));
    });
}

/// Negative control: it is the NIC's MTU that lets them pass.
#[test]
fn jumbo_frame_is_dropped_at_default_mtu() {
    in_namespace(|| async {
        ip(&["link", "set", BRIDGE, "mtu", "9000"]);
        let peer = BridgePeer::join_with(9_000);
        let guest = NicPortWithFakeQemu::start_open().await;

        peer.send(1, LARGE).await;
        peer.send(2, 60).await;

        assert_eq!(number(&guest.recv().await), Some(2));
    });
}

#[test]
fn a_port_ends_with_its_qemu() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start(G1).await;

        drop(guest.qemu);

        let end = guest.port.wait_stopped().await;
        assert!(matches!(end, NicPortExitReason::QemuClosed), "ended otherwise: {end}");
        assert!(!has_interface(&guest.tap));
    });
}

#[test]
fn a_port_ends_with_its_handle() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start(G1).await;
        assert!(has_interface(&guest.tap));

        drop(guest.port);
        guest.tasks.close();
        guest.tasks.wait().await;

        assert!(!has_interface(&guest.tap));
    });
}

#[test]
fn deleted_tap_is_recreated() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;

        ip(&["link", "delete", &guest.tap]);
        guest.send(1);
        wait_until("the frame was lost", || guest.port.counters().lost_out == 1).await;
        guest.send_until_written(2).await;

        assert_eq!(peer.recv_number().await, 2);
        peer.send(3, 60).await;
        assert_eq!(number(&guest.recv().await), Some(3));
        assert_eq!(guest.port.problem(), None);
    });
}

#[test]
fn deleted_bridge_is_reported_and_rejoined() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start_open().await;

        for interface in [BRIDGE, &guest.tap.clone()] {
            ip(&["link", "set", interface, "down"]);
            let is_reported =
                || guest.port.problem().is_some_and(|why| why.contains(&format!("'{interface}' is down")));
            wait_until("the problem is reported", is_reported).await;
            ip(&["link", "set", interface, "up"]);
            wait_until("the problem is cleared", || guest.port.problem().is_none()).await;
        }

        ip(&["link", "delete", BRIDGE]);
        wait_until("the problem is reported", || guest.port.problem().is_some_and(|why| why.contains(BRIDGE))).await;
        ip(&["link", "add", BRIDGE, "type", "bridge", "mcast_snooping", "0"]);
        ip(&["link", "set", BRIDGE, "up"]);
        wait_until("the problem is cleared", || guest.port.problem().is_none()).await;

        let peer = BridgePeer::join();
        guest.send(1);
        assert_eq!(peer.recv_number().await, 1);
    });
}

#[test]
fn an_interface_that_is_down_loses_frames_and_nothing_else() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;

        ip(&["link", "set", &guest.tap, "down"]);
        guest.send(1);
        wait_until("the frame was lost", || guest.port.counters().lost_out == 1).await;
        ip(&["link", "set", &guest.tap, "up"]);
        guest.send(2);

        assert_eq!(peer.recv_number().await, 2);
    });
}

/// The lock itself would stall every other test, so the threads that wait for it are kept busy instead.
#[test]
fn frames_and_epochs_do_not_wait_for_the_rtnl_lock() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start(G1).await;
        let lock = std::sync::Arc::new(tokio::sync::Mutex::new(()));
        let (held, mut waiters) = (lock.lock().await, tokio::task::JoinSet::new());
        for lock in std::iter::repeat_n(lock.clone(), rtnl_lock_offload::THREADS_MAX) {
            waiters.spawn(rtnl_lock_offload::run(move || drop(lock.blocking_lock())));
        }

        // An announcement starts a check of the TAP.
        guest.port.open_gate(G1).await.unwrap();
        guest.port.announce().await.unwrap();
        wait_until("it is announced", || guest.port.counters().announced == 3).await;
        guest.port.hold_output(1, 1).await.unwrap();
        guest.send(7);
        guest.port.release_output(guest.port.end_epoch().await.unwrap()).await;
        assert_eq!(peer.recv_number().await, 7);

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
    assert!(tasks.spawn(rtnl_lock_offload::run(pollux_net::bridges)).await.is_ok());
}
