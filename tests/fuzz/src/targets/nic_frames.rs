//! A frame that a guest sends through its NIC, with its offload header.

pub(crate) fn run(bytes: &[u8]) {
    pollux_net::fuzzing::frames(bytes);
    pollux_net::fuzzing::guarded_frames(bytes);
}
