//! The VLANs of a NIC (IEEE 802.1Q).

use alloc::{boxed::Box, string::String, vec::Vec};
use core::{fmt, ops::RangeInclusive, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    limits::{NAME_MAX, TRUNK_RANGES_MAX, VLANS},
    text_sanitizing::clip,
};

/// An invalid VLAN ID or trunk. The texts reach the replicated state in refusals, so they must not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VlanValidationError {
    #[error("{0:?} is no VLAN; give {min} to {max}", min = VLANS.start(), max = VLANS.end())]
    Invalid(String),
    #[error("{0} is no VLAN; give {min} to {max}", min = VLANS.start(), max = VLANS.end())]
    OutOfRange(u16),
    #[error("a trunk has at most {TRUNK_RANGES_MAX} ranges of VLANs, not {0}")]
    TooManyRanges(usize),
    #[error("{0}-{1} is out of order; give the lower VLAN first")]
    OutOfOrder(u16, u16),
    #[error("{0}-{1} is empty; give the lower VLAN first")]
    EmptyRange(u16, u16),
}

/// The VLANs whose frames the guest sends and receives tagged on a NIC. As text: `10-30,40`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VlanTrunk(Box<[(u16, u16)]>);

impl VlanTrunk {
    /// True if it has no VLAN.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Its VLANs, in rising order.
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u16>> {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// Checks one that was not parsed from text.
    pub(crate) fn check(&self) -> Result<(), VlanValidationError> {
        if self.0.len() > TRUNK_RANGES_MAX {
            return Err(VlanValidationError::TooManyRanges(self.0.len()));
        }
        let mut previous_last = 0;
        for &(first, last) in &self.0 {
            check(first)?;
            check(last)?;
            if first <= previous_last || last < first {
                return Err(VlanValidationError::OutOfOrder(first, last));
            }
            previous_last = last;
        }
        Ok(())
    }
}

impl FromStr for VlanTrunk {
    type Err = VlanValidationError;

    /// Ranges may come in any order, and overlap.
    fn from_str(text: &str) -> Result<Self, VlanValidationError> {
        let mut ranges = text.split(',').map(parse_range).collect::<Result<Vec<_>, _>>()?;
        ranges.sort_unstable();

        let mut merged: Vec<(u16, u16)> = Vec::new();
        for (first, last) in ranges {
            match merged.last_mut() {
                // It overlaps or adjoins the previous range.
                Some((_, previous_last)) if first <= *previous_last + 1 => *previous_last = last.max(*previous_last),
                Some(_) | None => merged.push((first, last)),
            }
        }

        let trunk = Self(merged.into());
        trunk.check()?;
        Ok(trunk)
    }
}

/// Parses `10-30` or `40` into the first and the last VLAN.
fn parse_range(text: &str) -> Result<(u16, u16), VlanValidationError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = parse(first)?;
    let last = parse(last)?;
    if last < first {
        return Err(VlanValidationError::EmptyRange(first, last));
    }
    Ok((first, last))
}

impl fmt::Display for VlanTrunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (first, last)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{first}")?;
            if last != first {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

/// Parses the number of a VLAN.
///
/// # Errors
/// The text is not a valid VLAN ID.
pub fn parse(text: &str) -> Result<u16, VlanValidationError> {
    let number = text.parse().ok().filter(|number| VLANS.contains(number));
    number.ok_or_else(|| VlanValidationError::Invalid(clip(text, NAME_MAX)))
}

pub(crate) fn check(number: u16) -> Result<(), VlanValidationError> {
    if VLANS.contains(&number) { Ok(()) } else { Err(VlanValidationError::OutOfRange(number)) }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn trunk_ranges_are_sorted_and_merged() {
        let read = |text: &str| text.parse::<VlanTrunk>().map(|trunk| trunk.to_string());
        assert_eq!(read("40,10-30,20-25,31").as_deref(), Ok("10-31,40"));
        assert_eq!(read("1-4094").as_deref(), Ok("1-4094"));
        for wrong in ["", "0", "4095", "30-10", "10-", "1-2-3", "ten", "1,3,5,7,9,11,13,15,17"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        assert!(VlanTrunk([(10, 20), (20, 30)].into()).check().is_err());
    }
}
