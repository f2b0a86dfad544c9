//! QEMU's native storage migration: a raw file is mirrored to a `qemu-nbd` on the target, and the guest switches over
//! to it.

use std::{
    fs::File,
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use pollux_bench::ChildGuard;
use serde_json::{Value, json};

use super::{BenchDiskMigrator, StorageGuest};
use crate::{
    compared_migrators::{
        certificates,
        qemu_command_line::{BenchQemuConfig, BenchQemuDisk, DISK, QemuMigrationRole},
        qemu_process::{StandaloneQemuProcess, create_tap, delete_tap},
    },
    disk_server, real_work,
    testbed::{BenchTestbed, node_address},
    vm_with_volume,
};

/// Port of the target, on the network between the nodes.
const PORT: u16 = 10809;
/// Timeout of a storage migration.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const JOB: &str = "move";

pub(super) struct QemuStorageBenchVm<'a> {
    testbed: &'a BenchTestbed,
    qemu: StandaloneQemuProcess,
    copy_mode: &'static str,
    tls: bool,
    target: ChildGuard,
    files: [PathBuf; 2],
}

impl<'a> QemuStorageBenchVm<'a> {
    pub(super) fn start(
        testbed: &'a BenchTestbed,
        guest: StorageGuest<'_>,
        copy_mode: &'static str,
        tls: bool,
    ) -> Result<Self> {
        let files = ["here", "there"].map(|name| testbed.files.join(name));
        let [local_path, remote_path] = &files;
        let (image, disk, memory_mib) = match guest {
            StorageGuest::Small(image) => (image, BenchQemuDisk::File(local_path), vm_with_volume::MEMORY_MIB),
            StorageGuest::Debian(debian) => {
                (debian.export(), BenchQemuDisk::BootFile(local_path), real_work::MEMORY_MIB)
            }
        };
        // A copy with the same holes.
        let copied = Command::new("cp").args(["--sparse=always", "--"]).arg(image).arg(local_path).status()?;
        ensure!(copied.success(), "cannot copy the image");
        let remote = File::create(remote_path)?;
        remote.set_len(image.metadata()?.len())?;
        File::open(local_path)?.sync_all()?;

        let keys = if tls { Some(certificates::directory(&testbed.files)?) } else { None };
        let target = serve(testbed, remote_path, keys.as_deref())?;

        create_tap(&testbed.source)?;
        let machine = BenchQemuConfig {
            credentials: keys.as_deref(),
            disk: Some(disk),
            ..BenchQemuConfig::plain(memory_mib, QemuMigrationRole::Source)
        };
        let qemu = StandaloneQemuProcess::start(testbed, &machine, Vec::new())?;
        Ok(Self { testbed, qemu, copy_mode, tls, target, files })
    }

    /// Mirrors the disk and switches the guest over. Returns the time until both files were in sync.
    async fn run_mirror(&self) -> Result<Duration> {
        let started = Instant::now();
        self.add_remote_disk().await?;
        self.start_job().await?;
        self.wait_ready().await?;
        let synced = started.elapsed();

        self.qemu.execute("job-complete", json!({ "id": JOB })).await?;
        while self.job().await?.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(synced)
    }

    /// Connects QEMU to the target's `qemu-nbd`, as the block node `there`.
    async fn add_remote_disk(&self) -> Result<()> {
        let host = node_address(&self.testbed.target)?;
        // The file there is new: what is not written reads as zeros already.
        let mut remote = json!({
            "driver": "nbd", "node-name": "there", "discard": "unmap", "detect-zeroes": "unmap",
            "server": { "type": "inet", "host": host, "port": PORT.to_string() },
        });
        if self.tls {
            remote["tls-creds"] = "tls".into();
            remote["tls-hostname"] = certificates::HOSTNAME.into();
        }
        self.qemu.execute("blockdev-add", remote).await?;
        Ok(())
    }

    async fn start_job(&self) -> Result<()> {
        let mut job = json!({
            "job-id": JOB, "device": DISK, "target": "there", "sync": "full", "copy-mode": self.copy_mode,
            "target-is-zero": true,
        });
        if let Err(error) = self.qemu.execute("blockdev-mirror", job.clone()).await {
            // Older QEMUs lack `target-is-zero`.
            ensure!(error.to_string().contains("target-is-zero"), error);
            if let Some(fields) = job.as_object_mut() {
                fields.remove("target-is-zero");
            }
            self.qemu.execute("blockdev-mirror", job).await?;
        }
        Ok(())
    }

    async fn job(&self) -> Result<Option<Value>> {
        Ok(self.qemu.execute("query-block-jobs", json!({})).await?.get(0).cloned())
    }

    async fn wait_ready(&self) -> Result<()> {
        loop {
            let job = self.job().await?.context("QEMU's job ended before it was ready")?;
            ensure!(job["io-status"] == "ok", "QEMU's job failed: {job}");
            if job["ready"] == true {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl BenchDiskMigrator for QemuStorageBenchVm<'_> {
    fn migrate_disk(&mut self) -> Result<Duration> {
        let result =
            self.testbed.runtime.block_on(async { tokio::time::timeout(MIGRATION_TIMEOUT, self.run_mirror()).await });
        let Ok(result) = result else {
            bail!("QEMU did not migrate the disk within {} s", MIGRATION_TIMEOUT.as_secs())
        };
        let synced =
            result.map_err(|error| error.context(format!("QEMU did not migrate the disk{}", self.qemu.error_log())))?;

        // The guest must have switched over to the target's file.
        let disks = self.testbed.runtime.block_on(self.qemu.execute("query-block", json!({})))?;
        let node = &disks[0]["inserted"]["node-name"];
        ensure!(node == "there", "the guest's disk is still {node}");
        Ok(synced)
    }

    fn destroy(self: Box<Self>) -> Result<()> {
        let Self { testbed, qemu, target, files, .. } = *self;
        drop(qemu);
        drop(target);
        delete_tap(&testbed.source)?;
        for file in files {
            std::fs::remove_file(file)?;
        }
        Ok(())
    }
}

/// Serves `file` with `qemu-nbd` on the target, over TLS if there is a directory of `keys`.
fn serve(testbed: &BenchTestbed, file: &Path, keys: Option<&Path>) -> Result<ChildGuard> {
    let host = node_address(&testbed.target)?;
    let port = PORT.to_string();
    let path = file.to_string_lossy();
    let mut argv = vec!["qemu-nbd", "--persistent", "--format=raw", "--cache=writeback", "--discard=unmap"];
    argv.extend(["--shared=4", "--bind", &host, "--port", &port, &path]);
    let credentials = keys.map(|dir| format!("tls-creds-x509,id=tls,dir={},endpoint=server", dir.display()));
    if let Some(credentials) = &credentials {
        argv.extend(["--object", credentials, "--tls-creds", "tls"]);
    }
    let listens = || Ok(testbed.source.in_netns(|| TcpStream::connect((&*host, PORT)).is_ok())?);
    disk_server::start("qemu-nbd", testbed.target.command(&argv), listens)
}
