//! Executes the requests of the control socket.
//!
//! ```text
//!   started --Connect--> connected --Open--> open --Release or Delete--> spent
//! ```

use std::{mem, sync::Arc};

use futures::executor::block_on;
use pollux_disk::SidecarKind;
use pollux_gateway::{BlocklistingStorage as _, GatewayAccess, GatewayClaim};

use super::{
    adoption,
    connection::{self, ConnectedPool},
    fence::ImageFence,
    image_io::ImageIo,
    pool_space,
    sidecars::SidecarObjects,
};
use crate::{
    control_protocol::{ControlReply, ControlRequest},
    error::{CephContext as _, RbdError},
    sys::Image,
};

pub(super) struct Session {
    image_io: Arc<ImageIo>,
    state: SessionState,
}

enum SessionState {
    Started,
    Connected(ConnectedPool),
    Open(Box<OpenReplica>),
    /// This client has been in a gateway record, or may have been, so a successor may blocklist it at any time.
    Spent,
}

struct OpenReplica {
    fence: ImageFence,
    access: GatewayAccess,
    activity_log: SidecarObjects,
    undo_journal: SidecarObjects,
}

impl Session {
    pub(super) fn new(image_io: Arc<ImageIo>) -> Self {
        Self { image_io, state: SessionState::Started }
    }

    /// Returns the reply, and its data.
    pub(super) fn execute(
        &mut self,
        request: ControlRequest,
        data: &[u8],
    ) -> Result<(ControlReply, Vec<u8>), RbdError> {
        match (request, &mut self.state) {
            (ControlRequest::Connect(access), SessionState::Started) => {
                self.state = SessionState::Connected(connection::connect(&access)?);
            }
            (ControlRequest::Probe, SessionState::Connected(pool)) => {
                return Ok((ControlReply::Space(pool_space::probe(*pool)?), Vec::new()));
            }
            (ControlRequest::List, SessionState::Connected(pool)) => {
                return Ok((ControlReply::Done, Image::list(pool.objects).context("list the images")?));
            }
            (ControlRequest::FindHolder { image }, SessionState::Connected(pool)) => {
                let found = block_on(ImageFence::open(*pool, image)?.read_record())?;
                let holder = found.and_then(|(record, _)| record.client.and(Some(record.claim)));
                return Ok((ControlReply::Holder(holder), Vec::new()));
            }
            (ControlRequest::Create { image, size }, SessionState::Connected(pool)) => {
                pool.create_image(&image, size)?
            }
            (ControlRequest::Inspect { image }, SessionState::Connected(pool)) => {
                let (size, first_bytes) = adoption::inspect(*pool, &image)?;
                return Ok((ControlReply::Size(size), first_bytes));
            }
            (ControlRequest::Adopt { from, to }, SessionState::Connected(pool)) => adoption::adopt(*pool, &from, &to)?,
            (ControlRequest::Open { image, claim }, SessionState::Connected(pool)) => {
                let pool = *pool;
                return Ok((ControlReply::Size(self.open(pool, image, claim)?), Vec::new()));
            }
            (ControlRequest::Grow { size }, SessionState::Open(replica)) => {
                return Ok((ControlReply::Size(replica.grow(size)?), Vec::new()));
            }
            (ControlRequest::ReadSidecar(sidecar), SessionState::Open(replica)) => {
                return Ok(match replica.sidecar(sidecar).read()? {
                    Some(content) => (ControlReply::Done, content),
                    None => (ControlReply::NoSidecar, Vec::new()),
                });
            }
            (ControlRequest::WriteSidecar { sidecar, offset }, SessionState::Open(replica)) => {
                replica.sidecar(sidecar).write_at(offset, data)?;
            }
            (ControlRequest::ReplaceSidecar(sidecar), SessionState::Open(replica)) => {
                replica.sidecar(sidecar).replace(data)?;
            }
            (ControlRequest::RemoveSidecar(sidecar), SessionState::Open(replica)) => {
                replica.sidecar(sidecar).remove()?
            }
            (ControlRequest::Release, _) => self.stop()?.release()?,
            (ControlRequest::Delete, _) => self.stop()?.delete()?,
            _ => return Err(RbdError::invalid_request("it is out of order")),
        }
        Ok((ControlReply::Done, Vec::new()))
    }

    /// Returns the size of the image.
    fn open(&mut self, pool: ConnectedPool, name: String, claim: GatewayClaim) -> Result<u64, RbdError> {
        self.state = SessionState::Spent;
        let fence = ImageFence::open(pool, name)?;
        let access = block_on(pollux_gateway::take_over(&fence, claim))?;
        let size = fence.image().size().context("read the image's size")?;
        self.image_io.start(fence.image());

        let activity_log = SidecarObjects::new(pool.objects, &fence.object_prefix(), SidecarKind::ActivityLog);
        let undo_journal = SidecarObjects::new(pool.objects, &fence.object_prefix(), SidecarKind::UndoJournal);
        let replica = OpenReplica { fence, access, activity_log, undo_journal };
        self.state = SessionState::Open(Box::new(replica));
        Ok(size)
    }

    /// Ends all reading and writing, and returns the replica if nothing is in flight.
    fn stop(&mut self) -> Result<Box<OpenReplica>, RbdError> {
        // A replica that is not idle stays in the state, because closing it would wait for Ceph.
        if !self.image_io.stop() {
            return Err(RbdError::invalid_request("requests are still in flight"));
        }
        match mem::replace(&mut self.state, SessionState::Spent) {
            SessionState::Open(replica) => Ok(replica),
            SessionState::Started | SessionState::Connected(_) | SessionState::Spent => {
                Err(RbdError::invalid_request("no image is open"))
            }
        }
    }
}

impl OpenReplica {
    fn sidecar(&mut self, sidecar: SidecarKind) -> &mut SidecarObjects {
        match sidecar {
            SidecarKind::ActivityLog => &mut self.activity_log,
            SidecarKind::UndoJournal => &mut self.undo_journal,
        }
    }

    /// Returns the new size.
    fn grow(&self, size: u64) -> Result<u64, RbdError> {
        let present = self.fence.image().size().context("read the image's size")?;
        if present < size {
            self.fence.image().grow(size).context("grow the image")?;
        }
        Ok(present.max(size))
    }

    fn release(self) -> Result<(), RbdError> {
        block_on(pollux_gateway::release(&self.fence, self.access))
    }

    fn delete(mut self) -> Result<(), RbdError> {
        // Otherwise each attempt that fails would leave a client to blocklist.
        block_on(pollux_gateway::release(&self.fence, self.access))?;
        // Before the sidecars, because Ceph refuses it for an image with snapshots, which must then stay whole.
        self.fence.delete()?;
        self.activity_log.remove()?;
        self.undo_journal.remove()
    }
}
