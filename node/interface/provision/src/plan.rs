//! Compares a site with the cluster. A site without changes needs only the lists, however many VMs it has.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use pollux_api::{ApiError, BackupJobView, BackupJobVms, CreateBackupJob, ErrorCode, SetBackupJob};
use pollux_http::client::ApiClient;
use pollux_state::own_volumes::is_named_after;

use crate::{
    creation_check::{ReplacedVm, check_new_name, check_new_volume, check_pools},
    image_source::ImageSource,
    inventory::{Inventory, found},
    resources::{ImageResource, Site},
    step::{Action, Request, ResourceKind, Step, check_admin, check_owner},
    vm_plan::plan_vm,
};

/// Dry runs in flight.
const CONCURRENCY: usize = 8;
/// Volumes and images that are read one by one, rather than listed.
const NAMED_OBJECTS_MAX: usize = 8;

/// The kinds of objects that a plan may delete, among those that the site has made and no longer declares.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlanOptions {
    /// VMs, images and backup jobs.
    pub prune: bool,
    /// Volumes, including the disks of those VMs.
    pub prune_volumes: bool,
}

/// The steps that make the cluster match the site, in their order.
///
/// # Errors
/// The cluster cannot be read. A step that it would refuse has an error of its own.
pub async fn plan(client: &ApiClient, site: &Site, options: PlanOptions) -> Result<Vec<Step>, ApiError> {
    let needs_jobs = options.prune || !site.backup_jobs.is_empty();
    let is_small = site.vms.len() <= 1 && site.volumes.len() + site.images.len() <= NAMED_OBJECTS_MAX;
    let inventory = if is_small && !needs_jobs {
        Box::pin(Inventory::read_named(client, site)).await?
    } else {
        Box::pin(Inventory::read_all(client)).await?
    };
    let jobs = if needs_jobs { read_jobs(client, site).await? } else { BTreeMap::new() };

    let mut steps = Box::pin(plan_objects(client, site, &inventory, None)).await;
    for (name, settings) in &site.backup_jobs {
        let existing = jobs.get(name);
        let action = if existing.is_some() { Action::Update } else { Action::Create };
        let mut step = Step::new(ResourceKind::BackupJob, name, action);
        let planned = plan_job(client, site, &inventory, &mut step, settings, existing).await;
        steps.extend(step.unless_empty(planned));
    }
    // A site without a name would match every object that no site has made.
    if options.prune && !site.name.is_empty() {
        steps.extend(deletions(site, &inventory, &jobs, options.prune_volumes));
    }

    for step in &mut steps {
        let needs_admin = step.action == Action::Delete || step.kind == ResourceKind::BackupJob;
        if needs_admin && let Err(error) = check_admin(inventory.role) {
            step.error = Some(error);
        }
    }
    Ok(steps)
}

/// The backup jobs, by name.
async fn read_jobs(client: &ApiClient, site: &Site) -> Result<BTreeMap<String, BackupJobView>, ApiError> {
    match client.backup_jobs().await {
        Ok(jobs) => Ok(jobs.into_iter().map(|job| (job.name.clone(), job)).collect()),
        // A user who is limited to a tag can have no jobs to prune.
        Err(error) if error.code == ErrorCode::PermissionDenied && site.backup_jobs.is_empty() => Ok(BTreeMap::new()),
        Err(error) => Err(error),
    }
}

/// An object that is deleted before a site is applied.
#[derive(Debug, Clone)]
pub enum Replaced {
    /// The image of this name.
    Image(String),
    /// The volume of this name.
    Volume(String),
    Vm(Box<ReplacedVm>),
}

/// The steps for a site's images, volumes and VMs, as if an object were gone. They show whether its replacement could
/// be created, and are not meant to be carried out.
///
/// # Errors
/// As [`plan`].
pub async fn plan_replacement(client: &ApiClient, site: &Site, replaced: &Replaced) -> Result<Vec<Step>, ApiError> {
    let mut inventory = Box::pin(Inventory::read_named(client, site)).await?;
    let mut replaced_vm = None;
    match replaced {
        Replaced::Image(name) => {
            inventory.images.remove(name);
            // A deleted image cannot be undeleted, so even a remote successor is checked.
            for image in site.images.values().filter(|image| image.file.contains("://")) {
                ImageSource::find(&image.file, false).await?.check().await?;
            }
        }
        Replaced::Volume(name) => {
            if let Some(volume) = found(client.volume(name).await)? {
                inventory.quotas.release_storage(&volume.tags, volume.size_bytes);
            }
            inventory.volumes.remove(name);
        }
        Replaced::Vm(old) => {
            inventory.vms.remove(&old.vm.name);
            replaced_vm = Some(&**old);
        }
    }
    Ok(Box::pin(plan_objects(client, site, &inventory, replaced_vm)).await)
}

async fn plan_objects(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    replaced: Option<&ReplacedVm>,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for (name, image) in &site.images {
        let (action, planned) = match inventory.images.get(name) {
            Some(existing) => (Action::Update, check_owner(&site.name, &existing.managed_by)),
            None => (Action::Create, check_new_image(client, name, image).await),
        };
        steps.extend(Step::new(ResourceKind::Image, name, action).unless_empty(planned));
    }
    for (name, volume) in &site.volumes {
        let Some(existing) = inventory.volumes.get(name) else {
            let mut step = Step::new(ResourceKind::Volume, name, Action::Create);
            // The cluster gives it the first of the tags to which its creator is limited.
            step.demand.tags.extend(inventory.own_tags.first().cloned());
            step.demand.storage_bytes = volume.size_bytes;
            steps.extend(step.unless_empty(check_new_volume(client, name, volume).await));
            continue;
        };
        let mut step = Step::new(ResourceKind::Volume, name, Action::Update);
        step.demand.tags.clone_from(&existing.tags);
        let planned = check_owner(&site.name, &existing.managed_by)
            .and_then(|()| step.resize("size", name, existing.size_bytes, volume.size_bytes));
        steps.extend(step.unless_empty(planned));
    }

    let dry_runs: Vec<_> =
        site.vms.keys().map(|name| Box::pin(plan_vm(client, site, inventory, name, replaced))).collect();
    let vm_steps: Vec<_> = stream::iter(dry_runs).buffered(CONCURRENCY).collect().await;
    steps.extend(vm_steps.into_iter().flatten());

    let mut quotas = inventory.quotas.clone();
    for step in steps.iter_mut().filter(|step| step.error.is_none()) {
        step.error = quotas.charge(step).err();
    }
    steps
}

async fn check_new_image(client: &ApiClient, name: &str, image: &ImageResource) -> Result<(), ApiError> {
    check_new_name("image", name)?;
    let file = &image.file;
    if !file.contains("://") {
        std::fs::metadata(file)
            .map_err(|error| ApiError::new(ErrorCode::InvalidPath, format!("{file} cannot be opened: {error}")))?;
        ImageSource::find(file, false).await?.check().await?;
    }
    check_pools(client, &image.pools).await
}

async fn plan_job(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    step: &mut Step,
    settings: &SetBackupJob,
    existing: Option<&BackupJobView>,
) -> Result<(), ApiError> {
    let is_known = |name: &String| site.vms.contains_key(name) || inventory.vms.contains_key(name);
    if let Some(missing) = settings.vms.iter().flat_map(|vms| &vms.names).find(|name| !is_known(name)) {
        return Err(ApiError::new(ErrorCode::VmNotFound, format!("there is no VM called {missing}")).vm(missing));
    }

    // The dry run is that of a new job. It leaves out the VMs, which may not exist yet.
    let complete = existing.map_or_else(|| settings.clone(), |old| with_kept_settings(settings, old));
    let request = CreateBackupJob { name: step.name.clone(), settings: SetBackupJob { vms: None, ..complete } };
    let new = client.plan_backup_job(&request).await?;
    let Some(old) = existing else { return Ok(()) };
    check_owner(&site.name, &old.managed_by)?;

    if let Some(vms) = &settings.vms {
        step.compare("vms", &sorted(&old.vms), &sorted(vms));
    }
    step.compare("repository", &old.repository, &new.repository);
    step.compare("schedule", &old.schedule, &new.schedule);
    step.compare("zone", &old.zone, &new.zone);
    step.compare("keep", &old.keep, &new.keep);
    step.compare("prove", &old.prove, &new.prove);
    step.compare("paused", &old.paused, &new.paused);
    step.compare("protect-backups", &old.protect_backups, &new.protect_backups);
    step.requests.push(Request::SetJob(Box::new(settings.clone())));
    Ok(())
}

/// The settings that a job has after this change. An omitted one stays: its default could expire backups, move them
/// elsewhere, or end their tests.
fn with_kept_settings(change: &SetBackupJob, old: &BackupJobView) -> SetBackupJob {
    let change = change.clone();
    let test = old.prove.clone().unwrap_or_default();
    SetBackupJob {
        repository: change.repository.or_else(|| Some(old.repository.clone())),
        zone: change.zone.or_else(|| Some(old.zone.clone())),
        keep: change.keep.or_else(|| Some(old.keep.clone())),
        prove: change.prove.or(old.prove.is_some().then_some(true)),
        check: change.check.or(test.check),
        prove_timeout_ms: change.prove_timeout_ms.or(test.timeout_ms),
        paused: change.paused.or(Some(old.paused)),
        protect_backups: change.protect_backups.or(Some(old.protect_backups)),
        ..change
    }
}

fn sorted(vms: &BackupJobVms) -> BackupJobVms {
    let names: BTreeSet<&String> = vms.names.iter().collect();
    BackupJobVms { all: vms.all, names: names.into_iter().cloned().collect() }
}

/// The objects that the site has made and no longer declares, each before those that it uses.
fn deletions(
    site: &Site,
    inventory: &Inventory,
    jobs: &BTreeMap<String, BackupJobView>,
    with_volumes: bool,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for job in jobs.values() {
        if job.managed_by == site.name && !site.backup_jobs.contains_key(&job.name) {
            steps.push(Step::new(ResourceKind::BackupJob, &job.name, Action::Delete));
        }
    }

    let is_pruned = |name: &String| {
        let is_ours = inventory.vms.get(name).is_some_and(|(vm, _)| vm.managed_by == site.name);
        is_ours && !site.vms.contains_key(name)
    };
    for name in inventory.vms.keys().filter(|name| is_pruned(name)) {
        steps.push(Step::new(ResourceKind::Vm, name, Action::Delete));
    }

    if with_volumes {
        for volume in inventory.volumes.values().filter(|volume| volume.managed_by == site.name) {
            let is_free = volume.vm.as_ref().is_none_or(is_pruned);
            if is_free && !needs_volume(site, &volume.name) {
                steps.push(Step::new(ResourceKind::Volume, &volume.name, Action::Delete));
            }
        }
    }

    for image in inventory.images.values() {
        if image.managed_by == site.name && !needs_image(site, &image.name) {
            steps.push(Step::new(ResourceKind::Image, &image.name, Action::Delete));
        }
    }
    steps
}

/// True if the site declares the volume, if one of its VMs lists it, or if it is named after one of them.
fn needs_volume(site: &Site, volume: &str) -> bool {
    if site.volumes.contains_key(volume) {
        return true;
    }
    site.vms.iter().any(|(name, vm)| vm.named_volumes().any(|named| named == volume) || is_named_after(volume, name))
}

fn needs_image(site: &Site, image: &str) -> bool {
    site.images.contains_key(image) || site.vms.values().any(|vm| vm.from.as_deref() == Some(image))
}
