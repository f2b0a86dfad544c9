//! Handlers for the RPCs in [`RpcRequest`], whether from a peer or from this daemon.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_agent::{VmNetworkWarnings, VmRequestError};
use pollux_api::UserView;
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::caller;
use pollux_link::{PeerAddress, PeerMembershipRole, RpcErrorReply};
use pollux_panics::{WorkKind, contain};
use pollux_pools::NodeStorage;
use pollux_replication::{ConsoleLog, lockstep_forecast::EpochForecast};
use pollux_state::id::{NodeId, VmId, VolumeId};
use pollux_vm::convergence::MigrationForecastSample;
use pollux_volume::ReplicaRepair;
use pollux_wire::{
    cbor_record,
    limits::EncodedSizeLimit,
    rpc_error_codes::{self, RemoteError},
    rpc_method_numbers::FORWARD_FOR,
};

use crate::{
    access::https_ca,
    backups, chaos,
    cluster_handle::ClusterHandle,
    daemon::Daemon,
    local_runtime::LocalRuntime,
    monitoring::panics,
    nodes::ca_key_replication,
    peers::{
        rpc::{GuestProblems, HotplugAction, RequiredState, RpcMethod, RpcRequest, VmRuntimeStatus, ask},
        rpc_client::LocalRpcHandler,
    },
    services::LocalGuestService,
    snapshots, storage, views,
    vms::{hotplug, retained_memory},
};

/// Timeout of a linearizable read, in milliseconds.
const READ_TIMEOUT_MS: u64 = 3_000;

/// Number of a guest's addresses that are shown; the others are counted.
const ADDRESSES_MAX: usize = 16;

const OUTPUT_HELD: &str = "it has lost its secondary, and its output is held until a quorum lets it run alone";

/// The failure of an RPC on the node that handles it.
#[derive(Debug, thiserror::Error)]
enum RpcHandlerError {
    #[error("the daemon is starting")]
    Starting,
    #[error("{0} is not in the cluster")]
    UnknownNode(NodeId),
    #[error(transparent)]
    Vm(#[from] VmRequestError),
}

/// Handles an RPC from a peer whose certificate has `role`.
pub(crate) async fn handle_peer_rpc(
    daemon: &Daemon,
    role: PeerMembershipRole,
    method: u16,
    body: &[u8],
) -> Result<Bytes, RpcErrorReply> {
    // `FORWARD_FOR` also names the user on whose behalf the peer asks. The handler then runs as that user.
    let decoded = match method {
        FORWARD_FOR => cbor_record::decode::<(UserView, RpcRequest)>(body, EncodedSizeLimit::Control)
            .map(|(user, rpc)| (Some(user), rpc)),
        _ => cbor_record::decode(body, EncodedSizeLimit::Control).map(|rpc| (None, rpc)),
    };
    let (user, rpc) =
        decoded.map_err(|error| RpcErrorReply { code: rpc_error_codes::MALFORMED, text: error.to_string() })?;
    check_role(role, &rpc)?;

    catch_up(&daemon.cluster, &rpc).await?;
    // The handlers that change a guest do so in tasks of their own, which are outside this boundary.
    let handled = contain(WorkKind::Request, caller::run_as(user, daemon.handle_rpc(rpc))).await;
    let response = for_peer(handled).flatten();
    response.map_err(|RemoteError(text)| RpcErrorReply { code: rpc_error_codes::INTERNAL, text })
}

/// Refuses the RPCs that only members may send. A witness that is the leader queries hosts about VMs, but must not
/// access the CA key, backups or secrets.
fn check_role(role: PeerMembershipRole, rpc: &RpcRequest) -> Result<(), RpcErrorReply> {
    if role == PeerMembershipRole::Member {
        return Ok(());
    }

    let refuse = |reason| Err(RpcErrorReply::new(rpc_error_codes::ROLE, reason));
    if matches!(rpc, RpcRequest::SendCaKey(_) | RpcRequest::StoreCaKey(_) | RpcRequest::SignHttpsCertificate(_)) {
        return refuse("only members may ask for the cluster's CA key");
    }
    if matches!(rpc, RpcRequest::RepositorySecrets(_) | RpcRequest::ProbeGuest(..)) {
        return refuse("only members may access the data in backups");
    }
    if matches!(rpc, RpcRequest::HostSecret(_) | RpcRequest::StoreHostSecret(..) | RpcRequest::TakeOverFenceTest(_)) {
        return refuse("only members may exchange secrets");
    }
    Ok(())
}

/// Waits until this node knows all that the sender of `rpc` knew, if its handler needs that.
async fn catch_up(cluster: &ClusterHandle, rpc: &RpcRequest) -> Result<(), RpcErrorReply> {
    let required = rpc.required_state();
    if required == RequiredState::Local {
        return Ok(());
    }

    // Half of the RPC's time is left for the work itself.
    let (timeout_ms, _) = rpc.policy();
    let deadline = Duration::from_millis(READ_TIMEOUT_MS.min(timeout_ms / 2));
    let Err(error) = cluster.consensus.linearizable_read(deadline).await else { return Ok(()) };
    // Such a handler acts without asking the log. The others may go on, since the log refuses any change that rests on
    // an outdated state.
    if required == RequiredState::Confirmed {
        let text = format!("{} cannot confirm the current state: {error}", cluster.identity.name());
        return Err(RpcErrorReply { code: rpc_error_codes::INTERNAL, text });
    }
    tracing::debug!(%error, "handling a peer's request with the local state");
    Ok(())
}

impl LocalRpcHandler for Daemon {
    fn handle_rpc(&self, rpc: RpcRequest) -> BoxFuture<'_, Result<Bytes, RemoteError>> {
        Box::pin(dispatch(self, rpc))
    }
}

async fn dispatch(daemon: &Daemon, rpc: RpcRequest) -> Result<Bytes, RemoteError> {
    let response = match rpc {
        RpcRequest::VmStatus(vm) => json::<ask::VmStatus>(&local_vm_status(&daemon.guests, vm)),
        RpcRequest::VmStatuses(vms) => {
            json::<ask::VmStatuses>(&vms.into_iter().map(|vm| local_vm_status(&daemon.guests, vm)).collect())
        }
        RpcRequest::ConsoleLog(vm, from) => {
            PanicPoint::ConsoleLog.reach();
            let ConsoleLog { start, bytes } =
                daemon.local.vms().and_then(|vms| vms.console_log(vm)).unwrap_or_default().since(from);
            for_peer(cbor_record::encode(&(start, bytes), EncodedSizeLimit::Control))
        }
        RpcRequest::RejectedRequests => {
            let refused = daemon.peers.endpoint.counters().refusals();
            json::<ask::RejectedRequests>(&refused.map(|(what, times)| (what.to_owned(), times)).collect())
        }
        RpcRequest::CanRun(spec) => json::<ask::CanRun>(&daemon.local.hypervisor.blockers(&spec).await),
        RpcRequest::Suitability(required) => {
            let hypervisor = &daemon.local.hypervisor;
            let unmet = hypervisor.unmet_requirements(required).await.into_iter();
            let unmet = unmet.map(|(requirement, blocker)| (requirement, blocker.what)).collect();
            json::<ask::Suitability>(&super::rpc::HostSuitability { unmet, available_mib: hypervisor.available_mib() })
        }
        RpcRequest::TakeTurn(id) => {
            daemon.healing.cluster_turns.wait_for(id).await;
            json::<ask::TakeTurn>(&())
        }
        RpcRequest::EndTurn(id) => {
            daemon.healing.cluster_turns.end(id);
            json::<ask::EndTurn>(&())
        }
        RpcRequest::Sample(vm, to) => json::<ask::Sample>(&for_peer(handle_sample(&daemon.guests, vm, to).await)),
        RpcRequest::Pools => json::<ask::Pools>(&storage::local_usage(&daemon.local).await),
        RpcRequest::SharedPools => json::<ask::SharedPools>(&storage::shared_usage(&daemon.local)),
        RpcRequest::TakeOverFenceTest(shared) => {
            json::<ask::TakeOverFenceTest>(&storage::take_over_fence_test(daemon.local.volumes(), &shared).await)
        }
        RpcRequest::Volume(volume) => json::<ask::Volume>(&storage::local_volume_status(&daemon.local, volume)),
        RpcRequest::Volumes(volumes) => json::<ask::Volumes>(
            &volumes.into_iter().map(|id| storage::local_volume_status(&daemon.local, id)).collect(),
        ),
        RpcRequest::AddPool(op, name, path) => {
            json::<ask::AddPool>(&storage::add_local_pool(&daemon.volumes, op, name, path, false).await)
        }
        RpcRequest::AddUnsafePool(op, name, path) => {
            json::<ask::AddUnsafePool>(&storage::add_local_pool(&daemon.volumes, op, name, path, true).await)
        }
        RpcRequest::Verify(op, volume, repairs) => {
            let repair = if repairs { ReplicaRepair::Majority } else { ReplicaRepair::Off };
            json::<ask::Verify>(&storage::start_local_verification(&daemon.volumes, op, volume, repair))
        }
        RpcRequest::RepairFrom(op, volume, source) => {
            let repair = ReplicaRepair::From(source);
            json::<ask::RepairFrom>(&storage::start_local_verification(&daemon.volumes, op, volume, repair))
        }
        RpcRequest::Verification(op) => json::<ask::Verification>(&daemon.volumes.verifications.find(op)),
        RpcRequest::ComparisonResults => json::<ask::ComparisonResults>(
            &daemon.local.volumes().map(NodeStorage::comparison_results).unwrap_or_default(),
        ),
        RpcRequest::VmProblems => json::<ask::VmProblems>(&local_problems(&daemon.guests)),
        RpcRequest::ForecastLockstep(vm, to) => {
            json::<ask::ForecastLockstep>(&for_peer(handle_forecast(&daemon.guests, vm, to).await))
        }
        RpcRequest::FailOver(vm, hard) => {
            json::<ask::FailOver>(&for_peer(handle_failover(&daemon.local, vm, hard).await))
        }
        RpcRequest::CheckUplinks(spec) => json::<ask::CheckUplinks>(&VmNetworkWarnings::check(&spec).await),
        RpcRequest::VerifySecondary(vm) => {
            json::<ask::VerifySecondary>(&for_peer(handle_compare(&daemon.local, vm).await))
        }
        RpcRequest::SendCaKey(to) => {
            json::<ask::SendCaKey>(&for_peer(Box::pin(ca_key_replication::send_key(&daemon.ca_key, to)).await))
        }
        RpcRequest::Grow(vm, volume) => json::<ask::Grow>(&for_peer(handle_grow(&daemon.local, vm, volume).await)),
        RpcRequest::Plug(vm, device, add) => {
            let action = if add { HotplugAction::Add } else { HotplugAction::Remove };
            json::<ask::Plug>(&hotplug::hotplug_local(&daemon.vms, vm, device, action).await)
        }
        RpcRequest::Eject(vm, iso) => {
            json::<ask::Eject>(&hotplug::hotplug_local(&daemon.vms, vm, iso, HotplugAction::ForceEject).await)
        }
        RpcRequest::Pin(volume, replica, moment) => {
            let volumes = for_peer(daemon.local.volumes().ok_or(RpcHandlerError::Starting))?;
            let pinned = volumes.pin_for_snapshot(volume, replica, moment).await;
            json::<ask::Pin>(&for_peer(pinned))
        }
        RpcRequest::Snapshot(taking) => json::<ask::Snapshot>(&snapshots::take(&daemon.snapshots, taking).await),
        RpcRequest::RetainedMemory(vm) => {
            json::<ask::RetainedMemory>(&Box::pin(retained_memory::local_status(&daemon.vms, vm)).await)
        }
        RpcRequest::RepositorySecrets(id) => {
            json::<ask::RepositorySecrets>(&backups::local_secrets(&daemon.backups, id).await)
        }
        RpcRequest::HostSecret(id) => json::<ask::HostSecret>(&crate::host_secrets::local(&daemon.secrets, id).await),
        RpcRequest::StoreHostSecret(id, secret) => {
            json::<ask::StoreHostSecret>(&crate::host_secrets::accept(&daemon.secrets, id, secret).await)
        }
        RpcRequest::CheckRepository(id, index) => {
            json::<ask::CheckRepository>(&Box::pin(backups::check_repository(&daemon.backups, id, index)).await)
        }
        RpcRequest::InspectRepository(id, index) => {
            json::<ask::InspectRepository>(&Box::pin(backups::inspect_repository(&daemon.backups, id, index)).await)
        }
        RpcRequest::LocationHazards(location) => {
            json::<ask::LocationHazards>(&Box::pin(backups::local_hazards(&daemon.backups, &location)).await)
        }
        RpcRequest::BackupProgress(task) => json::<ask::BackupProgress>(&daemon.backups.node_backups.progress(task)),
        RpcRequest::ProbeGuest(vm, probe) => {
            json::<ask::ProbeGuest>(&backups::probe_local_guest(&daemon.backups, vm, &probe).await)
        }
        RpcRequest::Inject(order) => json::<ask::Inject>(&chaos::inject_local(&daemon.chaos, order).await),
        RpcRequest::CheckFault(order) => json::<ask::CheckFault>(&chaos::check_injectable(&daemon.chaos, &order).await),
        RpcRequest::HttpsCaCertificate => {
            json::<ask::HttpsCaCertificate>(&for_peer(https_ca::local_certificate(&daemon.ca_key)))
        }
        RpcRequest::SignHttpsCertificate(request) => {
            json::<ask::SignHttpsCertificate>(&for_peer(https_ca::sign_local(&daemon.ca_key, &request)))
        }
        RpcRequest::HttpsNames => {
            json::<ask::HttpsNames>(&crate::access::https::subject_names(&daemon.access.cluster).await)
        }
        RpcRequest::ConstrainedCaCertificate(names) => {
            json::<ask::ConstrainedCaCertificate>(&for_peer(https_ca::constrain_local(&daemon.ca_key, names)))
        }
        RpcRequest::HttpsAddress => json::<ask::HttpsAddress>(&daemon.access.https_address.lock()),
        RpcRequest::Usage => json::<ask::Usage>(&daemon.monitoring.usage_history.lock().latest()),
        RpcRequest::MeanCpuUsage => json::<ask::MeanCpuUsage>(&daemon.monitoring.usage_history.lock().mean_cpu()),
        RpcRequest::CheckAddress(address) => {
            json::<ask::CheckAddress>(&for_peer(crate::nodes::links::check_local_address(address)))
        }
        RpcRequest::MeasureLinks(to) => json::<ask::MeasureLinks>(&Box::pin(daemon.nodes.measure_links(to)).await),
        RpcRequest::MeasureHost => json::<ask::MeasureHost>(&Box::pin(daemon.nodes.measure_host()).await),
        RpcRequest::UsageHistory(vm) => json::<ask::UsageHistory>(&daemon.monitoring.usage_history.lock().series(vm)),
        RpcRequest::StoreUsage(samples) => {
            daemon.monitoring.history.add(&samples);
            json::<ask::StoreUsage>(&())
        }
        RpcRequest::StoredUsage(subject, resolution, since) => {
            json::<ask::StoredUsage>(&daemon.monitoring.local_history(subject, resolution, since).await)
        }
        RpcRequest::CloneVm(vm, request) => {
            let request = storage::transfers::TransferRequest::CloneVm(vm, request);
            json::<ask::CloneVm>(&Box::pin(daemon.transfers.start_transfer(request)).await)
        }
        RpcRequest::Transfer(id) => json::<ask::Transfer>(&daemon.transfers.transfer(&id).await),
        RpcRequest::StoreCaKey(key) => {
            json::<ask::StoreCaKey>(&for_peer(ca_key_replication::store_key(&daemon.ca_key, &key).await))
        }
    };
    response.map(Bytes::from)
}

/// The live status of a VM on this node, which the log does not have.
fn local_vm_status(service: &LocalGuestService, vm: VmId) -> VmRuntimeStatus {
    let status = service.local.vms().and_then(|vms| vms.status(vm));
    let progress = status.as_ref().and_then(|status| status.progress);
    let trouble = disk_errors(service, vm);
    let addresses = service.local.vms().and_then(|vms| vms.addresses(vm));
    // A lockstep guest that has lost its secondary releases no output until the log ends the pair (safety rule 10).
    let output_held = is_output_held(&service.local, vm);
    VmRuntimeStatus {
        output_held,
        runtime: Some(views::runtime(status.as_ref(), trouble.is_some())),
        progress: progress.map(|(progress, since)| views::progress_view(&progress, since)),
        trouble: trouble.or_else(|| output_held.then(|| OUTPUT_HELD.to_owned())).or_else(|| resume_delay(service, vm)),
        unsaved: save_error(service, vm),
        cut_off: nic_errors(service, vm),
        guard_drops: crate::vms::guard_drops::of_local_guest(service, vm),
        more_addresses: addresses.as_ref().map_or(0, |all| all.len().saturating_sub(ADDRESSES_MAX) as u64),
        addresses: addresses.map(|all| all.iter().take(ADDRESSES_MAX).map(ToString::to_string).collect()),
        agent_silent_since: service.local.vms().and_then(|vms| vms.agent_unresponsive_since(vm)),
        comparison: service
            .local
            .vms()
            .and_then(|vms| vms.verify_progress(vm))
            .map(|compared| views::comparison_view(&compared)),
        cost: service.local.vms().and_then(|vms| vms.epoch_stats(vm)).map(|cost| views::cost_view(&cost)),
    }
}

/// This node's part of the cluster's problems: those of its guests, its failed links, its panics, and its clock to
/// detect skew.
fn local_problems(service: &LocalGuestService) -> GuestProblems {
    let state = service.cluster.applied();
    let each = |reason: fn(&LocalGuestService, VmId) -> Option<String>| -> BTreeMap<VmId, String> {
        state
            .vms_involving(service.cluster.identity.node())
            .filter_map(|vm| Some((vm.id, reason(service, vm.id)?)))
            .collect()
    };
    GuestProblems {
        waits: each(disk_errors),
        unsaved: each(save_error),
        cut_off: each(nic_errors),
        stalled: each(stall_reason),
        not_resumed: each(resume_error),
        clock: Some(service.cluster.wall.now()),
        failed_links: service.peers.endpoint.failed_links(),
        panics: panics::local_report(),
    }
}

fn is_output_held(local: &LocalRuntime, vm: VmId) -> bool {
    let status = local.vms().and_then(|vms| vms.status(vm));
    status.is_some_and(|status| status.activity == pollux_vm::VmRoleActivityKind::OutputHeld)
}

/// Why a guest that the previous daemon has kept is still paused, unless it only waits for its turn.
fn resume_delay(service: &LocalGuestService, vm: VmId) -> Option<String> {
    if service.local.vms().is_none() {
        let node = service.cluster.identity.name();
        return Some(format!("the daemon of {node} is starting, which needs a quorum"));
    }
    resume_error(service, vm).map(|why| format!("cannot resume: {why}"))
}

/// Why the last attempt to resume a kept guest has failed, if it has.
fn resume_error(service: &LocalGuestService, vm: VmId) -> Option<String> {
    let why = service.local.vms()?.status(vm)?.resume_error?;
    Some(service.cluster.applied().resolve_ids(&why))
}

/// How lockstep stalls a local guest, if it does.
fn stall_reason(service: &LocalGuestService, vm: VmId) -> Option<String> {
    if is_output_held(&service.local, vm) {
        return Some(OUTPUT_HELD.to_owned());
    }
    let cost = service.local.vms()?.epoch_stats(vm).filter(|cost| cost.stalls_repeatedly)?;
    Some(format!("it stalls repeatedly, for up to {} ms", cost.stall_ms_max))
}

/// Why NICs of a local guest are disconnected, if any are.
fn nic_errors(service: &LocalGuestService, vm: VmId) -> Option<String> {
    let disconnected = service.local.vms()?.disconnected_nics(vm).into_iter();
    let reasons: Vec<String> = disconnected.map(|(mac, reason)| format!("{mac}: {reason}")).collect();
    if !reasons.is_empty() {
        return Some(reasons.join("; "));
    }

    // A NIC that is on its bridge may still not reach beyond this host.
    let state = service.cluster.applied();
    let vm = state.vms.get(&vm)?;
    // This host's uplinks matter only to the guests that run here, not to a standby.
    if vm.phase.owner()?.node != service.cluster.identity.node() {
        return None;
    }
    for nic in vm.spec.connected_nics() {
        if service.uplinks.tracker.lock().is_down(&nic.bridge) {
            return Some(format!("{}: its bridge {} has lost its uplink", nic.mac, nic.bridge));
        }
        if let Some(reason) = service.uplinks.nics_without_vlans.lock().get(&nic.mac) {
            return Some(format!("{}: {reason}", nic.mac));
        }
    }
    None
}

/// Why a local guest's firmware variables cannot be saved, if so.
fn save_error(service: &LocalGuestService, vm: VmId) -> Option<String> {
    let (volume, reason) = service.local.vms()?.unsaved_firmware(vm)?;
    Some(describe_volume_error(&service.cluster, volume, &reason))
}

/// Formats a volume error with names instead of IDs.
fn describe_volume_error(cluster: &ClusterHandle, id: VolumeId, reason: &str) -> String {
    let state = cluster.applied();
    let volume = state.volumes.get(&id).map_or_else(|| id.to_string(), |volume| format!("volume {}", volume.name));
    format!("{volume}: {}", state.resolve_ids(reason))
}

/// The disk errors that have paused a local guest, if any.
pub(crate) fn disk_errors(service: &LocalGuestService, vm: VmId) -> Option<String> {
    let stalled = service.local.vms()?.stalled_volumes(vm);
    let troubles = stalled.into_iter().map(|(volume, reason)| describe_volume_error(&service.cluster, volume, &reason));
    troubles.reduce(|all, one| format!("{all}; {one}"))
}

/// Samples a local guest's writes and the link to `to`, for a migration forecast.
async fn handle_sample(
    service: &LocalGuestService,
    vm: VmId,
    to: NodeId,
) -> Result<MigrationForecastSample, RpcHandlerError> {
    Ok(service
        .local
        .vms()
        .ok_or(RpcHandlerError::Starting)?
        .sample_for_forecast(vm, &peer_address(&service.cluster, to)?)
        .await?)
}

/// Estimates the lockstep overhead of a local VM with `to` as its secondary.
async fn handle_forecast(service: &LocalGuestService, vm: VmId, to: NodeId) -> Result<EpochForecast, RpcHandlerError> {
    Ok(service
        .local
        .vms()
        .ok_or(RpcHandlerError::Starting)?
        .forecast_lockstep(vm, &peer_address(&service.cluster, to)?)
        .await?)
}

async fn handle_failover(local: &LocalRuntime, vm: VmId, hard: bool) -> Result<(), RpcHandlerError> {
    Ok(local.vms().ok_or(RpcHandlerError::Starting)?.fail_over(vm, hard).await?)
}

async fn handle_grow(local: &LocalRuntime, vm: VmId, volume: VolumeId) -> Result<(), RpcHandlerError> {
    Ok(local.vms().ok_or(RpcHandlerError::Starting)?.grow_disk(vm, volume).await?)
}

async fn handle_compare(local: &LocalRuntime, vm: VmId) -> Result<(), RpcHandlerError> {
    Ok(local.vms().ok_or(RpcHandlerError::Starting)?.verify_secondary(vm).await?)
}

fn peer_address(cluster: &ClusterHandle, node: NodeId) -> Result<PeerAddress, RpcHandlerError> {
    let address = cluster.applied().nodes.get(&node).map(|node| node.address);
    Ok(PeerAddress { node, address: address.ok_or(RpcHandlerError::UnknownNode(node))? })
}

fn json<Q: RpcMethod>(response: &Q::Response) -> Result<Vec<u8>, RemoteError> {
    for_peer(serde_json::to_vec(response))
}

/// Unlike [`RemoteError::new`], this appends no causes to the message.
fn for_peer<T>(result: Result<T, impl std::error::Error>) -> Result<T, RemoteError> {
    result.map_err(|error| RemoteError(error.to_string()))
}
