//! The table of the API's verbs: each is declared here, once. What the daemon has to do for it ([`crate::backend`]), its route with
//! its entry in the OpenAPI document ([`crate::routes`]) and the client's call ([`crate::client`]) are made of its line.
//!
//! ```text
//!   Begins  POST  "/v1/vms/{name}/start"  start_vm (name)  : StartVm -> VmView,  "Start a VM";
//!   role    method and path               the function, with the names in the path
//!                                                            takes      answers  its text in the OpenAPI document
//! ```
//!
//! [`Role`](crate::answering::Role) has the roles. `vm/vm_after` names two calls of the client: the second waits until the answer
//! differs from the one that was seen. The few verbs that are not answered with JSON, or that take something in another way, are
//! written out in [`crate::backend`], [`crate::routes`] and [`crate::client`].

/// Hands the table to a macro.
macro_rules! verbs {
    ($make:ident) => {
        $make! {
            "The cluster, its nodes, its VMs and their operations."
            Cluster {
                Tells GET "/v1/cluster" cluster() -> ClusterView, "State of the cluster, with its nodes and problems";
                Creates POST "/v1/tokens" create_token(): TokenRequest -> TokenView, "Create a join token for a host";
                Shows GET "/v1/nodes" nodes() -> Vec<NodeView>, "All nodes";
                Shows GET "/v1/nodes/{name}" node(name) -> NodeView, "One node";
                Does POST "/v1/nodes/{name}/remove" remove_node(name): RemoveNode -> RemovedView, "Remove a node permanently";
                Shows GET "/v1/vms" vms() -> Vec<VmView>, "All VMs";
                Creates POST "/v1/vms" create_vm(): CreateVm -> VmView, "Create a VM";
                Waits GET "/v1/vms/{name}" vm/vm_after(name) -> VmView, "One VM";
                Begins POST "/v1/vms/{name}/start" start_vm(name): StartVm -> VmView, "Start a VM";
                Begins POST "/v1/vms/{name}/stop" stop_vm(name): StopVm -> VmView, "Stop a VM";
                Begins POST "/v1/vms/{name}/migrate" migrate_vm(name): MigrateVm -> OperationView, "Move a VM while it runs";
                Asks POST "/v1/vms/{name}/preflight" preflight_vm(name): Preflight -> PreflightView, "Dry run of a move";
                Does POST "/v1/vms/{name}/protect" protect_vm(name): ProtectVm -> VmView, "Set the protection of a VM";
                Asks GET "/v1/vms/{name}/protection" protection(name) -> LockstepPreflight, "Dry run of lockstep";
                Does POST "/v1/vms/{name}/failover" fail_over_vm(name): FailOverVm -> VmView, "Test the failover of a VM to its second node";
                Begins POST "/v1/vms/{name}/successor" replace_secondary(name) -> VmView, "Give a VM another second node; the old one stays until then";
                Does POST "/v1/vms/{name}/verify" verify_vm(name) -> VmView, "Compare a VM with the copy on its second node";
                Shows GET "/v1/vms/{name}/why" why_vm(name) -> WhyView, "Placement of a VM, with the reasons and the alternatives";
                Does POST "/v1/vms/{name}/takeback" take_back_vm(name): TakeBack -> VmView, "Override: the target of its move is dead";
                Does POST "/v1/vms/{name}/release" release_vm(name): ReleaseVm -> VmView, "Override: its host is lost for good";
                Shows GET "/v1/operations" operations() -> Vec<OperationView>, "All operations";
                // By its id, or by a beginning of it that no other has.
                Waits GET "/v1/operations/{id}" operation/operation_after(id) -> OperationView, "One operation";
                Begins POST "/v1/operations/{id}/cancel" cancel_operation(id) -> OperationView, "Cancel an operation";
            }

            "Changes of VMs, volumes and nodes that exist."
            Changes {
                Does POST "/v1/vms/{name}/set" set_vm(name): SetVm -> VmView, "Change a VM";
                Begins POST "/v1/vms/{name}/restart" restart_vm(name): RestartVm -> VmView, "Restart a VM, with its pending changes";
                Does POST "/v1/vms/{name}/nics" add_nic(name): CreateNic -> VmView, "Add a network card to a VM, also while it runs";
                Does DELETE "/v1/vms/{name}/nics/{mac}" remove_nic(name, mac) -> VmView, "Remove a network card from a VM, also while it runs";
                Does POST "/v1/vms/{name}/insert" insert_disc(name): InsertDisc -> VmView, "Put a disc into a drive of a VM, also while it runs";
                Does POST "/v1/vms/{name}/eject" eject_disc(name): EjectDisc -> VmView, "Take a disc out of a VM, also while it runs";
                Does POST "/v1/volumes/{name}/rename" rename_volume(name): RenameVolume -> VolumeView, "Rename a volume";
                Does POST "/v1/volumes/{name}/accept" accept_replica(name): AcceptReplica -> VolumeView, "Override: continue with an older replica";
                Does POST "/v1/nodes/{name}/ca-key" give_key(name) -> NodeView, "Copy the cluster's CA key to a node";
            }

            "Places for VMs."
            Hosts {
                Does POST "/v1/cluster/healing" set_healing(): SetHealing -> HealingView, "Pause or resume the automatic restart of VMs from silent hosts";
                Does POST "/v1/cluster/balance" balance(): Balance -> BalanceView, "Spread the memory of the VMs evenly over the nodes";
                Asks GET "/v1/nodes/{name}/drain" drain_plan(name) -> DrainPlan, "Plan for draining a node";
                Begins POST "/v1/nodes/{name}/drain" drain_node(name): DrainNode -> NodeView, "Drain a node";
                Does POST "/v1/nodes/{name}/undrain" undrain_node(name) -> NodeView, "Let a drained node take VMs again";
                Does POST "/v1/nodes/{name}/labels" label_node(name): LabelNode -> NodeView, "Set the labels of a node";
                Does POST "/v1/vms/{name}/place" place_vm(name): PlaceVm -> VmView, "Set the placement rules of a VM";
            }

            "Pools and volumes. A pool, and a replica in it, is called `NODE:POOL`."
            Storage {
                Shows GET "/v1/pools" pools() -> Vec<PoolView>, "All pools";
                Creates POST "/v1/pools" add_pool(): AddPool -> PoolView, "Add a directory or a device as a pool";
                Does DELETE "/v1/pools/{place}" remove_pool(place) -> PoolView, "Remove a pool that has no replicas";
                Shows GET "/v1/volumes" volumes() -> Vec<VolumeView>, "All volumes";
                Creates POST "/v1/volumes" create_volume(): CreateVolume -> VolumeView, "Create a volume";
                Waits GET "/v1/volumes/{name}" volume/volume_after(name) -> VolumeView, "One volume";
                Does POST "/v1/volumes/{name}/attach" attach_volume(name): AttachVolume -> VolumeView, "Attach a volume to a VM, also while it runs";
                Does POST "/v1/volumes/{name}/detach" detach_volume(name) -> VolumeView, "Detach a volume from its VM, also while it runs";
                Begins POST "/v1/volumes/{name}/grow" grow_volume(name): GrowVolume -> VolumeView, "Enlarge a volume";
                Begins POST "/v1/volumes/{name}/move" move_volume(name): MoveVolume -> OperationView, "Move a replica of a volume";
                Begins POST "/v1/volumes/{name}/replicas" add_replica(name): AddReplica -> VolumeView, "Add a replica to a volume";
                Does DELETE "/v1/volumes/{name}/replicas/{place}" remove_replica(name, place) -> VolumeView, "Remove a replica of a volume";
                // Files are those of the answering node. Whatever has begun is finished whether or not anybody waits.
                Begins POST "/v1/volumes/{name}/import" import_volume(name): ImportVolume -> TransferView, "Import an image as a new volume";
                Begins POST "/v1/volumes/{name}/export" export_volume(name): ExportVolume -> TransferView, "Export a volume to an image";
                Begins POST "/v1/transfers" import_vm(): ImportVm -> TransferView, "Create a VM from an image";
                Begins POST "/v1/installations" install_vm(): InstallVm -> TransferView, "Create a VM with an empty disk and an installer";
                Follows GET "/v1/transfers/{id}" transfer/transfer_after(id) -> TransferView, "One import or export";
                Begins POST "/v1/volumes/{name}/verify" verify_volume(name): VerifyVolume -> VerificationView, "Compare the replicas of a volume";
                Follows GET "/v1/verifications/{node}/{id}" verification/verification_after(node, id) -> VerificationView, "One comparison";
            }

            "Snapshots."
            Snapshots {
                Tells GET "/v1/snapshots" snapshots() -> Vec<SnapshotView>, "All snapshots";
                Creates POST "/v1/snapshots" take_snapshot(): SnapshotRef -> SnapshotView, "Take a snapshot of a VM's volumes, or of one volume";
                Does POST "/v1/snapshots/delete" delete_snapshot(): SnapshotRef -> SnapshotView, "Delete a snapshot";
                Does POST "/v1/snapshots/rollback" roll_back(): SnapshotRef -> SnapshotView, "Return a stopped VM's volumes to a snapshot";
                Creates POST "/v1/snapshots/clone" clone_snapshot(): CloneSnapshot -> ClonedView, "Make a new VM or volume of a snapshot";
            }

            "Faults on purpose."
            Chaos {
                Tells GET "/v1/chaos" chaos() -> ChaosView, "The permission for faults on purpose, and the fault in force";
                Does POST "/v1/chaos/allow" allow_faults(): AllowFaults -> ChaosView, "Permit faults on purpose";
                Asks POST "/v1/chaos/forecast" forecast_fault(): InjectFault -> FaultForecast, "Dry run of a fault on purpose";
                Begins POST "/v1/chaos/inject" inject_fault(): InjectFault -> FaultView, "Break a node on purpose, for a time";
                Does POST "/v1/chaos/abort" abort_faults(): AbortFaults -> ChaosView, "End the fault on purpose, and withdraw the permission";
            }
        }
    };
}

pub(crate) use verbs;

/// The types in the table, for those who make something of it.
pub(crate) mod types {
    pub(crate) use pollux_api::{
        AbortFaults, AcceptReplica, AddPool, AddReplica, AllowFaults, AttachVolume, Balance, BalanceView, ChaosView,
        CloneSnapshot, ClonedView, ClusterView, CreateNic, CreateVm, CreateVolume, DrainNode, DrainPlan, EjectDisc,
        ExportVolume, FailOverVm, FaultForecast, FaultView, GrowVolume, HealingView, ImportVm, ImportVolume,
        InjectFault, InsertDisc, InstallVm, LabelNode, LockstepPreflight, MigrateVm, MoveVolume, NodeView,
        OperationView, PlaceVm, PoolView, Preflight, PreflightView, ProtectVm, ReleaseVm, RemoveNode, RemovedView,
        RenameVolume, RestartVm, SetHealing, SetVm, SnapshotRef, SnapshotView, StartVm, StopVm, TakeBack, TokenRequest,
        TokenView, TransferView, VerificationView, VerifyVolume, VmView, VolumeView, WhyView,
    };
}
