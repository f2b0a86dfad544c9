//! Framing between the viewer's daemon and the owner's.

use bytes::Bytes;
use pollux_state::id::VmId;
use pollux_vnc::VncMessageToQemu;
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

pub(super) fn encode(message: VncMessageToQemu) -> Bytes {
    let (kind, mut bytes) = match message {
        VncMessageToQemu::Control(bytes) => (CONTROL, bytes),
        VncMessageToQemu::Pointer(bytes) => (POINTER, bytes),
        VncMessageToQemu::Key(bytes) => (KEY, bytes),
    };
    bytes.insert(0, kind);
    bytes.into()
}

pub(super) fn decode(frame: &[u8]) -> Option<VncMessageToQemu> {
    match frame.split_first()? {
        (&CONTROL, bytes) => Some(VncMessageToQemu::Control(bytes.to_vec())),
        (&POINTER, bytes) => Some(VncMessageToQemu::Pointer(bytes.to_vec())),
        (&KEY, bytes) => Some(VncMessageToQemu::Key(bytes.to_vec())),
        _ => None,
    }
}
