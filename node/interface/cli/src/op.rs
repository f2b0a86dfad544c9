//! `pollux op`: long-running operations, which continue whether or not they are watched.

use clap::Subcommand;
use pollux_api::{OperationKind, OperationResult, OperationView};
use pollux_display::operation::state;

use super::{
    CliContext,
    bandwidth_arg::rate_text,
    exit::CliError,
    operation_progress::{follow, pause_breakdown, report_result, short, summary},
    output::{OutputFormat, age, bytes, emit, format_ms, format_time, list, now_ms, show, table},
};

/// Operation commands.
#[derive(Debug, Subcommand)]
pub(crate) enum OperationSubcommand {
    /// List the running and recent operations, newest first.
    List,
    /// Show one operation: its progress, or its result and cost.
    Show {
        /// ID of the operation, or a unique prefix.
        id: String,
    },
    /// Follow an operation to its end. Ctrl-C stops only the display.
    Watch {
        /// ID of the operation, or a unique prefix.
        id: String,
    },
    /// Cancel an operation and wait for it to end. An operation past its point of no return still succeeds.
    Cancel {
        /// ID of the operation, or a unique prefix.
        id: String,
        /// Do not wait for it to end.
        #[arg(long)]
        detach: bool,
    },
}

pub(crate) async fn run(context: &CliContext, verb: OperationSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        OperationSubcommand::List => {
            context.show_read(&client.operations().await?, |all| operation_table(all, now_ms()))
        }
        OperationSubcommand::Show { id } => {
            context.show_read(&client.operation(&id).await?, |one| operation_details(one, now_ms()))
        }
        OperationSubcommand::Watch { id } => {
            let end = follow(client, client.operation(&id).await?).await?;
            report_result(context.format, &end)
        }
        OperationSubcommand::Cancel { id, detach: true } => {
            show(context.format, &client.cancel_operation(&id).await?, |one| {
                format!("operation {} is being cancelled\n", short(&one.id))
            })
        }
        OperationSubcommand::Cancel { id, detach: false } => {
            let end = follow(client, client.cancel_operation(&id).await?).await?;
            let id = short(&end.id);
            // For this command, a cancelled operation is success.
            if end.result == Some(OperationResult::Cancelled) {
                let effect = match end.kind {
                    OperationKind::Drain => format!("{} takes VMs again", end.vm),
                    OperationKind::Balance => "migrations that have started continue".to_owned(),
                    OperationKind::MoveVolume if end.rebuild => format!("{} is not rebuilt for an hour", end.vm),
                    OperationKind::Migrate | OperationKind::MoveVolume | OperationKind::Unknown => {
                        format!("{} stays on {}", end.vm, end.from)
                    }
                };
                let text = format!("operation {id} is cancelled; {effect}\n");
                return show(context.format, &summary(&end), |_| text);
            }
            if end.result == Some(OperationResult::Succeeded) && context.format == OutputFormat::Table {
                emit(&format!("operation {id} was past the point of no return\n"))?;
            }
            report_result(context.format, &end)
        }
    }
}

fn kind(operation: &OperationView) -> &'static str {
    match operation.kind {
        OperationKind::Migrate => "migrate",
        OperationKind::MoveVolume if operation.rebuild => "rebuild",
        OperationKind::MoveVolume => "move-volume",
        OperationKind::Balance => "balance",
        OperationKind::Unknown => "unknown",
        OperationKind::Drain => "drain",
    }
}

fn operation_table(operations: &[OperationView], now: u64) -> String {
    let rows = operations.iter().map(|operation| {
        [
            short(&operation.id).to_owned(),
            kind(operation).to_owned(),
            operation.vm.clone(),
            operation.from.clone(),
            operation.to.clone(),
            state(operation),
            age(now, operation.started),
            operation.ended.map(|ended| age(ended, operation.started)).unwrap_or_default(),
            operation.reason.clone().or_else(|| operation.trigger.clone()).unwrap_or_default(),
        ]
    });
    table(["ID", "KIND", "WHAT", "FROM", "TO", "STATE", "STARTED", "TOOK", "REASON"], &[6, 7], rows)
}

fn operation_details(operation: &OperationView, now: u64) -> String {
    let mut rows =
        vec![("operation", operation.id.clone()), ("kind", kind(operation).to_owned()), ("state", state(operation))];
    let ends = [("from", operation.from.clone()), ("to", operation.to.clone())];
    match operation.kind {
        OperationKind::Migrate => rows.extend([("vm", operation.vm.clone())].into_iter().chain(ends)),
        OperationKind::MoveVolume => rows.extend([("volume", operation.vm.clone())].into_iter().chain(ends)),
        OperationKind::Drain => {
            rows.push(("node", operation.vm.clone()));
            if !operation.left.is_empty() {
                rows.push(("VMs left", operation.left.join(", ")));
            }
            if !operation.volumes_left.is_empty() {
                rows.push(("volumes left", operation.volumes_left.join(", ")));
            }
        }
        OperationKind::Balance | OperationKind::Unknown => {}
    }
    rows.extend(operation.trigger.clone().map(|why| ("automatic", why)));
    if operation.kind == OperationKind::Migrate {
        let bandwidth = operation.bandwidth.map(|rate| format!("at most {}", rate_text(rate)));
        rows.extend([
            ("blackout", format!("at most {} ms requested", operation.blackout_ms_max)),
            ("bandwidth", bandwidth.unwrap_or_else(|| "unlimited".to_owned())),
            ("throttle", if operation.allow_throttle { "allowed" } else { "not allowed" }.to_owned()),
        ]);
    }
    rows.push(("started", format!("{} ({} ago)", format_time(operation.started), age(now, operation.started))));
    if let Some(ended) = operation.ended {
        rows.push(("ended", format!("{}, after {}", format_time(ended), age(ended, operation.started))));
    }
    rows.extend(operation.reason.clone().map(|reason| ("reason", reason)));
    if let Some(progress) = &operation.progress {
        rows.push(("round", progress.round.to_string()));
        rows.push(("sent", format!("{} ({} on the wire)", bytes(progress.sent_bytes), bytes(progress.wire_bytes))));
        let left = format!("{} pages, {} dirtied per second", progress.pages_left, progress.dirty_pages_per_s);
        rows.push(("left", left));
    }
    if let Some(report) = &operation.report {
        rows.push(("paused", format!("{} ms: {}", report.pause_ms, pause_breakdown(&report.parts))));
        let downtime = report.silence_ms.map_or_else(
            || "not known: the guest's first frame has not been reported yet".to_owned(),
            |ms| format!("{ms} ms: from the pause to the guest's first frame from {}", operation.to),
        );
        rows.push(("downtime", downtime));
        if report.throttle_percent > 0 {
            rows.push(("throttled", format!("by up to {} %", report.throttle_percent)));
        }
        rows.push(("rounds", report.rounds.to_string()));
        rows.push(("pages", format!("{}, of which {} zero", report.pages, report.zero_pages)));
        rows.push(("on the wire", bytes(report.wire_bytes)));
        rows.push(("took", format_ms(report.total_ms)));
    }
    list(rows)
}
