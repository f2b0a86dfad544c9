//! The guests to migrate: their memory size and workload.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;

use crate::testbed::BenchTestbed;

/// Longest wait for the guest to fill or to check its memory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);
/// The random data in the memory of that case, in MiB.
pub(crate) const RANDOM_MIB: u64 = 768;

/// A guest to migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum MigrationCase {
    /// 512 MiB, mostly unused; idle.
    Idle,
    /// 1 GiB; rewrites 512 MiB of text, page after page, at 50 MB/s.
    Dirty50,
    /// 1 GiB, three quarters filled with random data; idle.
    Random,
}

impl MigrationCase {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Dirty50 => "dirty50",
            Self::Random => "random",
        }
    }

    /// Its memory, in MiB.
    pub(crate) fn memory_mib(self) -> u32 {
        match self {
            Self::Idle => 512,
            Self::Dirty50 | Self::Random => 1024,
        }
    }

    /// The line-protocol requests that prepare the booted guest.
    fn requests(self) -> Vec<String> {
        match self {
            Self::Idle => Vec::new(),
            Self::Dirty50 => vec!["FILL 512 text".to_owned(), "DIRTY 512 50".to_owned()],
            Self::Random => vec![format!("FILL {RANDOM_MIB} random")],
        }
    }

    /// Starts the workload, and returns once it runs.
    pub(crate) fn prepare(self, testbed: &BenchTestbed) -> Result<()> {
        for request in self.requests() {
            testbed.request_ok(&request, RESPONSE_TIMEOUT)?;
        }
        Ok(())
    }

    /// Has the guest verify the memory that it filled.
    pub(crate) fn check(self, testbed: &BenchTestbed) -> Result<()> {
        if self.requests().is_empty() { Ok(()) } else { testbed.request_ok("CHECK", RESPONSE_TIMEOUT).map(drop) }
    }
}
