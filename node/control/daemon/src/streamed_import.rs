//! The requests for a VM or an image whose disks the client reads and sends (ADR 0058).

use pollux_api::{
    AddImage, ApiError, ErrorCode, Firmware, ImportExportJobView, ImportImage, ImportMachine, StreamedDisk, VmPlan,
};
use pollux_state::{
    ClusterState, Refusal,
    feature_level::IMPORTS_SINCE,
    limits::{DATA_DISKS_MAX, VOLUME_BYTES},
    vm::AttachedDisk,
};

use crate::{
    api_errors::refusal_error,
    creation::{JobOutline, NewVm, NewVolume, NewVolumeSource, PlannedVm},
    services::TransferService,
    storage::{
        NewReplicas,
        transfers::durable_job::PendingJob,
        volume_names::{check_name_free, check_volume_name_length, disk_name},
    },
    vms::revisions_and_dry_runs::plan,
};

impl TransferService {
    pub(crate) async fn plan_streamed_vm(&self, request: ImportMachine) -> Result<VmPlan, ApiError> {
        let state = self.cluster.current_state().await;
        let PlannedVm { new, validated } = Box::pin(self.validate_streamed_vm(&state, request)).await?;
        self.vms.check_new_vm_startable(&validated).await?;
        Ok(VmPlan { revision: None, ..plan(&state, &validated.result, &new.request.name)? })
    }

    pub(crate) async fn receive_vm(
        &self,
        request: ImportMachine,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let plan = Box::pin(self.validate_streamed_vm(&*self.cluster.current_state().await, request)).await?;
        Box::pin(self.launch_vm(job, plan)).await
    }

    /// Validates an image whose disk the client will send, and starts the job that receives it.
    pub(crate) async fn receive_image(
        &self,
        request: ImportImage,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let ImportImage { image, size_bytes, pools, .. } = request;
        if image.volume.is_some() || image.vm.is_some() {
            return Err(ApiError::invalid("an imported image has neither `volume` nor `vm`"));
        }
        let state = self.cluster.current_state().await;
        // The name is cut so that the prefix fits within the limit for volume names.
        let volume = format!("image-{:.34}", image.name);
        if state.images.by_name.contains_key(&image.name) {
            return Err(ApiError::new(ErrorCode::AlreadyExists, format!("image {} already exists", image.name))
                .hint("choose another name, or delete it first; the VMs that were made from it do not need it"));
        }

        let disks = vec![(volume.clone(), StreamedDisk { size_bytes, serial: None, adopt: None })];
        let volumes = self.streamed_volumes(&state, disks, &pools, None).await?;
        let mut simulated = Box::pin(self.creation.plan_volumes(&state, &volumes)).await?;

        // Only the name and the notes can be checked before the replicas exist, so the dry run pretends that they do.
        let id = simulated.last_volume_id;
        if let Some(volume) = simulated.volumes.get_mut(&id) {
            for replica in volume.replicas.values_mut() {
                replica.is_created = true;
            }
        }
        let add = crate::images::add_command(&image, vec![AttachedDisk::data(id)], None);
        self.cluster.dry_run(&simulated, [&add])?;

        let image = AddImage { volume: Some(volume), ..image };
        self.launch_creation(job, JobOutline::of(&volumes), |service, job| async move {
            let reports = job.for_reports();
            let add_image = async {
                reports.set_phase("creating");
                Box::pin(service.images.add_image(image)).await.map(drop)
            };
            service.creation.create_volumes(volumes, job, add_image).await
        })
        .await
    }

    /// Validates a VM whose disks the client will send. Nothing is created yet.
    async fn validate_streamed_vm(&self, state: &ClusterState, request: ImportMachine) -> Result<PlannedVm, ApiError> {
        let ImportMachine { mut vm, uuid, disks, pools, .. } = request;
        // An earlier attempt may have adopted the boot disk already.
        if disks.first().is_none_or(|disk| disk.adopt.is_none()) {
            check_name_free(state, &vm.name)?;
        }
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

        let volumes = self.streamed_volumes(state, disks, &pools, vm.node.as_deref()).await?;
        // The VM's own UEFI boot entries stayed behind. Windows needs none.
        let needs_boot_entries = vm.firmware() == Firmware::Uefi && !vm.windows;
        self.creation.plan_vm(state, NewVm { uuid, needs_boot_entries, ..NewVm::new(vm, volumes) }).await
    }

    /// The volumes for `disks`, each of which comes with the name of its volume.
    async fn streamed_volumes(
        &self,
        state: &ClusterState,
        disks: Vec<(String, StreamedDisk)>,
        pools: &[String],
        node: Option<&str>,
    ) -> Result<Vec<NewVolume>, ApiError> {
        self.cluster.reject_on_witness("write to a volume")?;
        // Some nodes still run a version without these imports.
        if state.level < IMPORTS_SINCE {
            return Err(refusal_error(&Refusal::LevelTooLow { needed: IMPORTS_SINCE, cluster: state.level }));
        }

        let has_streams = disks.iter().any(|(_, disk)| disk.adopt.is_none());
        let replicas =
            if has_streams { self.volumes.new_replicas(state, pools, node).await? } else { NewReplicas::default() };
        let mut volumes = Vec::new();
        for (name, StreamedDisk { size_bytes, serial, adopt }) in disks {
            if let Some(image) = adopt {
                let planned = Box::pin(self.creation.plan_adoption(state, name, image)).await?;
                volumes.extend(planned.map(|volume| NewVolume { serial, ..volume }));
                continue;
            }
            let size = size_bytes.max(*VOLUME_BYTES.start());
            let source = NewVolumeSource::Stream { bytes: size_bytes };
            volumes.push(NewVolume { name, size, replicas: replicas.clone(), serial, source });
        }
        Ok(volumes)
    }
}
