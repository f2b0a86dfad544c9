//! No move at all: a program writes to the disk under the guest, as much as a move would and at its rate. Waits that the guest has then come from
//! that disk, whoever copies.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{Guest, MIB};

/// The rate of a move without a limit on the machine of docs/performance.md, in 10^6 bytes per second.
pub(super) const MB_PER_S: u64 = 200;
/// Each piece is put on stable storage before the next, so no flush of the guest's finds more than this in its way.
const PIECE_BYTES: u64 = 4 * MIB;

pub(super) struct Neighbour<'a> {
    /// Its disk stays where it is.
    pub(super) guest: Box<dyn Guest + 'a>,
    pub(super) file: PathBuf,
    pub(super) bytes: u64,
    pub(super) mb_per_s: u64,
}

impl Guest for Neighbour<'_> {
    fn move_disk(&mut self) -> Result<Duration> {
        let (mut file, piece) = (File::create(&self.file)?, vec![0x5a; usize::try_from(PIECE_BYTES)?]);
        let begun = Instant::now();
        for pieces in 1..=self.bytes / PIECE_BYTES {
            file.write_all(&piece)?;
            file.sync_data()?;
            thread::sleep(Duration::from_micros(pieces * PIECE_BYTES / self.mb_per_s).saturating_sub(begun.elapsed()));
        }
        Ok(begun.elapsed())
    }

    fn uses_the_cable(&self) -> bool {
        false
    }

    fn end(self: Box<Self>) -> Result<()> {
        fs::remove_file(&self.file)?;
        self.guest.end()
    }
}
