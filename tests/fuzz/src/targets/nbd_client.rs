//! NBD traffic from QEMU to a volume's server, split into pieces of any size.

pub(crate) fn run(bytes: &[u8]) {
    let Some((piece, bytes)) = bytes.split_first() else { return };
    pollux_disk::fuzzing::nbd_client(usize::from(*piece), bytes);
}
