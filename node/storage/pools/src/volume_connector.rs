//! Connects a running volume to its replicas and to the Raft log.

use std::time::Duration;

use futures::future::BoxFuture;
use pollux_failpoints::{
    failpoints,
    safeguard_switches::{self, DisableableSafeguard},
};
use pollux_link::PeerAddress;
use pollux_state::{
    ApplyOutcome, Command, Proposal, Refusal, VolumeCommand,
    id::{Generation, ReplicaId, VolumeId},
};
use pollux_volume::{ConnectedReplica, InSyncSetChange, RemoteReplica, ReplicaClaim, ReplicaConnector};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::sync::oneshot;

use super::{NodeStorage, session_admission::ReplicaConnectError};

/// Maximum time to begin a session, in milliseconds, including the wait for requests of an older one.
const OPEN_MS_MAX: u64 = 5_000;

/// A volume in use under `generation`.
pub(super) struct VolumeConnector {
    pub(super) storage: NodeStorage,
    pub(super) volume: VolumeId,
    pub(super) generation: Generation,
    pub(super) size: u64,
    /// The guest continues from the end of this epoch of lockstep, of which this node had the copy.
    pub(super) epoch: Option<u64>,
}

impl ReplicaConnector for VolumeConnector {
    fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<ConnectedReplica, BoxError>> {
        let storage = self.storage.clone();
        // It may have grown since it came into use.
        let size = storage.state().volumes.get(&self.volume).map_or(self.size, |volume| volume.stored_bytes());
        let Self { volume, generation, epoch, .. } = *self;
        let new_claim = move |storage: &NodeStorage| {
            let claim = ReplicaClaim::new(volume, replica, generation, storage.inner.me, size);
            ReplicaClaim { gateway: storage.gateway_generation(volume, replica), ..claim }
        };
        let mut claim = new_claim(&storage);
        Box::pin(async move {
            loop {
                let opening = tokio::time::timeout(Duration::from_millis(OPEN_MS_MAX), storage.connect(claim, epoch));
                let opened = opening.await.unwrap_or(Err(ReplicaConnectError::Timeout(OPEN_MS_MAX)));
                // A lockstep VM gets its secondary, and with it another gateway, while it starts.
                if opened.is_ok() || storage.gateway_generation(volume, replica) == claim.gateway {
                    return Ok(opened?);
                }
                claim = new_claim(&storage);
            }
        })
    }

    fn gateway(&self, replica: ReplicaId) -> Option<Generation> {
        self.storage.gateway_generation(self.volume, replica)
    }

    fn propose_change(&self, change: InSyncSetChange) -> BoxFuture<'static, ()> {
        let volume = self.volume;
        let generation = self.generation;
        let command = Command::Volume(match change {
            InSyncSetChange::Leave { replica, version, reason: why } => {
                VolumeCommand::LeaveSet { volume, replica, generation, version, why }
            }
            InSyncSetChange::Join { replica, version } => {
                VolumeCommand::JoinSet { volume, replica, generation, version }
            }
        });
        let storage = self.storage.clone();
        Box::pin(async move {
            if matches!(command, Command::Volume(VolumeCommand::JoinSet { .. })) {
                failpoints::at(failpoints::Failpoint::VolumeJoin).await;
            }
            let ApplyOutcome::Refused(why) = storage.propose(command).await else { return };
            // The set shows the change that made this one void, or will; or another writer has taken over.
            tracing::info!(%volume, %why, "the cluster refused a change of the in-sync set");
            if matches!(why, Refusal::StaleVolumeGeneration { .. })
                && let Some(handle) = storage.handle(volume)
                && handle.generation() == generation
            {
                // The requests that wait for this change would never get it (safety rule 17).
                handle.relinquish().await;
            }
        })
    }

    fn acquire_bandwidth(&self, bytes: u64) -> BoxFuture<'static, u64> {
        let bulk = self.storage.inner.bulk.clone();
        if !bulk.is_limited() {
            return Box::pin(std::future::ready(bytes));
        }
        // A volume is polled at its user's pace. A task of its own waits for the bandwidth, so that its turn does not
        // hold up others.
        let (mut grant, granted) = oneshot::channel();
        self.storage.spawn(async move {
            tokio::select! {
                // A volume that has ended does not need it any more.
                () = grant.closed() => {}
                some = bulk.acquire_up_to(bytes) => drop(grant.send(some)),
            }
        });
        Box::pin(async move {
            match granted.await {
                Ok(some) => some,
                // The daemon ends.
                Err(_) => std::future::pending().await,
            }
        })
    }
}

impl NodeStorage {
    fn gateway_generation(&self, volume: VolumeId, replica: ReplicaId) -> Option<Generation> {
        self.state().volumes.get(&volume)?.gateway_generation(replica)
    }

    async fn connect(
        &self,
        claim: ReplicaClaim,
        mut epoch: Option<u64>,
    ) -> Result<ConnectedReplica, ReplicaConnectError> {
        // A negative control switches undoing off.
        if epoch.is_some() && safeguard_switches::is_off(DisableableSafeguard::Undoing) {
            epoch = None;
        }
        let state = self.state();
        let not_found = || ReplicaConnectError::ReplicaNotFound(claim.replica);
        let volume = state.volumes.get(&claim.volume).ok_or_else(not_found)?;
        let node = state.server_of_replica(volume, claim.replica).ok_or_else(not_found)?;

        // After a rewind, no volume starts from a replica that was not rewound (safety rule 13). With an epoch, a
        // replica of this node can still be rewound from memory.
        let is_ahead = volume.rewind.as_ref().is_some_and(|rewind| rewind.members_ahead.contains(&claim.replica));
        if is_ahead && epoch.is_none() {
            return Err(ReplicaConnectError::Diverged);
        }
        if !volume.in_sync.contains(&claim.replica) {
            failpoints::at(failpoints::Failpoint::VolumeReach).await;
        }

        if node == self.inner.me.node {
            let location = self.authorize(&state, &claim).await?;
            return Ok(self.inner.registry.open_at_epoch(&claim, &*location, epoch).await?.boxed());
        }
        let address = state.nodes.get(&node).map(|node| node.address).ok_or(ReplicaConnectError::NodeNotFound(node))?;
        Ok(RemoteReplica::open(&self.inner.endpoint, &PeerAddress { node, address }, &claim).await?.boxed())
    }

    /// Proposes a command until this node has applied it.
    pub(super) async fn propose(&self, command: Command) -> ApplyOutcome {
        self.inner.consensus.propose_until_applied(self.proposal(command)).await.outcome
    }

    pub(super) fn proposal(&self, command: Command) -> Proposal {
        Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: self.inner.minter.next_id(),
            proposer: self.inner.me.node,
            at: self.inner.wall.now(),
            command,
        }
    }
}
