//! Migration with Pollux, through its CLI.

use anyhow::{Context, Result, ensure};

use super::{BenchGuestMigrator, DOWNTIME_BUDGET_MS, ReportedMigrationPause};
use crate::{
    migration_case::MigrationCase,
    real_work::DebianVm,
    testbed::BenchTestbed,
    vm_with_volume::{NAME, create_vm, delete_vm},
};

/// A VM of the lab's cluster.
#[derive(Debug)]
pub(super) struct PolluxMigrationBenchVm<'a> {
    testbed: &'a BenchTestbed,
    debian: Option<&'a DebianVm<'a>>,
}

impl<'a> PolluxMigrationBenchVm<'a> {
    pub(super) fn start(
        testbed: &'a BenchTestbed,
        case: MigrationCase,
        debian: Option<&'a DebianVm<'a>>,
    ) -> Result<Self> {
        match debian {
            Some(debian) => debian.start()?,
            None => create_vm(testbed, case.memory_mib(), &[])?,
        }
        Ok(Self { testbed, debian })
    }
}

impl BenchGuestMigrator for PolluxMigrationBenchVm<'_> {
    fn migrate(&mut self) -> Result<ReportedMigrationPause> {
        let budget = format!("{DOWNTIME_BUDGET_MS}ms");
        let to = self.testbed.target.name();
        let json = self.testbed.pollux(&["vm", "migrate", NAME, "--to", to, "--max-blackout", &budget])?;
        ensure!(json["result"] == "succeeded", "the migration ended as {json}");
        let report = &json["report"];
        let ms =
            report["pause_ms"].as_f64().with_context(|| format!("a successful migration has no report: {json}"))?;
        Ok(ReportedMigrationPause { ms, parts_us: serde_json::from_value(report["parts"].clone())? })
    }

    fn destroy(self: Box<Self>) -> Result<()> {
        match self.debian {
            Some(debian) => debian.stop(),
            None => delete_vm(self.testbed),
        }
    }
}
