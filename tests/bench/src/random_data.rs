//! Reproducible disk contents.

/// A xorshift generator, which never yields a zero word.
#[derive(Debug)]
pub struct RandomData {
    state: u64,
}

impl RandomData {
    /// The start of the sequence.
    pub const START: Self = Self { state: 0x9e37_79b9_7f4a_7c15 };

    /// Overwrites `chunk` with the next words.
    pub fn fill(&mut self, chunk: &mut [u8]) {
        for word in chunk.as_chunks_mut::<8>().0 {
            self.state ^= self.state << 13;
            self.state ^= self.state >> 7;
            self.state ^= self.state << 17;
            word.copy_from_slice(&self.state.to_le_bytes());
        }
    }
}
