//! Connection ids that prove their origin: four random bytes, and four bytes of a keyed hash of them. Quinn checks an
//! id only if a datagram belongs to no known connection. An invalid id is garbage; a valid one comes from an earlier
//! incarnation of this node, and is answered with a reset.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::hmac;
use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::InvalidCid;
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::endpoint_counters::AtomicCounters;

const NONCE_BYTES: usize = 4;
const PROOF_BYTES: usize = 4;

pub(crate) struct QuicConnectionIdGenerator {
    key: hmac::Key,
    random: StdRng,
    counters: Arc<AtomicCounters>,
}

impl QuicConnectionIdGenerator {
    pub(crate) fn new(key: &[u8; 32], counters: Arc<AtomicCounters>, seed: Option<u64>) -> Self {
        let random = match seed {
            Some(seed) => StdRng::seed_from_u64(seed),
            None => rand::make_rng::<StdRng>(),
        };
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, key), random, counters }
    }

    fn proof(&self, nonce: &[u8]) -> [u8; PROOF_BYTES] {
        let mut proof = [0; PROOF_BYTES];
        proof.copy_from_slice(&hmac::sign(&self.key, nonce).as_ref()[..PROOF_BYTES]);
        proof
    }
}

impl ConnectionIdGenerator for QuicConnectionIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; NONCE_BYTES + PROOF_BYTES];
        let (nonce, proof) = id.split_at_mut(NONCE_BYTES);
        self.random.fill_bytes(nonce);
        proof.copy_from_slice(&self.proof(nonce));
        ConnectionId::new(&id)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        if id.len() == NONCE_BYTES + PROOF_BYTES && self.proof(&id[..NONCE_BYTES]) == id[NONCE_BYTES..] {
            return Ok(());
        }
        self.counters.garbage.increment();
        tracing::debug!("received a datagram for a connection that never existed");
        Err(InvalidCid)
    }

    fn cid_len(&self) -> usize {
        NONCE_BYTES + PROOF_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_stays_valid_across_restarts_and_foreign_id_is_counted() {
        let counters = Arc::new(AtomicCounters::default());
        let id = QuicConnectionIdGenerator::new(&[1; 32], counters.clone(), None).generate_cid();

        let later = QuicConnectionIdGenerator::new(&[1; 32], counters.clone(), None);
        assert!(later.validate(&id).is_ok());
        assert_eq!(counters.read().garbage, 0);

        let other = QuicConnectionIdGenerator::new(&[2; 32], counters.clone(), None);
        assert!(other.validate(&id).is_err());
        assert_eq!(counters.read().garbage, 1);
    }
}
