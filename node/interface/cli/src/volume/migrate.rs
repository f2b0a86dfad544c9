//! `pollux volume move`: starts a storage migration and shows its progress.

use std::time::Duration;

use clap::Args;
use pollux_api::{ApiError, ErrorKind, MoveVolume, OperationResult, OperationView, VolumeView};
use pollux_http::client::ApiClient;
use pollux_state::whole_ms;

use super::redundancy_warnings::{self, VolumeReplicaChange};
use crate::{
    CliContext,
    bandwidth_arg::rate,
    exit::{CliError, CliExit},
    operation_progress::short,
    output::{bytes, format_ms, note, show},
    polling::{PollingTimeLimit, poll_until, unless_interrupted},
    suggest,
};

pub(super) const EXAMPLES: &str = "Examples:
  pollux volume move data --to n3:fast                  # move the only replica
  pollux volume move data --from n1:fast --to n1:slow   # on the same node
  pollux volume move data --from n1:fast --to n3:fast --keep 10m
  pollux volume move data --to n3:fast --bandwidth 1Gbit

The VM keeps running. Its data is copied in the background, new writes go to both replicas, and the replicas are \
compared before the old one is deleted. With --keep the old replica stays in sync for that time, and `pollux op \
cancel` undoes the migration.";

/// Interval between progress polls.
const POLL_INTERVAL_MS: u64 = 250;

/// Arguments of `volume move`.
#[derive(Debug, Args)]
pub(crate) struct MoveVolumeArgs {
    /// Name of the volume.
    name: String,
    /// Target pool.
    #[arg(long, value_name = "NODE:POOL")]
    to: String,
    /// Pool of the replica to move; required if the volume has several replicas.
    #[arg(long, value_name = "NODE:POOL")]
    from: Option<String>,
    /// How long to keep the old replica, so that the migration can be undone.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    keep: Duration,
    /// Bandwidth limit for the copy and the comparison, such as `100MB` or `1Gbit` per second. It does not apply to the
    /// VM's own writes.
    #[arg(long, value_name = "RATE", value_parser = rate)]
    bandwidth: Option<u64>,
    /// Do not wait for the migration to finish.
    #[arg(long)]
    detach: bool,
}

pub(super) async fn run(context: &CliContext, verb: MoveVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    let keep_ms = whole_ms(verb.keep);
    if let Some(from) = &verb.from {
        redundancy_warnings::warn(client, &verb.name, VolumeReplicaChange::Move(from, &verb.to)).await;
    }

    let request = MoveVolume { to: verb.to, from: verb.from, keep_ms, bandwidth: verb.bandwidth };
    let started = match client.move_volume(&verb.name, &request).await {
        Ok(operation) => operation,
        // The volume exists, so the missing name is that of a pool.
        Err(error) if error.kind == ErrorKind::NotFound && client.volume(&verb.name).await.is_ok() => {
            return Err(suggest::for_pools(client, &[request.to], error).await);
        }
        Err(error) => return Err(suggest::for_volume(client, &verb.name, error).await),
    };

    let end = if verb.detach {
        started
    } else {
        let interrupted = || {
            let why = format!("no longer following the migration of volume {}, which continues", verb.name);
            CliError::new(CliExit::Interrupted, why)
                .hint(format!("see its progress with `pollux volume show {}`", verb.name))
        };
        unless_interrupted(follow(client, &verb.name, started), interrupted).await?
    };

    if let Some(result) = end.result
        && result != OperationResult::Succeeded
    {
        let cancelled = result == OperationResult::Cancelled;
        let (how, exit) = if cancelled { ("was cancelled", CliExit::Cancelled) } else { ("failed", CliExit::Failed) };
        let why = end.reason.as_deref().map(|why| format!(": {why}")).unwrap_or_default();
        return Err(CliError::new(exit, format!("migrating volume {} {how}{why}", verb.name))
            .of_operation(&end)
            .hint("its replicas have not moved"));
    }
    show(context.format, &end, |end| result_text(end, keep_ms))
}

fn result_text(end: &OperationView, keep_ms: u64) -> String {
    let volume = &end.vm;
    let from = &end.from;
    let to = &end.to;
    let id = short(&end.id);
    match end.ended {
        Some(ended) => {
            let took = format_ms(ended.saturating_sub(end.started));
            format!("volume {volume} has migrated from {from} to {to} in {took}{}\n", cost(end))
        }
        None if keep_ms > 0 => format!(
            "volume {volume} is copied to {to} and compared; {from} stays in sync for {}, and `pollux op cancel \
             {id}` undoes the migration until then\n",
            format_ms(keep_ms)
        ),
        None => format!("volume {volume} is migrating from {from} to {to}; see `pollux op show {id}`\n"),
    }
}

fn cost(end: &OperationView) -> String {
    let Some(copy) = &end.copy else { return String::new() };
    let copied = bytes(copy.copied_bytes);
    let copying = format_ms(copy.copy_ms);
    let comparing = format_ms(copy.compare_ms);
    format!(": {copied} copied in {copying}, compared in {comparing}")
}

/// Waits until the migration has ended, or is only retaining the old replica.
async fn follow(client: &ApiClient, name: &str, started: OperationView) -> Result<OperationView, CliError> {
    let id = started.id.clone();
    let mut is_first_poll = true;
    let poll = async |_: Duration| {
        // The amount left to copy changes constantly, and the operation does not report it.
        if !is_first_poll {
            tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
        }
        is_first_poll = false;
        let operation = client.operation(&id).await?;
        let volume = if operation.ended.is_some() { None } else { client.volume(name).await.ok() };
        Ok::<_, ApiError>((operation, volume))
    };

    let mut last_line = String::new();
    let check = |(operation, volume): &(OperationView, Option<VolumeView>)| {
        if operation.ended.is_some() {
            return Some(operation.clone());
        }
        let volume = volume.as_ref()?;
        let line = progress(volume, operation);
        if line != last_line {
            note(&line);
            last_line = line;
        }
        let kept = volume.moving.as_ref().is_some_and(|moving| moving.phase == "kept");
        (kept && keeps_old_replica(volume)).then(|| operation.clone())
    };

    poll_until((started, None), PollingTimeLimit::Unlimited, poll, check).await.map_err(|error| {
        let ((last, _), why) = error.into_parts();
        // Whatever the error claims, the migration was accepted.
        let what = format!("can no longer follow the migration of volume {}; it continues", last.vm);
        CliError::wrap(CliExit::TimedOut, what, why)
            .hint(format!("try again with `pollux op watch {}`", short(&last.id)))
    })
}

/// The old replica is still in the set: it is being kept, and not on its way out.
fn keeps_old_replica(volume: &VolumeView) -> bool {
    let Some(moving) = &volume.moving else { return false };
    moving.keep_ms > 0 && volume.replicas.iter().any(|replica| replica.place == moving.from && replica.in_sync)
}

fn progress(volume: &VolumeView, operation: &OperationView) -> String {
    let from = &operation.from;
    let to = &operation.to;
    let phase = volume.moving.as_ref().map_or("ending", |moving| moving.phase.as_str());
    let new_replica = volume.replicas.iter().find(|replica| replica.place == *to);
    let left = match new_replica.and_then(|replica| replica.lacks_bytes) {
        Some(left) if phase == "copying" && left > 0 => format!(", {} left", bytes(left)),
        _ => String::new(),
    };
    format!("{} {from} -> {to}: {phase}{left}", volume.name)
}
