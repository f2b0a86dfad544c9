//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use crate::offload_header::{FRAME_BYTES_MAX, TAG_BYTES, check_size, ethernet, restore_vlan_tag};

/// Takes `bytes` for a frame of a guest, behind its offload header, from which the kernel has taken a VLAN tag.
///
/// # Panics
/// If one that is let through is not the guest's frame with that tag.
pub fn frames(bytes: &[u8]) {
    // The kernel finds a tag only behind both addresses.
    let Some((addresses, rest)) = ethernet(bytes).split_at_checked(12) else { return };
    let tag = [0x81, 0, 0, 7];
    let mut buffer = [&[0; TAG_BYTES], bytes].concat();
    restore_vlan_tag(&mut buffer, tag);
    if check_size(&buffer, FRAME_BYTES_MAX).is_ok() {
        assert_eq!(ethernet(&buffer), [addresses, &tag, rest].concat());
    }
}
