//! Makes another program's image a replica, without copying it.

use std::sync::mpsc;

use pollux_disk::BufferPool;
use rustix::io::Errno;

use super::connection::{ConnectedPool, check_settings};
use crate::{
    error::{CephContext as _, RbdError},
    io_protocol::{IoKind, IoRequest},
    sys::{Image, OBJECT_MAP},
};

/// The bytes of an image by which its format can be told.
const FIRST_BYTES: u32 = 4096;

/// Checks that an image can be adopted. Returns its size in bytes, and its first bytes.
pub(super) fn inspect(pool: ConnectedPool, name: &str) -> Result<(u64, Vec<u8>), RbdError> {
    if let Some(client) = open_read_only(pool, name)?.any_watcher().context("list the image's users")? {
        return Err(RbdError::InUse(client));
    }
    // librbd tells only a client that may write who has the lock. Opening the image does not take it.
    let image = Image::open(pool.objects, name).context("open the image")?;
    if let Some(owner) = super::fence::lock_owner(&image)? {
        return Err(RbdError::ForeignLock(owner));
    }
    // Ceph would refuse to delete it, and nothing here would show why.
    if image.has_snapshots().context("list the image's snapshots")? {
        return Err(RbdError::HasSnapshots);
    }

    check_settings(&image)?;
    let unsafe_feature = image.unsafe_feature().context("read the image's features")?;
    if let Some(feature) = unsafe_feature.filter(|feature| *feature != OBJECT_MAP) {
        return Err(RbdError::UnsafeFeature(feature.into()));
    }
    // Images of format 1 have none.
    image.id().context("read the image's ID")?;
    let size = image.size().context("read the image's size")?;
    // Its data may be in another pool, or in a parent there.
    let first_bytes = read_first_bytes(&image, size).context("read the image's data, which may be in another pool")?;
    Ok((size, first_bytes))
}

fn read_first_bytes(image: &Image, size: u64) -> Result<Vec<u8>, Errno> {
    let bytes = u32::try_from(size).map_or(FIRST_BYTES, |size| size.min(FIRST_BYTES));
    let (sender, done) = mpsc::sync_channel(1);
    let read = IoRequest { tag: 0, kind: IoKind::Read, offset: 0, bytes: bytes.into() };
    image.submit(read, BufferPool::default().take(bytes as usize), move |result, data| {
        // The receiver waits below.
        let _ = sender.send(result.map(|_| data.to_vec()));
    });
    done.recv().unwrap_or(Err(Errno::CANCELED))
}

/// Renames an image, unless an earlier attempt has. The rename comes last, so a failure leaves it to its old owner.
pub(super) fn adopt(pool: ConnectedPool, from: &str, to: &str) -> Result<(), RbdError> {
    match open_read_only(pool, to) {
        Err(RbdError::NoSuchImage) => {}
        renamed => return renamed.map(drop),
    }
    inspect(pool, from)?;
    let image = Image::open(pool.objects, from).context("open the image")?;
    image.disable_object_map().context("turn the image's object map off")?;
    drop(image);
    Image::rename(pool.objects, from, to).context("rename the image")
}

fn open_read_only(pool: ConnectedPool, name: &str) -> Result<Image, RbdError> {
    match Image::open_read_only(pool.objects, name) {
        Err(Errno::NOENT) => Err(RbdError::NoSuchImage),
        opened => opened.context("open the image"),
    }
}
