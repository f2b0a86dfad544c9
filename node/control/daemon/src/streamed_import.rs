//! Imports whose disks the client reads and sends (ADR 0058).
//!
//! ```text
//!   validate -> await the client's stream -> for each disk: create and hold a volume, write -> read all back
//!     -> release them -> the VM, or the image
//! ```

use std::time::Duration;

use pollux_api::{
    AddImage, ApiError, CreateVm, ErrorCode, Firmware, ImportExportJobView, ImportImage, ImportMachine, StreamedDisk,
    VmPlan,
};
use pollux_image::{DiskDigest, DiskStreamError, ImageConvertProgress, receive_disk, verify_received};
use pollux_pools::HeldIdleVolume;
use pollux_state::{
    ClusterState, Command, Refusal, VolumeCommand,
    feature_level::IMPORTS_SINCE,
    id::PoolId,
    limits::{DATA_DISKS_MAX, VOLUME_BYTES},
    smbios_uuid::SmbiosUuid,
    vm::AttachedDisk,
    volume::VolumeHoldPurpose,
};
use tokio::sync::{oneshot, watch};
use tokio_util::io::StreamReader;

use crate::{
    api_errors::{hold_error, refusal_error},
    jobs::{ContentStream, TransferProgress},
    services::TransferService,
    storage::{
        find_pool_ids, pools,
        transfers::{
            COPYING, convert_error,
            durable_job::PendingJob,
            import::wait_for_replicas,
            report_during,
            vm_creation_journal::VmCreationJournal,
            vm_from_image::{InitialFirmware, check_name_free, check_volume_name_length, disk_name},
        },
    },
    vms::{create_vm::ValidatedNewVm, revisions_and_dry_runs::plan},
};

/// Time for the client to begin sending.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The validated volumes of an import.
struct StreamedVolumes {
    disks: Vec<(String, StreamedDisk)>,
    pools: Vec<PoolId>,
    pool_names: Vec<String>,
    /// The cluster state as it would be with these volumes.
    simulated: ClusterState,
}

impl StreamedVolumes {
    fn create(&self, (name, disk): &(String, StreamedDisk)) -> Command {
        let size = disk.size_bytes.max(*VOLUME_BYTES.start());
        Command::CreateVolume { name: name.clone(), size, pools: self.pools.clone() }
    }
}

/// A validated VM whose disks the client sends.
struct ImportedVm {
    request: CreateVm,
    uuid: Option<SmbiosUuid>,
    validated: ValidatedNewVm,
}

/// The object that an import creates from its volumes.
enum Product {
    Vm(Box<ImportedVm>),
    Image(AddImage),
}

impl TransferService {
    pub(crate) async fn plan_streamed_vm(&self, request: ImportMachine) -> Result<VmPlan, ApiError> {
        let state = self.cluster.current_state().await;
        let name = request.vm.name.clone();
        let (_, vm) = self.validate_streamed_vm(&state, request).await?;
        Ok(VmPlan { revision: None, ..plan(&state, &vm.validated.result, &name)? })
    }

    pub(crate) async fn receive_vm(
        &self,
        request: ImportMachine,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        check_new(&job)?;
        let (volumes, vm) = self.validate_streamed_vm(&*self.cluster.current_state().await, request).await?;
        self.launch_streamed(job, volumes, Product::Vm(Box::new(vm))).await
    }

    /// Validates an image whose disk the client will send, and starts the job that receives it.
    pub(crate) async fn receive_image(
        &self,
        request: ImportImage,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        check_new(&job)?;
        let ImportImage { image, size_bytes, pools, .. } = request;
        if image.volume.is_some() || image.vm.is_some() {
            return Err(ApiError::invalid("an imported image has neither `volume` nor `vm`"));
        }
        let state = self.cluster.current_state().await;
        // The name is cut so that the prefix fits within the limit for volume names.
        let volume = format!("image-{:.34}", image.name);
        if state.images.named.contains_key(&image.name) {
            return Err(ApiError::new(ErrorCode::AlreadyExists, format!("image {} already exists", image.name))
                .hint("choose another name, or delete it first; the VMs that were made from it do not need it"));
        }

        let disks = vec![(volume.clone(), StreamedDisk { size_bytes, serial: None })];
        let mut volumes = self.validate_streamed_volumes(&state, disks, &pools, None).await?;

        // Only the name and the notes can be checked before the replicas exist, so the dry run pretends that they do.
        let id = volumes.simulated.last_volume;
        if let Some(simulated) = volumes.simulated.volumes.get_mut(&id) {
            for replica in simulated.replicas.values_mut() {
                replica.is_created = true;
            }
        }
        let add = crate::images::add_command(&image, vec![AttachedDisk::data(id)], None);
        self.cluster.dry_run(&volumes.simulated, [&add])?;

        self.launch_streamed(job, volumes, Product::Image(AddImage { volume: Some(volume), ..image })).await
    }

    /// Validates a VM whose disks the client will send, as if its volumes existed. Nothing is created yet.
    async fn validate_streamed_vm(
        &self,
        state: &ClusterState,
        request: ImportMachine,
    ) -> Result<(StreamedVolumes, ImportedVm), ApiError> {
        let ImportMachine { mut vm, uuid, disks, pools, .. } = request;
        check_name_free(state, &vm.name)?;
        if !(1..=DATA_DISKS_MAX).contains(&disks.len()) {
            let message = format!("the VM has {} disks, and needs 1 to {DATA_DISKS_MAX}", disks.len());
            return Err(ApiError::invalid(message).vm(&vm.name));
        }
        let uuid = uuid
            .map(|text| text.parse().map_err(|error| ApiError::invalid(format!("invalid uuid: {error}"))))
            .transpose()?;

        // This chooses a host if the request names none. The default pools depend on it.
        self.vms.spread_over_hosts(state, &mut vm, &pools).await?;
        let disks: Vec<_> = (0..).map(|index| disk_name(&vm.name, index)).zip(disks).collect();
        for (volume, _) in &disks {
            check_volume_name_length(&vm.name, volume)?;
        }
        vm.volumes.splice(..0, disks.iter().map(|(name, _)| name.clone()));

        let volumes = self.validate_streamed_volumes(state, disks, &pools, vm.node.as_deref()).await?;
        let validated = Box::pin(self.vms.validate_new_vm(&volumes.simulated, vm.clone())).await?;
        // A quota would silently lower the limits and the priority. If the user asked for more, that is an error.
        validated.check_caps(vm.limits, vm.priority)?;
        self.vms.check_new_vm_startable(&validated).await?;
        Ok((volumes, ImportedVm { request: vm, uuid, validated }))
    }

    /// Chooses the pools, and tries the creation of each volume on a copy of the state, before the client sends any
    /// data.
    async fn validate_streamed_volumes(
        &self,
        state: &ClusterState,
        disks: Vec<(String, StreamedDisk)>,
        pools: &[String],
        node: Option<&str>,
    ) -> Result<StreamedVolumes, ApiError> {
        self.cluster.reject_on_witness("write to a volume")?;
        // Some nodes still run a version without these imports.
        if state.level < IMPORTS_SINCE {
            return Err(refusal_error(&Refusal::NotYet { needed: IMPORTS_SINCE, cluster: state.level }));
        }

        let pool_names = self.volumes.pools_or_default(pools, node).await?;
        let pools = find_pool_ids(state, &pool_names)?;
        let mut volumes = StreamedVolumes { disks, pools, pool_names, simulated: state.clone() };
        for disk @ (name, StreamedDisk { size_bytes, serial }) in &volumes.disks {
            let create = volumes.create(disk);
            volumes.simulated =
                self.cluster.dry_run(&volumes.simulated, [&create]).map_err(|error| error.volume(name))?;
            if let Some(serial) = serial.clone() {
                let set_serial = VolumeCommand::SetSerial { volume: volumes.simulated.last_volume, serial }.into();
                volumes.simulated = self.cluster.dry_run(&volumes.simulated, [&set_serial])?;
            }
            pools::check_size(&self.volumes, &volumes.pools, *size_bytes).await?;
        }

        // This fails if one of the pools cannot be used.
        self.volumes.writable_bytes(&volumes.pool_names).await?;
        Ok(volumes)
    }

    /// Starts the background job that receives the disks, and then creates the VM or the image from them.
    async fn launch_streamed(
        &self,
        job: PendingJob,
        volumes: StreamedVolumes,
        product: Product,
    ) -> Result<ImportExportJobView, ApiError> {
        let (sender, content) = oneshot::channel();
        let total_bytes = volumes.disks.iter().map(|(_, disk)| disk.size_bytes).sum();
        let launching = self.launch(job, total_bytes, |service, reporter| async move {
            let (first_volume, _) = &volumes.disks[0];
            // The journal lists the new volumes, so that they are deleted after a failure or a crash of the daemon.
            let mut journal = VmCreationJournal::new(&service.dir, service.cluster.ids.next_id(), first_volume);
            let result = async {
                Box::pin(service.fill_volumes(&volumes, content, &mut journal, &reporter)).await?;
                reporter.send_modify(|view| "creating".clone_into(&mut view.phase));
                match product {
                    Product::Vm(vm) => Box::pin(service.create_imported_vm(*vm, &mut journal)).await,
                    Product::Image(image) => Box::pin(service.images.add_image(image)).await.map(drop),
                }
            };
            let result = Box::pin(result).await;
            journal.close(&service.cluster, result).await
        });
        let view = launching.await?;

        // The client sends the disks in a second request, which names the job by its number.
        self.content_streams.expect(view.id, sender);
        Ok(view)
    }

    /// Creates the VM after its disks. Its own UEFI boot entries stayed behind, so it gets fallback ones; Windows needs
    /// none.
    async fn create_imported_vm(
        &self,
        ImportedVm { request, uuid, validated }: ImportedVm,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        let needs_entries = request.firmware() == Firmware::Uefi && !request.windows;
        let uefi_variables = if needs_entries {
            self.local.hypervisor.uefi_variables_for_import(request.has_secure_boot())
        } else {
            None
        };
        self.vms
            .finish_vm_creation(request, InitialFirmware { uuid, uefi_variables }, &validated.nvram, journal)
            .await
            .map(drop)
    }

    /// Creates a volume for each disk in the client's stream, writes it, and verifies it by reading it back.
    async fn fill_volumes(
        &self,
        volumes: &StreamedVolumes,
        content: oneshot::Receiver<ContentStream>,
        journal: &mut VmCreationJournal,
        reporter: &TransferProgress,
    ) -> Result<(), ApiError> {
        let Ok(Ok((content, response))) = tokio::time::timeout(CONNECT_TIMEOUT, content).await else {
            return Err(ApiError::new(ErrorCode::UploadIncomplete, "the client sent no disks"));
        };

        let mut stream = StreamReader::new(content);
        let mut held = Vec::<(HeldIdleVolume, DiskDigest)>::new();
        let progress = watch::Sender::new(ImageConvertProgress::default());
        let writing = async {
            for disk @ (_, StreamedDisk { size_bytes, serial }) in &volumes.disks {
                let volume = self.volumes.new_volume(volumes.create(disk), journal).await?;
                if let Some(serial) = serial.clone() {
                    self.cluster.propose(VolumeCommand::SetSerial { volume, serial }.into()).await?;
                }
                wait_for_replicas(&self.cluster, volume).await?;

                // The transfer fails beyond this limit, instead of filling the pools.
                let data_max = self.volumes.writable_bytes(&volumes.pool_names).await?;
                // The hold makes this node the volume's writer. Unless it is released as done, the volume stays marked
                // as incomplete, and no VM gets it.
                let mut hold =
                    self.local.require_volumes()?.hold(volume, VolumeHoldPurpose::Import).await.map_err(hold_error)?;
                let digest = receive_disk(&mut stream, (hold.disk(), *size_bytes), data_max, &progress).await;
                // The volume must be released even if its transfer has failed.
                held.push((hold, digest.as_ref().copied().unwrap_or_default()));
                digest.map_err(stream_error)?;
            }
            Ok(())
        };
        let mut result = Box::pin(report_during(reporter, &progress, COPYING, writing)).await;
        // The client may be gone.
        let _ = response.send(result.clone());

        // Each volume is read back and compared with the digest of what was received.
        progress.send_modify(|now| {
            now.comparing = true;
            now.read_bytes = 0;
        });
        for (mut hold, digest) in held {
            if result.is_ok() {
                let verifying = verify_received(hold.disk(), digest, &progress);
                result = report_during(reporter, &progress, COPYING, verifying).await.map_err(convert_error);
            }
            let released = hold.release(result.is_ok()).await.map_err(hold_error);
            result = result.and(released);
        }
        result
    }
}

/// Refuses a restarted job: its client's stream ended with the previous daemon.
fn check_new(job: &PendingJob) -> Result<(), ApiError> {
    match job {
        PendingJob::New(_) => Ok(()),
        PendingJob::Restarted(..) => {
            Err(ApiError::new(ErrorCode::UploadIncomplete, "the daemon restarted during the import")
                .hint("import it again"))
        }
    }
}

fn stream_error(error: DiskStreamError) -> ApiError {
    match error {
        DiskStreamError::Interrupted(_) => {
            ApiError::new(ErrorCode::UploadIncomplete, error.to_string()).hint("import it again")
        }
        DiskStreamError::Malformed => ApiError::invalid(error.to_string()),
        DiskStreamError::Volume(error) => convert_error(error),
    }
}
