//! The console protocol, used after `101 Switching Protocols`.
//!
//! ```text
//!   client ----- raw input; EOF detaches ----------------------------------> daemon
//!   client <---- frames: length (4 bytes, big-endian), kind (1 byte), body -- daemon
//!                1  guest output: its offset (8 bytes, big-endian), then the bytes
//!                2  an event as JSON
//! ```
//!
//! Offsets continue across migrations, like the console log, so a client can reattach at its last offset and miss
//! nothing. Input not acknowledged by [`ConsoleEvent::Taken`] has not reached the guest, and is resent after a
//! migration.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

/// The protocol's name in the `Upgrade` header.
pub const PROTOCOL: &str = "pollux-console";
/// Largest piece of guest output in one frame, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 16 * 1024;

/// Largest frame, its length not counted, in bytes.
pub const FRAME_BYTES_MAX: usize = OUTPUT_BYTES_MAX + 64;

const OUTPUT: u8 = 1;
const EVENT: u8 = 2;

/// Position at which a client starts to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsoleStartPosition {
    /// This many bytes before the end of the output so far.
    Last(u64),
    /// At this position in the guest's whole output.
    At(u64),
}

/// A frame for the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsoleFrame {
    /// Output of the guest.
    Output {
        /// Position of the first byte.
        at: u64,
        bytes: Bytes,
    },
    /// A console event.
    Event(ConsoleEvent),
}

/// A notice about the console session, as opposed to output of the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "news")]
pub enum ConsoleEvent {
    /// The first frame.
    Attached {
        /// The node that runs the guest, or its home.
        node: String,
        /// Number of other users that are attached.
        others: u64,
    },
    /// The number of other users has changed.
    Others {
        /// Number of other users that are attached.
        others: u64,
    },
    /// More input has reached the guest's machine.
    Taken {
        /// Number of bytes.
        bytes: u64,
    },
    /// Input is queued or dropped.
    Deaf {
        /// Reason.
        why: String,
    },
    /// The last frame.
    Over {
        /// The console continues on another node, or later: attach again.
        again: bool,
        /// Reason for the end.
        why: String,
    },
    /// A message of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// A frame that does not decode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this version cannot decode a console frame of {0} bytes")]
pub struct BadConsoleFrame(usize);

impl ConsoleFrame {
    /// Encodes the frame body. Output must not exceed [`OUTPUT_BYTES_MAX`].
    ///
    /// # Errors
    /// The event cannot be serialized.
    pub fn encode(&self) -> Result<Bytes, serde_json::Error> {
        let mut frame = BytesMut::new();
        match self {
            Self::Output { at, bytes } => {
                frame.put_u8(OUTPUT);
                frame.put_u64(*at);
                frame.put_slice(bytes);
            }
            Self::Event(event) => {
                frame.put_u8(EVENT);
                frame.put_slice(&serde_json::to_vec(event)?);
            }
        }
        Ok(frame.freeze())
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// The frame is malformed.
    pub fn decode(frame: &[u8]) -> Result<Self, BadConsoleFrame> {
        let bad = BadConsoleFrame(frame.len());
        match frame.split_first() {
            Some((&OUTPUT, body)) => {
                let (at, bytes) = body.split_first_chunk().ok_or(bad)?;
                let at = u64::from_be_bytes(*at);
                // Readers compute the next offset, which must not overflow.
                at.checked_add(bytes.len() as u64).ok_or(bad)?;
                Ok(Self::Output { at, bytes: Bytes::copy_from_slice(bytes) })
            }
            Some((&EVENT, body)) => serde_json::from_slice(body).map(Self::Event).map_err(|_| bad),
            Some(_) | None => Err(bad),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_garbage_is_rejected() {
        let output = ConsoleFrame::Output { at: 258, bytes: Bytes::from_static(b"login: \xff") };
        assert_eq!(&output.encode().unwrap()[..11], b"\x01\0\0\0\0\0\0\x01\x02lo", "byte for byte as documented");
        let over = ConsoleFrame::Event(ConsoleEvent::Over { again: true, why: "it moved".into() });
        assert_eq!(&over.encode().unwrap()[..], b"\x02{\"news\":\"over\",\"again\":true,\"why\":\"it moved\"}");
        for frame in [output, over, ConsoleFrame::Event(ConsoleEvent::Taken { bytes: 7 })] {
            assert_eq!(ConsoleFrame::decode(&frame.encode().unwrap()), Ok(frame));
        }
        for garbage in
            [&b""[..], b"\x01short", b"\x01\xff\xff\xff\xff\xff\xff\xff\xffx", b"\x02{}", b"\x03", b"\x02\xff"]
        {
            assert_eq!(ConsoleFrame::decode(garbage), Err(BadConsoleFrame(garbage.len())), "{garbage:?}");
        }
        let newer = ConsoleFrame::decode(b"\x02{\"news\":\"resized\",\"columns\":80}");
        assert_eq!(newer, Ok(ConsoleFrame::Event(ConsoleEvent::Unknown)), "a newer daemon's event is not an error");
    }
}
