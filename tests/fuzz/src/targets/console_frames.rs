//! Console messages from a daemon or a peer: frames, and byte offsets into the guest's output.

use pollux_api::console::{ConsoleFrame, FRAME_BYTES_MAX, OUTPUT_BYTES_MAX};

pub(crate) fn run(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    if kind % 2 == 1 {
        pollux_qemu::fuzzing::console(bytes);
        return;
    }
    let Ok(frame) = ConsoleFrame::decode(bytes) else { return };
    if let ConsoleFrame::Output { at, bytes } = &frame {
        at.checked_add(bytes.len() as u64).expect("the end offset does not overflow");
        if bytes.len() <= OUTPUT_BYTES_MAX {
            assert!(frame.encode().expect("output encodes").len() <= FRAME_BYTES_MAX, "its own frame is too long");
        }
    }
    let written = frame.encode().expect("it was read");
    assert_eq!(ConsoleFrame::decode(&written), Ok(frame));
}
