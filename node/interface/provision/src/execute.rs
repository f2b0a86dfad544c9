//! Carries out a plan.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use futures::{StreamExt as _, stream};
use pollux_api::{
    AddImage, ApiError, AttachVolume, BackupJobVms, CreateBackupJob, CreateVm, CreateVolume, DeleteVolume, ErrorCode,
    GrowVolume, ImportExportJobView, ImportImage, PartialVm, SetBackupJob, SetVm, SetVolume, StartVm, StopVm,
    VmOwnershipPhaseView,
};
use pollux_http::client::ApiClient;
use tokio::time::Instant;

use crate::{
    disk_upload::{send_disks, wait_for_job},
    image_source::ImageSource,
    inventory::rights,
    resources::{Site, VmResource},
    step::{Action, Request, ResourceKind, Step, check_admin},
};

/// Steps in flight. A node runs no more imports than this.
const CONCURRENCY: usize = 4;
/// Time for a guest to shut down.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which an import waits for those of other clients to end, and the interval between its attempts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// The place of a step in the order of execution. Objects are made before those that use them, and deleted after them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Change(ResourceKind, ChangeOrder),
    Delete(Reverse<ResourceKind>),
}

/// The order among the changes to one kind of object.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ChangeOrder {
    /// New VMs come before the affinity rules about them.
    Create,
    CreateWithRules,
    /// A volume may go from one VM to another, so it is detached first.
    UpdateWithDetach,
    Update,
}

impl Phase {
    fn of(site: &Site, step: &Step) -> Self {
        let detaches = step.requests.iter().any(|request| matches!(request, Request::Detach(_)));
        let order = match step.action {
            Action::Delete => return Self::Delete(Reverse(step.kind)),
            Action::Create if is_new_vm_with_rules(site, step) => ChangeOrder::CreateWithRules,
            Action::Create => ChangeOrder::Create,
            Action::Update if detaches => ChangeOrder::UpdateWithDetach,
            Action::Update => ChangeOrder::Update,
        };
        Self::Change(step.kind, order)
    }
}

fn is_new_vm(step: &Step) -> bool {
    step.kind == ResourceKind::Vm && step.action == Action::Create
}

fn is_new_vm_with_rules(site: &Site, step: &Step) -> bool {
    is_new_vm(step) && site.vms[&step.name].related_vms().next().is_some()
}

/// Carries out the steps, and records the result in each. After a failure, only the steps that cannot depend on it go
/// on. `report` is called for each step that has ended.
pub async fn execute(client: &ApiClient, site: &Site, steps: &mut [Step], report: impl Fn(&Step) + Sync) {
    let mut missing_vms: BTreeSet<String> =
        steps.iter().filter(|step| is_new_vm(step)).map(|step| step.name.clone()).collect();
    steps.sort_by_key(|step| Phase::of(site, step));

    // VMs with rules are placed one by one, so that each sees the others.
    let run_together =
        |one: &Step, next: &Step| Phase::of(site, one) == Phase::of(site, next) && !is_new_vm_with_rules(site, one);
    for group in steps.chunk_by_mut(run_together) {
        let running: Vec<_> = group
            .iter_mut()
            .map(|step| async {
                step.error = Box::pin(run(client, site, step, &missing_vms)).await.err();
                step.done = step.error.is_none();
                report(step);
            })
            .collect();
        stream::iter(running).buffer_unordered(CONCURRENCY).collect::<()>().await;

        if group.iter().any(|step| !step.done) {
            return;
        }
        for step in group.iter().filter(|step| is_new_vm(step)) {
            missing_vms.remove(&step.name);
        }
    }

    // These VMs were created without their rules about VMs that did not exist yet.
    for step in steps {
        if !is_new_vm_with_rules(site, step) {
            continue;
        }
        let placement = CreateVm::from(site.vms[&step.name].settings.clone()).placement;
        let request = SetVm { placement: Some(placement), ..SetVm::default() };
        step.error = client.set_vm(&step.name, &request).await.err();
        if step.error.is_some() {
            step.done = false;
            report(step);
        }
    }
}

async fn run(client: &ApiClient, site: &Site, step: &Step, missing_vms: &BTreeSet<String>) -> Result<(), ApiError> {
    let name = step.name.clone();
    let managed_by = site.name.clone();
    match (step.action, step.kind) {
        (Action::Create, ResourceKind::Image) => {
            let image = &site.images[&name];
            let request = AddImage { name, notes: image.notes.clone(), managed_by, ..AddImage::default() };
            let source = ImageSource::find(&image.file, false).await?;
            let request = source.with_firmware(request);
            let (request, disk) = source.open(request, image.pools.clone()).await?;
            let job = import_when_free(client, &request).await?;
            send_disks(client, job.id, &[Some(disk)], wait_for_job(client, job.id)).await.map(drop)
        }
        (Action::Create, ResourceKind::Volume) => {
            let volume = &site.volumes[&name];
            let size_bytes = volume.size_bytes.next_multiple_of(512);
            let pools = volume.pools.clone();
            client.create_volume(&CreateVolume { name, size_bytes, pools, managed_by }).await.map(drop)
        }
        (Action::Create, ResourceKind::Vm) => {
            let resource = &site.vms[&name];
            let vm = resource.to_create(site, &name, |other| !missing_vms.contains(other));
            create_vm(client, resource, vm).await
        }
        (Action::Create, ResourceKind::BackupJob) => {
            let mut settings = SetBackupJob { managed_by: Some(managed_by), ..site.backup_jobs[&name].clone() };
            settings.vms.get_or_insert(BackupJobVms { all: true, names: Vec::new() });
            client.create_backup_job(&CreateBackupJob { name, settings }).await.map(drop)
        }
        (Action::Update, _) => {
            for request in &step.requests {
                Box::pin(send(client, &name, request)).await?;
            }
            Ok(())
        }
        (Action::Delete, ResourceKind::Image) => client.delete_image(&name).await.map(drop),
        (Action::Delete, ResourceKind::Volume) => {
            check_still_managed(site, &client.volume(&name).await?.managed_by)?;
            delete_volume(client, &name, false).await
        }
        (Action::Delete, ResourceKind::Vm) => {
            check_still_managed(site, &client.vm(&name).await?.managed_by)?;
            delete_vm(client, &name, false).await
        }
        (Action::Delete, ResourceKind::BackupJob) => client.delete_backup_job(&name).await.map(drop),
    }
}

/// A plan may wait long for its confirmation, and for the steps before a deletion.
fn check_still_managed(site: &Site, managed_by: &str) -> Result<(), ApiError> {
    if managed_by == site.name {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::ConcurrentModification, "it has left the site since the plan was made"))
}

async fn import_when_free(client: &ApiClient, request: &ImportImage) -> Result<ImportExportJobView, ApiError> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match client.import_image(request).await {
            Err(error) if error.retry_later && Instant::now() < deadline => tokio::time::sleep(BUSY_INTERVAL).await,
            result => return result,
        }
    }
}

async fn set_serial(client: &ApiClient, volume: &str, serial: &str) -> Result<(), ApiError> {
    let request = SetVolume { serial: Some(serial.to_owned()), replicas: None, tags: None, managed_by: None };
    client.set_volume(volume, &request).await.map(drop)
}

async fn create_vm(client: &ApiClient, resource: &VmResource, vm: PartialVm) -> Result<(), ApiError> {
    let file = &resource.settings;
    for (volume, serial) in file.serials.iter().filter(|(volume, _)| file.volumes.contains(volume)) {
        let current = client.volume(volume).await?;
        // The cluster is about to refuse a volume of another VM.
        if current.vm.is_none() && current.serial != *serial {
            set_serial(client, volume, serial).await?;
        }
    }

    match &resource.from {
        Some(image_name) => {
            let image = client.image(image_name).await?;
            client.vm_from_image(image_name, &resource.to_clone(vm, &image)).await.map(drop)
        }
        None => client.create_vm(&vm.into()).await.map(drop),
    }
}

async fn send(client: &ApiClient, name: &str, request: &Request) -> Result<(), ApiError> {
    match request {
        Request::Apply(request) => client.apply_vm(name, request).await.map(drop),
        Request::Attach(volume) => {
            client.attach_volume(volume, &AttachVolume { vm: name.to_owned(), boot: false }).await.map(drop)
        }
        Request::Detach(volume) => client.detach_volume(volume).await.map(drop),
        Request::Grow { volume, size_bytes } => {
            client.grow_volume(volume, &GrowVolume { size_bytes: *size_bytes }).await.map(drop)
        }
        Request::SetSerial { volume, serial } => set_serial(client, volume, serial).await,
        Request::Start => set_power(client, name, true, false).await,
        Request::Stop => set_power(client, name, false, false).await,
        Request::SetJob(settings) => client.set_backup_job(name, settings).await.map(drop),
    }
}

/// Starts a VM, or stops it and waits until it is off. `force` cuts its power.
///
/// # Errors
/// The cluster refuses, or the guest does not shut down in time.
pub async fn set_power(client: &ApiClient, name: &str, on: bool, force: bool) -> Result<(), ApiError> {
    if on {
        return client.start_vm(name, &StartVm::default()).await.map(drop);
    }

    let mut vm = client.stop_vm(name, &StopVm { force }).await?;
    let mut seen = None;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while vm.phase != VmOwnershipPhaseView::Stopped {
        let Some(time_left) = deadline.checked_duration_since(Instant::now()) else {
            let message = format!("VM {name} has not shut down within {} s", STOP_TIMEOUT.as_secs());
            let advice = format!("wait for it, or run `pollux vm stop {name} --force`; then try again");
            return Err(ApiError::new(ErrorCode::Timeout, message).vm(name).hint(advice));
        };
        let latest = client.vm_after(name, seen.as_ref(), time_left).await?;
        vm = latest.view.clone();
        seen = Some(latest);
    }
    Ok(())
}

async fn require_admin(client: &ApiClient) -> Result<(), ApiError> {
    let (role, _) = rights(client).await?;
    check_admin(role)
}

/// Stops and deletes a VM, but not its volumes. It can be undeleted for a day.
///
/// # Errors
/// As [`set_power`].
pub async fn delete_vm(client: &ApiClient, name: &str, force: bool) -> Result<(), ApiError> {
    // An operator may stop it, but not delete it, so the role is checked before anything changes.
    require_admin(client).await?;
    set_power(client, name, false, force).await?;
    client.delete_vm(name).await.map(drop)
}

/// Checks that the user may delete these volumes, and that neither a snapshot nor a migration prevents it.
///
/// # Errors
/// The cluster would refuse.
pub async fn check_deletable(client: &ApiClient, volumes: &[String]) -> Result<(), ApiError> {
    require_admin(client).await?;
    if volumes.is_empty() {
        return Ok(());
    }

    for snapshot in client.snapshots().await? {
        let Some(member) = snapshot.volumes.iter().find(|member| volumes.contains(&member.of)) else { continue };
        let message = format!("volume {} cannot be deleted, because it has the snapshot {}", member.of, snapshot.name);
        let error = ApiError::new(ErrorCode::FailedPrecondition, message).volume(&member.of);
        return Err(error.hint("delete its snapshots first: see `pollux snapshot list`"));
    }
    for volume in volumes {
        if client.volume(volume).await?.moving.is_some() {
            let error = ApiError::new(ErrorCode::OperationInProgress, format!("volume {volume} is being moved"));
            return Err(error.volume(volume).hint("wait for that, or cancel it: see `pollux op list`"));
        }
    }
    Ok(())
}

/// Deletes a volume. It can be undeleted for a day. `detach` takes it from its VM first.
///
/// # Errors
/// The cluster refuses.
pub async fn delete_volume(client: &ApiClient, name: &str, detach: bool) -> Result<(), ApiError> {
    let mut volume = client.volume(name).await?;
    if detach && volume.vm.is_some() {
        require_admin(client).await?;
        volume = client.detach_volume(name).await?;
    }
    client.delete_volume(name, &DeleteVolume { generation: volume.generation, now: false }).await.map(drop)
}
