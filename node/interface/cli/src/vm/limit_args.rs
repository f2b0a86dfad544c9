//! The flags of `vm create` and `vm set` that limit a VM's resources.

use clap::Args;
use pollux_api::VmLimits;

use crate::{bandwidth_arg::rate, exit::CliError};

/// Limits on a VM's resources.
#[derive(Debug, Default, Args)]
#[group(skip)]
pub(super) struct VmLimitArgs {
    /// Limit the requests per second of all disks together; `none` removes the limit.
    #[arg(long, value_name = "COUNT", value_parser = count_or_none::<u64>)]
    iops: Option<u64>,
    /// Limit the bandwidth of all disks together, such as 200MB; or `none`.
    #[arg(long, value_name = "RATE", value_parser = rate_or_none)]
    disk_bandwidth: Option<u64>,
    /// Limit the bandwidth of all NICs together in each direction, such as 1Gbit; or `none`.
    #[arg(long, value_name = "RATE", value_parser = rate_or_none)]
    net_bandwidth: Option<u64>,
    /// Share of a busy host's CPUs relative to other VMs, 1 to 10000 [default: 100].
    #[arg(long, value_name = "WEIGHT", value_parser = count_or_none::<u64>)]
    cpu_weight: Option<u64>,
}

impl From<VmLimitArgs> for VmLimits {
    fn from(flags: VmLimitArgs) -> Self {
        let VmLimitArgs { iops, disk_bandwidth, net_bandwidth, cpu_weight } = flags;
        Self { iops, disk_bytes_per_s: disk_bandwidth, net_bytes_per_s: net_bandwidth, cpu_weight }
    }
}

pub(super) fn is_none(text: &str) -> bool {
    ["none", "unlimited", "0"].iter().any(|word| word.eq_ignore_ascii_case(text.trim()))
}

pub(super) fn count_or_none<N: std::str::FromStr + Default>(text: &str) -> Result<N, CliError> {
    if is_none(text) {
        Ok(N::default())
    } else {
        text.trim().parse().map_err(|_| CliError::usage("give a whole number, or none"))
    }
}

fn rate_or_none(text: &str) -> Result<u64, CliError> {
    if is_none(text) { Ok(0) } else { rate(text) }
}
