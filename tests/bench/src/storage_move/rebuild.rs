//! A rebuild beside `volume move`, of the same disk under the same guest.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use pollux_bench::{BenchRow, median};
use serde_json::Value;

use super::{BenchDiskMigrator, MIB, StorageGuest, image, measure, pollux_volume_move::PolluxStorageBenchVm};
use crate::{
    self_healing::wait_until,
    testbed::BenchTestbed,
    vm_with_volume::{DISK, create_pools, pool_on},
};

/// The guest's requests per second.
const RATE: u64 = 200;

/// A VM whose disk has lost a replica. Its "migration" is the rebuild.
struct RebuildingVm<'a> {
    testbed: &'a BenchTestbed,
    vm: PolluxStorageBenchVm<'a>,
}

impl<'a> RebuildingVm<'a> {
    /// Gives the disk a second replica, and kills its host while rebuilds are off.
    fn lose_replica(testbed: &'a BenchTestbed, vm: PolluxStorageBenchVm<'a>) -> Result<Self> {
        let third = testbed.third.name();
        testbed.pollux(&["cluster", "set", "--rebuild-after", "off"])?;
        testbed.pollux(&["volume", "replica", "add", DISK, &pool_on(third)])?;
        wait_until("the second replica", || Ok(testbed.pollux(&["volume", "show", DISK])?["health"] == "ready"))?;

        testbed.lab.kill(third)?;
        // This outlasts the delay that `migrate_disk` sets, so that the rebuild is due at once.
        wait_until("the rebuild delay", || {
            let node = testbed.pollux(&["node", "show", third])?;
            Ok(node["silent_ms"].as_u64().is_some_and(|silent_ms| silent_ms > 12_000))
        })?;
        Ok(Self { testbed, vm })
    }

    /// The rebuilds among the cluster's operations.
    fn rebuilds(&self) -> Result<Vec<Value>> {
        let output = self.testbed.pollux(&["op", "list"])?;
        let Some(operations) = output.as_array() else { return Ok(Vec::new()) };
        Ok(operations.iter().filter(|operation| operation["rebuild"] == true).cloned().collect())
    }

    /// A rebuild that has ended and is not one of the `earlier` ones.
    fn ended_rebuild(&self, earlier: &[Value]) -> Result<Option<Value>> {
        Ok(self.rebuilds()?.into_iter().find(|rebuild| !earlier.contains(rebuild) && !rebuild["result"].is_null()))
    }
}

impl BenchDiskMigrator for RebuildingVm<'_> {
    fn migrate_disk(&mut self) -> Result<Duration> {
        let earlier = self.rebuilds()?;
        self.testbed.pollux(&["cluster", "set", "--rebuild-after", "10s"])?;
        wait_until("the rebuild", || Ok(self.ended_rebuild(&earlier)?.is_some()))?;

        let json = self.ended_rebuild(&earlier)?.unwrap_or_default();
        ensure!(json["result"] == "succeeded", "the rebuild ended as {json}");
        let time_ms = |field: &str| json[field].as_u64().with_context(|| format!("the rebuild has no times: {json}"));
        let started = time_ms("started")?;
        let ended = time_ms("ended")?;
        Ok(Duration::from_millis(ended.saturating_sub(started)))
    }

    fn destroy(self: Box<Self>) -> Result<()> {
        self.testbed.lab.start(self.testbed.third.name())?;
        Box::new(self.vm).destroy()
    }
}

/// Starts a VM on a copy of `image`, and takes one of its two replicas away.
pub(crate) fn start_degraded_vm<'a>(
    testbed: &'a BenchTestbed,
    image: &'a Path,
) -> Result<Box<dyn BenchDiskMigrator + 'a>> {
    let vm = PolluxStorageBenchVm::start(testbed, StorageGuest::Small(image), None)?;
    Ok(Box::new(RebuildingVm::lose_replica(testbed, vm)?))
}

/// Times each from its command to its end, so the planner's delay counts against the rebuild.
pub(crate) fn compare_rebuild(testbed: &BenchTestbed, runs: u32, size_mib: u64) -> Result<Vec<BenchRow>> {
    let image = testbed.files.join("image");
    image::create(&image, size_mib * MIB).context("cannot create the image")?;
    create_pools(testbed, testbed.nodes())?;

    let guest = StorageGuest::Small(&image);
    let mut rebuilds = Vec::new();
    let mut moves = Vec::new();
    for run in 1..=runs {
        let rebuilt = measure(testbed, guest, start_degraded_vm(testbed, &image)?, RATE)?;
        let moved = measure(testbed, guest, Box::new(PolluxStorageBenchVm::start(testbed, guest, None)?), RATE)?;
        eprintln!("bench: {run}/{runs} rebuild     {rebuilt}\nbench: {run}/{runs} volume move {moved}");
        rebuilds.push(rebuilt);
        moves.push(moved);
    }

    // A quarter of the image holds data.
    let data_mb = (size_mib * MIB / 4) as f64 / 1e6;
    let speed = median(rebuilds.iter().map(|sample| data_mb / sample.total.as_secs_f64())).unwrap_or_default();
    let peer = median(moves.iter().map(|sample| data_mb / sample.total.as_secs_f64())).unwrap_or_default();
    let p99 = median(rebuilds.iter().map(|sample| sample.p99_us as f64)).unwrap_or_default();
    let idle = median(rebuilds.iter().map(|sample| sample.idle_p99_us as f64)).unwrap_or_default();
    Ok(vec![
        BenchRow::new("rebuild", "mb_per_s", speed, peer, "volume-move"),
        BenchRow::new("rebuild", "guest_p99_us", p99, idle, "no-rebuild"),
    ])
}
