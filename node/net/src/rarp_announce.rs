//! Announces a guest's new location to the switches.
//!
//! After a switchover, switches send the guest's frames to the old host until they see its MAC on another port. The
//! guest is unaware of the migration, so the daemon sends a broadcast RARP request from its MAC, which every switch
//! learns from and no host answers. QEMU's self-announce uses the same frame. Several are sent in case of loss, and if
//! the bridge blocks new ports, more follow once it forwards. Switches learn per VLAN, so each of the NIC's VLANs gets
//! its own frames.

use std::time::Duration;

use pollux_wire::id::MacAddr;
use tokio::time::Instant;

use crate::vlans::split_at_tag;

/// Times of the frames of one announcement, in milliseconds from its beginning.
pub(crate) const SCHEDULE_MS: [u64; 3] = [0, 50, 200];

/// Poll interval while the bridge blocks the port, in milliseconds.
const POLL_MS: u64 = 250;
/// Maximum time for these checks, in milliseconds: two steps of the longest forward delay of a bridge, and a margin.
const POLL_TIMEOUT_MS: u64 = 75_000;

/// The shortest frame Ethernet carries, without its checksum.
const FRAME_BYTES: usize = 60;
const ETHERTYPE_RARP: [u8; 2] = [0x80, 0x35];
const HARDWARE_ETHERNET: [u8; 2] = [0, 1];
const PROTOCOL_IPV4: [u8; 2] = [0x08, 0];
const REQUEST_REVERSE: [u8; 2] = [0, 3];

/// One broadcast RARP request in the name of `mac`.
pub(crate) fn rarp(mac: MacAddr) -> [u8; FRAME_BYTES] {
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
    parts.concat().try_into().expect("the parts of a RARP frame add up to its length")
}

/// True if the frame is an announcement, with a tag or without, whoever made it.
pub(crate) fn is_announcement(frame: &[u8]) -> bool {
    let Some((addresses, rest)) = split_at_tag(frame) else { return false };
    if !rest.starts_with(&ETHERTYPE_RARP) {
        return false;
    }
    let Some(source) = addresses.last_chunk() else { return false };
    let expected = rarp(MacAddr(*source));
    split_at_tag(&expected) == Some((addresses, rest))
}

/// An announcement in progress: its beginning and the number of frames sent.
#[derive(Debug)]
pub(crate) struct RarpAnnouncement {
    since: Instant,
    sent: usize,
    /// The port was blocked when the last frame was sent.
    blocked: bool,
    poll_until: Instant,
}

impl RarpAnnouncement {
    pub(crate) fn new(now: Instant) -> Self {
        Self { since: now, sent: 0, blocked: false, poll_until: now + Duration::from_millis(POLL_TIMEOUT_MS) }
    }

    /// The time of the next frame; `None` when all have been sent.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.blocked {
            return Some(self.since + Duration::from_millis(POLL_MS));
        }
        SCHEDULE_MS.get(self.sent).map(|after_ms| self.since + Duration::from_millis(*after_ms))
    }

    /// The current frame was sent, or refused, and is not repeated. Frames do not count while the port is blocked.
    pub(crate) fn step(&mut self, now: Instant, blocked: bool) {
        if blocked && now < self.poll_until {
            self.blocked = true;
            self.since = now;
            self.sent = 0;
        } else if self.blocked {
            // This one was the first to get through.
            self.blocked = false;
            self.since = now;
            self.sent = 1;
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
    fn announcement_must_match_every_byte() {
        let frame = rarp(MacAddr([0x52, 0x54, 0, 1, 2, 3]));
        assert!(is_announcement(&frame) && !is_announcement(&frame[..59]) && !is_announcement(&[]));
        for at in 0..frame.len() {
            let mut other = frame;
            other[at] ^= 1;
            assert!(!is_announcement(&other), "byte {at}");
        }
    }

    /// The times of an announcement's frames, on a port that is blocked for its first `blocked_ms`.
    fn schedule_ms(blocked_ms: u128) -> Vec<u128> {
        let since = Instant::now();
        let mut announcement = RarpAnnouncement::new(since);
        let mut due_ms = Vec::new();
        while let Some(due) = announcement.due() {
            let ms = (due - since).as_millis();
            due_ms.push(ms);
            announcement.step(due, ms < blocked_ms);
        }
        due_ms
    }

    #[test]
    fn announcement_sends_three_frames() {
        assert_eq!(schedule_ms(0), [0, 50, 200]);
    }

    #[test]
    fn announcement_restarts_when_port_forwards() {
        assert_eq!(schedule_ms(1_000), [0, 250, 500, 750, 1_000, 1_050, 1_200]);
        assert_eq!(schedule_ms(u128::MAX).len(), 75_000 / 250 + 3, "it gives up on a port that never forwards");
    }
}
