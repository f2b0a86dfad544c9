//! Waits until a volume's replicas exist, and shows the progress.

use std::{collections::BTreeSet, time::Duration};

use pollux_api::{ReplicaState, VolumeView};
use pollux_http::client::ApiClient;
use tokio::time::Instant;

use crate::{
    exit::{CliError, CliExit},
    output::{format_duration, note},
    polling::{PollingError, PollingTimeLimit, poll_until, record_view, unless_interrupted},
};

/// Waits until every replica exists. One that cannot be created is a failure; the others stay.
pub(super) async fn until_created(
    client: &ApiClient,
    first: VolumeView,
    limit: Duration,
) -> Result<VolumeView, CliError> {
    let name = first.name.clone();
    let mut seen = None;
    let mut reported = BTreeSet::new();
    let poll =
        async |wait| client.volume_after(&name, seen.as_ref(), wait).await.map(|view| record_view(&mut seen, view));
    let check = |volume: &VolumeView| {
        report_ready(volume, &mut reported);
        if let Some(error) = failed(volume) {
            return Some(Err(error));
        }
        if pending_pools(volume).is_empty() { Some(Ok(volume.clone())) } else { None }
    };

    let waiting = async {
        match poll_until(first, PollingTimeLimit::Until(Instant::now() + limit), poll, check).await {
            Ok(end) => end,
            Err(PollingError::TimedOut(last)) => {
                let pools = pending_pools(&last).join(", ");
                let limit = format_duration(limit);
                let why = format!("volume {name} is created, but after {limit} it is not ready in {pools}");
                let hint = format!(
                    "check with `pollux pool list` that those pools work; see the progress with `pollux volume \
                     show {name}`"
                );
                Err(CliError::new(CliExit::TimedOut, why).hint(hint))
            }
            Err(PollingError::Failed(_, error)) => Err(error.into()),
        }
    };
    let interrupted = || {
        CliError::new(CliExit::Interrupted, format!("no longer waiting for volume {name}, which is created"))
            .hint(format!("see its progress with `pollux volume show {name}`"))
    };
    unless_interrupted(waiting, interrupted).await
}

/// Pools in which replicas are still being created.
fn pending_pools(volume: &VolumeView) -> Vec<String> {
    let pending = volume.replicas.iter().filter(|replica| replica.state == ReplicaState::Making);
    pending.map(|replica| replica.place.clone()).collect()
}

/// Prints a line for each new replica.
fn report_ready(volume: &VolumeView, reported: &mut BTreeSet<u64>) {
    for replica in &volume.replicas {
        let is_ready = !matches!(replica.state, ReplicaState::Making | ReplicaState::Failed);
        if is_ready && reported.insert(replica.id) {
            note(&format!("{}: replica in {} is ready", volume.name, replica.place));
        }
    }
}

fn failed(volume: &VolumeView) -> Option<CliError> {
    let failed = volume.replicas.iter().find(|replica| replica.state == ReplicaState::Failed)?;
    let name = &volume.name;
    let place = &failed.place;
    let why = failed.why.as_deref().unwrap_or("no reason given");
    let hint = format!(
        "repair the cause, and the replica is created automatically; or remove it: `pollux volume replica remove \
         {name} {place}`, or `pollux volume delete {name}`"
    );
    Some(CliError::new(CliExit::Failed, format!("volume {name} cannot be created in {place}: {why}")).hint(hint))
}
