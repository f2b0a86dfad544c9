//! The live migration systems under comparison.

pub(crate) mod certificates;
mod pollux;
pub(crate) mod qemu_command_line;
mod qemu_native;
pub(crate) mod qemu_process;

use std::collections::BTreeMap;

use anyhow::Result;
use clap::ValueEnum;

use self::qemu_native::{MultifdCompression, QemuMigrationPair};
use crate::{comparison::POLLUX, migration_case::MigrationCase, real_work::DebianVm, testbed::BenchTestbed};

/// Downtime budget of every system, in milliseconds. Pollux's default.
const DOWNTIME_BUDGET_MS: u32 = 300;
/// The guest's machine, for every system. Pollux's defaults.
pub(crate) const MACHINE: &str = "pc-q35-7.2";
pub(crate) const CPU: &str = "qemu64";
pub(crate) const VCPUS: &str = "1";

/// A system that migrates guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchedMigrationSystem {
    /// Pollux.
    Pollux,
    /// QEMU's own pre-copy over several connections, encrypted.
    #[value(name = "qemu-multifd-tls")]
    MultifdTls,
    /// The same, compressed with zstd.
    #[value(name = "qemu-multifd-zstd-tls")]
    MultifdZstdTls,
}

impl BenchedMigrationSystem {
    pub(crate) const PEERS: [Self; 2] = [Self::MultifdTls, Self::MultifdZstdTls];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Pollux => POLLUX,
            Self::MultifdTls => "qemu-multifd-tls",
            Self::MultifdZstdTls => "qemu-multifd-zstd-tls",
        }
    }

    /// Starts the guest of a case on the source: `debian`, or else the small one. It may not have booted yet.
    pub(crate) fn start<'a>(
        self,
        testbed: &'a BenchTestbed,
        case: MigrationCase,
        debian: Option<&'a DebianVm<'a>>,
    ) -> Result<Box<dyn BenchGuestMigrator + 'a>> {
        let qemu = |compression| QemuMigrationPair::start(testbed, case, debian.map(DebianVm::export), compression);
        Ok(match self {
            Self::Pollux => Box::new(pollux::PolluxMigrationBenchVm::start(testbed, case, debian)?),
            Self::MultifdTls => Box::new(qemu(MultifdCompression::None)?),
            Self::MultifdZstdTls => Box::new(qemu(MultifdCompression::Zstd)?),
        })
    }
}

/// The pause of a migration, as the hypervisor reports it.
pub(crate) struct ReportedMigrationPause {
    pub(crate) ms: f64,
    /// Its phases, if reported.
    pub(crate) parts_us: BTreeMap<String, u32>,
}

/// A guest that one of the systems runs.
pub(crate) trait BenchGuestMigrator {
    /// Migrates it from source to target and waits for completion, including whatever must be started on the target.
    fn migrate(&mut self) -> Result<ReportedMigrationPause>;

    /// Stops the guest. Nothing of it runs when this returns.
    fn destroy(self: Box<Self>) -> Result<()>;
}
