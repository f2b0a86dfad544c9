//! The file of one VM or host. It never grows beyond 183 KiB, because each period has a fixed slot, which the same
//! period of a later day or month overwrites.
//!
//! ```text
//!   header, 64 bytes        1440 slots for minutes, then 1488 for half hours, 64 bytes each
//!   0  "PLXUSAGE"            0  start of the period, milliseconds since 1970
//!   8  version: 1            8  seconds that were measured; 0: the slot is empty
//!   9  zeros                12  the values of a UsageMean
//!                           56  its wait for disk limits
//!                           60  zeros
//! ```
//! Numbers are little-endian. A slot lies within one sector, so a power cut leaves it old or new.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use zerocopy::{
    FromBytes, FromZeros as _, Immutable, IntoBytes, KnownLayout,
    little_endian::{F32, U64},
};

use crate::mean::{Resolution, UsageMean, VALUES};

const HEADER: &[u8; 9] = b"PLXUSAGE\x01";
const SLOT_BYTES: usize = 64;
const MINUTE_SLOTS: usize = 24 * 60;
const HALF_HOUR_SLOTS: usize = 31 * 48;
const FILE_BYTES: u64 = ((1 + MINUTE_SLOTS + HALF_HOUR_SLOTS) * SLOT_BYTES) as u64;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct Slot {
    at: U64,
    seconds: F32,
    values: [F32; VALUES],
    limit_wait: F32,
    reserved: [u8; 4],
}

const _: () = assert!(size_of::<Slot>() == SLOT_BYTES);

impl Slot {
    fn of(mean: &UsageMean) -> Self {
        Self {
            at: mean.at.into(),
            seconds: mean.seconds.into(),
            values: mean.values.map(F32::new),
            limit_wait: mean.limit_wait.into(),
            reserved: [0; 4],
        }
    }

    fn mean(&self) -> Option<UsageMean> {
        let mean = UsageMean {
            at: self.at.get(),
            seconds: self.seconds.get(),
            values: self.values.map(F32::get),
            limit_wait: self.limit_wait.get(),
        };
        mean.is_valid().then_some(mean)
    }
}

/// The offset of a resolution's first slot, and the number of its slots.
const fn ring(resolution: Resolution) -> (u64, usize) {
    match resolution {
        Resolution::Minute => (SLOT_BYTES as u64, MINUTE_SLOTS),
        Resolution::HalfHour => (((1 + MINUTE_SLOTS) * SLOT_BYTES) as u64, HALF_HOUR_SLOTS),
    }
}

/// False for a new file, one that a crash has left incomplete, and one of another version.
fn is_usable(file: &File) -> io::Result<bool> {
    if file.metadata()?.len() != FILE_BYTES {
        return Ok(false);
    }
    let mut header = [0; HEADER.len()];
    file.read_exact_at(&mut header, 0)?;
    Ok(header == *HEADER)
}

/// Adds usage to the minutes and half hours in which it lies. A file that is not usable starts over.
pub(crate) fn add(path: &Path, means: &[UsageMean]) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    if !is_usable(&file)? {
        file.set_len(0)?;
        file.set_len(FILE_BYTES)?;
        file.write_all_at(HEADER, 0)?;
    }

    for mean in means {
        add_to_slot(&file, Resolution::Minute, mean)?;
        add_to_slot(&file, Resolution::HalfHour, mean)?;
    }
    Ok(())
}

fn add_to_slot(file: &File, resolution: Resolution, added: &UsageMean) -> io::Result<()> {
    let (first_offset, slots) = ring(resolution);
    let index = added.at / resolution.step_ms() % slots as u64;
    let offset = first_offset + index * SLOT_BYTES as u64;
    let mut slot = Slot::new_zeroed();
    file.read_exact_at(slot.as_mut_bytes(), offset)?;

    let mut mean = UsageMean { at: resolution.period_of(added.at), ..*added };
    if let Some(earlier) = slot.mean().filter(|earlier| earlier.at == mean.at) {
        mean.add(&earlier);
    }
    file.write_all_at(Slot::of(&mean).as_bytes(), offset)
}

/// All periods of one resolution, in any order. A file that is missing or not usable has none.
pub(crate) fn read(path: &Path, resolution: Resolution) -> io::Result<Vec<UsageMean>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    if !is_usable(&file)? {
        return Ok(Vec::new());
    }

    let (first_offset, count) = ring(resolution);
    let mut slots = vec![Slot::new_zeroed(); count];
    file.read_exact_at(slots.as_mut_bytes(), first_offset)?;
    Ok(slots.iter().filter_map(Slot::mean).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    const MINUTE_MS: u64 = 60_000;
    const DAY_MS: u64 = 1_440 * MINUTE_MS;

    fn minute(at: u64, value: f32) -> UsageMean {
        UsageMean { at, seconds: 60.0, values: [value; VALUES], limit_wait: value }
    }

    #[test]
    fn forty_days_leave_a_day_of_minutes_and_a_month_of_half_hours() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let minutes: Vec<_> = (0..40 * 1_440).map(|number| minute(number * MINUTE_MS, 1.0)).collect();
        add(file.path(), &minutes).unwrap();

        let summary = |resolution| {
            let means = read(file.path(), resolution).unwrap();
            (means.len(), means.iter().map(|mean| mean.at).min().unwrap(), means[0].seconds)
        };
        assert_eq!(summary(Resolution::Minute), (1_440, 39 * DAY_MS, 60.0));
        assert_eq!(summary(Resolution::HalfHour), (1_488, 9 * DAY_MS, 1_800.0));
        assert_eq!(fs::metadata(file.path()).unwrap().len(), 187_456);
    }

    #[test]
    fn format_is_stable() {
        let file = tempfile::NamedTempFile::new().unwrap();
        add(file.path(), &[minute(MINUTE_MS + 7, 2.0)]).unwrap();

        let bytes = fs::read(file.path()).unwrap();
        assert_eq!(bytes[..10], *b"PLXUSAGE\x01\0");
        assert_eq!(bytes[128..144], [0x60, 0xea, 0, 0, 0, 0, 0, 0, 0, 0, 0x70, 0x42, 0, 0, 0, 0x40]);
        assert_eq!(bytes[92_224..92_240], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x70, 0x42, 0, 0, 0, 0x40]);
    }

    proptest! {
        #[test]
        fn a_damaged_file_takes_new_usage(offset in 0..200u64, garbage in vec(any::<u8>(), 1..200), is_cut: bool) {
            let file = tempfile::NamedTempFile::new().unwrap();
            add(file.path(), &[minute(0, 1.0)]).unwrap();
            file.as_file().write_all_at(&garbage, offset).unwrap();
            if is_cut {
                file.as_file().set_len(offset).unwrap();
            }

            add(file.path(), &[minute(DAY_MS, 3.0)]).unwrap();
            let means = read(file.path(), Resolution::Minute).unwrap();
            prop_assert!(means.contains(&minute(DAY_MS, 3.0)) && means.iter().all(UsageMean::is_valid));
        }
    }
}
