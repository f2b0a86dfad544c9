//! Comparisons of replicas that users request. Each is a task of the daemon that writes to the volume: it continues
//! without a client, and ends with that daemon. Any node can start one and report its progress, by asking that daemon.
//!
//! ```text
//!   pollux volume verify ------> any node --Verify(id)--------> the node that writes, or that one: Volumes::verify
//!   GET verifications/NODE/ID -> any node --Verification(id)--> the node that compares: its progress so far
//! ```

use pollux_api::{ApiError, ByteRange, ErrorCode, VerificationResult, VerificationView, VerifiedReplica, VerifyVolume};
use pollux_pools::{VolumeVerifyError, VolumeVerifyResult, VolumeVerifyStep};
use pollux_state::{
    ClusterState,
    feature_level::MAJORITY_REPAIR_SINCE,
    id::{OpId, ReplicaId, VolumeId},
    volume::Volume,
};
use pollux_volume::{ReplicaComparison, ReplicaMismatch, ReplicaRepair};

use super::{find_replica, find_volume};
use crate::{cluster_handle::ClusterHandle, name_lookup::find_node, peers::rpc::ask, services::VolumeService};

impl VolumeService {
    /// Compares the replicas of a volume on the node that writes to it, or else on this node.
    pub(crate) async fn start_verification(
        &self,
        name: &str,
        request: VerifyVolume,
    ) -> Result<VerificationView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let repair = requested_repair(&state, volume, &request)?;
        // A hold reserves the volume for a job instead of a VM. An import, an export or a snapshot cannot be
        // interrupted. A hold of an earlier incarnation does not count.
        if let Some(hold) = volume.hold
            && state.is_current_incarnation(hold.owner)
            && !hold.purpose.is_preemptible()
        {
            let node = state.name_of(hold.owner.node).unwrap_or_default();
            let reason = format!("volume {name} is in use: {node} is {}", hold.purpose.activity());
            let hint = "wait until that has ended";
            return Err(ApiError::new(ErrorCode::OperationInProgress, reason).volume(name).node(node).hint(hint));
        }

        // A writer whose daemon has restarted since no longer has the volume open.
        let writer = state.writer(volume).filter(|writer| state.is_current_incarnation(*writer));
        if writer.is_none() {
            self.cluster.reject_on_witness("compare replicas")?;
            // This node needs a hold on the volume, which requires a quorum.
            self.cluster.ensure_current().await?;
        }
        let node = writer.map_or_else(|| self.cluster.identity.node(), |writer| writer.node);
        if request.repair && !state.has_level(node, MAJORITY_REPAIR_SINCE) {
            let node = state.node_name(node);
            let reason = format!("{node} runs an older version, whose repair can overwrite the right data");
            let error = ApiError::new(ErrorCode::UpgradeRequired, reason).volume(name).node(&node);
            return Err(error.hint(format!("upgrade {node} first, or migrate the volume's VM to an upgraded host")));
        }
        self.peers.verify_volume(node, volume.id, repair).await.map_err(|error| error.volume(name))
    }

    /// The progress of a comparison on `node`.
    pub(crate) async fn verification_status(&self, node: &str, id: &str) -> Result<VerificationView, ApiError> {
        let state = self.cluster.applied();
        let by = find_node(&state, node)?.id;
        let unknown = || {
            ApiError::new(ErrorCode::OperationNotFound, format!("the daemon of {node} has no comparison {id}"))
                .node(node)
                .hint("a restart of the daemon ends its comparisons; start the comparison again")
        };
        let op = id.parse::<OpId>().map_err(|_| unknown())?;
        match self.peers.query(by, ask::Verification(op)).await {
            Some(Some(view)) => Ok(view),
            Some(None) => Err(unknown()),
            None => Err(ApiError::new(ErrorCode::NodeUnreachable, format!("the daemon of {node} does not respond"))
                .node(node)
                .hint("check with `pollux node list` that the node is alive")),
        }
    }
}

fn requested_repair(state: &ClusterState, volume: &Volume, request: &VerifyVolume) -> Result<ReplicaRepair, ApiError> {
    let name = &volume.name;
    let is_being_copied =
        volume.migration.is_some_and(|moving| moving.verified.is_none()) || state.rebuild_of(volume.id).is_some();
    let place = match (request.repair, &request.from) {
        (false, None) => return Ok(ReplicaRepair::Off),
        (true, None) if is_being_copied => {
            let reason = format!("volume {name} is being copied, and the copy would vote for its source");
            let error = ApiError::new(ErrorCode::InvalidVolumeState, reason).volume(name);
            return Err(error.hint("cancel that operation first, or name the right replica with --from"));
        }
        (true, None) => return Ok(ReplicaRepair::Majority),
        (true, Some(place)) => place,
        (false, Some(_)) => {
            return Err(ApiError::invalid("only a repair has a source").volume(name).hint("add --repair"));
        }
    };
    let source = find_replica(state, volume, place)?;
    if !volume.in_sync.contains(&source) {
        let reason = format!("the replica of volume {name} in {place} is not in sync, and cannot repair others");
        let hint = format!("choose one that is: see `pollux volume show {name}`");
        return Err(ApiError::new(ErrorCode::InvalidVolumeState, reason).volume(name).pool(place).hint(hint));
    }
    Ok(ReplicaRepair::From(source))
}

/// Starts a comparison on this node. A repeated request with the same `op` gets the same comparison.
pub(crate) fn start_local_verification(
    service: &VolumeService,
    op: OpId,
    id: VolumeId,
    repair: ReplicaRepair,
) -> Result<VerificationView, ApiError> {
    if let Some(existing) = service.verifications.find(op) {
        return Ok(existing);
    }

    let volumes = service.local.require_volumes()?;
    // Refuses at once what the comparison would refuse, such as a volume with one replica or one that is being
    // compared.
    volumes.check_verifiable(id).map_err(|reason| verify_error(&reason))?;
    let state = service.cluster.applied();
    let volume = state.volumes.get(&id).ok_or_else(|| verify_error(&VolumeVerifyError::NotFound(id)))?;
    // The comparison runs in the background, and clients poll its progress through this entry.
    let reporter = service.verifications.register(initial_view(&state, volume, op, &service.cluster, repair))?;
    let view = reporter.borrow().clone();

    let storage = volumes.clone();
    let wall = service.cluster.wall.clone();
    volumes.spawn_task(async move {
        let verified =
            storage.verify(id, repair, |step, now| reporter.send_modify(|view| update_progress(view, step, now))).await;
        reporter.send_modify(|view| {
            match verified {
                Ok(verified) => conclude(view, &verified),
                Err(reason) => view.error = Some(verify_error(&reason).volume(&view.volume)),
            }
            "ended".clone_into(&mut view.phase);
            view.ended = Some(wall.now());
        });
        let view = reporter.borrow().clone();
        log_result(&view);
    });
    Ok(view)
}

fn log_result(view: &VerificationView) {
    let volume = &view.volume;
    let result = view.result;
    let error = view.error.as_ref().map(|error| &error.message);
    let differing = view.replicas.iter().filter(|replica| replica.differs_bytes > 0);
    let differs: Vec<&str> = differing.map(|replica| replica.place.as_str()).collect();
    tracing::info!(volume, ?result, ?differs, left_out = view.left_out_bytes, error, "replicas were compared");
}

fn initial_view(
    state: &ClusterState,
    volume: &Volume,
    op: OpId,
    cluster: &ClusterHandle,
    repair: ReplicaRepair,
) -> VerificationView {
    let replica = |id: &ReplicaId| VerifiedReplica {
        id: id.0,
        place: state.replica_location(volume, *id),
        authority: volume.authoritative_replica == *id,
        compared: volume.in_sync.contains(id),
        differs_bytes: 0,
        repaired_bytes: 0,
        places: Vec::new(),
    };
    VerificationView {
        id: op.to_string(),
        node: cluster.identity.name().to_owned(),
        volume: volume.name.clone(),
        repair: repair != ReplicaRepair::Off,
        phase: "preparing".to_owned(),
        compared_bytes: 0,
        total_bytes: volume.stored_bytes(),
        left_out_bytes: 0,
        replicas: volume.replicas.keys().map(replica).collect(),
        result: None,
        started: cluster.wall.now(),
        ended: None,
        error: None,
    }
}

/// Copies a comparison's progress into its view. A repair is followed by a second comparison, `ComparingAgain`.
fn update_progress(view: &mut VerificationView, step: VolumeVerifyStep, now: &ReplicaComparison) {
    let phase = match step {
        VolumeVerifyStep::Comparing => "comparing",
        VolumeVerifyStep::ComparingAgain => "comparing-again",
    };
    phase.clone_into(&mut view.phase);
    view.compared_bytes = now.compared_up_to;
    view.left_out_bytes = now.skipped_bytes();

    // Differences that the second comparison finds are reported at the end.
    if step == VolumeVerifyStep::Comparing {
        for replica in &mut view.replicas {
            let found = now.mismatches.get(&ReplicaId(replica.id));
            (replica.differs_bytes, replica.places) = found.map(difference_view).unwrap_or_default();
        }
    }
}

fn difference_view(difference: &ReplicaMismatch) -> (u64, Vec<ByteRange>) {
    let places = difference.ranges.iter().map(|range| ByteRange { start: range.start, end: range.end });
    (difference.bytes, places.collect())
}

/// Records the result.
fn conclude(view: &mut VerificationView, verified: &VolumeVerifyResult) {
    let VolumeVerifyResult { authoritative_replica, compared, found, after_repair } = verified;
    // After a repair the replicas were compared again, and that comparison decides the result.
    let last = after_repair.as_ref().unwrap_or(found);
    for replica in &mut view.replicas {
        let id = ReplicaId(replica.id);
        replica.authority = id == *authoritative_replica;
        replica.compared = compared.contains(&id);

        let first = found.mismatches.get(&id);
        let remaining = last.mismatches.get(&id);
        let (first_bytes, first_ranges) = first.map(difference_view).unwrap_or_default();
        let (remaining_bytes, remaining_ranges) = remaining.map(difference_view).unwrap_or_default();
        replica.differs_bytes = remaining_bytes;
        replica.repaired_bytes = if after_repair.is_some() { first_bytes.saturating_sub(remaining_bytes) } else { 0 };
        // If the repair fixed everything, the user still sees where the differences were.
        replica.places = if remaining_ranges.is_empty() { first_ranges } else { remaining_ranges };
    }

    view.compared_bytes = last.compared_up_to.min(view.total_bytes);
    view.left_out_bytes = last.skipped_bytes();
    // The replicas count as equal only if no range had to be skipped.
    view.result = Some(if !last.mismatches.is_empty() {
        VerificationResult::Different
    } else if view.left_out_bytes > 0 {
        VerificationResult::Incomplete
    } else {
        VerificationResult::Equal
    });
}

fn verify_error(reason: &VolumeVerifyError) -> ApiError {
    let (code, hint) = match reason {
        VolumeVerifyError::NotFound(_) => (ErrorCode::VolumeNotFound, "see `pollux volume list`".to_owned()),
        VolumeVerifyError::SingleReplica { volume, .. } => (
            ErrorCode::InvalidVolumeState,
            format!(
                "see the reason with `pollux volume show {volume}`; add a replica with \
                 `pollux volume replica add {volume} NODE:POOL`"
            ),
        ),
        VolumeVerifyError::OtherWriter { .. } | VolumeVerifyError::Interrupted { .. } => {
            (ErrorCode::ConcurrentModification, "start the comparison again".to_owned())
        }
        VolumeVerifyError::Migrating { volume } => (
            ErrorCode::OperationInProgress,
            format!(
                "wait until the storage migration has finished (`pollux volume show {volume}`), then start the \
                comparison again"
            ),
        ),
        VolumeVerifyError::InProgress { volume } => (
            ErrorCode::OperationInProgress,
            format!("wait until it finishes, and see the result with `pollux volume show {volume}`"),
        ),
        VolumeVerifyError::NotHeld(_) => (ErrorCode::InvalidVolumeState, String::new()),
    };
    ApiError::new(code, reason.to_string()).hint(hint)
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::api_views::{verification, volume};

    use super::*;
    use crate::jobs::ReplicaVerifyJobs;

    const R1: ReplicaId = ReplicaId(1);
    const R2: ReplicaId = ReplicaId(2);

    fn view(repair: bool) -> VerificationView {
        verification(&volume("data", &["n1:fast", "n2:fast", "n3:fast"]), repair)
    }

    fn differs() -> ReplicaComparison {
        let place = 65_536..131_072;
        let difference = ReplicaMismatch { bytes: 65_536, ranges: vec![place] };
        ReplicaComparison { mismatches: [(R2, difference)].into(), ..equal() }
    }

    fn equal() -> ReplicaComparison {
        ReplicaComparison { compared_up_to: 1 << 20, finished: true, ..ReplicaComparison::default() }
    }

    fn concluded(found: ReplicaComparison, after_repair: Option<ReplicaComparison>) -> VerificationView {
        let mut view = view(after_repair.is_some());
        update_progress(&mut view, VolumeVerifyStep::Comparing, &found);
        let verified = VolumeVerifyResult { authoritative_replica: R1, compared: [R1, R2].into(), found, after_repair };
        conclude(&mut view, &verified);
        view
    }

    #[test]
    fn reports_differing_and_repaired_ranges() {
        let view = concluded(equal(), None);
        assert_eq!(view.result, Some(VerificationResult::Equal));
        assert_eq!(view.replicas.iter().map(|replica| replica.compared).collect::<Vec<_>>(), [true, true, false]);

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
    fn skipped_ranges_make_the_result_incomplete() {
        let left_out = |found: ReplicaComparison| ReplicaComparison { skipped: vec![0..4_096, 8_192..12_288], ..found };
        let view = concluded(left_out(equal()), None);
        assert_eq!((view.result, view.left_out_bytes), (Some(VerificationResult::Incomplete), 8_192));
        assert_eq!(concluded(left_out(differs()), None).result, Some(VerificationResult::Different));
    }

    #[test]
    fn running_and_retained_verifications_are_bounded() {
        let kept = ReplicaVerifyJobs::default();
        let op = |number: u8| OpId([number; 16]);
        let register = |number| kept.register(VerificationView { id: op(number).to_string(), ..view(false) });
        let running: Vec<_> = (0..4).map(|number| register(number).unwrap()).collect();
        assert!(register(9).is_err());
        running[0].send_modify(|view| view.ended = Some(1));
        for number in 10..90 {
            register(number).unwrap().send_modify(|view| view.ended = Some(1));
        }
        assert!(kept.find(op(1)).is_some(), "it is still running");
        assert!(kept.find(op(0)).is_none() && kept.find(op(89)).is_some());
    }
}
