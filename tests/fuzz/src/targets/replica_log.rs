//! A replica's on-disk log, which records its dirty extents and who may write.

pub(crate) fn run(bytes: &[u8]) {
    pollux_volume::fuzzing::log(bytes);
}
