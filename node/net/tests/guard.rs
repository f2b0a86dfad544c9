//! A port's guard, and the announcement of the addresses behind its NIC.

use pollux_guard::{GuardPolicy, Violation};
use pollux_net::GuardRules;
use pollux_wire::id::MacAddr;

use crate::fixture::{BridgePeer, GUEST, NicPortWithFakeQemu, PEER, frame, in_namespace, learnt_port, plain, stream};

fn inner(number: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, number])
}

fn policy(others: &[MacAddr]) -> GuardPolicy {
    GuardPolicy { macs: [&[GUEST], others].concat(), ..GuardPolicy::default() }
}

impl NicPortWithFakeQemu {
    /// Sends a frame from `source`, and waits until the port has dealt with it.
    async fn send_from(&self, source: MacAddr, number: u32) {
        self.send_raw(&plain(&frame(PEER, source, number, 60)));
        self.port.drain().await.unwrap();
    }

    fn findings(&self) -> Vec<(Violation, u64, bool)> {
        self.port.guard().records().iter().map(|record| (record.violation, record.frames, record.is_dropped)).collect()
    }
}

#[test]
fn a_forged_frame_is_counted_then_dropped_then_allowed() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;
        let forged = Violation::Mac(inner(1));

        guest.port.guard().set_rules(GuardRules::Count(policy(&[])));
        guest.send_from(inner(1), 1).await;
        assert_eq!((peer.recv_number().await, guest.findings()), (1, vec![(forged, 1, false)]));

        guest.port.guard().set_rules(GuardRules::Enforce(policy(&[])));
        guest.send_from(inner(1), 2).await;
        guest.send_from(inner(1), 3).await;
        guest.send_from(GUEST, 4).await;
        assert_eq!((peer.recv_number().await, guest.findings()), (4, vec![(forged, 2, true)]));
        assert_eq!(guest.port.counters().guarded_out, 2);

        guest.port.guard().set_rules(GuardRules::Enforce(policy(&[inner(1)])));
        guest.send_from(inner(1), 5).await;
        assert_eq!((peer.recv_number().await, guest.findings()), (5, vec![]));
    });
}

#[test]
fn forged_frames_are_not_held_and_offloaded_streams_pass() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start_open().await;
        guest.port.guard().set_rules(GuardRules::Enforce(policy(&[])));
        guest.port.hold_output(1, 1).await.unwrap();

        for number in 0..100 {
            guest.send_from(inner(number), 0).await;
        }
        assert_eq!((*guest.port.held().borrow(), guest.findings().len()), (0, 4));

        guest.send_raw(&stream(PEER, GUEST, &[], 20_000));
        guest.port.drain().await.unwrap();
        assert!(*guest.port.held().borrow() > 20_000, "{:?}", guest.findings());
    });
}

#[test]
fn inner_addresses_are_announced_unless_they_have_moved_or_are_forbidden() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let source = NicPortWithFakeQemu::start_open().await;
        for number in 1..=3 {
            source.send_from(inner(number), 0).await;
        }
        // The second address turns up elsewhere, as that of a virtual router does.
        peer.send_raw(&frame(MacAddr([0xff; 6]), inner(2), 0, 60)).await;
        source.recv().await;
        let carried = source.port.inner_macs().list();
        source.port.stop().await;

        let target = NicPortWithFakeQemu::start_open().await;
        target.port.guard().set_rules(GuardRules::Enforce(policy(&[inner(1), inner(2)])));
        target.port.inner_macs().restore(&carried);
        assert_eq!(learnt_port(inner(1)), None);
        target.port.announce().await.unwrap();

        let ports = [1, 2, 3].map(|number| learnt_port(inner(number)));
        assert_eq!(ports, [Some(target.tap.clone()), Some("world".into()), None]);
    });
}
