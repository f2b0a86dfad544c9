//! Hands each API request to the [service](crate::services) of its domain.
//!
//! Most sections of the API's table belong to one service, which implements the section's trait. The others span
//! several services, and are dispatched here verb by verb. Most of those methods return the service's future as it is,
//! so the compiler has no second state machine to build for each verb.

use std::time::Duration;

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use pollux_api::{
    AcceptStaleReplicaRequest, AddImage, AddNodeLink, AddPool, AddReplica, ApiError, ApplyVm, AttachVolume,
    BalanceVmsRequest, BulkAction, BulkResult, CephLogin, CloneVm, ClusterSettingsView, ClusterShutdownView,
    ClusterView, CreateNic, CreateVm, CreateVolume, DecideGuards, DeleteVm, DeleteVolume, DrainNode, DrainPlan,
    EjectIso, EventsQuery, EventsView, ExportVolume, FailoverDrillRequest, GrowVm, GrowVolume, GuardView, HealingView,
    ImageView, ImportExportJobView, ImportImage, ImportMachine, ImportVm, ImportVolume, InsertIso, InstallVm,
    JoinTokenRequest, JoinTokenView, ListQuery, LoadBalancePlanView, LockstepPreflight, MigrateVm, MoveVolume,
    NodeView, OperationView, PeerCheckView, PlacementExplanationView, PlanDevices, PlanVm, PoolView, Preflight,
    PreflightView, ReleaseLostVmRequest, RemoveNode, RemovedView, RenameVolume, ReserveUploadRequest, ReservedIps,
    RestartVm, SetClusterSettings, SetHaRestartMode, SetMemoryBudget, SetNicGuard, SetNodeLabelsRequest, SetNodeRack,
    SetVm, SetVmAffinity, SetVmProtectionRequest, SetVolume, StartVm, StopVm, TakeBack, UploadedFileView, UserView,
    VerificationView, VerifyVolume, VmDefinition, VmFromImage, VmPlan, VmSerialConsoleLog, VmView, VolumeFromImage,
    VolumeView, console::ConsoleStartPosition,
};
use pollux_auth::ApiKeySecret;
use pollux_http::{
    ApiBackend, BackupJobs, Backups, Changes, Chaos, Cluster, Hosts, Images, Notifications, Quotas, RecycleBin,
    Repositories, ResourceUsage, SignIn, SingleSignOn, Snapshots, Storage, Users, VerbSections, console::Duplex,
};
use tokio::sync::watch;

use crate::{
    access::https_ca,
    backups,
    daemon::Daemon,
    monitoring::metrics_collector,
    name_lookup::find_vm,
    storage::transfers::TransferRequest,
    vms::{console, screen},
};

impl VerbSections for Daemon {
    fn cluster_verbs(&self) -> &impl Cluster {
        self
    }

    fn changes_verbs(&self) -> &impl Changes {
        self
    }

    fn hosts_verbs(&self) -> &impl Hosts {
        self
    }

    fn storage_verbs(&self) -> &impl Storage {
        self
    }

    fn images_verbs(&self) -> &impl Images {
        self
    }

    fn snapshots_verbs(&self) -> &impl Snapshots {
        &*self.snapshots
    }

    fn repositories_verbs(&self) -> &impl Repositories {
        &*self.backups
    }

    fn backups_verbs(&self) -> &impl Backups {
        &*self.backups
    }

    fn backup_jobs_verbs(&self) -> &impl BackupJobs {
        &*self.backups
    }

    fn recycle_bin_verbs(&self) -> &impl RecycleBin {
        &*self.recycle_bin
    }

    fn resource_usage_verbs(&self) -> &impl ResourceUsage {
        &*self.monitoring
    }

    fn users_verbs(&self) -> &impl Users {
        &*self.access
    }

    fn quotas_verbs(&self) -> &impl Quotas {
        &*self.access
    }

    fn single_sign_on_verbs(&self) -> &impl SingleSignOn {
        &*self.access
    }

    fn notifications_verbs(&self) -> &impl Notifications {
        &*self.notifications
    }

    fn chaos_verbs(&self) -> &impl Chaos {
        &*self.chaos
    }
}

impl ApiBackend for Daemon {
    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn ensure_current(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(self.cluster.ensure_current())
    }

    fn age_ms(&self) -> Option<u64> {
        self.cluster.leader_contact_age_ms()
    }

    fn events<'a>(&'a self, query: &'a EventsQuery) -> BoxFuture<'a, Result<EventsView, ApiError>> {
        Box::pin(self.monitoring.list_events(query))
    }

    fn vms<'a>(&'a self, query: &'a ListQuery) -> BoxFuture<'a, Result<Vec<VmView>, ApiError>> {
        Box::pin(self.vms.list_vms(query))
    }

    fn volumes<'a>(&'a self, query: &'a ListQuery) -> BoxFuture<'a, Result<Vec<VolumeView>, ApiError>> {
        Box::pin(self.volumes.list_volumes(query))
    }

    fn delete_vm<'a>(&'a self, name: &'a str, request: DeleteVm) -> BoxFuture<'a, Result<VmView, ApiError>> {
        Box::pin(self.vms.delete_vm(name, request))
    }

    fn delete_volume<'a>(
        &'a self,
        name: &'a str,
        request: DeleteVolume,
    ) -> BoxFuture<'a, Result<VolumeView, ApiError>> {
        Box::pin(self.volumes.delete_volume(name, request))
    }

    fn vm_log<'a>(&'a self, name: &'a str, from: u64) -> BoxFuture<'a, Result<VmSerialConsoleLog, ApiError>> {
        Box::pin(self.consoles.console_log(name, from))
    }

    fn console<'a>(
        &'a self,
        name: &'a str,
        start: ConsoleStartPosition,
    ) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>> {
        Box::pin(async move {
            let state = self.cluster.applied();
            console::open(&self.consoles, &state, find_vm(&state, name)?, start).await
        })
    }

    fn screen<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>> {
        Box::pin(async move { screen::open(&self.consoles, find_vm(&self.cluster.applied(), name)?) })
    }

    fn backup_disk<'a>(
        &'a self,
        repository: &'a str,
        id: &'a str,
        disk: &'a str,
    ) -> BoxFuture<'a, Result<Box<dyn Duplex>, ApiError>> {
        Box::pin(backups::serve_disk(&self.backups, repository, id, disk))
    }

    fn fill_upload<'a>(
        &'a self,
        id: &'a str,
        content: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<UploadedFileView, ApiError>> {
        Box::pin(async move { self.transfers.uploads.fill(id, content).await })
    }

    fn fill_transfer<'a>(
        &'a self,
        id: &'a str,
        content: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<ImportExportJobView, ApiError>> {
        Box::pin(self.transfers.fill_transfer(id, content))
    }

    fn revocations(&self) -> pollux_auth::RevokedNodeCertificates {
        https_ca::revocations(&self.cluster)
    }

    fn metrics(&self) -> BoxFuture<'_, Result<String, ApiError>> {
        Box::pin(async move { Ok(metrics_collector::render(&self.monitoring).await) })
    }
}

impl Cluster for Daemon {
    fn cluster(&self) -> impl Future<Output = Result<ClusterView, ApiError>> {
        self.monitoring.cluster_status()
    }

    fn create_token(&self, request: JoinTokenRequest) -> impl Future<Output = Result<JoinTokenView, ApiError>> {
        self.nodes.create_token(request)
    }

    fn nodes(&self) -> impl Future<Output = Result<Vec<NodeView>, ApiError>> {
        self.nodes.nodes()
    }

    fn node(&self, name: &str) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.node(name)
    }

    fn vm(&self, name: &str) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.show_vm(name)
    }

    fn create_vm(&self, request: CreateVm) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.create_vm(request)
    }

    fn start_vm(&self, name: &str, request: StartVm) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.start_vm(name, request)
    }

    fn stop_vm(&self, name: &str, request: StopVm) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.stop_vm(name, request)
    }

    fn migrate_vm(&self, name: &str, request: MigrateVm) -> impl Future<Output = Result<OperationView, ApiError>> {
        self.vms.migrate_vm(name, request)
    }

    fn preflight_vm(&self, name: &str, request: Preflight) -> impl Future<Output = Result<PreflightView, ApiError>> {
        self.vms.preflight_vm(name, request)
    }

    async fn why_vm(&self, name: &str) -> Result<PlacementExplanationView, ApiError> {
        let why = Box::pin(self.vms.why_vm(name)).await?;
        Ok(self.monitoring.add_waits(why).await)
    }

    fn take_back_vm(&self, name: &str, request: TakeBack) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.take_back_vm(name, request)
    }

    fn protect_vm(
        &self,
        name: &str,
        request: SetVmProtectionRequest,
    ) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.protect_vm(name, request)
    }

    fn protection(&self, name: &str) -> impl Future<Output = Result<LockstepPreflight, ApiError>> {
        self.vms.lockstep_dry_run(name)
    }

    fn fail_over_vm(
        &self,
        name: &str,
        request: FailoverDrillRequest,
    ) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.fail_over_vm(name, request)
    }

    fn replace_secondary(&self, name: &str) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.replace_secondary(name)
    }

    fn verify_vm(&self, name: &str) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.verify_vm(name)
    }

    fn release_vm(&self, name: &str, request: ReleaseLostVmRequest) -> impl Future<Output = Result<VmView, ApiError>> {
        self.nodes.release_lost_vm(name, request)
    }

    fn remove_node(&self, name: &str, request: RemoveNode) -> impl Future<Output = Result<RemovedView, ApiError>> {
        self.nodes.remove_member(name, request)
    }

    fn operations(&self) -> impl Future<Output = Result<Vec<OperationView>, ApiError>> {
        self.operations.operations()
    }

    fn operation(&self, id: &str) -> impl Future<Output = Result<OperationView, ApiError>> {
        self.operations.operation(id)
    }

    fn cancel_operation(&self, id: &str) -> impl Future<Output = Result<OperationView, ApiError>> {
        self.operations.cancel_operation(id)
    }
}

impl Changes for Daemon {
    fn set_vm(&self, name: &str, request: SetVm) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.set_vm(name, request)
    }

    fn vm_definition(&self, name: &str) -> impl Future<Output = Result<VmDefinition, ApiError>> {
        self.vms.vm_definition(name)
    }

    fn vm_definitions(&self) -> impl Future<Output = Result<Vec<VmDefinition>, ApiError>> {
        self.vms.vm_definitions()
    }

    fn apply_vm(&self, name: &str, request: ApplyVm) -> impl Future<Output = Result<VmPlan, ApiError>> {
        self.vms.apply_definition(name, request)
    }

    fn plan_vm(&self, request: PlanVm) -> impl Future<Output = Result<VmPlan, ApiError>> {
        self.vms.plan_new_vm(request)
    }

    fn plan_devices(&self, name: &str, request: PlanDevices) -> impl Future<Output = Result<VmPlan, ApiError>> {
        self.vms.plan_device_changes(name, request)
    }

    fn add_nic(&self, name: &str, request: CreateNic) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.add_nic(name, request)
    }

    fn grow_vm(&self, name: &str, request: GrowVm) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.grow_vm(name, request)
    }

    fn remove_nic(&self, name: &str, mac: &str) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.remove_nic(name, mac)
    }

    fn set_nic_guard(
        &self,
        name: &str,
        mac: &str,
        request: SetNicGuard,
    ) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.set_nic_guard(name, mac, request)
    }

    fn guard(&self) -> impl Future<Output = Result<GuardView, ApiError>> {
        self.vms.guard()
    }

    fn decide_guards(&self, request: DecideGuards) -> impl Future<Output = Result<GuardView, ApiError>> {
        self.vms.decide_guards(request)
    }

    fn reserve_ips(&self, request: ReservedIps) -> impl Future<Output = Result<GuardView, ApiError>> {
        self.vms.reserve_ips(request)
    }

    fn release_ips(&self, request: ReservedIps) -> impl Future<Output = Result<GuardView, ApiError>> {
        self.vms.release_ips(request)
    }

    fn insert_iso(&self, name: &str, request: InsertIso) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.insert_iso(name, request)
    }

    fn eject_iso(&self, name: &str, request: EjectIso) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.eject_iso(name, request)
    }

    fn accept_replica(
        &self,
        name: &str,
        request: AcceptStaleReplicaRequest,
    ) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.accept_replica(name, request)
    }

    fn give_key(&self, node: &str) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.copy_ca_key_to(node)
    }

    fn bulk_action(&self, request: BulkAction) -> impl Future<Output = Result<Vec<BulkResult>, ApiError>> {
        self.vms.act_on_each_vm(request)
    }

    fn restart_vm(&self, name: &str, request: RestartVm) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.restart_vm(name, request)
    }

    fn set_volume(&self, name: &str, request: SetVolume) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.set_volume(name, request)
    }

    fn rename_volume(&self, name: &str, request: RenameVolume) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.rename_volume(name, request)
    }
}

impl Hosts for Daemon {
    fn drain_plan(&self, name: &str) -> impl Future<Output = Result<DrainPlan, ApiError>> {
        self.vms.drain_plan(name)
    }

    fn drain_node(&self, name: &str, request: DrainNode) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.drain_node(name, request)
    }

    fn undrain_node(&self, name: &str) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.undrain_node(name)
    }

    fn label_node(
        &self,
        name: &str,
        request: SetNodeLabelsRequest,
    ) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.label_node(name, request)
    }

    fn place_vm(&self, name: &str, request: SetVmAffinity) -> impl Future<Output = Result<VmView, ApiError>> {
        self.vms.place_vm(name, request)
    }

    fn set_healing(&self, request: SetHaRestartMode) -> impl Future<Output = Result<HealingView, ApiError>> {
        self.healing.set_healing(request)
    }

    fn settings(&self) -> impl Future<Output = Result<ClusterSettingsView, ApiError>> {
        self.healing.settings()
    }

    fn set_settings(&self, request: SetClusterSettings) -> impl Future<Output = Result<ClusterSettingsView, ApiError>> {
        self.healing.set_settings(request)
    }

    fn cluster_shutdown(&self) -> impl Future<Output = Result<ClusterShutdownView, ApiError>> {
        self.nodes.cluster_shutdown()
    }

    fn shut_down_cluster(&self) -> impl Future<Output = Result<ClusterShutdownView, ApiError>> {
        self.nodes.shut_down_cluster()
    }

    fn start_cluster(&self) -> impl Future<Output = Result<ClusterShutdownView, ApiError>> {
        self.nodes.start_cluster()
    }

    fn check_peer(&self, name: &str) -> impl Future<Output = Result<PeerCheckView, ApiError>> {
        self.nodes.check_peer(name)
    }

    fn add_link(&self, name: &str, request: AddNodeLink) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.add_link(name, request)
    }

    fn remove_link(&self, name: &str, number: &str) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.remove_link(name, number)
    }

    fn set_memory_budget(
        &self,
        name: &str,
        request: SetMemoryBudget,
    ) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.set_memory_budget(name, request)
    }

    fn set_rack(&self, name: &str, request: SetNodeRack) -> impl Future<Output = Result<NodeView, ApiError>> {
        self.nodes.set_rack(name, request)
    }

    fn balance(&self, request: BalanceVmsRequest) -> impl Future<Output = Result<LoadBalancePlanView, ApiError>> {
        self.vms.balance(request)
    }
}

impl Storage for Daemon {
    fn pools(&self) -> impl Future<Output = Result<Vec<PoolView>, ApiError>> {
        self.volumes.pools()
    }

    fn add_pool(&self, request: AddPool) -> impl Future<Output = Result<PoolView, ApiError>> {
        self.volumes.add_pool(request)
    }

    async fn set_pool_url(&self, place: &str, request: pollux_api::SetPoolUrl) -> Result<PoolView, ApiError> {
        Box::pin(self.volumes.set_pool_url(place, &request.url)).await.map_err(|error| error.pool(place))
    }

    async fn set_pool_login(&self, place: &str, request: CephLogin) -> Result<PoolView, ApiError> {
        Box::pin(self.volumes.set_pool_login(place, request)).await.map_err(|error| error.pool(place))
    }

    fn remove_pool(&self, place: &str) -> impl Future<Output = Result<PoolView, ApiError>> {
        self.volumes.remove_unused_pool(place)
    }

    fn volume(&self, name: &str) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.volume(name)
    }

    fn create_volume(&self, request: CreateVolume) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.create_volume(request)
    }

    fn grow_volume(&self, name: &str, request: GrowVolume) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.grow_volume(name, request)
    }

    fn attach_volume(&self, name: &str, request: AttachVolume) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.vms.attach_volume(name, request)
    }

    fn detach_volume(&self, name: &str) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.vms.detach_volume(name)
    }

    async fn move_volume(&self, name: &str, request: MoveVolume) -> Result<OperationView, ApiError> {
        let operation = self.volumes.begin_volume_move(name, request).await?;
        self.operations.operation(&operation.to_string()).await
    }

    fn add_replica(&self, name: &str, request: AddReplica) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.add_replica(name, request)
    }

    fn remove_replica(&self, name: &str, place: &str) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.volumes.remove_replica(name, place)
    }

    fn import_volume(
        &self,
        name: &str,
        request: ImportVolume,
    ) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.start_transfer(TransferRequest::Import(name.to_owned(), request))
    }

    fn begin_upload(&self, request: ReserveUploadRequest) -> impl Future<Output = Result<UploadedFileView, ApiError>> {
        self.transfers.begin_upload(request)
    }

    fn install_vm(&self, request: InstallVm) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.start_transfer(TransferRequest::VmFromIso(Box::new(request)))
    }

    fn import_vm(&self, request: ImportVm) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.start_transfer(TransferRequest::VmFromImage(Box::new(request)))
    }

    fn export_volume(
        &self,
        name: &str,
        request: ExportVolume,
    ) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.start_transfer(TransferRequest::Export(name.to_owned(), request))
    }

    fn transfer(&self, id: &str) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.transfer(id)
    }

    fn clone_vm(&self, name: &str, request: CloneVm) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.request_clone(name, request)
    }

    fn node_transfer(&self, name: &str, id: &str) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.node_transfer(name, id)
    }

    fn verify_volume(
        &self,
        name: &str,
        request: VerifyVolume,
    ) -> impl Future<Output = Result<VerificationView, ApiError>> {
        self.volumes.start_verification(name, request)
    }

    fn verification(&self, node: &str, id: &str) -> impl Future<Output = Result<VerificationView, ApiError>> {
        self.volumes.verification_status(node, id)
    }
}

impl Images for Daemon {
    fn images(&self) -> impl Future<Output = Result<Vec<ImageView>, ApiError>> {
        self.images.images()
    }

    fn image(&self, name: &str) -> impl Future<Output = Result<ImageView, ApiError>> {
        self.images.image(name)
    }

    fn add_image(&self, request: AddImage) -> impl Future<Output = Result<ImageView, ApiError>> {
        // It holds the volumes, which a client that disconnects would leave held.
        let images = self.images.clone();
        self.images.creation.run_detached(Box::pin(async move { images.add_image(request).await }))
    }

    fn delete_image(&self, name: &str) -> impl Future<Output = Result<ImageView, ApiError>> {
        self.images.delete_image(name)
    }

    fn vm_from_image(&self, name: &str, request: VmFromImage) -> impl Future<Output = Result<VmView, ApiError>> {
        self.images.create_vm_from_image(name, request)
    }

    fn plan_vm_from_image(&self, name: &str, request: VmFromImage) -> impl Future<Output = Result<VmPlan, ApiError>> {
        self.images.preview_vm_from_image(name, request)
    }

    fn volume_from_image(
        &self,
        name: &str,
        request: VolumeFromImage,
    ) -> impl Future<Output = Result<VolumeView, ApiError>> {
        self.images.create_volume_from_image(name, request)
    }

    fn import_image(&self, request: ImportImage) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.start_transfer(TransferRequest::StreamedImage(request))
    }

    fn import_machine(&self, request: ImportMachine) -> impl Future<Output = Result<ImportExportJobView, ApiError>> {
        self.transfers.start_transfer(TransferRequest::StreamedVm(Box::new(request)))
    }

    fn plan_machine_import(&self, request: ImportMachine) -> impl Future<Output = Result<VmPlan, ApiError>> {
        self.transfers.plan_streamed_vm(request)
    }
}

impl SignIn for Daemon {
    fn user_by_key(&self, key: &[u8; 32]) -> Option<UserView> {
        self.access.user_by_key(key)
    }

    fn vm_id(&self, name: &str) -> Option<u64> {
        self.access.vm_id(name)
    }

    fn may_see_vm(&self, user: &UserView, vm: u64) -> bool {
        self.access.may_see_vm(user, vm)
    }

    fn key_of_session(&self, cookie: &[u8; 32]) -> Option<[u8; 32]> {
        self.access.key_of_session(cookie)
    }

    fn begin_session(
        &self,
        cookie: [u8; 32],
        key: [u8; 32],
        lifetime: Duration,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        self.access.begin_session(cookie, key, lifetime)
    }

    fn end_session(&self, cookie: [u8; 32]) -> BoxFuture<'_, Result<(), ApiError>> {
        self.access.end_session(cookie)
    }

    fn has_provider(&self) -> bool {
        self.access.has_provider()
    }

    fn provider_address(&self, attempt: ApiKeySecret, callback: String) -> BoxFuture<'_, Result<String, ApiError>> {
        self.access.provider_address(attempt, callback)
    }

    fn begin_provider_session(
        &self,
        attempt: ApiKeySecret,
        callback: String,
        query: String,
        cookie: [u8; 32],
        lifetime: Duration,
    ) -> BoxFuture<'_, Result<String, ApiError>> {
        self.access.begin_provider_session(attempt, callback, query, cookie, lifetime)
    }
}
