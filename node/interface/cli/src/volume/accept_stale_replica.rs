//! `pollux volume accept`: an operator promotes a stale replica to the volume's only copy (safety rule 17).

use clap::Args;
use pollux_api::{AcceptStaleReplicaRequest, ApiError, ErrorCode, ReplicaView, VolumeView};

use crate::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{age, format_time, now_ms, show},
    suggest,
};

pub(crate) const LONG_HELP: &str = "\
Override: continue with a stale replica of a volume whose current replicas are permanently lost.

A replica that was offline lacks the writes made meanwhile. When the others die before it has caught up, only a person \
can know that they will not come back, so the cluster waits for them. This command makes the stale replica the \
volume's only copy; a VM can be started with it, or it can be exported. The cluster accepts this only while the nodes \
with in-sync replicas are unreachable or cannot use them.

DANGER: all writes since the stale replica fell out of sync are lost, even if a lost host comes back: that host \
deletes its replica. If there is any hope for that host, repair it instead, or copy its disk first.";

/// Arguments of `volume accept`.
#[derive(Debug, Args)]
pub(crate) struct AcceptStaleReplicaArgs {
    /// Name of the volume that is to continue with a stale replica.
    name: String,
    /// The replica to continue with.
    #[arg(long, value_name = "NODE:POOL")]
    from: String,
    /// Your name, as the person who asserts that the other replicas are lost; the cluster records it.
    #[arg(long, value_name = "WHO")]
    operator: String,
    /// Skip the confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &CliContext, verb: AcceptStaleReplicaArgs) -> Result<(), CliError> {
    let client = &context.client;
    let volume = suggest::or_similar_volume(client, &verb.name, client.volume(&verb.name).await).await?;
    let Some(replica) = volume.replicas.iter().find(|replica| replica.place == verb.from) else {
        let message = format!("volume {} has no replica in {}", volume.name, verb.from);
        return Err(ApiError::new(ErrorCode::ReplicaNotFound, message)
            .volume(&volume.name)
            .pool(&verb.from)
            .hint(format!("`pollux volume show {}` lists its replicas", volume.name))
            .into());
    };
    check_is_newest_stale_replica(&volume, replica)?;
    if !verb.yes {
        confirm(&warning(&volume, replica, now_ms()), "volume", &volume.name, "once the others are permanently lost")?;
    }

    // The confirmation holds only for the state that the operator saw.
    let VolumeView { generation, version, .. } = volume;
    let request = AcceptStaleReplicaRequest { from: verb.from, operator: verb.operator, generation, version };
    let volume = client.accept_replica(&verb.name, &request).await?;
    show(context.format, &volume, |volume| {
        format!(
            "the replica in {} is now the only copy of volume {}; give it a second replica: `pollux volume replica \
             add {1} NODE:POOL`\n",
            request.from, volume.name
        )
    })
}

/// The other replicas will be deleted, so none of the stale ones may have newer data than the chosen one.
fn check_is_newest_stale_replica(volume: &VolumeView, chosen: &ReplicaView) -> Result<(), ApiError> {
    let newer = volume.replicas.iter().filter(|other| !other.in_sync && other.lacks_since > chosen.lacks_since);
    let Some(newest) = newer.max_by_key(|other| other.lacks_since) else { return Ok(()) };

    let name = &volume.name;
    let place = &newest.place;
    let why = format!("{place} was in sync for longer than {}, and would be deleted", chosen.place);
    let hint = format!(
        "use that one: `--from {place}`. If it cannot be used, remove it first: `pollux volume replica remove {name} \
         {place}`"
    );
    Err(ApiError::new(ErrorCode::DataLossRisk, why).volume(name).hint(hint))
}

fn warning(volume: &VolumeView, chosen: &ReplicaView, now: u64) -> String {
    let since = match chosen.lacks_since {
        Some(at) => format!("since {} ({} ago)", format_time(at), age(now, at)),
        None => "since it was last in sync".to_owned(),
    };
    let others = volume.replicas.iter().filter(|replica| replica.place != chosen.place);
    let others: Vec<&str> = others.map(|replica| replica.place.as_str()).collect();
    format!(
        "Writes to volume {} {since} are not in {}. You assert that {} is permanently lost.\nIf it does come back, \
         its data is deleted. A replica that was resyncing when the others were lost mixes new and old data: check \
         its file systems.",
        volume.name,
        chosen.place,
        others.join(" and ")
    )
}
