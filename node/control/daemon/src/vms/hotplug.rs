//! Hotplug of disks, ISOs and NICs. Only the owner knows which devices its guest has, so it both changes the guest and
//! commits the change. If a guest migrates before it has released a device, the new owner completes the unplug.

use std::time::Duration;

use futures::future::BoxFuture;
use pollux_agent::{MTU, NETWORK, VLAN, hypervisor_traits::HotplugError};
use pollux_api::{ApiError, Blocker, ErrorCode, ErrorKind};
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::caller::inherit_caller;
use pollux_state::{
    ClusterState, Command, Proposal, VmCommand,
    feature_level::HOTPLUG_SINCE,
    id::{Incarnation, NodeId, VmId},
    vm::{HotpluggableDevice, Nic, Vm, VmSpec},
};

use crate::{
    cluster_handle::ClusterHandle,
    peers::{
        rpc::{HotplugAction, ask},
        rpc_client::PeerClient,
    },
    services::VmService,
};

/// Timeout for learning from the log whether a VM is migrating, in milliseconds.
const READ_TIMEOUT_MS: u64 = 1_000;
/// Maximum number of lockstep pairs with which committing an unplug is attempted.
const PAIRS_MAX: u32 = 3;

impl VmService {
    /// Adds a device to a VM, or removes one.
    pub(crate) async fn change_device(
        &self,
        vm: &Vm,
        device: HotpluggableDevice,
        action: HotplugAction,
    ) -> Result<(), ApiError> {
        let about_vm = |error: ApiError| error.vm(&vm.spec.name);
        let _turn = self.healing.take_turn_if(matches!(device, HotpluggableDevice::Growth { .. })).await;
        if action == HotplugAction::Add {
            self.check_device_safe(vm, device.clone()).await?;
        }
        // Only the owner can change a running guest, so it commits the change too. A stopped VM needs only the entry.
        if let Some(owner) = vm.phase.owner() {
            let index = self.peers.hotplug(owner.node, vm.id, device, action).await.map_err(about_vm)?;
            // The caller reads this node's state next, and must find the change there.
            self.cluster.wait_applied(index).await.map_err(about_vm)?;
        } else {
            commit_device(&self.cluster, vm.id, device, action == HotplugAction::Add).await.map_err(about_vm)?;
        }
        Ok(())
    }

    /// Refuses a new device that exposes a protected VM. Other refusals are left to the owner, which knows more.
    async fn check_device_safe(&self, vm: &Vm, device: HotpluggableDevice) -> Result<(), ApiError> {
        let before = self.cluster.applied();
        let mut after = ClusterState::clone(&before);
        after.apply(0, &device_proposal(&self.cluster, vm, device_command(vm, owner_incarnation(vm), device, true)));
        self.healing.check_safe(&before, &after).await
    }
}

/// A command for a dry run, as the VM's owner would propose it: only that may commit hotplug.
pub(crate) fn device_proposal(cluster: &ClusterHandle, vm: &Vm, command: Command) -> Proposal {
    let local = cluster.proposal(command);
    Proposal { proposer: vm.phase.owner().map_or(local.proposer, |owner| owner.node), ..local }
}

pub(crate) fn owner_incarnation(vm: &Vm) -> Incarnation {
    vm.phase.owner().map(|owner| owner.incarnation).unwrap_or_default()
}

/// True if this VM's devices are changed by hotplug.
pub(crate) fn uses_hotplug(state: &ClusterState, vm: &Vm) -> bool {
    state.level >= HOTPLUG_SINCE && vm.phase.owner().is_some()
}

/// Adds or removes a device of a local VM. Returns the log index of the change.
pub(crate) async fn hotplug_local(
    service: &VmService,
    vm: VmId,
    device: HotpluggableDevice,
    action: HotplugAction,
) -> Result<u64, ApiError> {
    let volumes = service.local.require_volumes()?;
    let service = service.clone();
    let change = async move {
        PanicPoint::Hotplug.reach();
        let vms = service.local.require_vms()?;
        // One change at a time for each VM. The lock is refused once the daemon has begun to keep its guests for the
        // next one, which must find exactly the devices in the log (safety rule 22).
        let _hotplug_lock = vms.begin_hotplug(vm).await.ok_or_else(restarting_error)?;
        if action == HotplugAction::Add {
            plug(&service, vm, device).await
        } else {
            unplug(&service, vm, device, action).await
        }
    };

    // Runs to completion even if the caller is gone: the cluster state must match the guest.
    // The storage layer only provides the task. `inherit_caller` carries the requesting user over to it.
    let result = volumes.run_detached(inherit_caller(Box::pin(change))).await;
    result.unwrap_or_else(|| Err(ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping")))
}

/// Adds a device to the log and then to the running guest. Returns the log index of the change.
async fn plug(service: &VmService, id: VmId, device: HotpluggableDevice) -> Result<u64, ApiError> {
    let vms = service.local.require_vms()?;
    if let HotpluggableDevice::Nic(nic) = &device {
        let state = service.cluster.applied();
        let vm = state.vms.get(&id).ok_or_else(vm_deleted_error)?;
        let (_, secondary) = vm.owner_and_secondary();
        // A secondary must be able to create the NIC too, and VLANs depend on the host's bridge.
        if secondary.is_some() || nic.has_vlans() {
            check_nic_on_hosts(&service.peers, &state, vm, nic).await?;
        }
    }

    // The log gets a device before the guest does (safety rule 27). If the guest refuses it, the entry is undone.
    let index = commit_device(&service.cluster, id, device.clone(), true).await?;
    let state = service.cluster.applied();
    let vm = state.vms.get(&id).ok_or_else(vm_deleted_error)?;
    let name = &vm.spec.name;
    let reason = match vms.plug(id, vm.spec.clone(), device.clone()).await {
        Ok(()) => return Ok(index),
        Err(HotplugError::NotAttached(reason)) => match commit_unplug(service, id, device).await {
            Ok(_) => {
                let reason = format!("the device was not added to VM {name}: {reason}");
                return Err(ApiError::new(ErrorCode::HotplugFailed, reason).vm(name).hint("nothing was changed"));
            }
            Err(error) => {
                tracing::warn!(vm = name, %error, "a device that the guest does not have remains in the cluster state");
                reason
            }
        },
        // The device must stay assigned while the guest may be using it.
        Err(HotplugError::Unknown(reason)) => reason,
    };
    Err(ApiError::unknown(format!("the device was added to VM {name}, but the guest may not see it yet: {reason}"))
        .vm(name)
        .hint(format!("the guest sees it after its next start: `pollux vm restart {name}`")))
}

/// Rejects a NIC that either node of a pair cannot create: the secondary would find out only after discarding its
/// standby. Without a pair, this prevents a NIC whose VLANs do not leave the owner's host.
pub(crate) async fn check_nic_on_hosts(
    peers: &PeerClient,
    state: &ClusterState,
    vm: &Vm,
    nic: &Nic,
) -> Result<(), ApiError> {
    let (owner, secondary) = vm.owner_and_secondary();
    // The hosts are asked about the new NIC alone. Other blockers, such as memory, do not apply to a VM that they
    // already have.
    let spec_with_nic = VmSpec { nics: vec![nic.clone()], ..vm.spec.clone() }.assign_ports();
    let concerns_nic = |blocker: &Blocker| [NETWORK, MTU, VLAN].contains(&blocker.about.as_str());

    for node in owner.into_iter().chain(secondary).map(|host| host.node) {
        let blocker = match peers.query(node, ask::CanRun(spec_with_nic.clone())).await {
            Some(blockers) => blockers.into_iter().find(concerns_nic).map(|blocker| blocker.what),
            None => Some("it does not respond".to_owned()),
        };
        if let Some(reason) = blocker {
            let name = &vm.spec.name;
            let node = state.name_of(node).unwrap_or_default();
            let message = format!("the device was not added to VM {name}, because of {node}: {reason}");
            return Err(ApiError::new(ErrorCode::HotplugFailed, message)
                .vm(name)
                .node(node)
                .hint("nothing was changed"));
        }
    }
    Ok(())
}

/// Removes a device from a local guest and then from the log, following the VM if it migrates meanwhile. Returns the
/// log index of the change.
async fn unplug(
    service: &VmService,
    id: VmId,
    device: HotpluggableDevice,
    action: HotplugAction,
) -> Result<u64, ApiError> {
    let state = service.cluster.applied();
    let vm = state.vms.get(&id).ok_or_else(vm_deleted_error)?;
    // Do not unplug anything whose removal would then be rejected.
    service.cluster.dry_run(&state, [&command(&service.cluster, vm, device.clone(), false)])?;

    loop {
        let failed = match release_device(service, id, device.clone(), action).await {
            Ok(index) => return Ok(index),
            Err(failed) => failed,
        };

        // A migration may have begun meanwhile. The guest may release the device on either host, but only its final
        // owner can commit that, so that node retries.
        let (was_migrating, owner) = wait_for_migration(&service.cluster, id).await;
        let Some(owner) = owner else { return Err(failed) };
        if owner != service.cluster.identity.node() {
            return unplug_remote(&service.peers, owner, id, device, action).await;
        }
        // No migration explains the failure, so a retry would not help.
        if !was_migrating {
            return Err(failed);
        }
    }
}

/// Has the guest release a device, and commits the removal.
async fn release_device(
    service: &VmService,
    id: VmId,
    device: HotpluggableDevice,
    action: HotplugAction,
) -> Result<u64, ApiError> {
    let state = service.cluster.applied();
    let vm = state.vms.get(&id).ok_or_else(vm_deleted_error)?;
    let vms = service.local.require_vms()?;

    let force = action == HotplugAction::ForceEject;
    vms.unplug(id, vm.spec.clone(), device.clone(), force).await.map_err(|reason| {
        let name = &vm.spec.name;
        let hint = if matches!((&device, action), (HotpluggableDevice::Iso(..), HotplugAction::Remove)) {
            format!("unmount it in the guest, or eject it anyway: `pollux vm eject {name} --force`")
        } else {
            format!("try again when the guest is ready, or stop VM {name} first")
        };
        ApiError::new(ErrorCode::HotplugFailed, format!("VM {name} still has the device: {reason}")).vm(name).hint(hint)
    })?;
    commit_unplug(service, id, device).await
}

/// Commits a device's removal once the secondary's standby has dropped it too (safety rule 27).
async fn commit_unplug(service: &VmService, id: VmId, device: HotpluggableDevice) -> Result<u64, ApiError> {
    let vms = service.local.require_vms()?;
    let mut attempts = 0;
    loop {
        let state = service.cluster.applied();
        let vm = state.vms.get(&id).ok_or_else(vm_deleted_error)?;
        attempts += 1;

        // Built first, so that it names the current generation. The log then refuses it if a new pair forms meanwhile,
        // whose standby would have the device.
        let unplug = command(&service.cluster, vm, device.clone(), false);
        // A standby cannot drop a device, so the secondary replaces it with one that lacks the device.
        let rebuilt = vms.rebuild_standby(id, Some(device.clone())).await;
        let standby_lacks_device = rebuilt.is_ok();
        let result = match rebuilt {
            Ok(()) => commit(&service.cluster, unplug).await,
            Err(reason) => {
                let message = format!("the guest of VM {} has released the device, but {reason}", vm.spec.name);
                Err(ApiError::new(ErrorCode::HotplugFailed, message).vm(&vm.spec.name).hint("run the command again"))
            }
        };

        // A new pair has raised the generation, and has a standby of its own. Start over with that one.
        if result.is_err() && attempts < PAIRS_MAX && pair_changed(&service.cluster, vm).await {
            continue;
        }

        // Only a definite refusal is undone. After an unknown outcome, the removal may still commit (safety rule 2).
        let is_rejected = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict);
        if standby_lacks_device && is_rejected {
            // The device stays in the cluster state, so the standby must get it back. A failure of that ends the pair.
            let _ = vms.rebuild_standby(id, None).await;
        }
        return result;
    }
}

/// True if the VM has stayed on this node, and its pair has changed, or does so in a moment.
async fn pair_changed(cluster: &ClusterHandle, before: &Vm) -> bool {
    let mut applied = cluster.consensus.watch();
    let next_generation =
        applied.wait_for(|view| view.state.vms.get(&before.id).is_none_or(|vm| vm.generation != before.generation));
    let timeout = Duration::from_millis(READ_TIMEOUT_MS);
    let changed = tokio::time::timeout(timeout, next_generation).await.is_ok_and(|seen| seen.is_ok());
    // A new generation with the same owner and phase means that only the pair has changed.
    changed && cluster.applied().vms.get(&before.id).is_some_and(|vm| vm.display_phase() == before.display_phase())
}

/// Waits until the VM is not migrating. Returns whether it was, and its owner.
async fn wait_for_migration(cluster: &ClusterHandle, id: VmId) -> (bool, Option<NodeId>) {
    // This node may not know of the migration yet. Without a quorum, local state has to do.
    let _ = cluster.consensus.linearizable_read(Duration::from_millis(READ_TIMEOUT_MS)).await;

    let mut applied = cluster.consensus.watch();
    let is_migrating =
        |state: &ClusterState| state.vms.get(&id).is_some_and(|vm| vm.display_phase().migration().is_some());
    let was_migrating = is_migrating(&applied.borrow().state);
    // An error means that the daemon is stopping.
    let _ = applied.wait_for(|view| !is_migrating(&view.state)).await;
    let owner = applied.borrow().state.vms.get(&id).and_then(|vm| vm.phase.owner());
    (was_migrating, owner.map(|owner| owner.node))
}

/// The same as [`unplug`], by the node that runs the VM now. Boxed, because that node may have to do the same.
fn unplug_remote(
    peers: &PeerClient,
    owner: NodeId,
    vm: VmId,
    device: HotpluggableDevice,
    action: HotplugAction,
) -> BoxFuture<'_, Result<u64, ApiError>> {
    Box::pin(async move { peers.hotplug(owner, vm, device, action).await })
}

/// Commits the addition or removal of a device.
async fn commit_device(
    cluster: &ClusterHandle,
    vm: VmId,
    device: HotpluggableDevice,
    add: bool,
) -> Result<u64, ApiError> {
    let state = cluster.applied();
    let vm = state.vms.get(&vm).ok_or_else(vm_deleted_error)?;
    commit(cluster, command(cluster, vm, device, add)).await
}

async fn commit(cluster: &ClusterHandle, command: Command) -> Result<u64, ApiError> {
    let (_, index) = cluster.propose_for_index(command).await?;
    Ok(index)
}

fn command(cluster: &ClusterHandle, vm: &Vm, device: HotpluggableDevice, add: bool) -> Command {
    let incarnation = cluster.applied().nodes.get(&cluster.identity.node()).map(|node| node.incarnation);
    device_command(vm, incarnation.unwrap_or_default(), device, add)
}

/// The command by which a daemon of this `incarnation` adds or removes a device.
pub(crate) fn device_command(vm: &Vm, incarnation: Incarnation, device: HotpluggableDevice, add: bool) -> Command {
    if add {
        VmCommand::Plug { vm: vm.id, expect: vm.generation, incarnation, device }.into()
    } else {
        VmCommand::Unplug { vm: vm.id, expect: vm.generation, incarnation, device }.into()
    }
}

fn vm_deleted_error() -> ApiError {
    ApiError::new(ErrorCode::VmNotFound, "the VM was deleted meanwhile")
}

fn restarting_error() -> ApiError {
    ApiError::new(ErrorCode::DaemonNotReady, "the daemon of its node is being restarted").hint("try again in a moment")
}
