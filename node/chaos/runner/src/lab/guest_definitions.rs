//! The guests of a lab.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

/// Memory of a VM with the small test guest.
pub const MEMORY: &str = "224M";
/// Options of its kernel. The kernel's tests of its own cryptography would take a sixth of the boot's time under
/// emulation.
pub const KERNEL_OPTIONS: &str = "console=ttyS0 quiet cryptomgr.notests";

/// A VM's protection against host failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabGuestProtection {
    /// A secondary takes over.
    Lockstep,
    /// Another node starts it.
    Restart,
    /// It waits for its host.
    #[default]
    None,
}

impl LabGuestProtection {
    /// From the strongest to the weakest.
    pub const ALL: [Self; 3] = [Self::Lockstep, Self::Restart, Self::None];

    /// As `pollux vm protect` takes it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lockstep => "lockstep",
            Self::Restart => "restart",
            Self::None => "none",
        }
    }
}

/// A VM, with one volume.
#[derive(Clone, Copy, Debug)]
pub struct LabVmDefinition {
    pub name: &'static str,
    /// Its protection, which an operator may change for a while.
    pub protection: LabGuestProtection,
    /// Nodes with a replica of its volume at first; it is created on the first of them.
    pub nodes: &'static [u8],
}

/// All of them.
pub const GUESTS: [LabVmDefinition; 5] = [
    LabVmDefinition { name: "c-lockstep", protection: LabGuestProtection::Lockstep, nodes: &[1, 2, 3] },
    LabVmDefinition { name: "c-restart1", protection: LabGuestProtection::Restart, nodes: &[2, 3] },
    LabVmDefinition { name: "c-restart2", protection: LabGuestProtection::Restart, nodes: &[3, 1, 2] },
    LabVmDefinition { name: "c-none1", protection: LabGuestProtection::None, nodes: &[3, 1] },
    LabVmDefinition { name: "c-none2", protection: LabGuestProtection::None, nodes: &[1, 2] },
];

/// Number of guests in a lab without an operator: one per protection mode.
pub const PROTECTED_GUESTS: usize = 2;

/// The first `count` guests.
#[must_use]
pub fn guests(count: usize) -> &'static [LabVmDefinition] {
    static ALL: [LabVmDefinition; GUESTS.len()] = GUESTS;
    &ALL[..count.min(ALL.len())]
}

impl LabVmDefinition {
    /// The name of its volume.
    #[must_use]
    pub fn volume(&self) -> String {
        format!("{}-disk", self.name)
    }
}

/// The address of guest number `guest`, from 0.
#[must_use]
pub fn address(guest: usize) -> Ipv4Addr {
    // There are five.
    Ipv4Addr::new(10, 78, 0, 10 + u8::try_from(guest).unwrap_or_default())
}

/// The name of node `number`, from 1.
#[must_use]
pub fn node(number: u8) -> String {
    format!("n{number}")
}
