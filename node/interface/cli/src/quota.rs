//! `pollux quota`: limits on the VMs and volumes that have a tag.

use clap::{ArgGroup, Args, Subcommand};
use pollux_api::{QuotaView, SetQuota, VmLimits, VmPlacementPriority, size};

use crate::{
    CliContext,
    bandwidth_arg::{rate, rate_text},
    exit::CliError,
    output::{bytes, mib, note, show, table},
    vm::VmPriorityArg,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux quota set shop --vcpus 64 --memory 256G --storage 4T
  pollux quota set shop --iops 5000 --cpu-weight 100 --priority normal
  pollux quota set shop --storage none

A quota binds all users but admins without limits. Stopped VMs count too. What exists stays, even above the quota.";

/// Quota commands.
#[derive(Debug, Subcommand)]
pub(crate) enum QuotaSubcommand {
    /// Set or change the quota of a tag. Omitted limits stay, and `none` removes one.
    #[command(after_help = EXAMPLES)]
    Set(QuotaArgs),
    /// List all quotas, with their usage.
    List,
    /// Remove the quota of a tag.
    Remove {
        /// The tag whose limits are lifted.
        tag: String,
    },
}

/// A limit as it was typed; `None` removes it. Zero is a limit that allows nothing.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u64>);

/// Arguments of `quota set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub(crate) struct QuotaArgs {
    /// The tag whose VMs share these limits.
    tag: String,
    /// vCPUs of all its VMs.
    #[arg(long, group = "limits", value_name = "COUNT", value_parser = count_limit)]
    vcpus: Option<Limit>,
    /// Memory of all its VMs.
    #[arg(long, group = "limits", value_name = "SIZE", value_parser = memory_limit)]
    memory: Option<Limit>,
    /// Size of all its volumes and snapshots, without their replicas.
    #[arg(long, group = "limits", value_name = "SIZE", value_parser = size_limit)]
    storage: Option<Limit>,
    /// The highest --iops of one VM, which new VMs get by default.
    #[arg(long, group = "limits", value_name = "COUNT", value_parser = count_limit)]
    iops: Option<Limit>,
    /// The same for --disk-bandwidth.
    #[arg(long, group = "limits", value_name = "RATE", value_parser = rate_limit)]
    disk_bandwidth: Option<Limit>,
    /// The same for --net-bandwidth.
    #[arg(long, group = "limits", value_name = "RATE", value_parser = rate_limit)]
    net_bandwidth: Option<Limit>,
    /// The highest --cpu-weight of one VM.
    #[arg(long, group = "limits", value_name = "WEIGHT", value_parser = count_limit)]
    cpu_weight: Option<Limit>,
    /// The highest --priority of one VM.
    #[arg(long, group = "limits", value_enum, value_name = "PRIORITY")]
    priority: Option<VmPriorityArg>,
}

fn limit(text: &str, parse: impl FnOnce(&str) -> Result<u64, CliError>) -> Result<Limit, CliError> {
    match text.trim().to_ascii_lowercase().as_str() {
        "none" | "unlimited" => Ok(Limit(None)),
        "0" => Ok(Limit(Some(0))),
        _ => parse(text.trim()).map(|value| Limit(Some(value))),
    }
}

fn count_limit(text: &str) -> Result<Limit, CliError> {
    limit(text, |text| text.parse().map_err(|_| CliError::usage("give a whole number, or none")))
}

fn memory_limit(text: &str) -> Result<Limit, CliError> {
    limit(text, |text| size::memory_mib(text).map_err(CliError::invalid))
}

fn size_limit(text: &str) -> Result<Limit, CliError> {
    limit(text, |text| size::size(text).map_err(CliError::invalid))
}

fn rate_limit(text: &str) -> Result<Limit, CliError> {
    limit(text, rate)
}

impl QuotaArgs {
    /// The `current` quota with these changes.
    fn merged_with(&self, current: Option<&QuotaView>) -> SetQuota {
        let merge = |new: Option<Limit>, old: fn(&QuotaView) -> Option<u64>| match new {
            Some(Limit(typed)) => typed,
            None => current.and_then(old),
        };
        let priority = self.priority.map(VmPlacementPriority::from).or(current.and_then(|quota| quota.priority));
        SetQuota {
            vcpus: merge(self.vcpus, |quota| quota.vcpus),
            memory_mib: merge(self.memory, |quota| quota.memory_mib),
            storage_bytes: merge(self.storage, |quota| quota.storage_bytes),
            vm_limits: VmLimits {
                iops: merge(self.iops, |quota| quota.vm_limits.iops),
                disk_bytes_per_s: merge(self.disk_bandwidth, |quota| quota.vm_limits.disk_bytes_per_s),
                net_bytes_per_s: merge(self.net_bandwidth, |quota| quota.vm_limits.net_bytes_per_s),
                cpu_weight: merge(self.cpu_weight, |quota| quota.vm_limits.cpu_weight),
            },
            // The highest priority limits nothing.
            priority: priority.filter(|priority| *priority != VmPlacementPriority::High),
        }
    }
}

pub(crate) async fn run(context: &CliContext, verb: QuotaSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        QuotaSubcommand::Set(arguments) => {
            let quotas = client.quotas().await?;
            let current = quotas.iter().find(|quota| quota.tag.eq_ignore_ascii_case(arguments.tag.trim()));
            let quota = client.set_quota(&arguments.tag, &arguments.merged_with(current)).await?;
            if is_exceeded(&quota) {
                note(&format!("the tag {} already uses more than this; its users cannot add to that", quota.tag));
            }
            show(context.format, &quota, |quota| quota_table(std::slice::from_ref(quota)))
        }
        QuotaSubcommand::List => show(context.format, &client.quotas().await?, |quotas| quota_table(quotas)),
        QuotaSubcommand::Remove { tag } => show(context.format, &client.remove_quota(&tag).await?, |quota| {
            format!("the tag {} no longer has a quota\n", quota.tag)
        }),
    }
}

fn is_exceeded(quota: &QuotaView) -> bool {
    let amounts = [
        (quota.used_vcpus, quota.vcpus),
        (quota.used_memory_mib, quota.memory_mib),
        (quota.used_storage_bytes, quota.storage_bytes),
    ];
    amounts.into_iter().any(|(used, limit)| limit.is_some_and(|limit| used > limit))
}

fn quota_table(quotas: &[QuotaView]) -> String {
    let usage = |used: u64, limit: Option<u64>, text: fn(u64) -> String| match limit {
        Some(limit) => format!("{} of {}", text(used), text(limit)),
        None => text(used),
    };
    let row = |quota: &QuotaView| {
        [
            quota.tag.clone(),
            usage(quota.used_vcpus, quota.vcpus, |count| count.to_string()),
            usage(quota.used_memory_mib, quota.memory_mib, mib),
            usage(quota.used_storage_bytes, quota.storage_bytes, bytes),
            caps_of_each_vm(quota),
        ]
    };
    table(["TAG", "VCPUS", "MEMORY", "STORAGE", "EACH VM AT MOST"], &[], quotas.iter().map(row))
}

fn caps_of_each_vm(quota: &QuotaView) -> String {
    let limits = quota.vm_limits;
    let caps = [
        limits.iops.map(|iops| format!("{iops} IOPS")),
        limits.disk_bytes_per_s.map(|rate| format!("disks {}", rate_text(rate))),
        limits.net_bytes_per_s.map(|rate| format!("NICs {}", rate_text(rate))),
        limits.cpu_weight.map(|weight| format!("CPU weight {weight}")),
        quota.priority.map(|priority| format!("priority {}", format!("{priority:?}").to_lowercase())),
    ];
    caps.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
