//! Ceph's side of a takeover (safety rule 39). The methods block, although they are `async`.

use std::{cell::RefCell, sync::Arc};

use pollux_gateway::{BlocklistingStorage, ClientAddress, GatewayRecord, RecordVersion};
use rustix::io::Errno;

use super::{blocklist, connection::ConnectedPool};
use crate::{
    error::{CephContext as _, RbdError},
    sys::Image,
};

/// An open image, and the object with its gateway record.
pub(super) struct ImageFence {
    pool: ConnectedPool,
    name: String,
    id: String,
    image: RefCell<Arc<Image>>,
    record_object: String,
    address: ClientAddress,
    has_lock_feature: bool,
}

impl ImageFence {
    pub(super) fn open(pool: ConnectedPool, name: String) -> Result<Self, RbdError> {
        let image = pool.open_image(&name)?;
        let id = image.id().context("read the image's ID")?;
        Ok(Self {
            pool,
            name,
            record_object: format!("{}.gateway", object_prefix(&id)),
            id,
            address: ClientAddress(pool.connection.address().context("find the client's address")?),
            has_lock_feature: image.has_exclusive_lock().context("read the image's features")?,
            image: RefCell::new(Arc::new(image)),
        })
    }

    pub(super) fn image(&self) -> Arc<Image> {
        Arc::clone(&self.image.borrow())
    }

    /// The start of the names of Pollux's objects for this image.
    pub(super) fn object_prefix(&self) -> String {
        object_prefix(&self.id)
    }

    /// Removes the image, which nobody else may have open, and then its record.
    pub(super) fn delete(self) -> Result<(), RbdError> {
        drop(self.image);
        match Image::remove(self.pool.objects, &self.name) {
            Err(Errno::NOTEMPTY) => return Err(RbdError::HasSnapshots),
            Err(Errno::BUSY) => return Err(RbdError::Watched),
            removed => removed.context("remove the image")?,
        }
        // Last: without the record, a former gateway could open the image.
        self.pool.objects.remove(&self.record_object).context("remove the gateway record")
    }
}

pub(super) fn lock_owner(image: &Image) -> Result<Option<ClientAddress>, RbdError> {
    if !image.has_exclusive_lock().context("read the image's features")? {
        return Ok(None);
    }
    match image.lock_owner() {
        // It is a lock of `rbd lock add`.
        Err(Errno::BUSY) => Ok(Some(ClientAddress("that `rbd lock list` shows".into()))),
        owner => Ok(owner.context("find the owner of the image's lock")?.map(ClientAddress)),
    }
}

fn object_prefix(image_id: &str) -> String {
    format!("pollux.{image_id}")
}

impl BlocklistingStorage for ImageFence {
    type Error = RbdError;

    fn own_address(&self) -> ClientAddress {
        self.address.clone()
    }

    async fn read_record(&self) -> Result<Option<(GatewayRecord, RecordVersion)>, RbdError> {
        let objects = self.pool.objects;
        let mut buffer = vec![0; GatewayRecord::BYTES_MAX];
        let length = objects.read(&self.record_object, &mut buffer).context("read the gateway record")?;
        let Some(length) = length else { return Ok(None) };
        let record =
            GatewayRecord::decode(&buffer[..length]).map_err(|_| RbdError::Damaged(self.record_object.clone()))?;
        Ok(Some((record, RecordVersion(objects.last_version()))))
    }

    async fn swap_record(
        &self,
        expected: Option<RecordVersion>,
        record: &GatewayRecord,
    ) -> Result<Option<RecordVersion>, RbdError> {
        let objects = self.pool.objects;
        let encoded = record.encode().map_err(|_| RbdError::Damaged(self.record_object.clone()))?;
        let expected = expected.map(|version| version.0);
        let is_stored =
            objects.replace_if(&self.record_object, expected, &encoded).context("write the gateway record")?;
        Ok(is_stored.then(|| RecordVersion(objects.last_version())))
    }

    async fn blocklist(&self, client: &ClientAddress) -> Result<(), RbdError> {
        if self.pool.is_unfenced {
            return Ok(());
        }
        blocklist::add(self.pool.connection, client)
    }

    async fn learn_blocklist(&self) -> Result<(), RbdError> {
        self.pool.connection.wait_for_latest_osd_map().context("get the OSD map")
    }

    async fn lock_owner(&self) -> Result<Option<ClientAddress>, RbdError> {
        lock_owner(&self.image())
    }

    async fn break_lock(&self, owner: &ClientAddress) -> Result<(), RbdError> {
        match self.image().break_lock(&owner.0) {
            // A rival has broken it first, and may have it by now.
            Err(Errno::NOENT | Errno::BUSY | Errno::AGAIN) => Ok(()),
            broken => broken.context("break the former gateway's lock"),
        }
    }

    async fn lock(&self) -> Result<(), RbdError> {
        // A former gateway may have grown the image or taken a snapshot, and been fenced before it told other clients.
        let image = self.pool.open_image(&self.name)?;
        if image.id().context("read the image's ID")? != self.id {
            return Err(RbdError::NoSuchImage);
        }
        self.image.replace(Arc::new(image));

        if self.has_lock_feature { self.image().lock().context("lock the image") } else { Ok(()) }
    }

    async fn unlock(&self) -> Result<(), RbdError> {
        if self.has_lock_feature { self.image().unlock().context("unlock the image") } else { Ok(()) }
    }
}
