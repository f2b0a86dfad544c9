//! `pollux export`: the cluster's volumes, VMs and backup jobs, as a file for `pollux apply`.

use std::{collections::BTreeMap, time::Duration};

use pollux_api::{BackupJobView, ErrorCode, VolumeView, vm_file::VmSpecFile};
use serde::{Deserialize, Serialize};

use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::{note, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux export > site.toml
  pollux apply -f site.toml --dry-run        # reports no changes

The file has definitions, not data: on another cluster it creates empty volumes. It leaves out images, inserted ISOs, \
snapshots, and the hosts and power states of VMs.";

/// A site file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct ExportedSite {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    volume: BTreeMap<String, ExportedVolume>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    vm: BTreeMap<String, VmSpecFile>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    backup_job: BTreeMap<String, ExportedJob>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ExportedVolume {
    size: String,
    pools: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ExportedJob {
    vms: Option<Vec<String>>,
    except: Option<Vec<String>>,
    repository: String,
    schedule: String,
    zone: String,
    keep: String,
    prove: Option<bool>,
    check: Option<String>,
    prove_timeout: Option<String>,
    paused: Option<bool>,
    protect_backups: Option<bool>,
}

impl From<&VolumeView> for ExportedVolume {
    fn from(volume: &VolumeView) -> Self {
        // A move or a rebuild adds a replica for a while.
        let mut replicas: Vec<_> = volume.replicas.iter().collect();
        replicas.sort_by_key(|replica| !replica.in_sync);
        let count = match usize::try_from(volume.wanted_replicas) {
            // An older daemon does not report the number.
            Ok(0) | Err(_) => usize::MAX,
            Ok(count) => count,
        };
        let mut pools: Vec<_> = replicas.into_iter().take(count).map(|replica| replica.place.clone()).collect();
        pools.sort();
        Self { size: exact_size(volume.size_bytes), pools }
    }
}

impl From<BackupJobView> for ExportedJob {
    fn from(job: BackupJobView) -> Self {
        let names = job.vms.names;
        let (vms, except) = if job.vms.all { (None, Some(names)) } else { (Some(names), None) };
        let timeout = job.prove.as_ref().and_then(|test| test.timeout_ms).map(Duration::from_millis);
        Self {
            vms,
            except: except.filter(|names| !names.is_empty()),
            repository: job.repository,
            schedule: job.schedule,
            zone: job.zone,
            keep: job.keep,
            prove: job.prove.is_some().then_some(true),
            check: job.prove.and_then(|test| test.check),
            prove_timeout: timeout.map(|timeout| humantime::format_duration(timeout).to_string()),
            paused: job.paused.then_some(true),
            protect_backups: (!job.protect_backups).then_some(false),
        }
    }
}

/// A size of whole sectors, in the largest unit that loses nothing.
fn exact_size(bytes: u64) -> String {
    let units = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];
    match units.into_iter().find(|(_, shift)| bytes.is_multiple_of(1 << shift)) {
        Some((unit, shift)) => format!("{}{unit}", bytes >> shift),
        None => format!("{}.5K", bytes >> 10),
    }
}

pub(crate) async fn run(context: &CliContext) -> Result<(), CliError> {
    let client = &context.client;
    let mut site = ExportedSite::default();
    // Read before the volumes, so that no VM names one that is missing from the file.
    let definitions = client.vm_definitions().await?;
    let volumes = client.volumes().await?;
    let volumes: BTreeMap<_, _> = volumes.iter().map(|volume| (&volume.name, volume)).collect();

    for (name, volume) in &volumes {
        let is_snapshot = name.contains('@');
        if volume.image.is_none() && !volume.disc && !is_snapshot {
            site.volume.insert((*name).clone(), (*volume).into());
        }
    }
    for definition in definitions {
        let vm = definition.spec;
        let disks = vm.volumes.iter().filter_map(|name| volumes.get(name));
        let serials = disks.map(|volume| (volume.name.clone(), crate::volume::serial(volume))).collect();
        let name = vm.name.clone();
        site.vm.insert(name, VmSpecFile { name: None, discs: Vec::new(), serials, ..vm.into() });
    }

    match client.backup_jobs().await {
        Ok(jobs) => site.backup_job.extend(jobs.into_iter().map(|job| (job.name.clone(), job.into()))),
        Err(error) if error.code == ErrorCode::PermissionDenied => {
            note("the file has no backup jobs, which you cannot see")
        }
        Err(error) => return Err(error.into()),
    }

    let text = toml::to_string(&site).map_err(|error| CliError::new(CliExit::Internal, error.to_string()))?;
    show(context.format, &site, |_| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_read_back_to_the_byte() {
        for bytes in [1 << 20, (1 << 20) + 512, 3 << 29, 20 << 30, (16 << 40) - 512] {
            assert_eq!(pollux_api::size::size(&exact_size(bytes)), Ok(bytes));
        }
        assert_eq!(exact_size(20 << 30), "20G");
    }
}
