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

/// Checks that an image can be adopted, and returns its size in bytes.
pub(super) fn inspect(pool: ConnectedPool, name: &str) -> Result<u64, RbdError> {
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
    read_first_byte(&image).context("read the image's data, which may be in another pool")?;
    Ok(size)
}

fn read_first_byte(image: &Image) -> Result<(), Errno> {
    let (sender, done) = mpsc::sync_channel(1);
    let read = IoRequest { tag: 0, kind: IoKind::Read, offset: 0, bytes: 1 };
    image.submit(read, BufferPool::default().take(1), move |result, _| {
        // The receiver waits below.
        let _ = sender.send(result);
    });
    done.recv().unwrap_or(Err(Errno::CANCELED)).map(drop)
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
