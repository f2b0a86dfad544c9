//! `pollux volume accept`: an older replica becomes all there is of a volume, on a person's word (safety rule 17).

use clap::Args;
use pollux_api::{AcceptReplica, ApiError, ErrorCode, ReplicaView, VolumeView};

use super::super::{
    Context,
    confirm::confirm,
    exit::Failure,
    output::{age, moment, now_ms, show},
    suggest,
};

pub(crate) const DANGER: &str = "Override: go on with an older copy of a volume whose newest is lost for good.

A replica that was away lacks what was written meanwhile. When the others die before it has caught up, nobody but a person can know that they will not come back, so the cluster waits for them. With \
this the older copy is all there is of the volume; a VM can be started with it, or it can be exported.
The cluster takes your word only while it does not hear the nodes that have everything, or while they cannot use what they have.

DANGER: what was written since the older copy left is gone, also if a lost host comes back after all: it deletes what it has of the volume. If there is any hope for that host, mend it instead, or \
copy its disk first.";

/// Arguments of `volume accept`.
#[derive(Debug, Args)]
pub(crate) struct Accept {
    /// The volume's name.
    name: String,
    /// The copy to go on with.
    #[arg(long, value_name = "NODE:POOL")]
    from: String,
    /// Your name, as the one who says that the others are lost; recorded in the cluster's log.
    #[arg(long, value_name = "WHO")]
    operator: String,
    /// Do not ask for the volume's name to be typed.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &Context, verb: Accept) -> Result<(), Failure> {
    let client = &context.client;
    let volume = match client.volume(&verb.name).await {
        Ok(volume) => volume,
        Err(error) => return Err(suggest::for_volume(client, &verb.name, error).await),
    };
    let Some(copy) = volume.replicas.iter().find(|replica| replica.place == verb.from) else {
        return Err(ApiError::new(
            ErrorCode::ReplicaNotFound,
            format!("volume {} has no replica in {}", volume.name, verb.from),
        )
        .volume(&volume.name)
        .pool(&verb.from)
        .todo(format!("`pollux volume show {}` shows where it has some", volume.name))
        .into());
    };
    let later = volume.replicas.iter().filter(|other| !other.in_sync && other.lacks_since > copy.lacks_since);
    if let Some(later) = later.max_by_key(|other| other.lacks_since) {
        let why = format!("{} was in sync for longer than {}, and would be deleted", later.place, copy.place);
        return Err(ApiError::new(ErrorCode::DataLossRisk, why).volume(&volume.name).todo(format!(
            "go on with that: `--from {}`. If it cannot be used, remove it first: `pollux volume replica remove {} {0}`",
            later.place, volume.name
        )).into());
    }
    if !verb.yes {
        confirm(&warning(&volume, copy, now_ms()), "volume", &volume.name, "once the others are lost for good")?;
    }
    let request = AcceptReplica {
        from: verb.from,
        operator: verb.operator,
        generation: volume.generation,
        version: volume.version,
    };
    let volume = client.accept_replica(&verb.name, &request).await?;
    show(context.format, &volume, |volume| {
        format!(
            "what is in {} is volume {} from here on; give it a second replica: `pollux volume replica add {1} NODE:POOL`\n",
            request.from, volume.name
        )
    })
}

fn warning(volume: &VolumeView, copy: &ReplicaView, now: u64) -> String {
    let since = copy.lacks_since.map_or_else(
        || "since it was in sync last".to_owned(),
        |at| format!("since {} ({} ago)", moment(at), age(now, at)),
    );
    let others = volume.replicas.iter().filter(|replica| replica.place != copy.place);
    let others: Vec<&str> = others.map(|replica| replica.place.as_str()).collect();
    format!(
        "What was written to volume {} {since} is not in {}. You assert that {} is lost for good.\n\
         If that comes back after all, it is deleted there. A copy that was catching up when the others were lost has new and old parts: \
         check its file systems.",
        volume.name,
        copy.place,
        others.join(" and ")
    )
}
