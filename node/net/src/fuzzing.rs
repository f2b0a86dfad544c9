//! Entry points for `tests/fuzz`; only with the feature `fuzzing`.

use pollux_guard::{GuardPolicy, Offloads, check};
use pollux_wire::id::MacAddr;

use crate::offload_header::{FRAME_BYTES_MAX, TAG_BYTES, check_size, ethernet, offloads, restore_vlan_tag};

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

/// Takes `bytes` for a frame of a guest, behind its offload header, and shows it to the guard of a NIC that has the
/// frame's source address.
///
/// # Panics
/// If the guard passes a frame that it would reject once its checksum is filled in, or once its source is forged.
pub fn guarded_frames(bytes: &[u8]) {
    if check_size(bytes, FRAME_BYTES_MAX).is_err() {
        return;
    }
    let mut frame = ethernet(bytes).to_vec();
    let Some(source) = frame[6..].first_chunk() else { return };
    let ips = ["192.0.2.0/24", "2001:db8::/32"].iter().flat_map(|ip| ip.parse()).collect();
    let policy = GuardPolicy { macs: vec![MacAddr(*source)], ips, ..GuardPolicy::default() };
    let offloads = offloads(bytes);
    if check(&policy, &frame, offloads).is_err() {
        return;
    }

    if let Some(checksum) = offloads.checksum_at.and_then(|at| frame.get_mut(at..at + 2)) {
        // The guest can make the checksum anything, and these two bytes of the header are free for the fuzzer to vary.
        checksum.copy_from_slice(&bytes[2..4]);
        assert_eq!(check(&policy, &frame, Offloads { checksum_at: None, ..offloads }), Ok(()));
    }
    frame[11] ^= 1;
    assert!(check(&policy, &frame, offloads).is_err());
}
