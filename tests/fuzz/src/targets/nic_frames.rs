//! A frame that a guest hands to its network card, with its offload header.

pub(crate) fn run(bytes: &[u8]) {
    pollux_net::fuzzing::frames(bytes);
}
