//! Works around QEMU failing to load a SATA controller whose disks are asleep.
//!
//! Windows turns idle disks off, and then disables the controller's bus mastering while its ports are still started. A
//! QEMU that loads such a state maps the ports' buffers without access to the guest's memory (`ahci_state_post_load` in
//! `hw/ide/ahci.c`), and gets bounce buffers. With few disks it later writes those over the guest's memory; with more,
//! the load fails.
//!
//! So each controller is loaded with bus mastering enabled. That starts no DMA: the controller acts only on a command,
//! and a driver enables bus mastering itself before it issues one.

use bytes::Bytes;

use crate::device_state_layout::sections;

/// The end of the name of a controller's section, behind its address.
const CONTROLLER: &str = "/ich9_ahci";
/// The low byte of the PCI command register. The section begins with a version of 4 bytes and the PCI configuration.
const COMMAND_AT: usize = 4 + 0x04;
const BUS_MASTER: u8 = 0x04;

/// Enables bus mastering for every SATA controller in a device state.
pub(crate) fn with_sata_bus_masters(state: Bytes) -> Bytes {
    let mut disabled = Vec::new();
    for (section, controller) in sections(&state) {
        if section.name.ends_with(CONTROLLER)
            && let Some(command) = controller.get(COMMAND_AT)
            && command & BUS_MASTER == 0
        {
            disabled.extend(state.element_offset(command));
        }
    }
    if disabled.is_empty() {
        return state;
    }

    let mut enabled = Vec::from(state);
    for at in disabled {
        enabled[at] |= BUS_MASTER;
    }
    enabled.into()
}
