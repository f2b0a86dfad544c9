//! The passwords and URLs of notification channels, the client secret of single sign-on and the keys of Ceph users, as
//! [files on each host](crate::secret_files).

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use pollux_api::{ApiError, ErrorCode};
use pollux_http::blocking;
use pollux_state::{ClusterState, backup::SecretsId, notifications::Secret};
use tokio::time::sleep;

use crate::{
    peers::rpc::ask,
    secret_files,
    services::{AccessService, HostSecretService},
};

const SYNCHRONIZE_INTERVAL: Duration = Duration::from_secs(10);
/// A state that is older may not name all files yet.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(1);

/// The secret of this name, if this host has it.
pub(crate) async fn local(service: &HostSecretService, id: SecretsId) -> Option<Secret> {
    secret_files::read(service.dir.secrets(), id).await
}

/// Stores a secret that another host has got.
pub(crate) async fn accept(service: &HostSecretService, id: SecretsId, secret: Secret) -> Result<(), ApiError> {
    service.cluster.reject_on_witness("store a password or the URL of a webhook")?;
    secret_files::write(service.dir.secrets(), id, secret, "a secret").await
}

/// Stores a new secret on all hosts that respond, and returns its name. The first alert may be about this host's death.
pub(crate) async fn store(service: &HostSecretService, secret: Secret) -> Result<SecretsId, ApiError> {
    // The name goes into the log, which witnesses have too. It is random, so it reveals nothing about the secret.
    let mut random = [0; 8];
    service.cluster.ids.fill(&mut random);
    let id = SecretsId(u64::from_le_bytes(random));
    // This host's copy comes first, and must succeed. On a witness it fails, since that may hold no secrets.
    accept(service, id, secret.clone()).await?;

    let state = service.cluster.applied();
    let others = state.hosts().filter(|host| host.id != service.cluster.identity.node());
    // A host that misses this fetches it later.
    join_all(others.map(|host| service.peers.query(host.id, ask::StoreHostSecret(id, secret.clone())))).await;
    Ok(id)
}

/// A secret, from this host or from another.
pub(crate) async fn fetch(service: &HostSecretService, id: SecretsId) -> Result<Secret, ApiError> {
    if let Some(secret) = local(service, id).await {
        return Ok(secret);
    }
    // A witness must never hold secrets. That is the reason why they are kept out of the log.
    service.cluster.reject_on_witness("use a password or the URL of a webhook")?;

    let found =
        secret_files::ask_other_hosts(&service.cluster, |node| service.peers.query(node, ask::HostSecret(id))).await;
    let secret = found.ok_or_else(|| {
        ApiError::new(ErrorCode::NodeUnreachable, "no reachable host has its password or URL")
            .hint("start the host that got it, or give it again")
    })?;

    // A full disk must not stop the alert about it.
    if let Err(error) = secret_files::write(service.dir.secrets(), id, secret.clone(), "a secret").await {
        tracing::warn!(%error, "the secret has to be fetched again next time");
    }
    Ok(secret)
}

fn needed(state: &ClusterState) -> BTreeSet<SecretsId> {
    let of_channels = state.notifications.channels.values().filter_map(|channel| channel.secret);
    let of_provider = state.access.single_sign_on.as_ref().and_then(|settings| settings.provider.stored_secret);
    let of_pools = state.pools.values().filter_map(|pool| Some(pool.storage.as_ref()?.as_ceph()?.key));
    of_channels.chain(of_provider).chain(of_pools).collect()
}

/// Fetches the secrets that the state names, and deletes the others. Never returns.
pub(crate) async fn synchronize(service: &HostSecretService, access: &AccessService) {
    loop {
        sleep(SYNCHRONIZE_INTERVAL).await;
        let state = service.cluster.applied();
        // A witness holds no secrets.
        if state.nodes.get(&service.cluster.identity.node()).is_none_or(|node| node.witness) {
            continue;
        }
        // An earlier version may have put the client secret of single sign-on into the log. This moves it to a file.
        if let Err(error) = Box::pin(access.move_client_secret()).await {
            tracing::debug!(%error, "the client secret stays in the log for now");
        }

        let needed = needed(&service.cluster.applied());
        // Only a current state may delete files: an older one may not name a new secret yet.
        if service.cluster.consensus.since_leader_contact().is_some_and(|silence| silence < LEADER_SILENCE_MAX) {
            let directory = service.dir.secrets();
            let paths = needed.iter().map(|id| secret_files::path(&directory, *id)).collect();
            // It fails only at shutdown.
            let _ = blocking(move || secret_files::delete_unused(&directory, &paths)).await;
        }

        // Fetches them ahead of time, since the hosts that have a secret may be down when it is needed.
        for id in needed {
            if let Err(error) = fetch(service, id).await {
                tracing::debug!(%error, "cannot get a secret");
            }
        }
    }
}
