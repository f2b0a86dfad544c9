//! Compares a volume's replicas at a user's request, and repairs differences if the user wants that.
//!
//! The node that writes to the volume does it, beside the guest. If nobody writes, the node that got the request holds
//! the volume meanwhile. That blocks nobody: a VM that starts takes the volume over, and the comparison continues
//! beside that VM if it runs here.
//!
//! A result holds for the replicas that were in the set all the time. If the right to write has changed hands
//! meanwhile, the comparison begins anew.

use std::{collections::BTreeSet, time::Duration};

use pollux_disk::Disk as _;
use pollux_state::{
    ClusterState,
    id::{Generation, ReplicaId, VolumeId},
    volume::{Purpose, Stage, Volume},
};
use pollux_volume::{Comparison, VolumeHandle};

use super::{HoldError, Volumes, news, turns::Comparer};

/// Maximum number of rounds in a comparison: pieces that could not be read, or not in time, are compared again.
pub(super) const ROUNDS_MAX: u32 = 10;
/// Maximum number of attempts at a comparison that is interrupted.
const ATTEMPTS_MAX: u32 = 5;
/// Delay between two attempts, in milliseconds, unless the log decides something earlier.
const AGAIN_MS: u64 = 2_000;

/// A step of a verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyStep {
    /// Compares everything, and copies differing pieces if `repair` is set.
    Comparing,
    /// Compares everything again, after differing pieces were copied.
    ComparingAgain,
}

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// The replica whose content counts.
    pub authority: ReplicaId,
    /// The replicas that were in the set from the beginning to the end.
    pub compared: BTreeSet<ReplicaId>,
    /// The findings.
    pub found: Comparison,
    /// The findings after differing pieces were copied, if there were any.
    pub again: Option<Comparison>,
}

/// The reason why replicas were not compared.
#[derive(Debug, thiserror::Error)]
pub enum Unverified {
    /// The volume does not exist any more.
    #[error("{0} is not in the cluster any more")]
    Gone(VolumeId),
    /// The volume has only one in-sync replica.
    #[error("volume {volume} has only one replica in sync, in {place}: there is none to compare it with")]
    Alone {
        /// The volume.
        volume: String,
        /// The place of that replica.
        place: String,
    },
    /// Another node has the right to write.
    #[error("{node} now has the right to write to volume {volume}")]
    Elsewhere {
        /// The volume.
        volume: String,
        /// The name of that node.
        node: String,
    },
    /// The volume's move compares the replicas itself, and is not disturbed.
    #[error("volume {volume} is moving, and the move compares the replicas itself")]
    Moving {
        /// The volume.
        volume: String,
    },
    /// Another verification is running, and there is only one at a time.
    #[error("the replicas of volume {volume} are already being compared")]
    Already {
        /// The volume.
        volume: String,
    },
    /// The volume cannot be held, for this reason.
    #[error(transparent)]
    NotHeld(#[from] HoldError),
    /// The VM moved, stopped or started too often.
    #[error(
        "the comparison of volume {volume} was interrupted {ATTEMPTS_MAX} times, because its VM moved, stopped or started"
    )]
    Interrupted {
        /// The volume.
        volume: String,
    },
}

/// The obstacle to a comparison, if any: the volume has only one in-sync replica.
fn obstacle(state: &ClusterState, it: &Volume) -> Option<Unverified> {
    let alone = it.set.iter().next().filter(|_| it.set.len() < 2);
    alone.map(|id| Unverified::Alone { volume: it.name.clone(), place: state.place_of_replica(it, *id) })
}

impl Volumes {
    /// Checks that the volume can be verified here now. That may have changed by the time of the attempt.
    ///
    /// # Errors
    /// [`Unverified`]: the reason why not.
    pub fn may_verify(&self, id: VolumeId) -> Result<(), Unverified> {
        let state = self.state();
        let it = state.volumes.get(&id).ok_or(Unverified::Gone(id))?;
        let volume = || it.name.clone();
        if let Some(obstacle) = obstacle(&state, it) {
            return Err(obstacle);
        }
        if it.stage() == Some(Stage::Comparing) {
            return Err(Unverified::Moving { volume: volume() });
        }
        match self.0.turns.try_take(id, Comparer::Verify).map(drop) {
            Err(Comparer::Move) => Err(Unverified::Moving { volume: volume() }),
            Err(Comparer::Verify) => Err(Unverified::Already { volume: volume() }),
            // A scrub stops after each small part.
            Ok(()) | Err(Comparer::Scrub) => Ok(()),
        }
    }

    /// Compares the replicas of a volume, and calls `told` at each step.
    ///
    /// # Errors
    /// [`Unverified`]: there is no result for the whole volume.
    pub async fn verify(
        &self,
        id: VolumeId,
        repair: bool,
        told: impl Fn(VerifyStep, &Comparison),
    ) -> Result<Verified, Unverified> {
        let _turn = self.0.turns.take(id, Comparer::Verify).await;
        let mut applied = self.0.consensus.watch();
        for _ in 0..ATTEMPTS_MAX {
            let state = applied.borrow_and_update().state.clone();
            let it = state.volumes.get(&id).ok_or(Unverified::Gone(id))?;
            if let Some(obstacle) = obstacle(&state, it) {
                return Err(obstacle);
            }
            let writer = state.writer(it).filter(|writer| state.lives(*writer));
            let verified = match writer {
                Some(writer) if writer == self.0.me => match self.handle(id) {
                    Some(handle) => self.verify_with(it, &handle, repair, &told).await?,
                    // The volume is about to come into use.
                    None => None,
                },
                Some(writer) => {
                    let node = state.node_name(writer.node);
                    return Err(Unverified::Elsewhere { volume: it.name.clone(), node });
                }
                None => self.verify_held(id, repair, &told).await?,
            };
            if let Some(verified) = verified {
                self.0.scrubs.verified(id, verified.again.as_ref().unwrap_or(&verified.found));
                return Ok(verified);
            }
            if !news(&mut applied, Some(Duration::from_millis(AGAIN_MS))).await {
                break;
            }
        }
        let volume = self.state().volumes.get(&id).map(|it| it.name.clone()).ok_or(Unverified::Gone(id))?;
        Err(Unverified::Interrupted { volume })
    }

    /// Makes one attempt while nobody else writes. `None`: another writer has taken over.
    async fn verify_held(
        &self,
        id: VolumeId,
        repair: bool,
        told: &impl Fn(VerifyStep, &Comparison),
    ) -> Result<Option<Verified>, Unverified> {
        let mut held = self.hold(id, Purpose::Verify).await?;
        let (handle, generation) = (held.handle(), held.generation());
        let state = self.state();
        let mut nothing = Vec::new();
        let verified = match state.volumes.get(&id).filter(|it| it.generation == generation) {
            Some(it) => tokio::select! {
                verified = self.verify_with(it, &handle, repair, told) => verified,
                () = async { loop { std::future::poll_fn(|cx| held.disk().poll(cx, &mut nothing)).await } } => Ok(None),
            },
            None => Ok(None),
        };
        if let Err(why) = held.release(true).await {
            tracing::debug!(volume = %id, %why, "another node took over a volume during its comparison");
        }
        verified
    }

    /// Makes one attempt with a volume that is in use here, in the state `it`. `None`: the comparison was interrupted.
    async fn verify_with(
        &self,
        it: &Volume,
        handle: &VolumeHandle,
        repair: bool,
        told: &impl Fn(VerifyStep, &Comparison),
    ) -> Result<Option<Verified>, Unverified> {
        let (whole, authority) = (0..it.stored_bytes(), it.authority);
        let comparing = async {
            let tell = |now: &Comparison| told(VerifyStep::Comparing, now);
            let found = handle.compare_fully(whole.clone(), (authority, repair), ROUNDS_MAX, tell).await?;
            let mut again = None;
            if repair && !found.differs.is_empty() {
                let tell = |now: &Comparison| told(VerifyStep::ComparingAgain, now);
                again = Some(handle.compare_fully(whole, (authority, false), ROUNDS_MAX, tell).await?);
            }
            Some((found, again))
        };
        let compared = tokio::select! {
            compared = comparing => compared,
            () = self.overtaken(it.id, it.generation) => None,
        };
        let Some((found, again)) = compared else { return Ok(None) };
        let state = self.state();
        let now = state.volumes.get(&it.id).ok_or(Unverified::Gone(it.id))?;
        let compared: BTreeSet<ReplicaId> = it.set.intersection(&now.set).copied().collect();
        if compared.len() < 2
            && let Some(obstacle) = obstacle(&state, now)
        {
            return Err(obstacle);
        }
        Ok(Some(Verified { authority, compared, found, again }))
    }

    /// Returns when the right to write to a volume under `generation` has ended.
    async fn overtaken(&self, id: VolumeId, generation: Generation) {
        let mut applied = self.0.consensus.watch();
        let gone = applied.wait_for(|view| view.state.volumes.get(&id).is_none_or(|it| it.generation != generation));
        // If there are no more decisions, the daemon is ending.
        let _ = gone.await;
    }
}
