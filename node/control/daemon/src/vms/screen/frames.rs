//! Framing between the viewer's daemon and the owner's.

use bytes::Bytes;
use pollux_state::id::VmId;
use pollux_vnc::ToMachine;
use serde::{Deserialize, Serialize};

/// Bytes buffered between two tasks of one daemon.
pub(super) const PIPE_BYTES: usize = 256 * 1024;

const CONTROL: u8 = 1;
const POINTER: u8 = 2;
const KEY: u8 = 3;

/// The request, in the session's header.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct ScreenRequest {
    pub(super) vm: VmId,
}

pub(super) fn encode(message: ToMachine) -> Bytes {
    let (kind, mut bytes) = match message {
        ToMachine::Control(bytes) => (CONTROL, bytes),
        ToMachine::Pointer(bytes) => (POINTER, bytes),
        ToMachine::Key(bytes) => (KEY, bytes),
    };
    bytes.insert(0, kind);
    bytes.into()
}

pub(super) fn decode(frame: &[u8]) -> Option<ToMachine> {
    match frame.split_first()? {
        (&CONTROL, bytes) => Some(ToMachine::Control(bytes.to_vec())),
        (&POINTER, bytes) => Some(ToMachine::Pointer(bytes.to_vec())),
        (&KEY, bytes) => Some(ToMachine::Key(bytes.to_vec())),
        _ => None,
    }
}
