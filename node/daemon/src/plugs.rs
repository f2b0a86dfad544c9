//! Disks, discs and network cards that come and go while a VM runs. Only its owner can say what its guest has, so that node does both: it
//! changes the guest, and tells the log. A guest may move before it has let go of a device; then the new owner completes that.

use std::time::Duration;

use futures::future::BoxFuture;
use pollux_agent::{MTU, NETWORK, VLAN, host::PlugError};
use pollux_api::{ApiError, ErrorCode, ErrorKind};
use pollux_http::caller::carry;
use pollux_state::{
    ClusterState, Command, VmCommand,
    id::{NodeId, VmId},
    level::PORTS_SINCE,
    vm::{Device, Nic, Vm, VmSpec},
};

use super::forward;
use crate::{
    api::{Api, caught_up, propose, starting, try_out},
    daemon::Daemon,
    question::{Way, ask},
};

/// Time to learn from the log whether a VM moves, in milliseconds.
const CURRENT_MS_MAX: u64 = 1_000;
/// Maximum number of pairs that are tried until the log knows that a device is gone.
const PAIRS_MAX: u32 = 3;

impl Api {
    /// Gives a VM another device, or takes one from it.
    pub(super) async fn change_device(&self, vm: &Vm, device: Device, way: Way) -> Result<(), ApiError> {
        if let Some(owner) = vm.phase.owner() {
            let index = forward::plug(&self.0, owner.node, vm.id, device, way)
                .await
                .map_err(|error| error.vm(&vm.spec.name))?;
            self.caught_up(index).await;
        } else {
            tell(&self.0, vm.id, device, way == Way::Comes).await.map_err(|error| error.vm(&vm.spec.name))?;
        }
        Ok(())
    }
}

/// True if devices of this VM come and go without a stop.
pub(super) fn is_plugged_live(state: &ClusterState, vm: &Vm) -> bool {
    state.level >= PORTS_SINCE && vm.phase.owner().is_some()
}

/// Gives a VM of this node another device, or takes one from it. Returns the place in the log from which on it is so.
pub(super) async fn change_here(daemon: &Daemon, vm: VmId, device: Device, way: Way) -> Result<u64, ApiError> {
    let (volumes, here) = (daemon.volumes().ok_or_else(starting)?, daemon.itself.upgrade().ok_or_else(starting)?);
    let changed = async move {
        let vms = here.vms().ok_or_else(starting)?;
        let _plugging = vms.plugging(vm).await.ok_or_else(restarting)?;
        if way == Way::Comes { plug(&here, vm, device).await } else { unplug(&here, vm, device, way).await }
    };
    // Whoever waits may be gone, and the log must learn what the guest has.
    let changed = volumes.finish(carry(Box::pin(changed))).await;
    changed.unwrap_or_else(|| Err(ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping")))
}

async fn plug(daemon: &Daemon, id: VmId, device: Device) -> Result<u64, ApiError> {
    let vms = daemon.vms().ok_or_else(starting)?;
    if let Device::Nic(nic) = &device {
        both_can_have(daemon, id, nic).await?;
    }
    let index = tell(daemon, id, device.clone(), true).await?;
    let state = daemon.applied();
    let vm = state.vms.get(&id).ok_or_else(gone)?;
    let name = &vm.spec.name;
    let why = match vms.plug(id, vm.spec.clone(), device.clone()).await {
        Ok(()) => return Ok(index),
        Err(PlugError::Without(why)) => match take_back(daemon, id, device).await {
            Ok(_) => {
                let why = format!("VM {name} did not get it: {why}");
                return Err(ApiError::new(ErrorCode::HotplugFailed, why).vm(name).todo("nothing was changed"));
            }
            Err(error) => {
                tracing::warn!(vm = name, %error, "a device that the guest does not have stays in the log");
                why
            }
        },
        // It must not be free while the guest may use it.
        Err(PlugError::Unknown(why)) => why,
    };
    Err(ApiError::unknown(format!("VM {name} has it, but its guest may not see it yet: {why}"))
        .vm(name)
        .todo(format!("the guest has it after its next start: `pollux vm restart {name}`")))
}

/// Refuses a card that one node of a pair cannot make: the secondary would have given up its standby before it knew. An owner
/// without one would make a card whose VLANs end at its host.
async fn both_can_have(daemon: &Daemon, id: VmId, nic: &Nic) -> Result<(), ApiError> {
    let state = daemon.applied();
    let vm = state.vms.get(&id).ok_or_else(gone)?;
    let (owner, secondary) = vm.rights();
    if secondary.is_none() && !nic.has_vlans() {
        return Ok(());
    }
    let with = VmSpec { nics: vec![nic.clone()], ..vm.spec.clone() }.seated();
    for node in owner.into_iter().chain(secondary).map(|it| it.node) {
        let against = match forward::ask(daemon, node, ask::CanRun(with.clone())).await {
            Some(obstacles) => {
                obstacles.into_iter().find(|it| [NETWORK, MTU, VLAN].contains(&it.about.as_str())).map(|it| it.what)
            }
            None => Some("it does not answer".to_owned()),
        };
        if let Some(why) = against {
            let (name, node) = (&vm.spec.name, state.name_of(node).unwrap_or_default());
            return Err(ApiError::new(
                ErrorCode::HotplugFailed,
                format!("VM {name} did not get it, because of {node}: {why}"),
            )
            .vm(name)
            .node(node)
            .todo("nothing was changed"));
        }
    }
    Ok(())
}

async fn unplug(daemon: &Daemon, id: VmId, device: Device, way: Way) -> Result<u64, ApiError> {
    let state = daemon.applied();
    let vm = state.vms.get(&id).ok_or_else(gone)?;
    // The guest loses nothing that the log would then refuse to take.
    try_out(daemon, &state, [&command(daemon, vm, device.clone(), false)])?;
    loop {
        let failed = match let_go(daemon, id, device.clone(), way).await {
            Ok(index) => return Ok(index),
            Err(failed) => failed,
        };
        // A move has begun meanwhile: the guest may let go of it on either host, and the log takes that from its owner
        // afterwards. So the owner asks once more.
        match after_move(daemon, id).await {
            (_, Some(owner)) if owner != daemon.identity.node() => {
                return unplug_there(daemon, owner, id, device, way).await;
            }
            (true, Some(_)) => {}
            (_, _) => return Err(failed),
        }
    }
}

/// Has the guest let go of a device, and tells the log.
async fn let_go(daemon: &Daemon, id: VmId, device: Device, way: Way) -> Result<u64, ApiError> {
    let state = daemon.applied();
    let vm = state.vms.get(&id).ok_or_else(gone)?;
    let vms = daemon.vms().ok_or_else(starting)?;
    vms.unplug(id, vm.spec.clone(), device.clone(), way == Way::IsTaken).await.map_err(|why| {
        let name = &vm.spec.name;
        ApiError::new(ErrorCode::HotplugFailed, format!("VM {name} still has it: {why}")).vm(name).todo(
            match (&device, way) {
                (Device::Disc(..), Way::Goes) => {
                    format!("unmount it in the guest, or take it anyway: `pollux vm eject {name} --force`")
                }
                _ => format!("try again when the guest is ready, or stop VM {name} first"),
            },
        )
    })?;
    take_back(daemon, id, device).await
}

/// Tells the log that the guest does not have a device, once its secondary's standby has not either (safety rule 27).
async fn take_back(daemon: &Daemon, id: VmId, device: Device) -> Result<u64, ApiError> {
    let vms = daemon.vms().ok_or_else(starting)?;
    let mut attempts = 1..PAIRS_MAX;
    loop {
        let state = daemon.applied();
        let vm = state.vms.get(&id).ok_or_else(gone)?;
        // It names the generation from before: the standby of a later pair has the device.
        let unplug = command(daemon, vm, device.clone(), false);
        let refitted = vms.refit(id, Some(device.clone())).await;
        let lacks_it = refitted.is_ok();
        let told = match refitted {
            Ok(()) => say(daemon, unplug).await,
            Err(why) => Err(ApiError::new(
                ErrorCode::HotplugFailed,
                format!("the guest of VM {} has let go of it, but {why}", vm.spec.name),
            )
            .vm(&vm.spec.name)
            .todo("run the command again")),
        };
        if told.is_ok() || attempts.next().is_none() || !has_other_pair(daemon, vm).await {
            if lacks_it && told.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict) {
                // The log keeps the device, so the next owner's machine has it. A failure ends the pair.
                let _ = vms.refit(id, None).await;
            }
            return told;
        }
    }
}

/// True if the VM has stayed on this node, and its pair has changed, or does so in a moment.
async fn has_other_pair(daemon: &Daemon, before: &Vm) -> bool {
    let mut applied = daemon.consensus.watch();
    let changed =
        applied.wait_for(|view| view.state.vms.get(&before.id).is_none_or(|vm| vm.generation != before.generation));
    let changed =
        tokio::time::timeout(Duration::from_millis(CURRENT_MS_MAX), changed).await.is_ok_and(|seen| seen.is_ok());
    changed && daemon.applied().vms.get(&before.id).is_some_and(|vm| vm.shown_phase() == before.shown_phase())
}

/// Waits until the VM does not move any more. Returns whether it did, and the node that runs it.
async fn after_move(daemon: &Daemon, id: VmId) -> (bool, Option<NodeId>) {
    // This node may not have heard of the move yet. If nobody can say so, its own state has to do.
    let _ = daemon.consensus.linearizable(Duration::from_millis(CURRENT_MS_MAX)).await;
    let mut applied = daemon.consensus.watch();
    let moves = |state: &ClusterState| state.vms.get(&id).is_some_and(|vm| vm.shown_phase().moving().is_some());
    let moved = moves(&applied.borrow().state);
    // If there are no more decisions, the daemon is ending.
    let _ = applied.wait_for(|view| !moves(&view.state)).await;
    let owner = applied.borrow().state.vms.get(&id).and_then(|vm| vm.phase.owner());
    (moved, owner.map(|owner| owner.node))
}

/// The same as [`unplug`], by the node that runs the VM now. Boxed, because that node may have to do the same.
fn unplug_there(
    daemon: &Daemon,
    owner: NodeId,
    vm: VmId,
    device: Device,
    way: Way,
) -> BoxFuture<'_, Result<u64, ApiError>> {
    Box::pin(async move { forward::plug(daemon, owner, vm, device, way).await })
}

/// Tells the log what a VM of this node has from here on, or has no more.
async fn tell(daemon: &Daemon, vm: VmId, device: Device, comes: bool) -> Result<u64, ApiError> {
    let state = daemon.applied();
    say(daemon, command(daemon, state.vms.get(&vm).ok_or_else(gone)?, device, comes)).await
}

async fn say(daemon: &Daemon, command: Command) -> Result<u64, ApiError> {
    let (_, index) = propose(daemon, daemon.minter().mint(), command).await?;
    caught_up(daemon, index).await;
    Ok(index)
}

fn command(daemon: &Daemon, vm: &Vm, device: Device, comes: bool) -> Command {
    let own = daemon.applied().nodes.get(&daemon.identity.node()).map(|node| node.incarnation);
    let (vm, expect, incarnation) = (vm.id, vm.generation, own.unwrap_or_default());
    if comes {
        VmCommand::Plug { vm, expect, incarnation, device }.into()
    } else {
        VmCommand::Unplug { vm, expect, incarnation, device }.into()
    }
}

fn gone() -> ApiError {
    ApiError::new(ErrorCode::VmNotFound, "the VM was deleted meanwhile")
}

fn restarting() -> ApiError {
    ApiError::new(ErrorCode::DaemonNotReady, "the daemon of its node is being restarted").todo("try again in a moment")
}
