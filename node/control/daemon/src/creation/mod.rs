//! The pipeline that creates volumes with content, and VMs from them.
//!
//! ```text
//!   plan      try the volumes on a copy of the state -> check their pools -> validate the VM as if they existed
//!   create    each volume from its NewVolumeSource -> firmware and TPM volumes -> the VM
//! ```
//!
//! A route only turns its request into [`NewVolume`]s and a [`NewVm`]: [`file_requests`], [`installer_request`],
//! `streamed_import`, `images::new_vm` and `images::new_volume`. A VM with existing volumes alone needs no more than
//! its entry in the log (`vms::create_vm`), which is also the last step here.
//!
//! Each volume is recorded in a [`VmCreationJournal`] first. If a step fails, the volumes created so far are deleted.
//! If the daemon exits, the next one deletes them.

mod adoption;
mod cloning;
mod file_requests;
mod image_file;
mod installer_request;
mod job;
mod new_vm;
mod stream;
mod vm_clone;
mod volume_copy;

use pollux_api::ApiError;
use pollux_disk::{DiskOp, perform};
use pollux_pools::HeldIdleVolume;
use pollux_state::{ClusterState, Command, VolumeCommand, id::VolumeId, volume::VolumeHoldPurpose};

use self::image_file::FileImport;
pub(crate) use self::{
    cloning::IMAGE_COPIES_MAX,
    job::{CreationJob, JobOutline},
    new_vm::{NewVm, PlannedVm},
};
use crate::{
    api_errors::hold_error,
    job_boundary::contain_job,
    services::CreationService,
    storage::{
        NewReplicas, pools, transfers::convert_error, vm_creation_journal::VmCreationJournal, wait_for_replicas,
    },
};

/// The origin of a new volume's content.
pub(crate) enum NewVolumeSource {
    /// It has none.
    Blank,
    /// A volume of an image of the cluster, which is cloned.
    Image(VolumeId),
    /// A cloud-init disk that this daemon has built.
    Seed(Vec<u8>),
    /// A file of this host or an upload: a disk image, an ISO, or a client's cloud-init disk.
    File(Box<FileImport>),
    /// A disk of this size, which the client reads and sends (ADR 0058).
    Stream { bytes: u64 },
    /// This image of another hypervisor, in the volume's one pool.
    Adopted(String),
}

/// A volume to create.
pub(crate) struct NewVolume {
    pub(crate) name: String,
    /// In bytes. That of a compressed file may grow when it is unpacked.
    pub(crate) size: u64,
    pub(crate) replicas: NewReplicas,
    pub(crate) serial: Option<String>,
    pub(crate) source: NewVolumeSource,
}

impl NewVolume {
    pub(crate) fn new(name: String, size: u64, replicas: NewReplicas, source: NewVolumeSource) -> Self {
        Self { name, size, replicas, serial: None, source }
    }

    /// The command that creates it before anything is copied, which also stands for a clone in a dry run.
    fn create_command(&self) -> Command {
        let name = self.name.clone();
        if let (NewVolumeSource::Adopted(image), [pool]) = (&self.source, &self.replicas.pools[..]) {
            return Command::AdoptImage { name, size: self.size, pool: *pool, image: image.clone() };
        }
        Command::CreateVolume { name, size: self.size, pools: self.replicas.pools.clone() }
    }

    fn set_serial(&self, volume: VolumeId) -> Option<Command> {
        let serial = self.serial.clone()?;
        Some(VolumeCommand::SetSerial { volume, serial }.into())
    }
}

/// Closes the files of `volumes` on a blocking thread: the last descriptor of a deleted upload frees its blocks.
async fn close_files(volumes: Vec<NewVolume>) {
    // Nothing could be done about a failure.
    let _ = tokio::task::spawn_blocking(move || drop(volumes)).await;
}

impl CreationService {
    /// Validates volumes without creating them. Returns the state as it would be with them.
    pub(crate) async fn plan_volumes(
        &self,
        state: &ClusterState,
        volumes: &[NewVolume],
    ) -> Result<ClusterState, ApiError> {
        let mut simulated = state.clone();
        for volume in volumes {
            let create = volume.create_command();
            simulated = self.cluster.dry_run(&simulated, [&create]).map_err(|error| error.volume(&volume.name))?;
            simulated = self.volumes.simulate_wanted_replicas(&simulated, &volume.name, &volume.replicas)?;
            if let Some(set_serial) = simulated.volume_named(&volume.name).and_then(|new| volume.set_serial(new.id)) {
                simulated = self.cluster.dry_run(&simulated, [&set_serial])?;
            }
            self.check_pools(volume).await?;
        }
        Ok(simulated)
    }

    /// Refuses a volume that its pools cannot hold, and a copy into a pool that is not ready.
    async fn check_pools(&self, volume: &NewVolume) -> Result<(), ApiError> {
        pools::check_size(&self.volumes, &volume.replicas.pools, volume.size).await?;
        match volume.source {
            NewVolumeSource::File(_) | NewVolumeSource::Stream { .. } => {
                self.volumes.check_usable(&volume.replicas.pools).await
            }
            NewVolumeSource::Blank
            | NewVolumeSource::Image(_)
            | NewVolumeSource::Seed(_)
            | NewVolumeSource::Adopted(_) => Ok(()),
        }
    }

    /// Creates volumes without a VM, and then runs `afterwards`. If either fails, the volumes are deleted.
    pub(crate) async fn create_volumes(
        &self,
        volumes: Vec<NewVolume>,
        mut job: CreationJob,
        afterwards: impl Future<Output = Result<(), ApiError>>,
    ) -> Result<(), ApiError> {
        let mut journal = self.journal(volumes.first().map_or("", |volume| &volume.name));
        let mut result = contain_job(self.fill_volumes(&volumes, &mut job, &mut journal)).await;
        if result.is_ok() {
            result = contain_job(afterwards).await;
        }
        close_files(volumes).await;
        journal.close(&self.cluster, result).await
    }

    fn journal(&self, name: &str) -> VmCreationJournal {
        VmCreationJournal::new(&self.dir, self.cluster.ids.next_id(), name)
    }

    /// Creates each volume with the content of its source, except the adopted ones.
    async fn fill_volumes(
        &self,
        volumes: &[NewVolume],
        job: &mut CreationJob,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        // Nothing is created before the client begins to send, because it may have been interrupted in between.
        let has_streams = volumes.iter().any(|volume| matches!(volume.source, NewVolumeSource::Stream { .. }));
        let content = if has_streams { Some(job.wait_for_content().await?) } else { None };

        // Clones are made side by side, and streamed disks arrive in one request, so both are finished after the loop.
        let mut unfinished = Vec::new();
        let mut has_clones = false;
        let mut seeds = Vec::new();
        let mut streamed = Vec::new();
        for volume in volumes {
            match &volume.source {
                NewVolumeSource::Blank => unfinished.push(self.create_empty(volume, journal).await?),
                NewVolumeSource::Image(image) => {
                    unfinished.push(Box::pin(self.begin_clone(*image, volume, journal)).await?);
                    has_clones = true;
                }
                NewVolumeSource::Seed(content) => {
                    let id = self.create_empty(volume, journal).await?;
                    unfinished.push(id);
                    seeds.push((id, content.clone()));
                }
                NewVolumeSource::File(file) => Box::pin(self.import_file(file, volume, job, journal)).await?,
                NewVolumeSource::Stream { bytes } => streamed.push((volume, *bytes)),
                NewVolumeSource::Adopted(_) => {}
            }
        }

        if has_clones {
            self.wait_for_clones(&unfinished).await?;
        }
        for (volume, content) in seeds {
            Box::pin(self.write_small_volume(volume, content)).await?;
        }
        if let Some(content) = content {
            Box::pin(self.receive_disks(content, &streamed, job, journal)).await?;
        }
        Ok(())
    }

    async fn create_empty(&self, volume: &NewVolume, journal: &mut VmCreationJournal) -> Result<VolumeId, ApiError> {
        let id = self.volumes.new_volume(volume.create_command(), journal).await?;
        self.volumes.want_replicas(id, &volume.replicas).await?;
        if let Some(set_serial) = volume.set_serial(id) {
            self.cluster.propose(set_serial).await?;
        }
        Ok(id)
    }

    /// Waits for the replicas of a new volume, and makes this node its writer. Unless the hold is released as done, the
    /// volume stays marked as incomplete, and no VM gets it.
    async fn hold_new_volume(&self, volume: VolumeId) -> Result<HeldIdleVolume, ApiError> {
        wait_for_replicas(&self.cluster, volume).await?;
        self.local.require_volumes()?.hold(volume, VolumeHoldPurpose::Import).await.map_err(hold_error)
    }

    /// Writes the content of a new volume in one request.
    async fn write_small_volume(&self, volume: VolumeId, content: Vec<u8>) -> Result<(), ApiError> {
        let mut held = self.hold_new_volume(volume).await?;
        let written = perform(held.disk(), DiskOp::Write { offset: 0, data: content.into(), durable: true }).await;
        let released = held.release(written.is_ok()).await.map_err(hold_error);
        written.map_err(|error| convert_error(error.into())).and(released)
    }
}
