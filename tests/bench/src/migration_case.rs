//! The guests to migrate, and their workloads.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;

use crate::{
    compared_migrators::BenchedMigrationSystem,
    real_work::{self, Corpus, DatabaseClients, DiskContent, Heap, TransactionTiming},
    testbed::BenchTestbed,
};

/// Longest wait for the small guest to fill or to check its memory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);
/// The random data in the memory of that case, in MiB.
pub(crate) const RANDOM_MIB: u64 = 768;

/// A guest to migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum MigrationCase {
    /// Debian with 2 GiB, and all its files in the page cache; idle.
    FileServer,
    /// Debian with 2 GiB, and PostgreSQL under load with a table of text.
    Database,
    /// Debian with 2 GiB, and a heap of text that is on no disk; idle.
    Heap,
    /// The small guest with 1 GiB, three quarters filled with random data; idle.
    Random,
}

impl MigrationCase {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::FileServer => "file-server",
            Self::Database => "database",
            Self::Heap => "heap",
            Self::Random => "random",
        }
    }

    /// Its memory, in MiB.
    pub(crate) fn memory_mib(self) -> u32 {
        match self {
            Self::FileServer | Self::Database | Self::Heap => real_work::MEMORY_MIB,
            Self::Random => 1024,
        }
    }

    /// The data on the Debian guest's disk. `None`: it is the small guest, which has no disk.
    pub(crate) fn disk(self) -> Option<DiskContent> {
        match self {
            Self::FileServer => Some(DiskContent::Files),
            Self::Database => Some(DiskContent::Database),
            Self::Heap => Some(DiskContent::Nothing),
            Self::Random => None,
        }
    }

    /// The best that QEMU has for this case, with encryption.
    pub(crate) fn peer(self) -> BenchedMigrationSystem {
        match self {
            Self::FileServer | Self::Database | Self::Heap => BenchedMigrationSystem::MultifdZstdTls,
            Self::Random => BenchedMigrationSystem::MultifdTls,
        }
    }

    /// Starts the workload in the booted guest, and returns once it runs.
    pub(crate) fn start(self, testbed: &BenchTestbed, corpus: &Corpus) -> Result<Workload> {
        match self {
            Self::FileServer => Ok(Workload::PageCache),
            Self::Database => Ok(Workload::Database(Box::new(DatabaseClients::start(testbed)?))),
            Self::Heap => Ok(Workload::Heap(Heap::fill(testbed, corpus)?)),
            Self::Random => Workload::random(testbed),
        }
    }
}

/// A running workload.
pub(crate) enum Workload {
    /// Nothing but the files that the guest has read.
    PageCache,
    Database(Box<DatabaseClients>),
    Heap(Heap),
    Random,
}

impl Workload {
    pub(crate) fn random(testbed: &BenchTestbed) -> Result<Self> {
        testbed.request_ok(&format!("FILL {RANDOM_MIB} random"), RESPONSE_TIMEOUT)?;
        Ok(Self::Random)
    }

    /// Verifies its memory. Returns the transactions of its clients, if it has any.
    pub(crate) fn finish(self, testbed: &BenchTestbed) -> Result<Vec<TransactionTiming>> {
        match self {
            Self::PageCache => {}
            Self::Database(clients) => return clients.finish(),
            Self::Heap(heap) => heap.verify(testbed)?,
            Self::Random => drop(testbed.request_ok("CHECK", RESPONSE_TIMEOUT)?),
        }
        Ok(Vec::new())
    }
}
