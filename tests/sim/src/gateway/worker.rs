//! The life of one worker process: it takes the replica over, reads and writes, and releases it.

use std::{
    cell::{RefCell, RefMut},
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use pollux_gateway::{
    BlocklistingStorage, ClientAddress, GatewayClaim, GatewayRecord, RecordVersion, TakeoverError, release, take_over,
};

use super::{
    GatewayMilestone, GatewayNegativeControl,
    ceph_model::{BLOCKS, CephModel, CephRefusal},
};
use crate::SeededSimRng;

/// Reads and writes of one gateway, at most.
const REQUESTS_MAX: u64 = 20;

/// Each step makes one request.
pub(super) struct Worker {
    life: Pin<Box<dyn Future<Output = Result<(), CephRefusal>>>>,
    pub(super) is_hung: bool,
}

struct ModelClient {
    ceph: Rc<RefCell<CephModel>>,
    address: ClientAddress,
}

impl Worker {
    pub(super) fn start(ceph: Rc<RefCell<CephModel>>, claim: GatewayClaim, rng: SeededSimRng) -> Self {
        let address = ceph.borrow_mut().connect(claim);
        Self { life: Box::pin(ModelClient { ceph, address }.live(claim, rng)), is_hung: false }
    }

    /// `Ready`: it has exited, as it does at any refusal.
    pub(super) fn step(&mut self) -> Poll<()> {
        self.life.as_mut().poll(&mut Context::from_waker(Waker::noop())).map(drop)
    }
}

impl ModelClient {
    /// Lets anything happen before the next request.
    async fn next_request(&self) -> RefMut<'_, CephModel> {
        let mut has_waited = false;
        poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        self.ceph.borrow_mut()
    }

    async fn live(self, claim: GatewayClaim, mut rng: SeededSimRng) -> Result<(), CephRefusal> {
        let access = match take_over(&self, claim).await {
            Ok(access) => access,
            Err(TakeoverError::Storage(refusal)) => return Err(refusal),
            Err(TakeoverError::Superseded(_)) => {
                self.ceph.borrow_mut().outcome.milestones.reach(GatewayMilestone::Superseded);
                return Ok(());
            }
            Err(TakeoverError::ForeignLock(owner)) => {
                self.ceph.borrow_mut().report_violation(format!("the lock of {owner} was taken for a foreign one"));
                return Ok(());
            }
        };
        self.ceph.borrow_mut().on_takeover(&self.address);

        for _ in 0..rng.below(REQUESTS_MAX) {
            let block = rng.index(BLOCKS);
            let mut ceph = self.next_request().await;
            if rng.chance(500) {
                ceph.send_write(&self.address, block);
            } else {
                ceph.read_block(&self.address, block)?;
            }
        }

        if self.ceph.borrow().control != Some(GatewayNegativeControl::ReleaseBeforeDrain) {
            while self.next_request().await.has_writes_in_flight(&self.address) {}
        }
        release(&self, access).await?;
        self.ceph.borrow_mut().outcome.milestones.reach(GatewayMilestone::Released);
        Ok(())
    }
}

impl BlocklistingStorage for ModelClient {
    type Error = CephRefusal;

    fn own_address(&self) -> ClientAddress {
        self.address.clone()
    }

    async fn read_record(&self) -> Result<Option<(GatewayRecord, RecordVersion)>, CephRefusal> {
        self.next_request().await.read_record(&self.address)
    }

    async fn swap_record(
        &self,
        expected: Option<RecordVersion>,
        record: &GatewayRecord,
    ) -> Result<Option<RecordVersion>, CephRefusal> {
        self.next_request().await.swap_record(&self.address, expected, record)
    }

    async fn blocklist(&self, client: &ClientAddress) -> Result<(), CephRefusal> {
        self.next_request().await.blocklist(&self.address, client);
        Ok(())
    }

    async fn learn_blocklist(&self) -> Result<(), CephRefusal> {
        self.next_request().await.learn_blocklist(&self.address);
        Ok(())
    }

    async fn lock_owner(&self) -> Result<Option<ClientAddress>, CephRefusal> {
        self.next_request().await.lock_owner(&self.address)
    }

    async fn break_lock(&self, owner: &ClientAddress) -> Result<(), CephRefusal> {
        self.next_request().await.remove_lock(&self.address, owner)
    }

    async fn lock(&self) -> Result<(), CephRefusal> {
        self.next_request().await.lock(&self.address)
    }

    async fn unlock(&self) -> Result<(), CephRefusal> {
        self.next_request().await.remove_lock(&self.address, &self.address)
    }
}
