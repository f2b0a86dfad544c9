//! Hardware variations of the lab guests, to resemble users' VMs. Pure.

use std::collections::BTreeSet;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::lab::guest_definitions::{LabGuestProtection, LabVmDefinition};

/// A difference from the plain guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GuestHardwareVariant {
    /// It runs no guest agent.
    NoAgent,
    /// It has two vCPUs.
    TwoVcpus,
    /// It has one more disk.
    ExtraDisk,
    /// It boots by UEFI, from a disk of its own.
    Uefi,
    /// It has a TPM, and so UEFI.
    Tpm,
    /// It has a screen.
    Screen,
    /// A viewer is attached to its screen.
    Viewer,
}

/// The features of one guest.
pub type Hardware = BTreeSet<GuestHardwareVariant>;

impl GuestHardwareVariant {
    const ALL: [Self; 7] =
        [Self::NoAgent, Self::TwoVcpus, Self::ExtraDisk, Self::Uefi, Self::Tpm, Self::Screen, Self::Viewer];
}

/// The hardware of each guest. At least one of them has each feature.
#[must_use]
pub fn choose(seed: u64, guests: &[LabVmDefinition]) -> Vec<Hardware> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut all = vec![Hardware::new(); guests.len()];
    for feature in GuestHardwareVariant::ALL {
        let can_have = |guest: &usize| {
            feature != GuestHardwareVariant::Tpm || guests[*guest].protection != LabGuestProtection::Lockstep
        };
        let able: Vec<usize> = (0..guests.len()).filter(can_have).collect();
        let certain = able.choose(&mut random).copied();
        for guest in able {
            let gets_feature = Some(guest) == certain || random.random_ratio(1, 4);
            if !gets_feature {
                continue;
            }

            all[guest].insert(feature);
            if feature == GuestHardwareVariant::Tpm {
                all[guest].insert(GuestHardwareVariant::Uefi);
            }
            if feature == GuestHardwareVariant::Viewer {
                all[guest].insert(GuestHardwareVariant::Screen);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::guest_definitions::GUESTS;

    #[test]
    fn labs_cover_all_features_except_lockstep_tpm() {
        let labs: Vec<Vec<Hardware>> = (0..20).map(|seed| choose(seed, &GUESTS)).collect();
        for feature in GuestHardwareVariant::ALL {
            assert!(labs.iter().all(|lab| lab.iter().any(|guest| guest.contains(&feature))), "{feature:?}");
            assert_eq!(
                labs.iter().any(|lab| lab[0].contains(&feature)),
                feature != GuestHardwareVariant::Tpm,
                "{feature:?}"
            );
        }
    }
}
