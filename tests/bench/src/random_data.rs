//! Reproducible disk contents.

/// A xorshift generator, which never yields a zero word.
#[derive(Debug)]
pub struct RandomData(u64);

impl RandomData {
    /// The start of the sequence.
    pub const START: Self = Self(0x9e37_79b9_7f4a_7c15);

    /// Overwrites `chunk` with the next words.
    pub fn fill(&mut self, chunk: &mut [u8]) {
        for word in chunk.chunks_exact_mut(8) {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            word.copy_from_slice(&self.0.to_le_bytes());
        }
    }
}
