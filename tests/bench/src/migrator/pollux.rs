//! Migration with Pollux, through its CLI.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::{BenchGuestMigrator, CPU, DOWNTIME_BUDGET_MS, MACHINE, ReportedMigrationPause, VCPUS};
use crate::{
    migration_case::MigrationCase,
    testbed::{BenchTestbed, MAC},
};

/// The VM's name.
const NAME: &str = "bench";

/// A VM of the lab's cluster.
#[derive(Debug)]
pub(super) struct PolluxMigrationBenchVm<'a> {
    testbed: &'a BenchTestbed,
}

/// The result in the output of `vm migrate -o json`.
#[derive(Debug, Deserialize)]
struct MigrateOutput {
    result: Option<String>,
    report: Option<MigrationPauseReport>,
}

#[derive(Debug, Deserialize)]
struct MigrationPauseReport {
    pause_ms: u32,
    parts: BTreeMap<String, u32>,
}

impl<'a> PolluxMigrationBenchVm<'a> {
    pub(super) fn create(testbed: &'a BenchTestbed, case: MigrationCase) -> Result<Self> {
        let vm = Self { testbed };
        let (kernel, initrd) = (testbed.programs.kernel.to_string_lossy(), testbed.programs.initrd.to_string_lossy());
        let (memory, nic) = (case.memory_mib().to_string(), format!("br0,mac={MAC}"));
        let node = testbed.source.name();
        let mut args = vec!["vm", "create", NAME, "--node", node, "--memory", &memory, "--nic", &nic];
        args.extend(["--kernel", &kernel, "--initrd", &initrd, "--append"]);
        let append = BenchTestbed::kernel_cmdline();
        args.extend([&*append, "--machine", MACHINE, "--cpu", CPU, "--vcpus", VCPUS]);
        testbed.pollux(&args)?;
        Ok(vm)
    }
}

impl BenchGuestMigrator for PolluxMigrationBenchVm<'_> {
    fn migrate(&mut self) -> Result<ReportedMigrationPause> {
        let budget = format!("{DOWNTIME_BUDGET_MS}ms");
        let to = self.testbed.target.name();
        let json = self.testbed.pollux(&["vm", "migrate", NAME, "--to", to, "--max-blackout", &budget])?;
        let output: MigrateOutput =
            serde_json::from_str(&json).with_context(|| format!("unexpected output from pollux: {json:?}"))?;
        ensure!(output.result.as_deref() == Some("succeeded"), "the migration ended as {json}");
        let report = output.report.with_context(|| format!("a successful migration has no report: {json}"))?;
        Ok(ReportedMigrationPause { ms: report.pause_ms.into(), parts_us: report.parts })
    }

    fn destroy(self: Box<Self>) -> Result<()> {
        self.testbed.pollux(&["vm", "stop", NAME, "--force"])?;
        self.testbed.pollux(&["vm", "delete", NAME]).map(drop)
    }
}
