//! The JSON objects that the daemon and CLI accept and return, and the fields of a VM file.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use pollux_api::{
    DecideGuards, GuardView, ReservedIps, SetNicGuard,
    request_codec::{ConsoleQuery, ReadQuery},
    vm_file::VmSpecFile,
    *,
};
use pollux_lab::{LabDaemonState, LabNodeStatus, LabStatus};
use pollux_state_dir::{
    bootstrap::{ClusterInitReport, NodeJoinReport},
    disaster_recovery_plan::{
        DisasterRecoveryPlan, DisasterRecoveryReport, DisasterRecoveryRole, RecoveryLoss, RecoveryPlanNode,
        SurvivorRejoinReport,
    },
    entry_drop_report::EntryDropReport,
    readdress::ReaddressReport,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{ApiContract, NULLABLE, REQUIRED, json_shape::JsonShape};

use crate::{exit::CliError, operation_progress, output, top::TopRefreshData};

const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11)), 7700);

/// An object accepted as input.
pub(super) struct CompatTestInputObject {
    pub(super) name: &'static str,
    pub(super) shape: JsonShape,
    /// Paths of its required fields.
    required: Vec<String>,
}

fn input<T: DeserializeOwned>(name: &'static str) -> CompatTestInputObject {
    let shape = JsonShape::of::<T>();
    let example = shape.example();
    let mut required = Vec::new();
    each_field(&example, "", &mut |pointer| {
        let (whole, field) = pointer.rsplit_once('/').expect("a pointer begins with a slash");
        let mut less = example.clone();
        less.pointer_mut(whole).and_then(Value::as_object_mut).expect("it has the field").remove(field);
        if T::deserialize(less).is_err() {
            required.push(pointer.replace("/0", "[]").replace('/', "."));
        }
    });
    CompatTestInputObject { name, shape, required }
}

/// Calls `each` with the JSON pointer of every field in `value`, however deep.
fn each_field(value: &Value, at: &str, each: &mut impl FnMut(&str)) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let at = format!("{at}/{name}");
                each(&at);
                each_field(value, &at, each);
            }
        }
        Value::Array(items) => each_field(&items[0], &format!("{at}/0"), each),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// All input objects.
pub(super) fn all_inputs() -> Vec<CompatTestInputObject> {
    vec![
        input::<AbortChaosRequest>("abort-faults"),
        input::<AcceptStaleReplicaRequest>("accept-replica"),
        input::<AddPool>("add-pool"),
        input::<pollux_api::CephLogin>("ceph-login"),
        input::<pollux_api::SetPoolUrl>("set-pool-url"),
        input::<AddReplica>("add-replica"),
        input::<SetQuota>("set-quota"),
        input::<AddUser>("add-user"),
        input::<SetUserRole>("set-user"),
        input::<ReserveUploadRequest>("begin-upload"),
        input::<AllowFaults>("allow-faults"),
        input::<AttachVolume>("attach-volume"),
        input::<ConsoleQuery>("console-query"),
        input::<BalanceVmsRequest>("balance"),
        input::<CloneSnapshot>("clone-snapshot"),
        input::<pollux_api::CloneVm>("clone-vm"),
        input::<CreateNic>("create-nic"),
        input::<SetNicGuard>("set-nic-guard"),
        input::<DecideGuards>("decide-guards"),
        input::<ReservedIps>("reserved-ips"),
        input::<CreateVm>("create-vm"),
        input::<CreateVolume>("create-volume"),
        input::<DeleteVm>("delete-vm"),
        input::<DeleteVolume>("delete-volume"),
        input::<DrainNode>("drain-node"),
        input::<ExportVolume>("export-volume"),
        input::<FailoverDrillRequest>("fail-over-vm"),
        input::<GrowVolume>("grow-volume"),
        input::<ImportVm>("import-vm"),
        input::<InstallVm>("install-vm"),
        input::<InsertIso>("insert-disc"),
        input::<EjectIso>("eject-disc"),
        input::<GrowVm>("grow-vm"),
        input::<ImportVolume>("import-volume"),
        input::<InjectFault>("inject-fault"),
        input::<SetNodeLabelsRequest>("label-node"),
        input::<AddNotifyChannel>("add-channel"),
        input::<SetClusterSettings>("set-settings"),
        input::<AddNodeLink>("add-link"),
        input::<SetNodeRack>("set-rack"),
        input::<SetMemoryBudget>("set-memory-budget"),
        input::<MigrateVm>("migrate-vm"),
        input::<MoveVolume>("move-volume"),
        input::<SetVmAffinity>("place-vm"),
        input::<Preflight>("preflight-vm"),
        input::<SetVmProtectionRequest>("protect-vm"),
        input::<ReadQuery>("read-query"),
        input::<ReleaseLostVmRequest>("release-vm"),
        input::<SetHaRestartMode>("set-healing"),
        input::<RemoveNode>("remove-node"),
        input::<SnapshotRef>("snapshot-ref"),
        input::<StartVm>("start-vm"),
        input::<StopVm>("stop-vm"),
        input::<ApplyVm>("apply-vm"),
        input::<PlanDevices>("plan-devices"),
        input::<PlanVm>("plan-vm"),
        input::<SetVm>("set-vm"),
        input::<RestartVm>("restart-vm"),
        input::<RenameVolume>("rename-volume"),
        input::<SetVolume>("set-volume"),
        input::<AddRepository>("add-repository"),
        input::<SetRepository>("set-repository"),
        input::<RemoveRepository>("remove-repository"),
        input::<VerifyRepository>("verify-repository"),
        input::<ConfirmRepositoryKey>("confirm-key"),
        input::<CreateBackup>("create-backup"),
        input::<pollux_api::RollBackToBackup>("roll-back-to-backup"),
        input::<ProveBackup>("prove-backup"),
        input::<RestoreBackup>("restore-backup"),
        input::<CreateBackupJob>("create-backup-job"),
        input::<SetBackupJob>("set-backup-job"),
        input::<Undelete>("undelete"),
        input::<BulkAction>("bulk-action"),
        input::<AddImage>("add-image"),
        input::<VmFromImage>("vm-from-image"),
        input::<VolumeFromImage>("volume-from-image"),
        input::<ImportImage>("import-image"),
        input::<ImportMachine>("import-machine"),
        input::<SetOidcProvider>("set-provider"),
        input::<GrantGroupRole>("grant-role"),
        input::<RevokeGroupRole>("revoke-role"),
        input::<TakeBack>("take-back-vm"),
        input::<JoinTokenRequest>("token-request"),
        input::<VerifyVolume>("verify-volume"),
        input::<VmSpecFile>("vm-file"),
    ]
}

/// All output objects, in API responses or with `-o json`.
pub(super) fn all_outputs() -> Vec<(&'static str, JsonShape)> {
    let text = || "x".to_owned();
    let dir = PathBuf::new;
    let failure = CliError::from(ApiError::invalid("x").node("x").vm("x").volume("x").pool("x"));
    let founded = ClusterInitReport { cluster: text(), node: text(), listen: ADDRESS, ca: text(), dir: dir() };
    let joined = NodeJoinReport { cluster: text(), node: text(), id: 2, listen: ADDRESS, dir: dir(), witness: true };
    let moved = ReaddressReport { listen: ADDRESS, before: ADDRESS, moved: [(ADDRESS, ADDRESS)].into(), dir: dir() };
    let survivors = [(text(), dir())].into();
    let lost = vec![text()];
    let recovered =
        DisasterRecoveryReport { cluster: text(), node: text(), survivors, lost, gives_up_data: true, former: dir() };
    let taken = SurvivorRejoinReport { cluster: text(), node: text(), founder: text(), former: dir(), running: true };
    let dropped = EntryDropReport { index: 7, description: text(), unchecked: vec![text()], operator: Some(text()) };
    vec![
        ("bundle", JsonShape::from_example(&json!({ "path": "x", "files": ["x"], "missing": ["x"] }))),
        ("chaos", JsonShape::of::<ChaosView>()),
        ("chaos-run", JsonShape::from_example(&json!({ "verdict": "x", "reason": "x", "seed": 7, "report": "x" }))),
        ("check", JsonShape::of::<CheckView>()),
        ("channel", JsonShape::of::<NotifyChannelView>()),
        ("cluster", JsonShape::of::<ClusterView>()),
        ("dropped-entry", JsonShape::from_example(&json!(dropped))),
        ("ended-operation", ended_operation()),
        ("error", JsonShape::of::<ApiError>()),
        ("event", JsonShape::of::<EventView>()),
        ("events", JsonShape::of::<EventsView>()),
        ("failure", JsonShape::from_example(&output::error_json(&failure))),
        ("fault", JsonShape::of::<FaultView>()),
        ("fault-forecast", JsonShape::of::<FaultForecast>()),
        ("founded-cluster", JsonShape::from_example(&json!(founded))),
        ("gap", JsonShape::from_example(&json!({ "gap": { "after": 5, "first": 8, "missed": 2 } }))),
        ("joined-node", JsonShape::from_example(&json!(joined))),
        ("lab", lab()),
        ("lab-down", JsonShape::from_example(&json!({ "name": "x", "was_up": true }))),
        ("lab-env", JsonShape::from_example(&json!({ "POLLUX_DIR": "x", "POLLUX_SOCKET": "x" }))),
        ("lab-web", JsonShape::from_example(&json!({ "url": "x", "key": "x" }))),
        ("balanced", JsonShape::of::<LoadBalancePlanView>()),
        ("cloned", JsonShape::of::<SnapshotCloneResultView>()),
        ("cluster-shutdown", JsonShape::of::<ClusterShutdownView>()),
        ("drain-plan", JsonShape::of::<DrainPlan>()),
        ("healing", JsonShape::of::<HealingView>()),
        ("lockstep-preflight", JsonShape::of::<LockstepPreflight>()),
        ("manual", JsonShape::from_example(&json!({ "dir": "x", "pages": ["x"] }))),
        ("moved-node", JsonShape::from_example(&json!(moved))),
        ("node", JsonShape::of::<NodeView>()),
        ("peer-check", JsonShape::of::<pollux_api::PeerCheckView>()),
        ("notification", JsonShape::of::<NotificationMessage>()),
        ("settings", JsonShape::of::<ClusterSettingsView>()),
        ("operation", JsonShape::of::<OperationView>()),
        ("pool", JsonShape::of::<PoolView>()),
        ("vm-definition", JsonShape::of::<VmDefinition>()),
        ("vm-plan", JsonShape::of::<VmPlan>()),
        ("preflight", JsonShape::of::<PreflightView>()),
        ("recovered-cluster", JsonShape::from_example(&json!(recovered))),
        ("recovery-plan", recovery_plan()),
        ("removed-node", JsonShape::of::<RemovedView>()),
        ("snapshot", JsonShape::of::<SnapshotView>()),
        ("taken-cluster", JsonShape::from_example(&json!(taken))),
        ("token", JsonShape::of::<JoinTokenView>()),
        ("access", JsonShape::of::<RemoteAccessView>()),
        ("key", JsonShape::of::<IssuedUserKeyView>()),
        ("upload", JsonShape::of::<UploadedFileView>()),
        ("usage", JsonShape::of::<UsageView>()),
        ("usage-history", JsonShape::of::<pollux_api::UsageHistoryView>()),
        ("used", JsonShape::of::<ResourceUsageSample>()),
        ("user", JsonShape::of::<UserView>()),
        ("top", JsonShape::of::<TopRefreshData>()),
        ("transfer", JsonShape::of::<ImportExportJobView>()),
        ("verification", JsonShape::of::<VerificationView>()),
        ("vm", JsonShape::of::<VmView>()),
        ("vm-log", JsonShape::from_example(&json!({ "name": "x", "next": 1, "text": "x" }))),
        ("volume", JsonShape::of::<VolumeView>()),
        ("backup", JsonShape::of::<BackupView>()),
        ("backup-detail", JsonShape::of::<BackupDetailView>()),
        ("backup-job", JsonShape::of::<BackupJobView>()),
        ("backup-task", JsonShape::of::<BackupTaskView>()),
        ("copied-from-backup", JsonShape::of::<crate::backup::get::CopiedFromBackup>()),
        ("deleted", JsonShape::of::<DeletedView>()),
        ("recovery-sheet", JsonShape::of::<RecoverySheetView>()),
        ("recycle-bin", JsonShape::of::<RecycleBinView>()),
        ("repository", JsonShape::of::<RepositoryView>()),
        ("repository-check", JsonShape::of::<RepositoryCheckView>()),
        ("repository-loss", JsonShape::of::<pollux_api::RepositoryLossView>()),
        ("restored-vm", JsonShape::of::<RestoredVmView>()),
        ("bulk-result", JsonShape::of::<BulkResult>()),
        ("image", JsonShape::of::<ImageView>()),
        ("guard", JsonShape::of::<GuardView>()),
        ("quota", JsonShape::of::<QuotaView>()),
        ("sso", JsonShape::of::<SingleSignOnView>()),
        ("site-file", JsonShape::of::<crate::export::ExportedSite>()),
        ("step", JsonShape::of::<pollux_provision::Step>()),
        ("why", JsonShape::of::<PlacementExplanationView>()),
    ]
}

/// The result of a migration with all fields set; the reason and the report are optional.
fn ended_operation() -> JsonShape {
    let whole = JsonShape::of::<OperationView>().example();
    let summary = JsonShape::from_example(&operation_progress::summary(
        &serde_json::from_value(whole).expect("an example can be read"),
    ));
    let JsonShape::Object(fields) = summary else { panic!("{summary:?}") };
    let optional = |(name, shape): (String, JsonShape)| match name.as_str() {
        "operation" => (name, shape),
        // An example does not reveal which fields are optional.
        "report" => (name, JsonShape::Nullable(Box::new(JsonShape::of::<MigrationStatsView>()))),
        _ => (name, JsonShape::Nullable(Box::new(shape))),
    };
    JsonShape::Object(fields.into_iter().map(optional).collect())
}

fn recovery_plan() -> JsonShape {
    let name = || "x".to_owned();
    let names = || vec!["x".to_owned()];
    let node = RecoveryPlanNode {
        name: name(),
        address: ADDRESS,
        votes: true,
        answers: true,
        knows_more: true,
        agrees: true,
        fate: DisasterRecoveryRole::Lost,
    };
    let loss = RecoveryLoss { name: name(), was: names(), older: names() };
    JsonShape::from_example(&json!(DisasterRecoveryPlan {
        cluster: name(),
        node: name(),
        index: 1,
        term: 1,
        until: 1,
        nodes: vec![node],
        vms: vec![loss.clone()],
        volumes: vec![loss],
        needless: true,
    }))
}

fn lab() -> JsonShape {
    let node = LabNodeStatus {
        name: "n1".into(),
        address: "10.77.0.1:7700".parse().expect("an address"),
        namespace: "plx-lab-n1".into(),
        dir: PathBuf::new(),
        daemon: LabDaemonState::Running { pid: 1 },
    };
    let name = "lab".parse().expect("a name");
    let status = LabStatus { name, dir: PathBuf::new(), nodes: vec![node], cuts: vec!["n1>n2".into()] };
    JsonShape::from_example(&json!(status))
}

pub(super) fn current() -> ApiContract {
    let mut contract = ApiContract::default();
    for (name, shape) in all_outputs() {
        shape.describe(name, &mut |part, fact| contract.add(part, fact));
    }
    for CompatTestInputObject { name, shape, required } in all_inputs() {
        // For inputs, the list of required fields covers this.
        shape.describe(name, &mut |part, fact| {
            if fact != NULLABLE {
                contract.add(part, fact)
            }
        });
        required.iter().for_each(|part| contract.add(format_args!("{name}{part}"), REQUIRED));
    }
    contract
}
