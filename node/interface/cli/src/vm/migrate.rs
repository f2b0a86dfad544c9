//! `pollux vm migrate`: starts and follows a live migration, or estimates its cost.

use std::time::Duration;

use clap::Args;
use pollux_api::{
    ApiError, ErrorCode, MigrateVm, MigrationDryRunTargetView, MigrationForecastView, MigrationStorageMode,
    MigrationVolumePlanView, Preflight, PreflightView,
};
use pollux_state::frozen_reason_texts::is_not_converging;

use super::view::{blocker_rows, yes_no};
use crate::{
    CliContext,
    bandwidth_arg::{rate, rate_text},
    exit::{CliError, CliExit},
    operation_progress::{follow, report_result, short, summary},
    output::{bytes, format_ms, list, show, table},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm migrate web --to n2
  pollux vm migrate web --dry-run               # nodes that could take it
  pollux vm migrate web --to n2 --dry-run       # expected duration and pause
  pollux vm migrate web --to n2 --max-blackout 100ms
  pollux vm migrate web --to n2 --bandwidth 1Gbit --allow-throttle
  pollux vm migrate web --to n2 --with-storage  # no replica stays on the source
  pollux vm migrate web --to n2 --warm          # pause it for the whole copy
  pollux vm migrate web --to n2 --detach && pollux op list

Its volumes migrate with it. Volumes that are not in sync at the target are copied there first, while the VM runs, and \
the new replica replaces the one on the source. The VM itself migrates once all volumes are copied and compared. If \
the migration fails, the volumes stay where they were. A stopped VM migrates the same way, and stays stopped.

If the guest writes memory faster than the network carries it, the migration fails with the measured rates, and the VM \
keeps running on its node. With --allow-throttle the guest is slowed down in steps until the copy converges; it \
regains full speed when the migration ends, successful or not.

A node copies two VMs at once; further migrations are queued in order.";

/// Arguments of `vm migrate`.
#[derive(Debug, Args)]
pub(crate) struct MigrateArgs {
    #[command(flatten)]
    vms: super::bulk::VmSelector,
    /// Target node.
    #[arg(long, value_name = "NODE", required_unless_present = "dry_run")]
    to: Option<String>,
    /// Longest pause of the guest at the switchover.
    #[arg(long, value_name = "TIME", default_value = "300ms", value_parser = milliseconds)]
    max_blackout: u32,
    /// Bandwidth limit for the copy, such as `100MB` or `1Gbit` per second. It does not apply to the last pages of the
    /// paused guest.
    #[arg(long, value_name = "RATE", value_parser = rate)]
    bandwidth: Option<u64>,
    /// Throttle the guest in steps if it dirties memory faster than it can be copied.
    #[arg(long)]
    allow_throttle: bool,
    /// Pause the guest for the whole copy. Downtime is longer than with live migration, but it always converges.
    #[arg(long, conflicts_with_all = ["max_blackout", "allow_throttle"])]
    warm: bool,
    /// Leave no replica of its volumes on the source; refused if one would stay.
    #[arg(long, conflicts_with_all = ["compute_only", "remote_storage"])]
    with_storage: bool,
    /// Copy no volumes; refused unless all of them are in sync at the target.
    #[arg(long, conflicts_with = "remote_storage")]
    compute_only: bool,
    /// Copy no volumes; the VM uses those without a replica at the target over the network.
    #[arg(long, alias = "from-afar")]
    remote_storage: bool,
    /// Pool at the target for the copied volumes [default: the pool with the same name as on the source, or the only
    /// one].
    #[arg(long, value_name = "POOL", conflicts_with_all = ["compute_only", "remote_storage"])]
    pool: Option<String>,
    /// Only show the blockers and the expected cost.
    #[arg(long, conflicts_with_all = ["detach", "tags"])]
    dry_run: bool,
    /// Do not wait for the migration to finish.
    #[arg(long)]
    detach: bool,
}

impl MigrateArgs {
    fn storage(&self) -> MigrationStorageMode {
        if self.with_storage {
            MigrationStorageMode::With
        } else if self.compute_only {
            MigrationStorageMode::ComputeOnly
        } else if self.remote_storage {
            MigrationStorageMode::RemoteStorage
        } else {
            MigrationStorageMode::Auto
        }
    }
}

pub(crate) async fn run(context: &CliContext, verb: MigrateArgs) -> Result<(), CliError> {
    if verb.dry_run {
        return preflight(context, verb).await;
    }

    let storage = verb.storage();
    let MigrateArgs { vms, to, max_blackout, bandwidth, allow_throttle, detach, warm, pool, .. } = verb;
    let to = to.ok_or_else(|| CliError::usage("the target is missing: give --to NODE"))?;
    let help = convergence_hint(bandwidth.is_some(), allow_throttle);
    let request =
        MigrateVm { to: to.clone(), blackout_ms_max: max_blackout, bandwidth, allow_throttle, warm, storage, pool };
    let Some(name) = vms.name.clone() else {
        return vms.run(context, pollux_api::VmAction::Migrate(request), "migrating", async |vm| Ok(vm)).await;
    };

    crate::volume::redundancy_warnings::warn_of_migration(&context.client, &name, &to).await;
    let started = match context.client.migrate_vm(&name, &request).await {
        Ok(operation) => operation,
        Err(error) => return Err(super::suggest_name(context, &name, Some(&to), error).await),
    };
    if detach {
        return show(context.format, &summary(&started), |_| {
            let id = short(&started.id);
            let from = &started.from;
            format!("migrating {name} from {from} to {to}; follow it with `pollux op watch {id}`\n")
        });
    }

    let end = follow(&context.client, started).await?;
    let stalled = end.reason.as_deref().is_some_and(is_not_converging);
    report_result(context.format, &end).map_err(|failure| if stalled { failure.hint(help) } else { failure })
}

/// Advice for a guest that dirties memory faster than it is copied.
fn convergence_hint(limited: bool, throttled: bool) -> String {
    let mut options = Vec::new();
    if limited {
        options.push("raise --bandwidth, or leave it out");
    }
    if !throttled {
        options.push("add --allow-throttle, which slows the guest down");
    }
    options.push("raise --max-blackout");
    options.push("add --warm, which pauses the guest for the whole copy");
    format!("wait until the guest writes less, or {}", options.join("; or "))
}

/// Shows a migration's blockers and cost. Exits with the code that the migration itself would return.
async fn preflight(context: &CliContext, verb: MigrateArgs) -> Result<(), CliError> {
    let storage = verb.storage();
    let MigrateArgs { vms, to, max_blackout, bandwidth, allow_throttle, warm, pool, .. } = verb;
    let name = vms.name.unwrap_or_default();
    let request =
        Preflight { to: to.clone(), blackout_ms_max: max_blackout, bandwidth, allow_throttle, warm, storage, pool };
    let view = match context.client.preflight_vm(&name, &request).await {
        Ok(view) => view,
        Err(error) => return Err(super::suggest_name(context, &name, to.as_deref(), error).await),
    };
    let budget_ms = if warm { None } else { Some(max_blackout) };
    show(context.format, &view, |view| match (&to, view.targets.as_slice()) {
        (Some(_), [target]) => target_details(view, target, budget_ms),
        _ => target_table(view),
    })?;

    if !view.targets.iter().any(|target| target.fits) {
        let what = format!("VM {name} cannot migrate to {}", to.as_deref().unwrap_or("any node"));
        return Err(ApiError::new(ErrorCode::MigrationBlocked, what).vm(&name).hint("nothing was started").into());
    }
    let Some(why) = view.targets.iter().find_map(|target| target.forecast.as_ref()?.why_not.as_ref()) else {
        return Ok(());
    };
    let message = format!("the migration of VM {name} would not converge");
    let error = ApiError::new(ErrorCode::MigrationNotConverging, why).vm(&name);
    Err(CliError::wrap(CliExit::Failed, message, error).hint(convergence_hint(bandwidth.is_some(), allow_throttle)))
}

/// Table of all nodes with their blockers.
fn target_table(view: &PreflightView) -> String {
    let rows = view
        .targets
        .iter()
        .flat_map(|target| blocker_rows([target.node.as_str(), yes_no(target.fits), ""], &target.obstacles));
    let heading = view.from.as_deref().map_or_else(String::new, |from| format!("VM {} runs on {from}\n\n", view.vm));
    heading + &table(["NODE", "FITS", "WHY NOT"], &[], rows)
}

/// `budget_ms` is the allowed blackout; a warm migration has none.
fn target_details(view: &PreflightView, target: &MigrationDryRunTargetView, budget_ms: Option<u32>) -> String {
    let from = view.from.as_deref().unwrap_or("nowhere");
    let mut text = format!("VM {} from {from} to {}: dry run, nothing is started\n\n", view.vm, target.node);
    if !target.obstacles.is_empty() {
        text.push_str("blockers:\n");
        for blocker in &target.obstacles {
            text.push_str(&format!("  {}: {}\n", blocker.about, blocker.what));
        }
    }
    for note in &target.notes {
        text.push_str(&format!("{}: {}\n", note.about, note.what));
    }
    if let Some(why) = &target.no_forecast {
        text.push_str(&format!("the migration is possible, but there is no forecast of its cost: {why}\n"));
    }
    if let Some(forecast) = &target.forecast {
        let volumes = target.disks.iter().filter_map(|disk| disk.copy_bytes).fold(0, u64::saturating_add);
        text.push_str(&forecast_text(forecast, budget_ms, volumes));
    }
    if !target.disks.is_empty() {
        text.push_str(&format!("\n{}", volume_table(&target.disks)));
    }
    text
}

/// Table of the VM's volumes, with the copies that the migration needs.
fn volume_table(disks: &[MigrationVolumePlanView]) -> String {
    let rows = disks.iter().map(|disk| {
        let what = match (&disk.from, &disk.to) {
            (None, Some(_)) => "none: in sync there".to_owned(),
            (None, None) => "none: used over the network".to_owned(),
            (Some(from), _) => {
                let size = disk.copy_bytes.map(|size| format!("{} ", bytes(size))).unwrap_or_default();
                format!("{size}first, then removed from {from}")
            }
        };
        [disk.volume.clone(), disk.to.clone().unwrap_or_default(), what]
    });
    table(["VOLUME", "AT TARGET", "COPY"], &[], rows)
}

fn forecast_text(forecast: &MigrationForecastView, budget_ms: Option<u32>, volume_bytes: u64) -> String {
    let writes = match forecast.working_set_bytes {
        0 => rate_text(forecast.dirty_bytes_per_s),
        set => format!("{} or more, within {}", rate_text(forecast.dirty_bytes_per_s), bytes(set)),
    };
    let blackout = match budget_ms {
        Some(budget_ms) => format!("about {} ms, {budget_ms} ms allowed", forecast.blackout_ms),
        None => format!("about {}, for the whole copy", format_ms(forecast.blackout_ms)),
    };
    let mut rows = vec![
        ("memory in use", bytes(forecast.memory_bytes)),
        ("guest writes", writes),
        ("copied at", rate_text(forecast.copy_bytes_per_s)),
        ("converges", yes_no(forecast.converges).to_owned()),
        ("rounds", forecast.rounds.to_string()),
        ("on the wire", bytes(forecast.wire_bytes)),
        ("takes", format_ms(forecast.total_ms)),
        ("blackout", blackout),
    ];
    if volume_bytes > 0 {
        // Volumes travel no faster than memory, and leave room for the guest's own writes.
        let least = volume_bytes.saturating_mul(1000) / forecast.copy_bytes_per_s.max(1);
        let first = format!("{} are copied before that, in {} at least", bytes(volume_bytes), format_ms(least));
        rows.push(("volumes", first));
    }
    if forecast.throttle_percent > 0 {
        rows.push(("throttle", format!("the guest would be slowed down by {} %", forecast.throttle_percent)));
    }
    list(rows)
}

/// A time in whole milliseconds, at least one.
pub(super) fn milliseconds(text: &str) -> Result<u32, CliError> {
    let time: Duration = humantime::parse_duration(text)
        .map_err(|error| CliError::usage(format!("{error}; write it as 300ms or 1s")))?;
    match u32::try_from(time.as_millis()) {
        Ok(0) => Err(CliError::usage("give at least 1ms")),
        Ok(ms) => Ok(ms),
        Err(_) => Err(CliError::usage("give less than 49 days")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forecast_reads_like_one() {
        let forecast = MigrationForecastView {
            converges: true,
            why_not: None,
            rounds: 3,
            total_ms: 2_100,
            wire_bytes: 90 << 20,
            blackout_ms: 41,
            throttle_percent: 40,
            memory_bytes: 300 << 20,
            dirty_bytes_per_s: 12 << 20,
            working_set_bytes: 200 << 20,
            copy_bytes_per_s: 310 << 20,
        };
        insta::assert_snapshot!(forecast_text(&forecast, Some(300), 31 << 30), @r"
        memory in use  300 MiB
        guest writes   12.0 MiB/s or more, within 200 MiB
        copied at      310 MiB/s
        converges      yes
        rounds         3
        on the wire    90.0 MiB
        takes          2s
        blackout       about 41 ms, 300 ms allowed
        volumes        31.0 GiB are copied before that, in 1m42s at least
        throttle       the guest would be slowed down by 40 %
        ");
    }

    #[test]
    fn what_becomes_of_each_volume_has_a_line() {
        let disk = |volume: &str, from: Option<&str>, to: Option<&str>, copy_bytes| MigrationVolumePlanView {
            volume: volume.into(),
            from: from.map(Into::into),
            to: to.map(Into::into),
            copy_bytes,
        };
        let all = [
            disk("root", None, Some("n2:fast"), None),
            disk("data", Some("n1:fast"), Some("n2:fast"), Some(3 << 30)),
            disk("archive", None, None, None),
        ];
        insta::assert_snapshot!(volume_table(&all), @r"
        VOLUME   AT TARGET  COPY
        root     n2:fast    none: in sync there
        data     n2:fast    3.0 GiB first, then removed from n1:fast
        archive  -          none: used over the network
        ");
    }

    #[test]
    fn every_reason_has_a_line_and_every_node_a_name() {
        let target = |node: &str, reasons: &[&str]| MigrationDryRunTargetView {
            node: node.into(),
            fits: reasons.is_empty(),
            obstacles: reasons.iter().map(|what| pollux_api::Blocker::new("memory", *what)).collect(),
            notes: Vec::new(),
            forecast: None,
            no_forecast: None,
            disks: Vec::new(),
        };
        let targets = vec![target("n2", &[]), target("n3", &["it has no bridge br0", "it is down"])];
        let view = PreflightView { vm: "web".into(), from: Some("n1".into()), targets };
        insta::assert_snapshot!(target_table(&view), @r"
        VM web runs on n1

        NODE  FITS  WHY NOT
        n2    yes   -
        n3    no    it has no bridge br0
                    it is down
        ");
    }

    #[test]
    fn a_blackout_is_a_time_of_at_least_a_millisecond() {
        assert_eq!(milliseconds("300ms"), Ok(300));
        assert_eq!(milliseconds("1s 500ms"), Ok(1500));
        assert!(milliseconds("0s").is_err());
        assert!(milliseconds("100us").is_err());
        assert!(milliseconds("300").unwrap_err().message.contains("300ms"), "the error shows a unit");
        assert!(milliseconds("50days").is_err());
    }
}
