//! `pollux cluster set` and `show`: what the cluster does without an operator.

use std::time::Duration;

use clap::Args;
use pollux_api::{ClusterSettingsView, Protection, SetClusterSettings};

use crate::{
    CliContext,
    exit::CliError,
    output::{format_duration, format_time, list, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux cluster set --rebuild-after 10m --balance auto
  pollux cluster set --rebuild-after off
  pollux cluster set --default-pool fast
  pollux cluster set --memory-overcommit 1.5

Choose a rebuild delay that is longer than a host's reboot: a replica that returns only needs the writes that it has \
missed.";

/// Arguments of `cluster set`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct ClusterSetArgs {
    /// Rebuild a replica in another pool once it has been lost for this long: 10s to 30 days, or `off`.
    #[arg(long, value_name = "TIME", value_parser = rebuild_delay, allow_hyphen_values = true)]
    rebuild_after: Option<RebuildDelay>,
    /// Whether the cluster balances its hosts by itself.
    #[arg(long, value_enum, value_name = "MODE", ignore_case = true)]
    balance: Option<BalanceModeArg>,
    /// Name of the pools that new volumes use unless --pool names others; "" for any pool.
    #[arg(long, value_name = "POOL")]
    default_pool: Option<String>,
    /// Protection of new VMs unless --protect names one, if the cluster can provide it.
    #[arg(long, value_enum, value_name = "KIND", ignore_case = true)]
    default_protection: Option<DefaultProtectionArg>,
    /// Memory that the VMs of a host may have together, as a multiple of the host's: 1 to 100.
    #[arg(long, value_name = "RATIO", value_parser = overcommit_percent)]
    memory_overcommit: Option<u32>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum DefaultProtectionArg {
    Restart,
    None,
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
fn overcommit_percent(text: &str) -> Result<u32, CliError> {
    match text.trim().parse::<f64>() {
        Ok(ratio @ 1.0..=100.0) => Ok((ratio * 100.0).round() as u32),
        _ => Err(CliError::usage("give a ratio from 1 to 100, such as 1.5")),
    }
}

#[derive(Debug, Clone, Copy)]
enum RebuildDelay {
    Off,
    After(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum BalanceModeArg {
    /// When the gain is worth the migrations, and at most every 30 minutes.
    Auto,
    /// Only on `pollux cluster balance`.
    Off,
}

fn rebuild_delay(text: &str) -> Result<RebuildDelay, CliError> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(RebuildDelay::Off);
    }
    match humantime::parse_duration(text.trim()) {
        Ok(delay) => Ok(RebuildDelay::After(delay)),
        Err(_) => Err(CliError::usage("give a time from 10s to 30 days, such as 10m, or `off`")),
    }
}

pub(crate) async fn set(context: &CliContext, verb: &ClusterSetArgs) -> Result<(), CliError> {
    let (auto_rebuild, rebuild_after_s) = match verb.rebuild_after {
        None => (None, None),
        Some(RebuildDelay::Off) => (Some(false), None),
        Some(RebuildDelay::After(delay)) => (Some(true), Some(delay.as_secs())),
    };
    let auto_balance = verb.balance.map(|mode| mode == BalanceModeArg::Auto);
    let default_protection = verb.default_protection.map(|kind| match kind {
        DefaultProtectionArg::Restart => Protection::Restart,
        DefaultProtectionArg::None => Protection::None,
    });
    let request = SetClusterSettings {
        auto_rebuild,
        rebuild_after_s,
        auto_balance,
        default_pool: verb.default_pool.clone(),
        default_protection,
        memory_overcommit_percent: verb.memory_overcommit,
    };
    show(context.format, &context.client.set_settings(&request).await?, text)
}

pub(crate) fn text(settings: &ClusterSettingsView) -> String {
    let delay = settings.rebuild_after_s.map(|seconds| format_duration(Duration::from_secs(seconds)));
    let healing = match (settings.healing.paused_until, settings.healing.despite_storm_until) {
        (Some(until), _) => format!("paused until {}", format_time(until)),
        (None, Some(until)) => format!("on; until {} however many hosts fail together", format_time(until)),
        (None, None) => "on".to_owned(),
    };
    let ratio = settings.memory_overcommit_percent.map(|percent| (f64::from(percent) / 100.0).to_string());
    list([
        ("rebuild-after", delay.unwrap_or_else(|| "off".to_owned())),
        ("balance", if settings.auto_balance { "auto" } else { "off" }.to_owned()),
        ("default-pool", settings.default_pool.clone().unwrap_or_else(|| "none".to_owned())),
        (
            "default-protection",
            if settings.default_protection == Protection::None { "none" } else { "restart" }.to_owned(),
        ),
        ("memory-overcommit", ratio.unwrap_or_else(|| "any".to_owned())),
        ("healing", healing),
        ("notifications", if settings.channels.is_empty() { "none".to_owned() } else { settings.channels.join(", ") }),
    ])
}
