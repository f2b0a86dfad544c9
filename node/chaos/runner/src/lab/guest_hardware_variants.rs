//! Hardware variations of the lab guests, to resemble users' VMs. Pure.

use std::collections::BTreeSet;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use crate::lab::guests::{LabGuest, LabGuestProtection};

/// A difference from the plain guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GuestFeature {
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
pub type Hardware = BTreeSet<GuestFeature>;

impl GuestFeature {
    const ALL: [Self; 7] =
        [Self::NoAgent, Self::TwoVcpus, Self::ExtraDisk, Self::Uefi, Self::Tpm, Self::Screen, Self::Viewer];
}

/// The hardware of each guest. At least one of them has each feature.
#[must_use]
pub fn choose(seed: u64, guests: &[LabGuest]) -> Vec<Hardware> {
    let (mut random, mut all) = (StdRng::seed_from_u64(seed), vec![Hardware::new(); guests.len()]);
    for feature in GuestFeature::ALL {
        let can_have =
            |guest: &usize| feature != GuestFeature::Tpm || guests[*guest].protection != LabGuestProtection::Lockstep;
        let able: Vec<usize> = (0..guests.len()).filter(can_have).collect();
        let certain = able.choose(&mut random).copied();
        for guest in able.into_iter().filter(|guest| Some(*guest) == certain || random.gen_ratio(1, 4)) {
            all[guest].insert(feature);
            all[guest].extend((feature == GuestFeature::Tpm).then_some(GuestFeature::Uefi));
            all[guest].extend((feature == GuestFeature::Viewer).then_some(GuestFeature::Screen));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::guests::GUESTS;

    #[test]
    fn labs_cover_all_features_except_lockstep_tpm() {
        let labs: Vec<Vec<Hardware>> = (0..20).map(|seed| choose(seed, &GUESTS)).collect();
        for feature in GuestFeature::ALL {
            assert!(labs.iter().all(|lab| lab.iter().any(|guest| guest.contains(&feature))), "{feature:?}");
            assert_eq!(labs.iter().any(|lab| lab[0].contains(&feature)), feature != GuestFeature::Tpm, "{feature:?}");
        }
    }
}
