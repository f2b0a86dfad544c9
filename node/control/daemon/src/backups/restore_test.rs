//! Boots a backup as a temporary VM with disconnected NICs, and asks its guest agent (ADR 0055).

use std::time::Duration;

use pollux_api::{ApiError, ErrorCode, RestoreBackup};
use pollux_qemu::{GuestProbe, GuestProbeReply};
use pollux_state::{
    ClusterState, Command, VmCommand, VolumeCommand,
    backup::{BackupRepository, BackupTask, BackupTaskId, RestoreTestSettings},
    id::VmId,
    text_sanitizing::duration,
    vm::{DesiredVmState, Vm, VmOwnershipPhase, VmStopCause},
    volume::Volume,
};
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    task_error::{TaskError, unless_cancelled},
    workers::{self, worker_error},
};
use crate::{cluster_handle::ClusterHandle, peers::rpc::ask, services::BackupService};

/// The interval at which the guest is asked, and at which a failed check is repeated.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time for the temporary VM to be removed. The leader does the rest.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_INTERVAL: Duration = Duration::from_millis(100);

/// Tests a backup: boots it as a temporary VM, waits for the guest to pass the check in `proof`, and removes the VM.
pub(super) async fn run(
    service: &BackupService,
    &BackupTask { id: task, attempts, .. }: &BackupTask,
    repository: &BackupRepository,
    backup: u64,
    proof: &RestoreTestSettings,
    cancel: &CancellationToken,
) -> Result<(), TaskError> {
    if !clean_up(&service.cluster, task).await {
        return Err(TaskError::Interrupted("the temporary VM of an earlier attempt cannot be removed".into()));
    }

    // The VM of an earlier attempt stays for as long as its host is down.
    let name = if attempts > 1 { format!("proof-{}-{attempts}", task.0) } else { format!("proof-{}", task.0) };
    let request = RestoreBackup { name: Some(name), start: true, ..RestoreBackup::default() };
    let tested = async {
        // Not cancelled halfway, or its journal would stay.
        let restored = Box::pin(service.restore_vm(repository, backup, request, Some(task))).await?;
        let vm = VmId(restored.vm.id);
        service.node_backups.set_phase(task, "waiting for the guest", 0);
        unless_cancelled(cancel, async { Ok(test(service, vm, proof).await?) }).await
    };
    let tested = Box::pin(tested).await;
    clean_up(&service.cluster, task).await;
    tested?;

    // The repository remembers that the backup has passed, if it may be written.
    if !repository.settings.read_only {
        let marked = workers::open(service, repository).await?.mark_proven(backup).await;
        marked.map_err(|error| worker_error(&service.cluster, &repository.name, &error))?;
    }
    Ok(())
}

/// Waits until the guest agent responds and the check, if any, passes. A timeout reports the last reason for failure.
async fn test(service: &BackupService, vm: VmId, proof: &RestoreTestSettings) -> Result<(), ApiError> {
    let mut last_failure = "the guest agent has not responded; the guest needs `qemu-guest-agent`".to_owned();
    let attempts = async {
        let mut is_first_check = true;
        loop {
            let state = service.cluster.applied();
            let Some(test_vm) = state.vms.get(&vm) else {
                return Err(failed("somebody has deleted the temporary VM".into()));
            };
            if let Some(obstacle) = boot_obstacle(&state, test_vm) {
                // The obstacle may go away, so the test goes on. It is reported if the time runs out.
                last_failure = obstacle;
            }
            let is_windows = test_vm.spec.windows;
            drop(state);

            if probe(service, vm, GuestProbe::Ping).await.is_ok() {
                let Some(command) = &proof.check else { return Ok(()) };
                // A retry that the timeout cuts short must not hide the result of the previous one.
                if std::mem::take(&mut is_first_check) {
                    last_failure = "the check has not finished".into();
                }
                match check(service, vm, command, is_windows).await {
                    Ok(Some(0)) => return Ok(()),
                    Ok(Some(code)) => last_failure = format!("the check has failed with exit code {code}"),
                    Ok(None) => last_failure = "the check was killed by a signal".into(),
                    Err(RemoteError(reason)) => last_failure = format!("the check cannot be run: {reason}"),
                }
                sleep(CHECK_INTERVAL).await;
            }
            sleep(PROBE_INTERVAL).await;
        }
    };

    let result = timeout(Duration::from_millis(proof.timeout_ms), attempts).await;
    result.unwrap_or_else(|_| Err(failed(format!("after {}, {last_failure}", duration(proof.timeout_ms)))))
}

/// The reason why the VM cannot boot, if the log has one. Unreadable data comes first.
fn boot_obstacle(state: &ClusterState, vm: &Vm) -> Option<String> {
    let restore = state.restoring_volume_of(&vm.spec).and_then(|volume| volume.restore.as_ref());
    if let Some(reason) = restore.and_then(|restore| restore.failure.as_ref()) {
        return Some(format!("its data cannot be read: {reason}"));
    }
    if let VmOwnershipPhase::Stopped { cause: VmStopCause::StartFailed(reason) } = &vm.phase {
        return Some(format!("the VM does not start: {reason}"));
    }
    None
}

/// Runs a shell command in the guest, and returns its exit code.
async fn check(service: &BackupService, vm: VmId, command: &str, is_windows: bool) -> Result<Option<i64>, RemoteError> {
    let (program, flag) = if is_windows { ("cmd.exe", "/c") } else { ("/bin/sh", "-c") };
    let start = GuestProbe::Start { program: program.into(), arguments: vec![flag.into(), command.into()] };
    let pid =
        probe(service, vm, start).await?.pid.ok_or_else(|| RemoteError("the guest agent has not started it".into()))?;
    loop {
        let status = probe(service, vm, GuestProbe::Status { pid }).await?;
        if status.exited {
            return Ok(status.exitcode);
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn probe(service: &BackupService, vm: VmId, probe: GuestProbe) -> Result<GuestProbeReply, RemoteError> {
    let owner = service.cluster.applied().vms.get(&vm).and_then(|vm| vm.phase.owner());
    let Some(owner) = owner else { return Err(RemoteError("the VM does not run".into())) };
    service
        .peers
        .query_owner(owner.node, ask::ProbeGuest(vm, probe))
        .await
        .map_err(|error| RemoteError(error.to_string()))
}

/// Asks the agent of a restore test's guest on this node. No other guest runs commands for the cluster.
pub(crate) async fn probe_local_guest(
    service: &BackupService,
    vm: VmId,
    probe: &GuestProbe,
) -> Result<GuestProbeReply, RemoteError> {
    let state = service.cluster.applied();
    let is_test_vm = state.vms.get(&vm).is_some_and(|vm| state.is_test_vm(vm));
    match service.local.vms() {
        Some(vms) if is_test_vm => {
            vms.probe_guest_agent(vm, probe).await.map_err(|error| RemoteError(error.to_string()))
        }
        Some(_) | None => Err(RemoteError("the VM is not a restore test".into())),
    }
}

fn failed(reason: String) -> ApiError {
    ApiError::new(ErrorCode::RestoreTestFailed, reason)
}

/// A step in removing a test's VM and volumes.
pub(super) enum CleanupStep {
    Propose(Box<Command>),
    WaitForStop,
}

impl CleanupStep {
    fn propose(command: impl Into<Command>) -> Self {
        Self::Propose(Box::new(command.into()))
    }
}

/// Stops the test's VM, deletes it, and then its volumes. `None`: they are gone, or their host is down.
pub(super) fn cleanup_step(state: &ClusterState, task: BackupTaskId) -> Option<CleanupStep> {
    let is_unreachable = |volume: &Volume| {
        let owner = volume.attached_vm.and_then(|vm| state.vms.get(&vm)?.phase.owner());
        owner.is_some_and(|owner| state.recorded_availability.down.contains(&owner.node))
    };
    // A test's volumes carry the ID of its task, and lead to its VM. A VM on a down host cannot be stopped, so it is
    // left for later.
    let (volume, _) = state
        .restoring_volumes()
        .find(|(volume, restore)| restore.restore_test == Some(task) && !is_unreachable(volume))?;
    let Some(vm) = volume.attached_vm.and_then(|vm| state.vms.get(&vm)) else {
        return Some(CleanupStep::propose(VolumeCommand::DeleteVolume {
            volume: volume.id,
            expect: volume.generation,
        }));
    };

    let desired = DesiredVmState::Stopped { force: true };
    if vm.desired != desired {
        Some(CleanupStep::propose(VmCommand::SetDesired { vm: vm.id, desired, home: None }))
    } else if vm.phase.owner().is_some() {
        Some(CleanupStep::WaitForStop)
    } else {
        Some(CleanupStep::propose(VmCommand::DeleteVm { vm: vm.id }))
    }
}

/// Stops and deletes the temporary VM and the volumes of a restore test, retrying each step. False if that times out. A
/// VM on a host that is down is left to the leader, and does not count.
async fn clean_up(cluster: &ClusterHandle, task: BackupTaskId) -> bool {
    let steps = async {
        while let Some(step) = cleanup_step(&cluster.applied(), task) {
            let has_progressed = match step {
                CleanupStep::Propose(command) => cluster.propose(*command).await.is_ok(),
                CleanupStep::WaitForStop => false,
            };
            if !has_progressed {
                sleep(CLEANUP_INTERVAL).await;
            }
        }
    };
    timeout(CLEANUP_TIMEOUT, steps).await.is_ok()
}
