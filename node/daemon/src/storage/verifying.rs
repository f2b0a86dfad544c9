//! Comparisons of replicas that users request. Each is a task of the daemon that writes to the volume: it continues
//! without a client, and ends with that daemon. Any node can start one and report its progress, by asking that daemon.
//!
//! ```text
//!   pollux volume verify ------> any node --Verify(id)--------> the node that writes, or that one: Volumes::verify
//!   GET verifications/NODE/ID -> any node --Verification(id)--> the node that compares: its progress so far
//! ```

use std::collections::BTreeSet;

use pollux_api::{ApiError, ByteRange, ErrorCode, VerificationResult, VerificationView, VerifiedReplica};
use pollux_http::Backend as _;
use pollux_pools::{Unverified, Verified, VerifyStep};
use pollux_state::{
    ClusterState,
    id::{OpId, ReplicaId, VolumeId},
    volume::Volume,
};
use pollux_volume::{Comparison, Difference};

use super::{super::forward, volume_named};
use crate::{
    api::{Api, reaches_hosts},
    daemon::Daemon,
    lookup::node_named,
    question::ask,
};

impl Api {
    /// Compares the replicas of a volume on the node that writes to it, or else on this node.
    pub(super) async fn verify(&self, name: &str, repair: bool) -> Result<VerificationView, ApiError> {
        let state = self.state().await;
        let it = volume_named(&state, name)?;
        if let Some(hold) = it.holder.filter(|hold| state.lives(hold.owner) && !hold.purpose.yields()) {
            let node = state.name_of(hold.owner.node).unwrap_or_default();
            let why = format!("volume {name} is in use: {node} is {}", hold.purpose.doing());
            return Err(ApiError::new(ErrorCode::OperationInProgress, why)
                .volume(name)
                .node(node)
                .todo("wait until that has ended"));
        }
        let writer = state.writer(it).filter(|writer| state.lives(*writer));
        if writer.is_none() {
            reaches_hosts(&self.0, "compare replicas")?;
            // This node needs a right to the volume, which only a quorum gives.
            self.current().await?;
        }
        let node = writer.map_or_else(|| self.0.identity.node(), |writer| writer.node);
        forward::verify(&self.0, node, it.id, repair).await.map_err(|error| error.volume(name))
    }

    /// The progress of a comparison on `node`.
    pub(super) async fn look_at_verification(&self, node: &str, id: &str) -> Result<VerificationView, ApiError> {
        let state = self.applied();
        let by = node_named(&state, node)?.id;
        let unknown = || {
            ApiError::new(ErrorCode::OperationNotFound, format!("the daemon of {node} has no comparison {id}"))
                .node(node)
                .todo("a restart of the daemon ends its comparisons; start the comparison again")
        };
        let op = id.parse::<OpId>().map_err(|_| unknown())?;
        match forward::ask(&self.0, by, ask::Verification(op)).await {
            Some(Some(view)) => Ok(view),
            Some(None) => Err(unknown()),
            None => Err(ApiError::new(ErrorCode::NodeUnreachable, format!("the daemon of {node} does not respond"))
                .node(node)
                .todo("check with `pollux node list` that the node is alive")),
        }
    }
}

/// The progress of a comparison on this node.
pub(crate) fn look_here(daemon: &Daemon, op: OpId) -> Option<VerificationView> {
    daemon.verifications.find(op)
}

/// Starts a comparison on this node. A repeated request with the same `op` gets the same comparison.
pub(crate) fn begin_here(daemon: &Daemon, op: OpId, id: VolumeId, repair: bool) -> Result<VerificationView, ApiError> {
    if let Some(begun) = daemon.verifications.find(op) {
        return Ok(begun);
    }
    let volumes = daemon.volumes().ok_or_else(|| {
        ApiError::new(ErrorCode::DaemonNotReady, "the daemon is still starting").todo("try again in a moment")
    })?;
    volumes.may_verify(id).map_err(|why| refused(&why))?;
    let state = daemon.applied();
    let it = state.volumes.get(&id).ok_or_else(|| refused(&Unverified::Gone(id)))?;
    let teller = daemon.verifications.keep(op, begun(&state, it, op, daemon, repair))?;
    let view = teller.borrow().clone();
    let (work, wall) = (volumes.clone(), daemon.wall.clone());
    volumes.work(async move {
        let verified = work.verify(id, repair, |step, now| teller.send_modify(|view| tell(view, step, now))).await;
        teller.send_modify(|view| {
            match verified {
                Ok(verified) => conclude(view, &verified),
                Err(why) => view.error = Some(refused(&why).volume(&view.volume)),
            }
            "ended".clone_into(&mut view.phase);
            view.ended = Some(wall.now());
        });
        let view = teller.borrow().clone();
        let (volume, result, error) = (&view.volume, view.result, view.error.as_ref().map(|error| &error.message));
        let differs: Vec<&str> = view.replicas.iter().filter(|it| it.differs_bytes > 0).map(|it| &*it.place).collect();
        tracing::info!(volume, ?result, ?differs, left_out = view.left_out_bytes, error, "replicas were compared");
    });
    Ok(view)
}

fn begun(state: &ClusterState, it: &Volume, op: OpId, daemon: &Daemon, repair: bool) -> VerificationView {
    let replica = |id: &ReplicaId| VerifiedReplica {
        id: id.0,
        place: state.place_of_replica(it, *id),
        authority: it.authority == *id,
        compared: it.set.contains(id),
        differs_bytes: 0,
        repaired_bytes: 0,
        places: Vec::new(),
    };
    VerificationView {
        id: op.to_string(),
        node: daemon.identity.name().to_owned(),
        volume: it.name.clone(),
        repair,
        phase: "preparing".to_owned(),
        compared_bytes: 0,
        total_bytes: it.stored_bytes(),
        left_out_bytes: 0,
        replicas: it.replicas.keys().map(replica).collect(),
        result: None,
        started: daemon.wall.now(),
        ended: None,
        error: None,
    }
}

/// Updates the progress.
fn tell(view: &mut VerificationView, step: VerifyStep, now: &Comparison) {
    match step {
        VerifyStep::Comparing => "comparing",
        VerifyStep::ComparingAgain => "comparing-again",
    }
    .clone_into(&mut view.phase);
    view.compared_bytes = now.reached;
    view.left_out_bytes = now.left_out_bytes();
    // Differences that the second comparison finds are reported at the end.
    if step == VerifyStep::Comparing {
        for replica in &mut view.replicas {
            let found = now.differs.get(&ReplicaId(replica.id));
            (replica.differs_bytes, replica.places) = found.map(written).unwrap_or_default();
        }
    }
}

fn written(difference: &Difference) -> (u64, Vec<ByteRange>) {
    let places = difference.places.iter().map(|range| ByteRange { start: range.start, end: range.end });
    (difference.bytes, places.collect())
}

/// Records the result.
fn conclude(view: &mut VerificationView, verified: &Verified) {
    let Verified { authority, compared, found, again } = verified;
    let last = again.as_ref().unwrap_or(found);
    let compared: BTreeSet<u64> = compared.iter().map(|id| id.0).collect();
    for replica in &mut view.replicas {
        let id = ReplicaId(replica.id);
        replica.authority = id == *authority;
        replica.compared = compared.contains(&replica.id);
        let (first, still) = (found.differs.get(&id), last.differs.get(&id));
        let (first_bytes, first_places) = first.map(written).unwrap_or_default();
        let (still_bytes, still_places) = still.map(written).unwrap_or_default();
        replica.differs_bytes = still_bytes;
        replica.repaired_bytes = if again.is_some() { first_bytes.saturating_sub(still_bytes) } else { 0 };
        replica.places = if still_places.is_empty() { first_places } else { still_places };
    }
    view.compared_bytes = last.reached.min(view.total_bytes);
    view.left_out_bytes = last.left_out_bytes();
    view.result = Some(if !last.differs.is_empty() {
        VerificationResult::Different
    } else if view.left_out_bytes > 0 {
        VerificationResult::Incomplete
    } else {
        VerificationResult::Equal
    });
}

fn refused(why: &Unverified) -> ApiError {
    let (code, todo) = match why {
        Unverified::Gone(_) => (ErrorCode::VolumeNotFound, "see `pollux volume list`".to_owned()),
        Unverified::Alone { volume, .. } => (
            ErrorCode::InvalidVolumeState,
            format!(
                "see the reason with `pollux volume show {volume}`; add a replica with `pollux volume replica add {volume} NODE:POOL`"
            ),
        ),
        Unverified::Elsewhere { .. } | Unverified::Interrupted { .. } => {
            (ErrorCode::ConcurrentModification, "start the comparison again".to_owned())
        }
        Unverified::Moving { volume } => (
            ErrorCode::OperationInProgress,
            format!("wait until the move has ended (`pollux volume show {volume}`), then start the comparison again"),
        ),
        Unverified::Already { volume } => (
            ErrorCode::OperationInProgress,
            format!("wait for its end, and see the result with `pollux volume show {volume}`"),
        ),
        Unverified::NotHeld(_) => (ErrorCode::InvalidVolumeState, String::new()),
    };
    ApiError::new(code, why.to_string()).todo(todo)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::jobs::Verifications;

    const R1: ReplicaId = ReplicaId(1);
    const R2: ReplicaId = ReplicaId(2);

    fn view(repair: bool) -> VerificationView {
        let replica = |id| VerifiedReplica {
            id,
            place: format!("n{id}:fast"),
            authority: id == 1,
            compared: true,
            differs_bytes: 0,
            repaired_bytes: 0,
            places: Vec::new(),
        };
        VerificationView {
            id: OpId([7; 16]).to_string(),
            node: "n1".into(),
            volume: "data".into(),
            repair,
            phase: "preparing".into(),
            compared_bytes: 0,
            total_bytes: 1 << 20,
            left_out_bytes: 0,
            replicas: vec![replica(1), replica(2), replica(3)],
            result: None,
            started: 0,
            ended: None,
            error: None,
        }
    }

    fn differs() -> Comparison {
        let place = 65_536..131_072;
        let difference = Difference { bytes: 65_536, places: vec![place] };
        Comparison {
            reached: 1 << 20,
            over: true,
            differs: BTreeMap::from([(R2, difference)]),
            ..Comparison::default()
        }
    }

    fn equal() -> Comparison {
        Comparison { reached: 1 << 20, over: true, ..Comparison::default() }
    }

    fn concluded(found: Comparison, again: Option<Comparison>) -> VerificationView {
        let mut view = view(again.is_some());
        tell(&mut view, VerifyStep::Comparing, &found);
        let verified = Verified { authority: R1, compared: [R1, R2].into(), found, again };
        conclude(&mut view, &verified);
        view
    }

    #[test]
    fn what_differs_is_told_with_where_and_what_was_repaired_is_told_as_that() {
        let view = concluded(equal(), None);
        assert_eq!(view.result, Some(VerificationResult::Equal));
        assert_eq!(view.replicas.iter().map(|it| it.compared).collect::<Vec<_>>(), [true, true, false]);

        let view = concluded(differs(), None);
        let place = ByteRange { start: 65_536, end: 131_072 };
        assert_eq!(view.result, Some(VerificationResult::Different));
        assert_eq!((view.replicas[1].differs_bytes, view.replicas[1].repaired_bytes), (65_536, 0));
        assert_eq!(view.replicas[1].places, [place]);

        let view = concluded(differs(), Some(equal()));
        assert_eq!(view.result, Some(VerificationResult::Equal));
        assert_eq!((view.replicas[1].differs_bytes, view.replicas[1].repaired_bytes), (0, 65_536));
        assert_eq!(view.replicas[1].places, [place], "where it was");

        let view = concluded(differs(), Some(differs()));
        assert_eq!(view.result, Some(VerificationResult::Different), "it was not repaired, or differs again");
        assert_eq!((view.replicas[1].differs_bytes, view.replicas[1].repaired_bytes), (65_536, 0));
    }

    #[test]
    fn what_was_left_out_is_no_equality() {
        let left_out = |found: Comparison| Comparison { left_out: vec![0..4_096, 8_192..12_288], ..found };
        let view = concluded(left_out(equal()), None);
        assert_eq!((view.result, view.left_out_bytes), (Some(VerificationResult::Incomplete), 8_192));
        assert_eq!(concluded(left_out(differs()), None).result, Some(VerificationResult::Different));
    }

    #[test]
    fn only_so_many_are_done_at_a_time_and_remembered() {
        let kept = Verifications::default();
        let op = |number: u8| OpId([number; 16]);
        let running: Vec<_> = (0..4).map(|number| kept.keep(op(number), view(false)).unwrap()).collect();
        assert!(kept.keep(op(9), view(false)).is_err());
        running[0].send_modify(|view| view.ended = Some(1));
        for number in 10..90 {
            let teller = kept.keep(op(number), view(false)).unwrap();
            teller.send_modify(|view| view.ended = Some(1));
        }
        assert!(kept.find(op(1)).is_some(), "it goes on");
        assert!(kept.find(op(0)).is_none() && kept.find(op(89)).is_some());
    }
}
