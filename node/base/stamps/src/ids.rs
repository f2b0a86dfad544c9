//! Random IDs of proposals and operations.

use parking_lot::Mutex;
use pollux_state::id::OpId;
use rand::{Rng, SeedableRng, rngs::StdRng};

/// Generates IDs. Seeded by the simulator, or else by the operating system.
pub struct IdGenerator {
    rng: Mutex<StdRng>,
}

impl IdGenerator {
    /// Unpredictable ids.
    #[must_use]
    pub fn random() -> Self {
        Self { rng: Mutex::new(rand::make_rng::<StdRng>()) }
    }

    /// The same ids for the same seed.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self { rng: Mutex::new(StdRng::seed_from_u64(seed)) }
    }

    /// A new id.
    pub fn next_id(&self) -> OpId {
        let mut bytes = [0; 16];
        self.rng.lock().fill_bytes(&mut bytes);
        OpId(bytes)
    }

    /// Fills a buffer with random bytes, for a secret or an address.
    pub fn fill(&self, bytes: &mut [u8]) {
        self.rng.lock().fill_bytes(bytes);
    }
}
