//! The Debian VM of one case: a clone of an image, to which the guest has written its data.
//!
//! An emulated guest needs minutes to write that data, so it does so once. Every run then boots from that volume, or in
//! plain QEMU from an export of it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use pollux_lab::LabNamespaceHost;

use super::{Corpus, RealWorkOptions, database, pipe_to_guest, run_in_guest};
use crate::{
    testbed::BenchTestbed,
    vm_with_volume::{self, DISK, NAME, pool_on},
};

pub(crate) const MEMORY_MIB: u32 = 2048;
const IMAGE: &str = "debian";
/// With the system's own files, they fill two thirds of the guest's memory.
const FILES_BYTES: u64 = 1000 << 20;
const CHECKSUM_FILES: &str = "find /srv /usr -type f -print0 | sort -z | xargs -0 cat | cksum";

/// The data that the guest adds to its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskContent {
    Nothing,
    Files,
    Database,
}

impl DiskContent {
    fn write(self, testbed: &BenchTestbed, corpus: &Corpus) -> Result<()> {
        match self {
            Self::Nothing => Ok(()),
            Self::Files => {
                let corpus = corpus.clone();
                pipe_to_guest(testbed, "tar -C /srv -x", move |input| corpus.write_files(FILES_BYTES, input))
            }
            Self::Database => database::fill(testbed, corpus),
        }
    }

    fn checksum(self, testbed: &BenchTestbed) -> Result<String> {
        match self {
            Self::Nothing | Self::Files => run_in_guest(testbed, CHECKSUM_FILES),
            Self::Database => database::checksum(testbed),
        }
    }
}

/// The VM. It is stopped between runs.
#[derive(Debug)]
pub(crate) struct DebianVm<'a> {
    testbed: &'a BenchTestbed,
    content: DiskContent,
    checksum: String,
    export: PathBuf,
}

impl<'a> DebianVm<'a> {
    /// The source and the target both get the image. The VM's volume has a replica on each of `replicas`.
    pub(crate) fn create(
        testbed: &'a BenchTestbed,
        options: &RealWorkOptions,
        content: DiskContent,
        replicas: &[&LabNamespaceHost],
    ) -> Result<Self> {
        let image = options.debian.as_ref().context("this case needs --debian IMAGE, from deploy/guest-debian")?;
        eprintln!("bench: preparing the Debian guest, which takes some minutes");
        clone_image(testbed, &std::path::absolute(image)?, replicas)?;

        testbed.wait_booted()?;
        content.write(testbed, &options.corpus)?;
        let checksum = content.checksum(testbed)?;
        testbed.pollux(&["vm", "stop", NAME, "--timeout", "5m"])?;

        let export = testbed.files.join("debian-export.img");
        testbed.pollux(&["volume", "export", DISK, "--to", &export.to_string_lossy()])?;
        Ok(Self { testbed, content, checksum, export })
    }

    /// A raw file with the content of its volume, for plain QEMU.
    pub(crate) fn export(&self) -> &Path {
        &self.export
    }

    /// Starts it on the source. It may not have booted yet.
    pub(crate) fn start(&self) -> Result<()> {
        self.testbed.pollux(&["vm", "start", NAME, "--node", self.testbed.source.name()]).map(drop)
    }

    pub(crate) fn stop(&self) -> Result<()> {
        self.testbed.pollux(&["vm", "stop", NAME, "--force"]).map(drop)
    }

    /// Has the running guest, under either system, read and verify all its data. Afterwards that is in its page cache.
    pub(crate) fn verify_data(&self) -> Result<()> {
        let found = self.content.checksum(self.testbed)?;
        ensure!(found == self.checksum, "the guest's data has the checksum {found:?}, not {:?}", self.checksum);
        Ok(())
    }

    pub(crate) fn delete(self) -> Result<()> {
        vm_with_volume::destroy(self.testbed)?;
        self.testbed.pollux(&["image", "delete", IMAGE, "--yes"])?;
        fs::remove_file(&self.export).with_context(|| format!("cannot remove {}", self.export.display()))
    }
}

/// Adds the image, and starts a VM from it.
fn clone_image(testbed: &BenchTestbed, image: &Path, replicas: &[&LabNamespaceHost]) -> Result<()> {
    let pool = |node: &LabNamespaceHost| format!("--pool={}", pool_on(node.name()));
    vm_with_volume::create_pools(testbed, [&testbed.source, &testbed.target])?;
    testbed.pollux(&[
        "image",
        "add",
        IMAGE,
        &image.to_string_lossy(),
        &pool(&testbed.source),
        &pool(&testbed.target),
    ])?;

    let pools: Vec<String> = replicas.iter().map(|node| pool(node)).collect();
    let mut options = vec!["--from", IMAGE, "--no-cloud-init"];
    options.extend(pools.iter().map(String::as_str));
    vm_with_volume::create_without_kernel(testbed, MEMORY_MIB, &options)?;
    testbed.pollux(&["volume", "rename", NAME, DISK]).map(drop)
}
