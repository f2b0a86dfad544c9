//! User-supplied disk images: format detection, header parsing and truncation checks.

pub(crate) fn run(bytes: &[u8]) {
    pollux_image::fuzzing::image(bytes);
}
