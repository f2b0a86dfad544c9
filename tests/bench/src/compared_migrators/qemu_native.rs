//! QEMU's native migration, set up as documented: one QEMU on each node, driven over QMP.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::{
    BenchGuestMigrator, DOWNTIME_BUDGET_MS, ReportedMigrationPause, certificates,
    qemu_command_line::{BenchQemuConfig, BenchQemuDisk, QemuMigrationRole},
    qemu_process::{StandaloneQemuProcess, create_tap, delete_tap},
};
use crate::{
    migration_case::MigrationCase,
    testbed::{BenchTestbed, node_address},
};

/// Port of the target, on the network between the nodes.
const PORT: u16 = 4444;
/// Connections that carry pages with multifd: as many as Pollux has.
const CHANNELS: u32 = 4;
/// Bytes per second: as fast as it goes.
const BANDWIDTH_MAX: i64 = i64::MAX;
/// Timeout of a migration.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(180);

/// The compression of the pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MultifdCompression {
    /// QEMU's default.
    None,
    /// At its default level, 1.
    Zstd,
}

/// The settings that both QEMUs share.
#[derive(Debug, Clone, Copy)]
struct PairSettings<'a> {
    memory_mib: u32,
    /// Both open the same file, as on shared storage.
    boot_disk: Option<&'a Path>,
    compression: MultifdCompression,
}

/// The source QEMU, and the target once the migration starts.
pub(super) struct QemuMigrationPair<'a> {
    testbed: &'a BenchTestbed,
    settings: PairSettings<'a>,
    source: StandaloneQemuProcess,
    target: Option<StandaloneQemuProcess>,
}

impl<'a> QemuMigrationPair<'a> {
    pub(super) fn start(
        testbed: &'a BenchTestbed,
        case: MigrationCase,
        boot_disk: Option<&'a Path>,
        compression: MultifdCompression,
    ) -> Result<Self> {
        create_tap(&testbed.source)?;
        create_tap(&testbed.target)?;
        let settings = PairSettings { memory_mib: case.memory_mib(), boot_disk, compression };
        let source = start_qemu(testbed, settings, QemuMigrationRole::Source)?;
        Ok(Self { testbed, settings, source, target: None })
    }
}

impl BenchGuestMigrator for QemuMigrationPair<'_> {
    fn migrate(&mut self) -> Result<ReportedMigrationPause> {
        let target = start_qemu(self.testbed, self.settings, QemuMigrationRole::Target)?;
        let target = self.target.insert(target);
        let address = format!("tcp:{}:{PORT}", node_address(&self.testbed.target)?);
        let migration = async {
            target.execute("migrate-incoming", json!({ "uri": address })).await?;
            self.source.execute("migrate", json!({ "uri": address })).await?;
            self.source.qmp.migration_ended().await.map_err(|status| anyhow::anyhow!("it ended as `{status}`"))?;
            target.wait_running().await?;
            self.source.execute("query-migrate", json!({})).await
        };
        let outcome = self.testbed.runtime.block_on(async { tokio::time::timeout(MIGRATION_TIMEOUT, migration).await });

        let info = match outcome {
            Ok(Ok(info)) => info,
            Ok(Err(error)) => {
                let stderr = format!("{}{}", self.source.error_log(), target.error_log());
                return Err(error.context(format!("QEMU did not migrate the guest{stderr}")));
            }
            Err(_) => {
                bail!("QEMU did not migrate the guest within {} s: it does not converge", MIGRATION_TIMEOUT.as_secs())
            }
        };
        let ms = info["downtime"].as_f64().with_context(|| format!("QEMU reports no downtime: {info}"))?;
        Ok(ReportedMigrationPause { ms, parts_us: BTreeMap::new() })
    }

    fn destroy(self: Box<Self>) -> Result<()> {
        let Self { testbed, source, target, .. } = *self;
        drop(source);
        drop(target);
        delete_tap(&testbed.source)?;
        delete_tap(&testbed.target)
    }
}

/// Starts a QEMU and configures it for migration.
fn start_qemu(
    testbed: &BenchTestbed,
    settings: PairSettings<'_>,
    role: QemuMigrationRole,
) -> Result<StandaloneQemuProcess> {
    let keys = certificates::directory(&testbed.files)?;
    let machine = BenchQemuConfig {
        credentials: Some(&keys),
        disk: settings.boot_disk.map(BenchQemuDisk::BootFile),
        ..BenchQemuConfig::plain(settings.memory_mib, role)
    };
    StandaloneQemuProcess::start(testbed, &machine, setup(settings.compression, role))
}

/// The settings of each side before a migration.
fn setup(compression: MultifdCompression, role: QemuMigrationRole) -> Vec<(&'static str, Value)> {
    let capabilities = ["events", "multifd"].map(|capability| json!({ "capability": capability, "state": true }));
    let compression = match compression {
        MultifdCompression::None => "none",
        MultifdCompression::Zstd => "zstd",
    };
    let mut parameters = json!({
        "max-bandwidth": BANDWIDTH_MAX, "downtime-limit": DOWNTIME_BUDGET_MS, "tls-creds": "tls",
        "multifd-channels": CHANNELS, "multifd-compression": compression,
    });
    if role == QemuMigrationRole::Source {
        parameters["tls-hostname"] = certificates::HOSTNAME.into();
    }
    vec![("migrate-set-capabilities", json!({ "capabilities": capabilities })), ("migrate-set-parameters", parameters)]
}
