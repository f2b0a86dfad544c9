//! The XOR step of delta encoding, for pages and device state.

/// XORs `other` into `bytes`. Applying the same `other` twice restores `bytes`.
///
/// # Panics
/// If the lengths differ.
// Not inlined: debug builds vectorise the loop in this package, but not in its callers'.
#[inline(never)]
pub fn xor_into(bytes: &mut [u8], other: &[u8]) {
    assert_eq!(bytes.len(), other.len(), "a delta has the length of its base");
    for (byte, other) in bytes.iter_mut().zip(other) {
        *byte ^= other;
    }
}
