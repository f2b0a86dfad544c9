//! Announces a guest's new place to the switches.
//!
//! After a switchover the switches still send the guest's frames to its old host, until they see a frame from its
//! address on another port. The guest does not know that it moved, so the daemon sends frames for it: a broadcast RARP
//! request from the guest's MAC, from which every switch learns and which no host answers. QEMU's self-announce uses
//! the same frame. Several are sent, since any of them may be lost; and if the bridge holds new ports back, more follow
//! once it lets them pass. Switches learn for each VLAN, so each VLAN of the card gets its own frames.

use std::time::Duration;

use pollux_wire::id::MacAddr;
use tokio::time::Instant;

use crate::vlans::around_tag;

/// Times of the frames of one announcement, in milliseconds from its beginning.
pub(crate) const SCHEDULE_MS: [u64; 3] = [0, 50, 200];

/// Interval between checks whether the bridge still holds the port back, in milliseconds.
const LOOK_MS: u64 = 250;
/// Maximum time for these checks, in milliseconds: two steps of the longest forward delay of a bridge, and a margin.
const LOOKS_MS_MAX: u64 = 75_000;

/// The shortest frame Ethernet carries, without its checksum.
const FRAME_BYTES: usize = 60;
const ETHERTYPE_RARP: [u8; 2] = [0x80, 0x35];
const HARDWARE_ETHERNET: [u8; 2] = [0, 1];
const PROTOCOL_IPV4: [u8; 2] = [0x08, 0];
const REQUEST_REVERSE: [u8; 2] = [0, 3];

/// One broadcast RARP request in the name of `mac`.
pub(crate) fn rarp(mac: MacAddr) -> [u8; FRAME_BYTES] {
    let mut frame = [0; FRAME_BYTES];
    let parts: [&[u8]; 12] = [
        &[0xff; 6],
        &mac.0,
        &ETHERTYPE_RARP,
        &HARDWARE_ETHERNET,
        &PROTOCOL_IPV4,
        &[6, 4], // lengths of a hardware and of a protocol address
        &REQUEST_REVERSE,
        &mac.0,  // sender: this guest ...
        &[0; 4], // ... whose IP address is nobody's business
        &mac.0,  // target: itself
        &[0; 4],
        &[0; 18], // padding
    ];
    let mut rest = frame.as_mut_slice();
    for part in parts {
        let (here, after) = rest.split_at_mut(part.len());
        here.copy_from_slice(part);
        rest = after;
    }
    assert!(rest.is_empty(), "the parts of a RARP frame add up to its length");
    frame
}

/// True if the frame is an announcement, with a tag or without, whoever made it.
pub(crate) fn announces(frame: &[u8]) -> bool {
    let Some((addresses, rest)) = around_tag(frame) else { return false };
    let from = addresses.last_chunk().filter(|_| rest.starts_with(&ETHERTYPE_RARP));
    from.is_some_and(|mac| around_tag(&rarp(MacAddr(*mac))) == Some((addresses, rest)))
}

/// An announcement in progress: the address, its beginning and the number of frames sent.
#[derive(Debug)]
pub(crate) struct Announcement {
    mac: MacAddr,
    since: Instant,
    sent: usize,
    /// The port was kept back when a frame was sent last.
    held_back: bool,
    looks_until: Instant,
}

impl Announcement {
    pub(crate) fn new(mac: MacAddr, now: Instant) -> Self {
        Self { mac, since: now, sent: 0, held_back: false, looks_until: now + Duration::from_millis(LOOKS_MS_MAX) }
    }

    pub(crate) fn frame(&self) -> [u8; FRAME_BYTES] {
        rarp(self.mac)
    }

    /// The time of the next frame; `None` when all have been sent.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.held_back {
            return Some(self.since + Duration::from_millis(LOOK_MS));
        }
        SCHEDULE_MS.get(self.sent).map(|after_ms| self.since + Duration::from_millis(*after_ms))
    }

    /// The current frame was sent (or refused: it is not repeated). While the bridge holds the port back no frame
    /// counts.
    pub(crate) fn step(&mut self, now: Instant, held_back: bool) {
        if held_back && now < self.looks_until {
            (self.held_back, self.since, self.sent) = (true, now, 0);
        } else if std::mem::take(&mut self.held_back) {
            // This one was the first to get through.
            (self.since, self.sent) = (now, 1);
        } else {
            self.sent += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frame_is_a_rarp_request_from_and_for_the_guest() {
        let frame = rarp(MacAddr([0x52, 0x54, 0, 1, 2, 3]));

        let expected =
            "ffffffffffff 525400010203 8035 0001 0800 06 04 0003 525400010203 00000000 525400010203 00000000";
        let hex: String = frame[..42].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, expected.replace(' ', ""));
        assert!(frame[42..].iter().all(|byte| *byte == 0));
        assert_eq!(frame.len(), 60);
    }

    #[test]
    fn an_announcement_is_known_by_all_of_its_bytes() {
        let frame = rarp(MacAddr([0x52, 0x54, 0, 1, 2, 3]));
        assert!(announces(&frame) && !announces(&frame[..59]) && !announces(&[]));
        for at in 0..frame.len() {
            let mut other = frame;
            other[at] ^= 1;
            assert!(!announces(&other), "byte {at}");
        }
    }

    #[test]
    fn an_announcement_is_three_frames_and_then_over() {
        let since = Instant::now();
        let mut announcement = Announcement::new(MacAddr([2; 6]), since);

        let mut due_ms = Vec::new();
        while let Some(due) = announcement.due() {
            due_ms.push((due - since).as_millis());
            announcement.step(due, false);
        }

        assert_eq!(due_ms, [0, 50, 200]);
    }

    #[test]
    fn an_announcement_begins_anew_when_the_bridge_lets_the_port_pass() {
        let since = Instant::now();
        let mut announcement = Announcement::new(MacAddr([2; 6]), since);
        let mut due_ms = Vec::new();
        while let Some(due) = announcement.due() {
            let ms = (due - since).as_millis();
            due_ms.push(ms);
            announcement.step(due, ms < 1_000);
        }
        assert_eq!(due_ms, [0, 250, 500, 750, 1_000, 1_050, 1_200]);

        // One that never passes is given up.
        let mut announcement = Announcement::new(MacAddr([2; 6]), since);
        let frames = std::iter::from_fn(|| announcement.due().inspect(|due| announcement.step(*due, true))).count();
        assert_eq!(frames, 75_000 / 250 + 3);
    }
}
