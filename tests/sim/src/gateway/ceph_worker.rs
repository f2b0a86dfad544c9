//! The life of one worker process: it takes the replica over, reads and writes, and releases it.

use std::{
    cell::{RefCell, RefMut},
    rc::Rc,
};

use pollux_gateway::{
    BlocklistingStorage, ClientAddress, GatewayClaim, GatewayRecord, RecordVersion, TakeoverError, release, take_over,
};

use super::{
    GatewayMilestone, GatewayNegativeControl,
    ceph_model::{CephModel, CephRefusal},
    oracle::BLOCKS,
    storage_model::{REQUESTS_MAX, WorkerLife, next_request},
};
use crate::SeededSimRng;

struct ModelClient {
    ceph: Rc<RefCell<CephModel>>,
    address: ClientAddress,
}

pub(super) fn start(ceph: Rc<RefCell<CephModel>>, claim: GatewayClaim, rng: SeededSimRng) -> WorkerLife {
    let address = ceph.borrow_mut().connect(claim);
    Box::pin(async move {
        let _ = ModelClient { ceph, address }.live(claim, rng).await;
    })
}

impl ModelClient {
    async fn next_request(&self) -> RefMut<'_, CephModel> {
        next_request(&self.ceph).await
    }

    async fn live(self, claim: GatewayClaim, mut rng: SeededSimRng) -> Result<(), CephRefusal> {
        let access = match take_over(&self, claim).await {
            Ok(access) => access,
            Err(TakeoverError::Storage(refusal)) => return Err(refusal),
            Err(TakeoverError::Superseded(_)) => {
                self.ceph.borrow_mut().oracle.reach(GatewayMilestone::Superseded);
                return Ok(());
            }
            Err(TakeoverError::ForeignLock(owner)) => {
                self.ceph
                    .borrow_mut()
                    .oracle
                    .report_violation(format!("the lock of {owner} was taken for a foreign one"));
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

        if !self.ceph.borrow().oracle.has(GatewayNegativeControl::ReleaseBeforeDrain) {
            while self.next_request().await.has_writes_in_flight(&self.address) {}
        }
        release(&self, access).await?;
        self.ceph.borrow_mut().oracle.reach(GatewayMilestone::Released);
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
