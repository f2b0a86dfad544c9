//! The table of API verbs. Each row generates the daemon's trait method ([`crate::backend`]), the route with its
//! OpenAPI entry ([`crate::routes`]) and the client method ([`crate::client`]).
//!
//! ```text
//!   Operator  Start  POST  "/v1/vms/{name}/start"  start_vm (name)  : StartVm -> VmView,  "Start a VM";
//!   min role  kind    method and path               function, params   request    response OpenAPI summary
//! ```
//!
//! [`ApiCallSemantics`](crate::dispatch::ApiCallSemantics) defines the kinds. `vm/vm_after` names two client methods,
//! of which the second long-polls. The few verbs that do not return JSON, or take their input differently, are written
//! by hand in those three modules.
//!
//! A section begins with the name of its trait, and of the method of [`VerbSections`](crate::VerbSections) that returns
//! its implementation.

/// Hands the table to a macro.
macro_rules! verbs {
    ($make:ident) => {
        $make! {
            "The cluster, its nodes, its VMs and their operations."
            Cluster: cluster_verbs {
                Viewer LocalRead GET "/v1/cluster" cluster() -> ClusterView, "State of the cluster, with its nodes and problems";
                Admin Create POST "/v1/tokens" create_token(): JoinTokenRequest -> JoinTokenView, "Create a join token for a host";
                Viewer Read GET "/v1/nodes" nodes() -> Vec<NodeView>, "All nodes";
                Viewer Read GET "/v1/nodes/{name}" node(name) -> NodeView, "One node";
                Admin Write POST "/v1/nodes/{name}/remove" remove_node(name): RemoveNode -> RemovedView, "Remove a node permanently";
                Operator Create POST "/v1/vms" create_vm(): CreateVm -> VmView, "Create a VM";
                Viewer Watch GET "/v1/vms/{name}" vm/vm_after(name) -> VmView, "One VM";
                Operator Start POST "/v1/vms/{name}/start" start_vm(name): StartVm -> VmView, "Start a VM";
                Operator Start POST "/v1/vms/{name}/stop" stop_vm(name): StopVm -> VmView, "Stop a VM";
                Operator Start POST "/v1/vms/{name}/migrate" migrate_vm(name): MigrateVm -> OperationView, "Live-migrate a VM";
                Operator Query POST "/v1/vms/{name}/preflight" preflight_vm(name): Preflight -> PreflightView, "Dry run of a migration";
                Operator Write POST "/v1/vms/{name}/protect" protect_vm(name): SetVmProtectionRequest -> VmView, "Set the protection of a VM";
                Operator Query GET "/v1/vms/{name}/protection" protection(name) -> LockstepPreflight, "Dry run of lockstep";
                Operator Write POST "/v1/vms/{name}/failover" fail_over_vm(name): FailoverDrillRequest -> VmView, "Test the failover of a VM to its secondary";
                Operator Start POST "/v1/vms/{name}/successor" replace_secondary(name) -> VmView, "Replace a VM's secondary; the old one stays until the new one is ready";
                Operator Write POST "/v1/vms/{name}/verify" verify_vm(name) -> VmView, "Compare a VM with the copy on its secondary";
                Viewer Read GET "/v1/vms/{name}/why" why_vm(name) -> PlacementExplanationView, "Placement of a VM, with the reasons and the alternatives";
                Admin Write POST "/v1/vms/{name}/takeback" take_back_vm(name): TakeBack -> VmView, "Override: its migration target is dead";
                Admin Write POST "/v1/vms/{name}/release" release_vm(name): ReleaseLostVmRequest -> VmView, "Override: its host is permanently lost";
                Viewer Read GET "/v1/operations" operations() -> Vec<OperationView>, "All operations";
                // By its id, or a unique prefix of it.
                Viewer Watch GET "/v1/operations/{id}" operation/operation_after(id) -> OperationView, "One operation";
                Operator Start POST "/v1/operations/{id}/cancel" cancel_operation(id) -> OperationView, "Cancel an operation";
            }

            "Changes to existing VMs, volumes and nodes."
            Changes: changes_verbs {
                Operator Write POST "/v1/vms/{name}/set" set_vm(name): SetVm -> VmView, "Change a VM";
                Viewer Read GET "/v1/vms/{name}/definition" vm_definition(name) -> VmDefinition, "All settings of a VM, with their revision";
                Viewer Read GET "/v1/vm-definitions" vm_definitions() -> Vec<VmDefinition>, "The definitions of all VMs";
                Operator Write POST "/v1/vms/{name}/apply" apply_vm(name): ApplyVm -> VmPlan, "Change a VM conditionally, or as a dry run";
                Operator Query POST "/v1/vm-plans" plan_vm(): PlanVm -> VmPlan, "Dry run of creating a VM";
                // Not a parameter of the real requests: an older daemon would ignore it on some, and make the change.
                Operator Query POST "/v1/vms/{name}/device-plans" plan_devices(name): PlanDevices -> VmPlan, "Dry run of adding or removing disks, NICs and ISOs";
                Operator Start POST "/v1/vms/{name}/restart" restart_vm(name): RestartVm -> VmView, "Restart a VM, with its pending changes";
                Operator SlowWrite POST "/v1/vm-actions" bulk_action(): BulkAction -> Vec<BulkResult>, "Start, stop, restart, change or migrate many VMs";
                Operator Write POST "/v1/vms/{name}/grow" grow_vm(name): GrowVm -> VmView, "Add vCPUs or memory to a running VM";
                Operator Write POST "/v1/vms/{name}/nics" add_nic(name): CreateNic -> VmView, "Add a NIC to a VM, even while it runs";
                Operator Write DELETE "/v1/vms/{name}/nics/{mac}" remove_nic(name, mac) -> VmView, "Remove a NIC from a VM, even while it runs";
                Operator Write POST "/v1/vms/{name}/nics/{mac}/set" set_nic_guard(name, mac): SetNicGuard -> VmView, "Change the guard of a NIC, even while its VM runs";
                Viewer Read GET "/v1/guard" guard() -> GuardView, "Undecided guards, dropped frames and reserved IP addresses";
                Admin Write POST "/v1/guard/decide" decide_guards(): DecideGuards -> GuardView, "Turn every guard that only counts on or off";
                Admin Write POST "/v1/guard/reserve" reserve_ips(): ReservedIps -> GuardView, "Reserve IP addresses, such as a gateway's";
                Admin Write POST "/v1/guard/release" release_ips(): ReservedIps -> GuardView, "Release reserved IP addresses";
                Operator Write POST "/v1/vms/{name}/insert" insert_iso(name): InsertIso -> VmView, "Insert an ISO into a VM's CD-ROM drive, even while it runs";
                Operator Write POST "/v1/vms/{name}/eject" eject_iso(name): EjectIso -> VmView, "Eject an ISO from a VM, even while it runs";
                Operator Write POST "/v1/volumes/{name}/rename" rename_volume(name): RenameVolume -> VolumeView, "Rename a volume";
                Operator Write POST "/v1/volumes/{name}/set" set_volume(name): SetVolume -> VolumeView, "Set the serial number of a volume, or its number of replicas";
                Admin Write POST "/v1/volumes/{name}/accept" accept_replica(name): AcceptStaleReplicaRequest -> VolumeView, "Override: continue with an older replica";
                Admin Write POST "/v1/nodes/{name}/ca-key" give_key(name) -> NodeView, "Copy the cluster's CA key to a node";
            }

            "VM placement."
            Hosts: hosts_verbs {
                Admin Write POST "/v1/cluster/healing" set_healing(): SetHaRestartMode -> HealingView, "Pause or resume automatic restarts, rebuilds and migrations";
                Viewer Read GET "/v1/cluster/settings" settings() -> ClusterSettingsView, "The cluster's settings";
                Admin Write POST "/v1/cluster/settings" set_settings(): SetClusterSettings -> ClusterSettingsView, "Change the cluster's settings";
                Admin Read GET "/v1/cluster/shutdown" cluster_shutdown() -> ClusterShutdownView, "Progress of the cluster's shutdown";
                Admin Write POST "/v1/cluster/shutdown" shut_down_cluster() -> ClusterShutdownView, "Shut down all guests, until the hosts have restarted";
                Admin Write POST "/v1/cluster/start" start_cluster() -> ClusterShutdownView, "Start the VMs again after a shutdown of the cluster";
                Operator Write POST "/v1/cluster/balance" balance(): BalanceVmsRequest -> LoadBalancePlanView, "Even out the memory and CPU load of the hosts";
                Viewer Query GET "/v1/nodes/{name}/drain" drain_plan(name) -> DrainPlan, "Plan for draining a node";
                Admin Start POST "/v1/nodes/{name}/drain" drain_node(name): DrainNode -> NodeView, "Drain a node";
                Admin Write POST "/v1/nodes/{name}/undrain" undrain_node(name) -> NodeView, "Let a drained node take VMs again";
                Admin Write POST "/v1/nodes/{name}/labels" label_node(name): SetNodeLabelsRequest -> NodeView, "Set the labels of a node";
                Admin Write POST "/v1/nodes/{name}/rack" set_rack(name): SetNodeRack -> NodeView, "Put a node into a rack";
                Admin Write POST "/v1/nodes/{name}/memory-budget" set_memory_budget(name): SetMemoryBudget -> NodeView, "Set the memory budget of a node";
                Admin SlowQuery POST "/v1/nodes/{name}/check" check_peer(name) -> PeerCheckView, "Measure the links, disks and scans of this node and another";
                Admin Write POST "/v1/nodes/{name}/links" add_link(name): AddNodeLink -> NodeView, "Add a network link to a node";
                Admin Write DELETE "/v1/nodes/{name}/links/{number}" remove_link(name, number) -> NodeView, "Remove a network link of a node";
                Operator Write POST "/v1/vms/{name}/place" place_vm(name): SetVmAffinity -> VmView, "Set the affinity rules of a VM";
            }

            "Pools and volumes. A pool, and a replica in it, is called `NODE:POOL`; a shared pool has only its name."
            Storage: storage_verbs {
                Viewer Read GET "/v1/pools" pools() -> Vec<PoolView>, "All pools";
                Admin SlowCreate POST "/v1/pools" add_pool(): AddPool -> PoolView, "Add a directory, a device, a Ceph pool or an NFS directory as a pool";
                Admin SlowWrite POST "/v1/pools/{place}/login" set_pool_login(place): CephLogin -> PoolView, "Change the monitors, the user or the key of a pool on Ceph";
                Admin SlowWrite POST "/v1/pools/{place}/url" set_pool_url(place): SetPoolUrl -> PoolView, "Change the address, the path or the user of a pool on NFS";
                Admin Write DELETE "/v1/pools/{place}" remove_pool(place) -> PoolView, "Remove a pool that has no replicas";
                Operator Create POST "/v1/volumes" create_volume(): CreateVolume -> VolumeView, "Create a volume";
                Viewer Watch GET "/v1/volumes/{name}" volume/volume_after(name) -> VolumeView, "One volume";
                Operator Write POST "/v1/volumes/{name}/attach" attach_volume(name): AttachVolume -> VolumeView, "Attach a volume to a VM, even while it runs";
                Operator Write POST "/v1/volumes/{name}/detach" detach_volume(name) -> VolumeView, "Detach a volume from its VM, even while it runs";
                Operator Start POST "/v1/volumes/{name}/grow" grow_volume(name): GrowVolume -> VolumeView, "Enlarge a volume";
                Operator Start POST "/v1/volumes/{name}/move" move_volume(name): MoveVolume -> OperationView, "Migrate a replica to another pool";
                Operator Start POST "/v1/volumes/{name}/replicas" add_replica(name): AddReplica -> VolumeView, "Add a replica to a volume";
                Admin Write DELETE "/v1/volumes/{name}/replicas/{place}" remove_replica(name, place) -> VolumeView, "Remove a replica of a volume";
                // Paths refer to the responding node. A started job finishes whether or not the client waits.
                Operator Start POST "/v1/volumes/{name}/import" import_volume(name): ImportVolume -> ImportExportJobView, "Import an image as a new volume";
                Admin Start POST "/v1/volumes/{name}/export" export_volume(name): ExportVolume -> ImportExportJobView, "Export a volume to an image";
                Operator Start POST "/v1/transfers" import_vm(): ImportVm -> ImportExportJobView, "Create a VM from an image";
                Operator Create POST "/v1/uploads" begin_upload(): ReserveUploadRequest -> UploadedFileView, "Reserve space for an image upload";
                Operator Start POST "/v1/installations" install_vm(): InstallVm -> ImportExportJobView, "Create a VM with an empty disk and an installer";
                Viewer LocalWatch GET "/v1/transfers/{id}" transfer/transfer_after(id) -> ImportExportJobView, "One import or export";
                Operator Start POST "/v1/vms/{name}/clone" clone_vm(name): CloneVm -> ImportExportJobView, "Clone a VM, even while it runs";
                Viewer LocalWatch GET "/v1/nodes/{name}/transfers/{id}" node_transfer/node_transfer_after(name, id) -> ImportExportJobView, "One import, export or clone on any node";
                Admin Start POST "/v1/volumes/{name}/verify" verify_volume(name): VerifyVolume -> VerificationView, "Compare the replicas of a volume";
                Viewer LocalWatch GET "/v1/verifications/{node}/{id}" verification/verification_after(node, id) -> VerificationView, "One comparison";
            }

            "Images, and imports whose disks the client sends."
            Images: images_verbs {
                Viewer Read GET "/v1/images" images() -> Vec<ImageView>, "All images";
                Viewer Read GET "/v1/images/{name}" image(name) -> ImageView, "One image";
                Operator SlowCreate POST "/v1/images" add_image(): AddImage -> ImageView, "Turn a volume or a stopped VM into an image";
                Admin Write DELETE "/v1/images/{name}" delete_image(name) -> ImageView, "Delete an image; the VMs that were made from it stay";
                Operator SlowCreate POST "/v1/images/{name}/vms" vm_from_image(name): VmFromImage -> VmView, "Create a VM from an image";
                Operator Query POST "/v1/images/{name}/vm-plans" plan_vm_from_image(name): VmFromImage -> VmPlan, "Dry run of creating a VM from an image";
                Operator SlowCreate POST "/v1/images/{name}/volumes" volume_from_image(name): VolumeFromImage -> VolumeView, "Create a volume from an image";
                Operator Start POST "/v1/image-imports" import_image(): ImportImage -> ImportExportJobView, "Import an image, whose content follows";
                Operator Start POST "/v1/vm-imports" import_machine(): ImportMachine -> ImportExportJobView, "Import a VM, whose disks follow";
                Operator Query POST "/v1/vm-import-plans" plan_machine_import(): ImportMachine -> VmPlan, "Dry run of importing a VM";
            }

            "Snapshots."
            Snapshots: snapshots_verbs {
                Viewer LocalRead GET "/v1/snapshots" snapshots() -> Vec<SnapshotView>, "All snapshots";
                Operator SlowCreate POST "/v1/snapshots" take_snapshot(): SnapshotRef -> SnapshotView, "Take a snapshot of a VM's volumes, or of one volume";
                Admin Write POST "/v1/snapshots/delete" delete_snapshot(): SnapshotRef -> SnapshotView, "Delete a snapshot";
                Admin SlowWrite POST "/v1/snapshots/rollback" roll_back(): SnapshotRef -> SnapshotView, "Roll a stopped VM's volumes back to a snapshot";
                Operator SlowCreate POST "/v1/snapshots/clone" clone_snapshot(): CloneSnapshot -> SnapshotCloneResultView, "Create a VM or volume from a snapshot";
            }

            "Backup repositories."
            Repositories: repositories_verbs {
                Viewer Read GET "/v1/repositories" repositories() -> Vec<RepositoryView>, "All backup repositories";
                Admin SlowCreate POST "/v1/repositories" add_repository(): AddRepository -> RepositoryCheckView, "Create a repository, or add an existing one with its recovery key";
                Admin SlowWrite POST "/v1/repositories/{name}/set" set_repository(name): SetRepository -> RepositoryCheckView, "Change the settings of a repository";
                Admin SlowWrite POST "/v1/repositories/{name}/remove" remove_repository(name): RemoveRepository -> RepositoryView, "Remove a repository from the cluster; its backups stay";
                Admin Write POST "/v1/repositories/{name}/key" recovery_sheet(name) -> RecoverySheetView, "The recovery key of a repository";
                Admin SlowWrite POST "/v1/repositories/{name}/confirm" confirm_repository_key(name): ConfirmRepositoryKey -> RepositoryView, "Confirm a copy of the recovery key";
                Operator SlowQuery POST "/v1/repositories/{name}/check" check_repository(name) -> RepositoryCheckView, "Open a repository from every host";
                Admin Start POST "/v1/repositories/{name}/prune" prune_repository(name) -> BackupTaskView, "Free the space of deleted backups";
                // Not a parameter of the other: an older daemon would ignore it.
                Admin Start POST "/v1/repositories/{name}/prune-now" prune_repository_now(name) -> BackupTaskView, "Free the space of deleted backups without the delay of a day";
                Viewer SlowQuery GET "/v1/repositories/{name}/loss" repository_loss(name) -> RepositoryLossView, "The backups that have vanished from a repository, or cannot be read";
                Admin SlowWrite POST "/v1/repositories/{name}/accept-loss" accept_repository_loss(name) -> RepositoryLossView, "Give up those backups, so that pruning may delete their data";
                Operator Start POST "/v1/repositories/{name}/verify" verify_repository(name): VerifyRepository -> BackupTaskView, "Look for damage in a repository";
            }

            "Backups, restores and their tasks."
            Backups: backups_verbs {
                Operator Start POST "/v1/backups" create_backup(): CreateBackup -> BackupTaskView, "Back up a VM";
                Viewer SlowQuery GET "/v1/repositories/{name}/backups" backups(name) -> Vec<BackupView>, "All backups in a repository, oldest first";
                Viewer SlowQuery GET "/v1/repositories/{name}/vms/{vm}/backups" vm_backups(name, vm) -> Vec<BackupView>, "The backups of the VMs that have or had this name, oldest first";
                Viewer SlowQuery GET "/v1/repositories/{name}/backups/{id}" backup(name, id) -> BackupDetailView, "One backup, with its definition and disks";
                Admin SlowWrite DELETE "/v1/repositories/{name}/backups/{id}" delete_backup(name, id) -> BackupView, "Delete a backup";
                Operator SlowCreate POST "/v1/repositories/{name}/backups/{id}/restore" restore_backup(name, id): RestoreBackup -> RestoredVmView, "Create a VM from a backup";
                Admin SlowCreate POST "/v1/repositories/{name}/backups/{id}/rollback" roll_back_to_backup(name, id): RollBackToBackup -> BackupTaskView, "Restore a backup over a stopped VM";
                Operator SlowCreate POST "/v1/repositories/{name}/backups/{id}/prove" prove_backup(name, id): ProveBackup -> BackupTaskView, "Test the restore of a backup";
                Viewer Read GET "/v1/backup-tasks" backup_tasks() -> Vec<BackupTaskView>, "Pending backup tasks, and the latest results";
                Viewer Watch GET "/v1/backup-tasks/{id}" backup_task/backup_task_after(id) -> BackupTaskView, "One backup task";
                Operator Write POST "/v1/backup-tasks/{id}/cancel" cancel_backup_task(id) -> BackupTaskView, "Cancel a backup task";
            }

            "Backup jobs. Their retention policies delete backups, so only admins change them."
            BackupJobs: backup_jobs_verbs {
                Viewer LocalRead GET "/v1/backup-jobs" backup_jobs() -> Vec<BackupJobView>, "All backup jobs";
                Admin Create POST "/v1/backup-jobs" create_backup_job(): CreateBackupJob -> BackupJobView, "Create a backup job";
                Viewer Query POST "/v1/backup-job-plans" plan_backup_job(): CreateBackupJob -> BackupJobView, "Dry run of creating a backup job; `vms` may be omitted";
                Admin Write POST "/v1/backup-jobs/{name}/set" set_backup_job(name): SetBackupJob -> BackupJobView, "Change a backup job";
                Admin Start POST "/v1/backup-jobs/{name}/run" run_backup_job(name) -> BackupJobView, "Run a backup job now";
                Admin Write DELETE "/v1/backup-jobs/{name}" delete_backup_job(name) -> BackupJobView, "Delete a backup job; its backups stay";
            }

            "Deleted VMs and volumes."
            RecycleBin: recycle_bin_verbs {
                Viewer Read GET "/v1/deleted" deleted() -> RecycleBinView, "The VMs and volumes that can be undeleted";
                Admin Write POST "/v1/deleted/vms/{name}/undelete" undelete_vm(name): Undelete -> VmView, "Undelete a VM with its volumes";
                Admin Write POST "/v1/deleted/volumes/{name}/undelete" undelete_volume(name): Undelete -> VolumeView, "Undelete a volume";
                Admin Write DELETE "/v1/deleted/volumes/{name}" purge_volume(name) -> RecycleBinView, "Purge one deleted volume, by its name or its ID, with the deleted VM that needs it";
            }

            "CPU, memory, disk and network usage."
            ResourceUsage: resource_usage_verbs {
                Viewer LocalRead GET "/v1/usage" usage() -> UsageView, "Latest usage of all hosts and VMs";
                Viewer LocalRead GET "/v1/nodes/{name}/usage" node_usage(name) -> Vec<ResourceUsageSample>, "Usage of a host in the last hour, oldest first";
                Viewer LocalRead GET "/v1/vms/{name}/usage" vm_usage(name) -> Vec<ResourceUsageSample>, "Usage of a VM in the last hour, oldest first";
                Viewer LocalRead GET "/v1/nodes/{name}/history/{range}" node_history(name, range) -> UsageHistoryView, "Usage and events of a host in the last `hour`, `day`, `week` or `month`";
                Viewer LocalRead GET "/v1/vms/{name}/history/{range}" vm_history(name, range) -> UsageHistoryView, "Usage and events of a VM in the last `hour`, `day`, `week` or `month`";
            }

            "Remote users."
            Users: users_verbs {
                Viewer LocalRead GET "/v1/access" access() -> RemoteAccessView, "The nodes' HTTPS endpoints, their CA certificate, and the calling user";
                Viewer LocalRead GET "/v1/access/certificate" access_for_browsers() -> RemoteAccessView, "The same, with a CA certificate that is limited to the hosts' names and networks";
                Admin Read GET "/v1/users" users() -> Vec<UserView>, "All users";
                Admin Create POST "/v1/users" add_user(): AddUser -> IssuedUserKeyView, "Add a user; the first one enables the HTTPS API";
                Admin Write POST "/v1/users/{name}/set" set_user(name): SetUserRole -> UserView, "Change a user's role, or its limits";
                Admin Write POST "/v1/users/{name}/key" replace_key(name) -> IssuedUserKeyView, "Issue a new key to a user; the old one and its sessions are revoked";
                Admin Write DELETE "/v1/users/{name}" remove_user(name) -> UserView, "Remove a user; removing the last one disables the HTTPS API";
            }

            "Quotas on the VMs and volumes that have a tag."
            Quotas: quotas_verbs {
                Viewer Read GET "/v1/quotas" quotas() -> Vec<QuotaView>, "All quotas, with their usage";
                Admin Write POST "/v1/quotas/{name}" set_quota(name): SetQuota -> QuotaView, "Set or replace the quota of a tag";
                Admin Write DELETE "/v1/quotas/{name}" remove_quota(name) -> QuotaView, "Remove the quota of a tag";
            }

            "Sign-in through an OpenID provider."
            SingleSignOn: single_sign_on_verbs {
                Admin Read GET "/v1/sso" single_sign_on() -> SingleSignOnView, "The OpenID provider, and the roles of its groups";
                Admin Write POST "/v1/sso" set_provider(): SetOidcProvider -> SingleSignOnView, "Set the OpenID provider";
                Admin Write DELETE "/v1/sso" remove_provider() -> SingleSignOnView, "Disable single sign-on";
                Admin Write POST "/v1/sso/grant" grant_group_role(): GrantGroupRole -> SingleSignOnView, "Give a role to a group";
                Admin Write POST "/v1/sso/revoke" revoke_group_role(): RevokeGroupRole -> SingleSignOnView, "Take the role from a group";
            }

            "Notifications by mail and webhook."
            Notifications: notifications_verbs {
                Admin Read GET "/v1/notifications" channels() -> Vec<NotifyChannelView>, "All notification channels";
                Admin Create POST "/v1/notifications" add_channel(): AddNotifyChannel -> NotifyChannelView, "Add a notification channel";
                Admin SlowWrite POST "/v1/notifications/{name}/test" test_channel(name) -> NotifyChannelView, "Send a test message from the responding node";
                Admin Write DELETE "/v1/notifications/{name}" remove_channel(name) -> NotifyChannelView, "Remove a notification channel";
            }

            "Fault injection."
            Chaos: chaos_verbs {
                Viewer LocalRead GET "/v1/chaos" chaos() -> ChaosView, "The fault injection permission, and the active fault";
                Admin Write POST "/v1/chaos/allow" allow_faults(): AllowFaults -> ChaosView, "Allow fault injection";
                Admin Query POST "/v1/chaos/forecast" forecast_fault(): InjectFault -> FaultForecast, "Dry run of an injected fault";
                Admin Start POST "/v1/chaos/inject" inject_fault(): InjectFault -> FaultView, "Inject a time-limited fault into a node";
                Admin Write POST "/v1/chaos/abort" abort_faults(): AbortChaosRequest -> ChaosView, "End the injected fault, and revoke the permission";
            }
        }
    };
}

pub(crate) use verbs;

/// The types that expansions of the table need.
pub(crate) mod types {
    pub(crate) use pollux_api::{
        AbortChaosRequest, AcceptStaleReplicaRequest, AddImage, AddNodeLink, AddNotifyChannel, AddPool, AddReplica,
        AddRepository, AddUser, AllowFaults, ApplyVm, AttachVolume, BackupDetailView, BackupJobView, BackupTaskView,
        BackupView, BalanceVmsRequest, BulkAction, BulkResult, CephLogin, ChaosView, CloneSnapshot, CloneVm,
        ClusterSettingsView, ClusterShutdownView, ClusterView, ConfirmRepositoryKey, CreateBackup, CreateBackupJob,
        CreateNic, CreateVm, CreateVolume, DecideGuards, DrainNode, DrainPlan, EjectIso, ExportVolume,
        FailoverDrillRequest, FaultForecast, FaultView, GrantGroupRole, GrowVm, GrowVolume, GuardView, HealingView,
        ImageView, ImportExportJobView, ImportImage, ImportMachine, ImportVm, ImportVolume, InjectFault, InsertIso,
        InstallVm, IssuedUserKeyView, JoinTokenRequest, JoinTokenView, LoadBalancePlanView, LockstepPreflight,
        MigrateVm, MoveVolume, NodeView, NotifyChannelView, OperationView, PeerCheckView, PlacementExplanationView,
        PlanDevices, PlanVm, PoolView, Preflight, PreflightView, ProveBackup, QuotaView, RecoverySheetView,
        RecycleBinView, ReleaseLostVmRequest, RemoteAccessView, RemoveNode, RemoveRepository, RemovedView,
        RenameVolume, RepositoryCheckView, RepositoryLossView, RepositoryView, ReserveUploadRequest, ReservedIps,
        ResourceUsageSample, RestartVm, RestoreBackup, RestoredVmView, RevokeGroupRole, RollBackToBackup, SetBackupJob,
        SetClusterSettings, SetHaRestartMode, SetMemoryBudget, SetNicGuard, SetNodeLabelsRequest, SetNodeRack,
        SetOidcProvider, SetPoolUrl, SetQuota, SetRepository, SetUserRole, SetVm, SetVmAffinity,
        SetVmProtectionRequest, SetVolume, SingleSignOnView, SnapshotCloneResultView, SnapshotRef, SnapshotView,
        StartVm, StopVm, TakeBack, Undelete, UploadedFileView, UsageHistoryView, UsageView, UserView, VerificationView,
        VerifyRepository, VerifyVolume, VmDefinition, VmFromImage, VmPlan, VmView, VolumeFromImage, VolumeView,
    };
}
