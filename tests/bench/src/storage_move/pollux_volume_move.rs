//! Storage migration with Pollux: a volume in a pool of the source migrates to one of the target.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{BenchDiskMigrator, StorageGuest};
use crate::{
    testbed::BenchTestbed,
    vm_with_volume::{self, DISK, pool_on},
};

pub(super) struct PolluxStorageBenchVm<'a> {
    testbed: &'a BenchTestbed,
    guest: StorageGuest<'a>,
    /// Limit of the copy, in 10^6 bytes per second.
    mb_per_s: Option<u64>,
}

impl<'a> PolluxStorageBenchVm<'a> {
    pub(super) fn start(testbed: &'a BenchTestbed, guest: StorageGuest<'a>, mb_per_s: Option<u64>) -> Result<Self> {
        match guest {
            StorageGuest::Small(image) => {
                let pool = pool_on(testbed.source.name());
                let image = image.to_string_lossy();
                testbed.pollux(&["volume", "import", DISK, "--format", "raw", "--pool", &pool, "--from", &image])?;
                vm_with_volume::start(testbed, vm_with_volume::MEMORY_MIB)?;
            }
            StorageGuest::Debian(debian) => debian.start()?,
        }
        Ok(Self { testbed, guest, mb_per_s })
    }
}

impl BenchDiskMigrator for PolluxStorageBenchVm<'_> {
    fn migrate_disk(&mut self) -> Result<Duration> {
        let from = pool_on(self.testbed.source.name());
        let to = pool_on(self.testbed.target.name());
        let limit = self.mb_per_s.map(|rate| format!("--bandwidth={rate}MB"));
        let mut args = vec!["volume", "move", DISK, "--from", &from, "--to", &to];
        args.extend(limit.as_deref());
        let json = self.testbed.pollux(&args)?;
        ensure!(json["result"] == "succeeded", "the storage migration ended as {json}");
        let synced = json["copy"]["copy_ms"].as_u64().map(Duration::from_millis);
        synced.with_context(|| format!("a successful storage migration has no statistics: {json}"))
    }

    fn destroy(self: Box<Self>) -> Result<()> {
        let StorageGuest::Debian(debian) = self.guest else { return vm_with_volume::destroy(self.testbed) };
        // The next run needs the volume on the source again.
        debian.stop()?;
        let [from, to] = [&self.testbed.target, &self.testbed.source].map(|node| pool_on(node.name()));
        self.testbed.pollux(&["volume", "move", DISK, "--from", &from, "--to", &to]).map(drop)
    }
}
