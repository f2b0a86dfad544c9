//! Arguments of `pollux node run`, which the package `pollux-daemon` implements.

use std::{net::SocketAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

use clap::Args;
use pollux_state_dir::DEFAULT_DIR;

use super::check::{DEFAULT_FIRMWARE, DEFAULT_QEMU};
use crate::{bandwidth_arg::rate, exit::CliError};

/// Format of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Arguments of `node run`.
#[derive(Debug, Args)]
pub struct NodeRunArgs {
    /// The node's state directory: identity, log and keys.
    #[arg(long, env = "POLLUX_DIR", default_value = DEFAULT_DIR)]
    pub dir: PathBuf,
    /// Absolute path of the QEMU binary for the guests.
    #[arg(long, env = "POLLUX_QEMU", default_value = DEFAULT_QEMU, value_name = "PATH")]
    pub qemu: PathBuf,
    /// Directory with the UEFI firmware for the guests, laid out as in Debian's package ovmf.
    #[arg(long, env = "POLLUX_FIRMWARE", default_value = DEFAULT_FIRMWARE, value_name = "DIRECTORY")]
    pub firmware: PathBuf,
    /// Bandwidth limit per second for bulk transfers from this node, such as `500MB` or `4Gbit`, shared by VM
    /// migrations, replica resyncs and backups. Unlimited by default. Consensus and the guests' own writes always have
    /// priority.
    #[arg(long, env = "POLLUX_BULK_BANDWIDTH", value_name = "RATE", value_parser = rate)]
    pub bulk_bandwidth: Option<u64>,
    /// TCP address for Prometheus metrics, read-only and without authentication. Without it, only the daemon's socket
    /// serves them.
    #[arg(long, value_name = "ADDRESS:PORT", env = "POLLUX_METRICS")]
    pub metrics: Option<SocketAddr>,
    /// TCP address of the HTTPS API and web UI, or `off`. The port is only open while the cluster has users (`pollux
    /// user add`).
    #[arg(long, value_name = "ADDRESS:PORT", env = "POLLUX_WEB", default_value = "[::]:7443", value_parser = web)]
    pub web: HttpsListenAddress,
    /// PEM file with your own certificate for that port, followed by its chain; reloaded every minute [default: issued
    /// by the cluster].
    #[arg(long, value_name = "FILE", env = "POLLUX_WEB_CERTIFICATE", requires = "web_key")]
    pub web_certificate: Option<PathBuf>,
    /// PEM file with the key of that certificate.
    #[arg(long, value_name = "FILE", env = "POLLUX_WEB_KEY", requires = "web_certificate")]
    pub web_key: Option<PathBuf>,
    /// Rate of the background scrub, which compares the replicas of each volume in use on this node, per second.
    // A twentieth of the read rate of a single hard disk, so that its guests do not notice. A terabyte takes a day and
    // a half.
    #[arg(long, env = "POLLUX_SCRUB_RATE", value_name = "RATE", default_value = "8MB", value_parser = rate)]
    pub scrub_rate: u64,
    /// Scrub rate for all volumes in one pool together. Default: four times --scrub-rate. Set it alike on all nodes.
    #[arg(long, env = "POLLUX_SCRUB_POOL_RATE", value_name = "RATE", value_parser = rate)]
    pub scrub_pool_rate: Option<u64>,
    /// Pause between two scrubs of a volume; `0s` turns scrubbing off.
    // Debian's mdadm checks md arrays once a month, and data that decays between two scrubs has no second copy until
    // the next one.
    #[arg(
        long,
        env = "POLLUX_SCRUB_EVERY",
        value_name = "TIME",
        default_value = "7d",
        value_parser = humantime::parse_duration
    )]
    pub scrub_every: Duration,
    /// Access replicas with direct I/O, bypassing the host's page cache, like `cache=none`: `on` or `off`.
    #[arg(
        long,
        env = "POLLUX_DIRECT_IO",
        value_name = "ON|OFF",
        default_value = "off",
        action = clap::ArgAction::Set,
        value_parser = clap::builder::BoolishValueParser::new(),
        hide_possible_values = true
    )]
    pub direct_io: bool,
    /// Memory limit for each process that works on a backup repository; see docs/backups.md for the need.
    #[arg(
        long,
        env = "POLLUX_BACKUP_MEMORY",
        value_name = "SIZE",
        default_value = "4G",
        value_parser = pollux_api::size::size
    )]
    pub backup_memory: u64,
    /// Range of user IDs for the VMs, one each; reserve it for them.
    #[arg(
        long,
        env = "POLLUX_GUEST_USERS",
        value_name = "FIRST-LAST",
        default_value = "1879048192-1880096767",
        value_parser = users
    )]
    pub guest_users: RangeInclusive<u32>,
    /// Handle disk and NIC requests on QEMU's main thread instead of the vCPU: `on` or `off`. `off` shortens the pauses
    /// of a lockstep guest, but each request blocks its vCPU for longer [default: on under KVM, otherwise off].
    #[arg(
        long,
        env = "POLLUX_IOEVENTFD",
        value_name = "ON|OFF",
        value_parser = clap::builder::BoolishValueParser::new(),
        hide_possible_values = true
    )]
    pub ioeventfd: Option<bool>,
    /// Keep the memory and the threads of each guest on one NUMA node of this host, if it fits: `on` or `off`.
    #[arg(
        long,
        env = "POLLUX_NUMA",
        value_name = "ON|OFF",
        default_value = "on",
        action = clap::ArgAction::Set,
        value_parser = clap::builder::BoolishValueParser::new(),
        hide_possible_values = true
    )]
    pub numa: bool,
    /// Grace period for guests when the daemon is stopped. VMs with restart protection migrate to other nodes; the
    /// others get an ACPI shutdown and start again with the next daemon. A second signal ends the wait.
    #[arg(
        long,
        env = "POLLUX_STOP_GUESTS",
        value_name = "TIME",
        default_value = "0s",
        value_parser = humantime::parse_duration
    )]
    pub stop_guests: Duration,
    /// How long paused guests are kept for the next daemon to resume, when the daemon restarts but the host does not.
    /// After that their memory is released and they reboot. After SIGUSR2 they are always kept, for 10 minutes by
    /// default.
    #[arg(
        long,
        env = "POLLUX_KEEP_GUESTS",
        value_name = "TIME",
        default_value = "0s",
        value_parser = humantime::parse_duration
    )]
    pub keep_guests: Duration,
    /// Control group for the VMs; no other daemon may use it [default: named after cluster and node].
    #[arg(long, env = "POLLUX_CGROUP", value_name = "NAME", value_parser = group_name)]
    pub cgroup: Option<String>,
    /// Kernel file that resets this host immediately: `/proc/sysrq-trigger`. Without it, `pollux chaos inject NODE
    /// reset` is refused.
    #[arg(long, env = "POLLUX_RESET_BY", value_name = "FILE")]
    pub reset_by: Option<PathBuf>,
    /// Format of the log on standard error. POLLUX_LOG sets its filter, such as `info` or `pollux=debug`.
    #[arg(long, env = "POLLUX_LOG_FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
}

/// The address of the HTTPS API, if enabled.
#[derive(Debug, Clone, Copy)]
pub struct HttpsListenAddress(pub Option<SocketAddr>);

fn web(text: &str) -> Result<HttpsListenAddress, CliError> {
    if matches!(text, "off" | "no" | "") {
        return Ok(HttpsListenAddress(None));
    }
    let address = text.parse().map_err(|_| CliError::usage("give an address such as 192.0.2.11:7443, or off"))?;
    Ok(HttpsListenAddress(Some(address)))
}

/// Name of one directory in the cgroup hierarchy.
fn group_name(text: &str) -> Result<String, CliError> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    if text.is_empty() || text.len() > 64 || !text.chars().all(is_allowed) {
        return Err(CliError::usage("up to 64 letters, digits, '-' and '_'"));
    }
    Ok(text.to_owned())
}

/// Parses the range of user IDs for VMs.
fn users(text: &str) -> Result<RangeInclusive<u32>, CliError> {
    let invalid = || {
        CliError::usage(format!(
            "'{text}' is not a range of user IDs like 1879048192-1880096767, excluding 0 and 65534 to 65535"
        ))
    };
    let (first, last) = text.split_once('-').ok_or_else(invalid)?;
    let first: u32 = first.parse().map_err(|_| invalid())?;
    let last: u32 = last.parse().map_err(|_| invalid())?;
    let range = first..=last;

    // Root, nobody, and the two numbers that mean "none".
    let reserved = [0, 65_534, 65_535, u32::MAX];
    if range.is_empty() || reserved.iter().any(|number| range.contains(number)) {
        return Err(invalid());
    }
    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_uid_range_excludes_reserved_ids() {
        assert_eq!(users("1879048192-1880096767"), Ok(1_879_048_192..=1_880_096_767));
        for bad in ["", "5", "9-5", "0-10", "60000-70000", "4000000000-4294967295", "a-b", "1-2-3"] {
            assert!(users(bad).is_err(), "{bad} was accepted");
        }
    }
}
