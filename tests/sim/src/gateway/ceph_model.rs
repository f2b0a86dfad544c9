//! Ceph as far as fencing depends on it.
//!
//! The monitors number each change of the blocklist with an epoch. An OSD catches up to the epoch of each request, and
//! refuses the clients that were blocklisted by the epoch that it knows.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use pollux_gateway::{ClientAddress, GatewayClaim, GatewayRecord, RecordVersion};

use super::{
    GatewayMilestone, GatewayNegativeControl,
    oracle::{BLOCKS, Oracle, Rank},
    storage_model::{StorageModel, WorkerLife},
};
use crate::SeededSimRng;

/// The record, the lock and each block have an OSD of their own.
const RECORD_OSD: usize = BLOCKS;
const LOCK_OSD: usize = BLOCKS + 1;
/// Lifetime of an entry under [`GatewayNegativeControl::BlocklistExpires`], in steps.
const EXPIRY_STEPS: u64 = 50;

/// The reason why a request fails.
#[derive(Debug)]
pub(super) enum CephRefusal {
    Blocklisted,
    Locked,
}

struct CephClient {
    claim: GatewayClaim,
    epoch: u64,
    rank: Rank,
}

struct BlocklistEntry {
    epoch: u64,
    added_at_step: u64,
}

struct WriteInFlight {
    client: ClientAddress,
    block: usize,
}

pub(super) struct CephModel {
    pub(super) oracle: Oracle,
    clients: BTreeMap<ClientAddress, CephClient>,
    epoch: u64,
    blocklist: BTreeMap<ClientAddress, BlocklistEntry>,
    osd_epochs: [u64; BLOCKS + 2],
    record: Option<(GatewayRecord, RecordVersion)>,
    lock: Option<ClientAddress>,
    in_flight: Vec<WriteInFlight>,
}

impl StorageModel for CephModel {
    fn new(oracle: Oracle) -> Self {
        Self {
            oracle,
            clients: BTreeMap::new(),
            epoch: 0,
            blocklist: BTreeMap::new(),
            osd_epochs: [0; BLOCKS + 2],
            record: None,
            lock: None,
            in_flight: Vec::new(),
        }
    }

    fn oracle(&mut self) -> &mut Oracle {
        &mut self.oracle
    }

    fn start_worker(ceph: Rc<RefCell<Self>>, claim: GatewayClaim, rng: SeededSimRng) -> WorkerLife {
        super::ceph_worker::start(ceph, claim, rng)
    }

    /// Some OSD learns the newest blocklist.
    fn change(&mut self, rng: &mut SeededSimRng) {
        self.osd_epochs[rng.index(self.osd_epochs.len())] = self.epoch;
    }

    fn deliver_some_write(&mut self, rng: &mut SeededSimRng) {
        if self.in_flight.is_empty() {
            return;
        }
        let WriteInFlight { client, block } = self.in_flight.swap_remove(rng.index(self.in_flight.len()));
        match self.admit(&client, block) {
            Ok(()) => self.oracle.on_write(&client, self.clients[&client].rank, block),
            Err(_) => self.oracle.reach(GatewayMilestone::LateWriteRefused),
        }
    }
}

impl CephModel {
    pub(super) fn connect(&mut self, claim: GatewayClaim) -> ClientAddress {
        let address = ClientAddress(format!("client-{}", self.clients.len()));
        self.clients.insert(address.clone(), CephClient { claim, epoch: self.epoch, rank: Rank::default() });
        self.oracle.log(&address, format_args!("connects as {claim}"));
        address
    }

    fn admit(&mut self, client: &ClientAddress, osd: usize) -> Result<(), CephRefusal> {
        if self.oracle.has(GatewayNegativeControl::BlocklistExpires) {
            self.blocklist.retain(|_, entry| entry.added_at_step + EXPIRY_STEPS > self.oracle.step);
        }
        let known = self.osd_epochs[osd].max(self.clients[client].epoch);
        self.osd_epochs[osd] = known;
        if self.blocklist.get(client).is_some_and(|entry| entry.epoch <= known) {
            return Err(CephRefusal::Blocklisted);
        }
        Ok(())
    }

    pub(super) fn read_record(
        &mut self,
        client: &ClientAddress,
    ) -> Result<Option<(GatewayRecord, RecordVersion)>, CephRefusal> {
        self.admit(client, RECORD_OSD)?;
        let mut found = self.record.clone();
        if self.oracle.has(GatewayNegativeControl::NoGatewayGenerationCheck)
            && let Some((record, _)) = &mut found
        {
            record.claim = self.clients[client].claim;
        }
        self.oracle.log(client, format_args!("reads {found:?}"));
        Ok(found)
    }

    pub(super) fn swap_record(
        &mut self,
        client: &ClientAddress,
        expected: Option<RecordVersion>,
        record: &GatewayRecord,
    ) -> Result<Option<RecordVersion>, CephRefusal> {
        self.admit(client, RECORD_OSD)?;
        let present = self.record.as_ref().map(|(_, version)| *version);
        if present != expected && !self.oracle.has(GatewayNegativeControl::NoRecordVersionCheck) {
            self.oracle.reach(GatewayMilestone::SwapLost);
            return Ok(None);
        }

        let version = RecordVersion(present.map_or(1, |version| version.0 + 1));
        self.record = Some((record.clone(), version));
        self.oracle.log(client, format_args!("stores {record:?}"));
        Ok(Some(version))
    }

    /// The monitors accept this even from a blocklisted client.
    pub(super) fn blocklist(&mut self, client: &ClientAddress, target: &ClientAddress) {
        self.oracle.log(client, format_args!("blocklists {target}"));
        if self.clients[target].claim.generation > self.clients[client].claim.generation {
            self.oracle.report_violation(format!("{client} has blocklisted the newer gateway {target} (rule 39)"));
        }
        if !self.oracle.has(GatewayNegativeControl::NoBlocklist) {
            self.epoch += 1;
            let entry = BlocklistEntry { epoch: self.epoch, added_at_step: self.oracle.step };
            self.blocklist.entry(target.clone()).or_insert(entry);
        }
    }

    pub(super) fn learn_blocklist(&mut self, client: &ClientAddress) {
        if !self.oracle.has(GatewayNegativeControl::StaleBlocklist) {
            self.clients.get_mut(client).expect("it has connected").epoch = self.epoch;
        }
    }

    pub(super) fn lock_owner(&mut self, client: &ClientAddress) -> Result<Option<ClientAddress>, CephRefusal> {
        self.admit(client, LOCK_OSD)?;
        Ok(self.lock.clone())
    }

    pub(super) fn remove_lock(&mut self, client: &ClientAddress, owner: &ClientAddress) -> Result<(), CephRefusal> {
        self.admit(client, LOCK_OSD)?;
        self.lock.take_if(|holder| holder == owner);
        Ok(())
    }

    pub(super) fn lock(&mut self, client: &ClientAddress) -> Result<(), CephRefusal> {
        self.admit(client, LOCK_OSD)?;
        if self.lock.is_some() {
            return Err(CephRefusal::Locked);
        }
        self.lock = Some(client.clone());
        Ok(())
    }

    /// Call in the step in which a client gets the lock, which completes its takeover.
    pub(super) fn on_takeover(&mut self, client: &ClientAddress) {
        let gateway = self.clients.get_mut(client).expect("it has connected");
        gateway.rank = self.oracle.on_takeover(client, gateway.claim);
    }

    pub(super) fn read_block(&mut self, client: &ClientAddress, block: usize) -> Result<(), CephRefusal> {
        self.admit(client, block)?;
        self.oracle.on_read(client, self.clients[client].rank, block);
        Ok(())
    }

    pub(super) fn send_write(&mut self, client: &ClientAddress, block: usize) {
        self.in_flight.push(WriteInFlight { client: client.clone(), block });
    }

    pub(super) fn has_writes_in_flight(&self, client: &ClientAddress) -> bool {
        self.in_flight.iter().any(|write| write.client == *client)
    }
}
