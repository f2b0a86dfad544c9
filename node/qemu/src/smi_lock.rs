//! The chipset's lock on system management interrupts, which QEMU does not take back at a reset.
//!
//! Firmware with Secure Boot switches these interrupts on, and then locks the switch. At a reset QEMU switches them off and frees
//! the switch, but leaves the lock's bit set (`hw/isa/lpc_ich9.c`). A QEMU that loads such a state believes the bit: the firmware
//! cannot switch them on, and halts for good. So a state from the first seconds after a reboot is loaded without the bit.
//!
//! The beginning of the chipset in a state, with the length of each part in bytes:
//!
//! ```text
//!   version 4, PCI configuration 256, interrupts 16, APM 2, PM1 6, its timer 16, events 32, SMI_EN 4
//! ```

use bytes::Bytes;

use crate::outline::sections;

/// The end of the name of the chipset's section, behind its address.
const CHIPSET: &str = "/ICH9LPC";
/// The byte of GEN_PMCON_1 with SMI_LOCK.
const LOCK_AT: usize = 4 + 0xa0;
const LOCK: u8 = 0x10;
/// The byte of SMI_EN with GBL_SMI_EN: its last.
const SWITCH_AT: usize = 4 + 256 + 16 + 2 + 6 + 16 + 32 + 3;
const SWITCH: u8 = 0x01;

/// The state without a lock that is left from before a reset. A lock on a switch that is on stays.
pub(crate) fn without_stale_lock(state: Bytes) -> Bytes {
    let Some(at) = stale_lock(&state) else { return state };
    let mut freed = Vec::from(state);
    freed[at] &= !LOCK;
    freed.into()
}

/// The place of its byte in the state.
fn stale_lock(state: &[u8]) -> Option<usize> {
    let (_, chipset) = sections(state).into_iter().find(|(section, _)| section.name.ends_with(CHIPSET))?;
    let (lock, switch) = (chipset.get(LOCK_AT)?, chipset.get(SWITCH_AT)?);
    state.element_offset(lock).filter(|_| lock & LOCK != 0 && switch & SWITCH == 0)
}
