use proptest::prelude::*;

use super::*;
use crate::requests::{Key, Pointer};

const SHIFT: u32 = 0xffe1;

fn bytes_of(requests: &[Request]) -> Vec<u8> {
    let mut bytes = Vec::new();
    requests.iter().for_each(|request| request.put(&mut bytes));
    bytes
}

fn key(symbol: impl Into<u32>, down: bool) -> Request {
    Request::Key { key: Key { symbol: symbol.into(), scancode: None }, down }
}

fn stroke(symbol: char) -> Vec<u8> {
    bytes_of(&[key(symbol, true), key(symbol, false)])
}

fn welcome(Size(width, height): Size) -> Vec<u8> {
    [
        &VERSION[..],
        &[1, 1, 0, 0, 0, 0],
        &width.to_be_bytes(),
        &height.to_be_bytes(),
        &Format::USUAL.0,
        b"\0\0\0\x04QEMU",
    ]
    .concat()
}

/// A picture of four by four pixels in the Tight encoding, with the first byte of its rectangle.
fn picture(first: u8) -> Vec<u8> {
    [updates::one(Size(4, 4), TIGHT), vec![first, 3, 7, 7, 7]].concat()
}

impl Relay {
    /// A viewer that watches a machine, with nothing left to say.
    fn watching() -> Self {
        let mut relay = Self::default();
        relay.heard_viewer(HELLO).unwrap();
        relay.meet(Size(4, 4));
        let asks =
            [Request::Encodings(vec![16, TIGHT, RRE, SIZE, NAME, wire::LIGHTS, -250]), Request::whole(Size(4, 4))];
        relay.heard_viewer(&bytes_of(&asks)).unwrap();
        relay.shown();
        relay.delivered();
        relay
    }

    fn meet(&mut self, size: Size) {
        self.connected("web");
        self.heard_machine(&welcome(size)).unwrap();
    }

    fn shown(&mut self) -> Vec<u8> {
        std::iter::from_fn(|| self.for_viewer()).flatten().collect()
    }

    /// The input that a machine gets if it takes all.
    fn delivered(&mut self) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        while let Some(message) = self.for_machine() {
            if let ToMachine::Key(input) | ToMachine::Pointer(input) = message {
                all.push(input);
                self.taken();
            }
        }
        all
    }
}

#[test]
fn the_next_machine_learns_what_the_viewer_wants_and_the_viewer_sees_no_half_of_a_picture() {
    let mut relay = Relay::watching();
    relay.heard_machine(&[picture(0), picture(0), picture(0)[..18].to_vec()].concat()).unwrap();
    assert_eq!(relay.shown(), [picture(0x0f), picture(0)].concat());

    relay.disconnected(false);
    relay.meet(Size(8, 4));
    relay.heard_viewer(&bytes_of(&[Request::Update([1, 0, 0, 0, 0, 0, 4, 0, 4])])).unwrap();
    relay.heard_machine(&picture(0)).unwrap();

    assert_eq!(relay.shown(), [updates::one(Size(8, 4), SIZE), picture(0x0f)].concat(), "its zlib streams are new");
    let asked =
        [Request::Format(Format::USUAL), Request::Encodings(vec![TIGHT, -250, SIZE]), Request::whole(Size(8, 4))];
    let asked = [HELLO.to_vec()].into_iter().chain(asked.map(|request| bytes_of(&[request])));
    assert!(asked.map(ToMachine::Control).eq(std::iter::from_fn(|| relay.for_machine())));
}

#[test]
fn what_is_typed_during_a_move_arrives_once_with_its_shift() {
    let mut relay = Relay::watching();
    relay.heard_viewer(&bytes_of(&[key(SHIFT, true), key('A', true)])).unwrap();
    assert_eq!(relay.delivered(), [bytes_of(&[key(SHIFT, true)]), stroke('A')], "no key stays down");
    relay.heard_viewer(&[bytes_of(&[key('A', false)]), stroke('B'), bytes_of(&[key(SHIFT, false)])].concat()).unwrap();
    assert_eq!((relay.for_machine(), relay.for_machine()), (Some(ToMachine::Key(stroke('B'))), None));

    relay.disconnected(false);
    relay.meet(Size(4, 4));

    assert_eq!(relay.delivered(), [bytes_of(&[key(SHIFT, true)]), stroke('B'), bytes_of(&[key(SHIFT, false)])]);
}

#[test]
fn a_key_that_may_have_arrived_is_not_typed_twice() {
    let mut relay = Relay::watching();
    relay.heard_viewer(&[stroke('a'), stroke('b')].concat()).unwrap();
    assert!(relay.for_machine().is_some());
    relay.disconnected(true);
    relay.meet(Size(4, 4));
    assert_eq!(relay.delivered(), [stroke('b')]);
}

#[test]
fn no_key_stays_down_after_a_long_outage_or_after_its_viewer() {
    let (down, up) = (bytes_of(&[key(SHIFT, true)]), bytes_of(&[key(SHIFT, false)]));
    let mut relay = Relay::watching();
    relay.heard_viewer(&down).unwrap();
    relay.delivered();
    relay.disconnected(false);
    relay.darken("away");
    relay.meet(Size(4, 4));
    assert_eq!(relay.delivered(), [down.clone(), up.clone()]);

    relay.heard_viewer(&down).unwrap();
    relay.release_all();
    assert_eq!(relay.delivered(), [down, up]);
}

#[test]
fn a_click_keeps_its_place_and_a_movement_only_its_ends() {
    let at = |buttons, x| Request::Pointer(Pointer { buttons, at: (x, 0) });
    let mut relay = Relay::watching();
    relay.heard_viewer(&bytes_of(&[at(0, 1), at(0, 2), at(0, 3), at(1, 4), at(1, 5), at(1, 6), at(0, 7)])).unwrap();
    assert_eq!(relay.delivered().concat(), bytes_of(&[at(0, 1), at(0, 3), at(1, 4), at(1, 6), at(0, 7)]));
}

#[test]
fn a_vm_that_is_off_has_a_black_screen_and_keeps_no_keys_for_its_next_boot() {
    let mut relay = Relay::watching();
    relay.heard_viewer(&stroke('a')).unwrap();
    relay.disconnected(false);
    relay.darken("off");
    relay.heard_viewer(&stroke('b')).unwrap();

    let title = [updates::one(Size(0, 0), NAME), b"\0\0\0\x03off".to_vec()].concat();
    assert_eq!(relay.shown(), [title, updates::one(Size(4, 4), RRE), vec![0; 8]].concat());
    relay.meet(Size(4, 4));
    assert!(relay.delivered().is_empty());
}

#[test]
fn a_viewer_that_asks_and_never_reads_has_to_go() {
    let mut relay = Relay::watching();
    relay.disconnected(false);
    relay.darken("off");
    assert!(relay.heard_viewer(&bytes_of(&vec![Request::whole(Size(4, 4)); 2 * UNREAD_MAX])).is_err());
}

#[test]
fn viewers_of_each_version_are_greeted_before_the_vm_runs() {
    let size = [&[2, 208, 1, 144][..], &Format::USUAL.0, b"\0\0\0\x03off"].concat();
    for (says, hears) in [
        (&b"RFB 003.003\n\x01"[..], &[0, 0, 0, 1][..]),
        (b"RFB 003.007\n\x01\x01", &[1, 1]),
        (b"RFB 003.008\n\x01\x01", &[1, 1, 0, 0, 0, 0]),
    ] {
        let mut relay = Relay::default();
        relay.darken("off");
        relay.heard_viewer(says).unwrap();
        assert_eq!(relay.shown(), [VERSION, hears, &size].concat());
    }
    assert!(Relay::default().heard_viewer(b"GET / HTTP/1.1\r\n").is_err());
}

#[test]
fn every_kind_of_tight_rectangle_is_found_to_its_end() {
    let long = [vec![0x00, 0x80, 0x80, 0x01], vec![9; 1 << 14]].concat();
    let kinds: [(Size, &[u8]); 5] = [
        (Size(99, 99), &[0x8f, 1, 2, 3]),
        (Size(3, 1), &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]),
        (Size(9, 2), &[0x50, 1, 1, 0, 0, 0, 9, 9, 9, 1, 2, 3, 4]),
        (Size(4, 3), &[0x60, 1, 2, 0, 0, 0, 1, 1, 1, 2, 2, 2, 2, 7, 7]),
        (Size(999, 999), &long),
    ];
    let mut relay = Relay::watching();
    for (size, content) in kinds {
        let message = [&updates::one(size, TIGHT), content].concat();
        let (last, before) = message.split_last().unwrap();
        relay.heard_machine(before).unwrap();
        assert!(relay.shown().is_empty(), "{size:?}");
        relay.heard_machine(&[*last]).unwrap();
        assert_eq!(relay.shown(), message);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(29), ..ProptestConfig::default() })]

    #[test]
    fn it_does_not_matter_how_bytes_are_cut_and_none_make_it_fall_over(
        bytes in prop::collection::vec(prop_oneof![6 => 0..8_u8, 1 => any::<u8>()], 0..200),
        piece in 1..20_usize,
    ) {
        let heard = |piece: usize| {
            let (mut by_viewer, mut by_machine) = (Relay::watching(), Relay::watching());
            let viewer = bytes.chunks(piece).try_for_each(|bytes| by_viewer.heard_viewer(bytes));
            let machine = bytes.chunks(piece).try_for_each(|bytes| by_machine.heard_machine(bytes));
            (viewer, by_viewer.delivered(), machine, by_machine.shown())
        };
        prop_assert_eq!(heard(piece), heard(bytes.len() + 1));
    }
}
