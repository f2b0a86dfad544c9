//! Creates and serves the shared replicas of which the log makes this node the gateway (safety rule 39).
//!
//! ```text
//!   the replica is new, has failed, or has a writer --> take it over --> serve it --> release it
//!                                                           ^               |
//!                                                           '-- image lost -'
//! ```

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use pollux_disk::SidecarKind;
use pollux_gateway::GatewayClaim;
use pollux_mirror::UndoLogError;
use pollux_state::{
    ClusterState, Command, VmCommand, VolumeCommand,
    id::{Generation, ReplicaId, VolumeId},
    limits::FAILURE_REASON_MAX,
    shared_pool::{Gateway, SharedStorage},
    text_sanitizing::clip,
    vm::Vm,
    volume::{Replica, Volume},
};
use pollux_volume::ReplicaStorage;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    error::SharedPoolError,
    image_names::image_name,
    open_image::OpenImage,
    storage_client::{IfMissing, ImageControl, OpenRequest},
};
use crate::{NodeStorage, PoolCapacity};

/// The longest wait of a session for its image: less than the writer waits for the session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for requests in flight, or a takeover, to finish once the duty is over. They are aborted then.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failure. It doubles with each that follows, since each takeover may add to Ceph's blocklist.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// The reason with which sessions end.
const CLOSED: &str = "its gateway has closed it";

/// `None`: the image is being opened.
type ImageStatus = Option<Result<OpenImage, SharedPoolError>>;

/// The replicas for which a task runs.
#[derive(Debug, Default)]
pub(crate) struct Gateways {
    by_replica: Mutex<HashMap<ReplicaId, watch::Receiver<ImageStatus>>>,
}

/// A replica that this node has to open, as the log has it.
#[derive(Debug, Clone)]
struct Duty {
    volume: VolumeId,
    replica: ReplicaId,
    gateway: Gateway,
    storage: SharedStorage,
    size: u64,
    is_created: bool,
    adopted_image: Option<Box<str>>,
    failure: Option<String>,
}

impl NodeStorage {
    /// Starts the tasks that a volume's shared replicas need on this node.
    pub(crate) fn start_gateways(&self, state: &ClusterState, volume: &Volume) {
        for (id, replica) in &volume.replicas {
            if replica.gateway.is_some() && self.duty(state, *id).is_some() {
                self.start_gateway(*id);
            }
        }
    }

    /// The storage of a shared replica, once this node has taken it over as `gateway`.
    pub(crate) async fn shared_storage(
        &self,
        replica: ReplicaId,
        gateway: Gateway,
        rewind: Option<Generation>,
    ) -> Result<Box<dyn ReplicaStorage>, SharedPoolError> {
        if gateway.node != self.inner.me.node {
            return Err(SharedPoolError::NotGateway);
        }
        let is_settled = |status: &ImageStatus| match status {
            Some(Ok(image)) => image.generation >= gateway.generation && !image.lost.is_cancelled(),
            Some(Err(_)) => true,
            None => false,
        };
        let mut status = self.start_gateway(replica);
        let settled = timeout(OPEN_TIMEOUT, status.wait_for(is_settled)).await;
        let settled = settled.map_err(|_| SharedPoolError::Timeout(OPEN_TIMEOUT))?;
        let mut image = settled.ok().and_then(|status| status.clone()).ok_or(SharedPoolError::NotGateway)??;
        image.rewind = rewind;
        Ok(Box::new(image))
    }

    /// True if an intact shared replica cannot be used now, and another host would be no better off.
    pub(crate) fn is_in_outage(&self, state: &ClusterState, id: ReplicaId, replica: &Replica) -> bool {
        let Some(pool) = state.pools.get(&replica.pool).filter(|pool| pool.is_shared()) else { return false };
        if replica.failure.is_some() || pool.unreachable_from.contains(&self.inner.me.node) {
            return false;
        }
        let usage = self.shared_usage().into_iter().find(|usage| usage.pool == pool.id);
        let is_down_or_full = usage.is_some_and(|usage| usage.space.as_ref().map_or(true, PoolCapacity::is_full));
        // An NFS server that has restarted answers the probe, but opens no file during its grace period.
        let status = self.inner.gateways.by_replica.lock().get(&id).cloned();
        is_down_or_full || status.is_some_and(|status| !matches!(*status.borrow(), Some(Ok(_))))
    }

    fn start_gateway(&self, replica: ReplicaId) -> watch::Receiver<ImageStatus> {
        let mut running = self.inner.gateways.by_replica.lock();
        let start = || {
            let (sender, status) = watch::channel(None);
            // It ends by itself when the daemon stops, so that it can release the image first.
            self.inner.tasks.spawn(self.clone().run_gateway(replica, sender));
            status
        };
        running.entry(replica).or_insert_with(start).clone()
    }

    fn duty(&self, state: &ClusterState, id: ReplicaId) -> Option<Duty> {
        let volume = state.volume_of_replica(id)?;
        let replica = volume.replicas.get(&id)?;
        let gateway = replica.gateway.filter(|gateway| gateway.node == self.inner.me.node)?;
        // A secondary needs its undo log most when the writer is gone.
        let keeps_undo_log = vm_of(state, volume.id).is_some_and(|vm| vm.undo_log_node().is_some());
        let is_needed = !replica.is_healthy() || state.live_writer(volume).is_some() || keeps_undo_log;
        if !is_needed || self.inner.cancel.is_cancelled() {
            return None;
        }
        Some(Duty {
            volume: volume.id,
            replica: id,
            gateway,
            storage: state.pools.get(&replica.pool)?.storage.as_deref()?.clone(),
            size: volume.stored_bytes(),
            is_created: replica.is_created,
            adopted_image: replica.adopted_image.clone(),
            failure: replica.failure.clone(),
        })
    }

    /// The present duty. If there is none, the task counts as ended.
    fn next_duty(&self, replica: ReplicaId) -> Option<Duty> {
        // The state is read under the lock, so that nobody counts on a task that has decided to end.
        let mut running = self.inner.gateways.by_replica.lock();
        let duty = self.duty(&self.state(), replica);
        if duty.is_none() {
            running.remove(&replica);
        }
        duty
    }

    /// Waits until a duty is over, or its volume has grown, and returns it as it is then.
    async fn duty_changed(&self, duty: &Duty) -> Option<Duty> {
        let mut applied = self.watch_volume(duty.volume);
        loop {
            let state = applied.state();
            let now = self.duty(&state, duty.replica).filter(|now| now.gateway == duty.gateway)?;
            if now.size > duty.size {
                return Some(now);
            }
            self.inner.cancel.run_until_cancelled(applied.changed(state, None)).await.filter(|running| *running)?;
        }
    }

    async fn duty_over(&self, duty: &Duty) {
        self.duty_changed(&Duty { size: u64::MAX, ..duty.clone() }).await;
    }

    async fn run_gateway(self, replica: ReplicaId, status: watch::Sender<ImageStatus>) {
        while let Some(duty) = self.next_duty(replica) {
            self.fulfil(duty, &status).await;
            self.inner.registry.end_session(replica, CLOSED).await;
            // The next duty does not begin with this one's error.
            status.send_replace(None);
        }
    }

    /// Keeps the image open until the duty is over.
    async fn fulfil(&self, mut duty: Duty, status: &watch::Sender<ImageStatus>) {
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let began = Instant::now();
            let opened = tokio::select! {
                opened = self.open_image(&duty) => opened,
                () = async { self.duty_over(&duty).await; sleep(CLOSE_TIMEOUT).await } => return,
            };
            match opened {
                Ok(image) => {
                    status.send_replace(Some(Ok(image.clone())));
                    self.serve_image(&duty, &image).await;
                    status.send_replace(None);
                    self.close_image(duty.replica, image).await;
                }
                Err(error) => {
                    tracing::warn!(volume = %duty.volume, replica = %duty.replica, %error, "cannot open a shared replica");
                    status.send_replace(Some(Err(error.clone())));
                    tokio::select! {
                        () = self.report_open_failure(&duty, &error) => {}
                        () = self.duty_over(&duty) => return,
                    }
                }
            }

            if began.elapsed() > RETRY_DELAY_MAX {
                retry_delay = RETRY_DELAY_MIN;
            }
            let has_ended = timeout(retry_delay, self.duty_over(&duty)).await.is_ok();
            match self.duty(&self.state(), duty.replica) {
                Some(now) if now.gateway == duty.gateway && !has_ended => duty = now,
                Some(_) | None => return,
            }
            retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
        }
    }

    /// Takes the image over, and creates or grows it as needed.
    async fn open_image(&self, duty: &Duty) -> Result<OpenImage, SharedPoolError> {
        let began = Instant::now();
        let name = image_name(&duty.storage, duty.volume, duty.replica);
        let Gateway { node, generation, expects_release } = duty.gateway;
        let claim = GatewayClaim { generation, node };
        let if_missing = match duty.adopted_image.as_deref() {
            // One that was created and is missing is lost: an empty image would pass for a complete one.
            _ if duty.is_created => IfMissing::Fail,
            // The user was told that the import has failed, and may use the image again.
            Some(_) if duty.failure.is_some() => IfMissing::Fail,
            Some(foreign_image) => IfMissing::Adopt(foreign_image),
            None => IfMissing::Create,
        };

        let request = OpenRequest { image: &name, claim, size: duty.size, if_missing, expects_release };
        let image = self.inner.shared_clients.get(&duty.storage).open(request).await?;
        if let Err(error) = prepare_activity_log(&*image.control, duty).await {
            // If this fails too, the next attempt fences this one.
            let _ = image.control.release().await;
            return Err(error);
        }
        tracing::info!(image = name, %claim, took = ?began.elapsed(), "took a shared replica over");
        Ok(OpenImage::new(generation, image))
    }

    /// Keeps the log and the image in step. Returns when the duty is over, or the image is lost.
    async fn serve_image(&self, duty: &Duty, image: &OpenImage) {
        let Duty { volume, replica, .. } = *duty;
        let work = async {
            if !duty.is_created || duty.failure.is_some() {
                self.propose(Command::Volume(VolumeCommand::ReplicaMade { volume, replica })).await;
            }
            let mut known = duty.clone();
            while let Some(grown) = self.duty_changed(&known).await {
                match image.control.grow(grown.size).await {
                    Ok(()) => known = grown,
                    Err(error) if error.is_pool_full() => sleep(RETRY_DELAY_MAX).await,
                    Err(error) => {
                        return tracing::warn!(%volume, %replica, %error, "cannot grow a shared replica");
                    }
                }
            }
        };
        tokio::select! {
            () = work => {}
            // A proposal or the storage may hang.
            () = self.duty_over(duty) => {}
            () = self.end_pairs_that_overflow(duty) => {}
            () = image.control.keep_alive() => {}
            () = image.lost.cancelled() => {}
        }
    }

    /// A volume's last replica cannot be evicted when its undo log is full, so this secondary resigns instead. The refused
    /// write is repeated through the next gateway (safety rule 13). Never returns.
    async fn end_pairs_that_overflow(&self, duty: &Duty) {
        loop {
            self.inner.registry.wait_for_undo_overflow(duty.replica).await;
            let resignation = vm_of(&self.state(), duty.volume).and_then(|vm| {
                let pair = vm.pair.as_ref().filter(|pair| pair.secondary == self.inner.me)?;
                Some(VmCommand::EndPair {
                    vm: vm.id,
                    op: pair.op,
                    expect: vm.generation,
                    reason: UndoLogError::Full.to_string(),
                })
            });
            if let Some(resignation) = resignation {
                self.propose(resignation.into()).await;
            }
        }
    }

    /// Ends the session, and releases the image if its requests finish in time.
    async fn close_image(&self, replica: ReplicaId, image: OpenImage) {
        // An image that counts as lost may still allow it. A Ceph worker refuses if it has requests in flight.
        let releasing = async {
            self.inner.registry.interrupt_session(replica, CLOSED).await;
            image.control.release().await
        };
        let released = timeout(CLOSE_TIMEOUT, releasing).await;
        if !matches!(released, Ok(Ok(()))) {
            tracing::warn!(%replica, ?released, "cannot release a shared replica; its next gateway fences this one");
        }
        // That ends all requests, so the session ends at once.
        image.control.abort();
        self.inner.registry.interrupt_session(replica, CLOSED).await;
    }

    /// Tells the log of a replica that cannot be created, or that no other gateway could use either.
    async fn report_open_failure(&self, duty: &Duty, error: &SharedPoolError) {
        let is_lost = error.is_missing() || error.is_damaged();
        let reason = clip(&error.to_string(), FAILURE_REASON_MAX);
        let is_known = match &duty.failure {
            Some(_) if duty.adopted_image.is_some() && !duty.is_created => true,
            known => known.as_ref() == Some(&reason),
        };
        if (is_lost || !duty.is_created) && !is_known {
            let Duty { volume, replica, .. } = *duty;
            self.propose(Command::Volume(VolumeCommand::ReplicaFailed { volume, replica, reason })).await;
        }
    }
}

fn vm_of(state: &ClusterState, volume: VolumeId) -> Option<&Vm> {
    state.vms.get(&state.volumes.get(&volume)?.attached_vm?)
}

async fn prepare_activity_log(control: &dyn ImageControl, duty: &Duty) -> Result<(), SharedPoolError> {
    // A damaged log must show here: in a session it would count as the loss of the image, and be retried at once.
    match control.read_sidecar(SidecarKind::ActivityLog).await? {
        Some(_) => Ok(()),
        None if duty.is_created => Err(SharedPoolError::NoActivityLog),
        None => control.replace_sidecar(SidecarKind::ActivityLog, pollux_volume::empty_activity_log().into()).await,
    }
}
