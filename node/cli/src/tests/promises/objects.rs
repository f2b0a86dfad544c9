//! JSON objects that the daemon and the command line take and give, and what a VM's file may say.

use std::{net::SocketAddr, path::PathBuf};

use pollux_api::{
    AbortFaults, AcceptReplica, AccessView, AddPool, AddReplica, AddUser, AllowFaults, ApiError, ApplyVm, AttachVolume,
    Balance, BalanceView, BeginUpload, ChaosView, CheckView, CloneSnapshot, ClonedView, ClusterView, CreateNic,
    CreateVm, CreateVolume, DeleteVm, DeleteVolume, DrainNode, DrainPlan, EjectDisc, EventView, EventsView,
    ExportVolume, FailOverVm, FaultForecast, FaultView, GrowVolume, HealingView, ImportVm, ImportVolume, InjectFault,
    InsertDisc, InstallVm, KeyView, LabelNode, LockstepPreflight, MigrateVm, MoveVolume, NodeView, OperationView,
    PlaceVm, PlanVm, PoolView, Preflight, PreflightView, ProtectVm, ReleaseVm, RemoveNode, RemovedView, RenameVolume,
    ReportView, RestartVm, SetHealing, SetUser, SetVm, SetVolume, SnapshotRef, SnapshotView, StartVm, StopVm, TakeBack,
    TokenRequest, TokenView, TransferView, UploadView, Usage, UsageView, UserView, VerificationView, VerifyVolume,
    VmDefinition, VmPlan, VmView, VolumeView, WhyView,
    file::VmFile,
    request::{ConsoleQuery, ReadQuery},
};
use pollux_home::{
    founding::{InitReport, JoinReport},
    readdress::MoveReport,
    recovery::{Fate, Loss, PlannedNode, RecoveryPlan, RecoveryReport, TakeReport},
};
use pollux_lab::{DaemonState, LabStatus, NodeStatus};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{NEEDED, NULLABLE, Promises, shape::Shape};

use crate::{exit::Failure, follow, output, top::Seen};

/// An object that is taken.
pub(super) struct Taken {
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    /// Parts without which it is refused.
    needed: Vec<String>,
}

fn taken<T: DeserializeOwned>(name: &'static str) -> Taken {
    let shape = Shape::of::<T>();
    let example = shape.example();
    let mut needed = Vec::new();
    each_field(&example, "", &mut |pointer| {
        let (whole, field) = pointer.rsplit_once('/').expect("a pointer begins with a slash");
        let mut less = example.clone();
        less.pointer_mut(whole).and_then(Value::as_object_mut).expect("it has the field").remove(field);
        if T::deserialize(less).is_err() {
            needed.push(pointer.replace("/0", "[]").replace('/', "."));
        }
    });
    Taken { name, shape, needed }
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

/// All objects that are taken.
pub(super) fn all_taken() -> Vec<Taken> {
    vec![
        taken::<AbortFaults>("abort-faults"),
        taken::<AcceptReplica>("accept-replica"),
        taken::<AddPool>("add-pool"),
        taken::<AddReplica>("add-replica"),
        taken::<AddUser>("add-user"),
        taken::<SetUser>("set-user"),
        taken::<BeginUpload>("begin-upload"),
        taken::<AllowFaults>("allow-faults"),
        taken::<AttachVolume>("attach-volume"),
        taken::<ConsoleQuery>("console-query"),
        taken::<Balance>("balance"),
        taken::<CloneSnapshot>("clone-snapshot"),
        taken::<CreateNic>("create-nic"),
        taken::<CreateVm>("create-vm"),
        taken::<CreateVolume>("create-volume"),
        taken::<DeleteVm>("delete-vm"),
        taken::<DeleteVolume>("delete-volume"),
        taken::<DrainNode>("drain-node"),
        taken::<ExportVolume>("export-volume"),
        taken::<FailOverVm>("fail-over-vm"),
        taken::<GrowVolume>("grow-volume"),
        taken::<ImportVm>("import-vm"),
        taken::<InstallVm>("install-vm"),
        taken::<InsertDisc>("insert-disc"),
        taken::<EjectDisc>("eject-disc"),
        taken::<ImportVolume>("import-volume"),
        taken::<InjectFault>("inject-fault"),
        taken::<LabelNode>("label-node"),
        taken::<MigrateVm>("migrate-vm"),
        taken::<MoveVolume>("move-volume"),
        taken::<PlaceVm>("place-vm"),
        taken::<Preflight>("preflight-vm"),
        taken::<ProtectVm>("protect-vm"),
        taken::<ReadQuery>("read-query"),
        taken::<ReleaseVm>("release-vm"),
        taken::<SetHealing>("set-healing"),
        taken::<RemoveNode>("remove-node"),
        taken::<SnapshotRef>("snapshot-ref"),
        taken::<StartVm>("start-vm"),
        taken::<StopVm>("stop-vm"),
        taken::<ApplyVm>("apply-vm"),
        taken::<PlanVm>("plan-vm"),
        taken::<SetVm>("set-vm"),
        taken::<RestartVm>("restart-vm"),
        taken::<RenameVolume>("rename-volume"),
        taken::<SetVolume>("set-volume"),
        taken::<TakeBack>("take-back-vm"),
        taken::<TokenRequest>("token-request"),
        taken::<VerifyVolume>("verify-volume"),
        taken::<VmFile>("vm-file"),
    ]
}

/// All objects that are given, in an answer of the API or with `-o json`.
pub(super) fn all_given() -> Vec<(&'static str, Shape)> {
    vec![
        ("bundle", Shape::like(&json!({ "path": "x", "files": ["x"], "missing": ["x"] }))),
        ("chaos", Shape::of::<ChaosView>()),
        ("chaos-run", Shape::like(&json!({ "verdict": "x", "reason": "x", "seed": 7, "report": "x" }))),
        ("check", Shape::of::<CheckView>()),
        ("cluster", Shape::of::<ClusterView>()),
        ("ended-operation", ended_operation()),
        ("error", Shape::of::<ApiError>()),
        ("event", Shape::of::<EventView>()),
        ("events", Shape::of::<EventsView>()),
        (
            "failure",
            Shape::like(&output::described(&Failure::from(
                ApiError::invalid("x").node("x").vm("x").volume("x").pool("x"),
            ))),
        ),
        ("fault", Shape::of::<FaultView>()),
        ("fault-forecast", Shape::of::<FaultForecast>()),
        ("founded-cluster", founded_cluster()),
        ("gap", Shape::like(&json!({ "gap": { "after": 5, "first": 8, "missed": 2 } }))),
        ("joined-node", joined_node()),
        ("lab", lab()),
        ("lab-down", Shape::like(&json!({ "name": "x", "was_up": true }))),
        ("lab-env", Shape::like(&json!({ "POLLUX_DIR": "x", "POLLUX_SOCKET": "x" }))),
        ("lab-web", Shape::like(&json!({ "url": "x", "key": "x" }))),
        ("balanced", Shape::of::<BalanceView>()),
        ("cloned", Shape::of::<ClonedView>()),
        ("drain-plan", Shape::of::<DrainPlan>()),
        ("healing", Shape::of::<HealingView>()),
        ("lockstep-preflight", Shape::of::<LockstepPreflight>()),
        ("manual", Shape::like(&json!({ "dir": "x", "pages": ["x"] }))),
        ("moved-node", moved_node()),
        ("node", Shape::of::<NodeView>()),
        ("operation", Shape::of::<OperationView>()),
        ("pool", Shape::of::<PoolView>()),
        ("vm-definition", Shape::of::<VmDefinition>()),
        ("vm-plan", Shape::of::<VmPlan>()),
        ("preflight", Shape::of::<PreflightView>()),
        ("recovered-cluster", recovered_cluster()),
        ("recovery-plan", recovery_plan()),
        ("removed-node", Shape::of::<RemovedView>()),
        ("snapshot", Shape::of::<SnapshotView>()),
        ("taken-cluster", taken_cluster()),
        ("token", Shape::of::<TokenView>()),
        ("access", Shape::of::<AccessView>()),
        ("key", Shape::of::<KeyView>()),
        ("upload", Shape::of::<UploadView>()),
        ("usage", Shape::of::<UsageView>()),
        ("used", Shape::of::<Usage>()),
        ("user", Shape::of::<UserView>()),
        ("top", Shape::of::<Seen>()),
        ("transfer", Shape::of::<TransferView>()),
        ("verification", Shape::of::<VerificationView>()),
        ("vm", Shape::of::<VmView>()),
        ("vm-log", Shape::like(&json!({ "name": "x", "next": 1, "text": "x" }))),
        ("volume", Shape::of::<VolumeView>()),
        ("why", Shape::of::<WhyView>()),
    ]
}

/// The end of a move in which there was everything to tell; the reason and the report may be missing.
fn ended_operation() -> Shape {
    let whole = Shape::of::<OperationView>().example();
    let told = Shape::like(&follow::summary(&serde_json::from_value(whole).expect("an example can be read")));
    let Shape::Object(fields) = told else { panic!("{told:?}") };
    let perhaps = |(name, shape): (String, Shape)| match name.as_str() {
        "operation" => (name, shape),
        // An example does not tell what may be missing in it.
        "report" => (name, Shape::Perhaps(Box::new(Shape::of::<ReportView>()))),
        _ => (name, Shape::Perhaps(Box::new(shape))),
    };
    Shape::Object(fields.into_iter().map(perhaps).collect())
}

fn moved_node() -> Shape {
    let at = SocketAddr::from(([192, 0, 2, 11], 7700));
    Shape::like(&json!(MoveReport { listen: at, before: at, moved: [(at, at)].into(), dir: PathBuf::new() }))
}

fn recovery_plan() -> Shape {
    let (address, name, names) =
        (SocketAddr::from(([192, 0, 2, 11], 7700)), || "x".to_owned(), || vec!["x".to_owned()]);
    let node = PlannedNode {
        name: name(),
        address,
        votes: true,
        answers: true,
        knows_more: true,
        agrees: true,
        fate: Fate::Lost,
    };
    let loss = Loss { name: name(), was: names(), older: names() };
    Shape::like(&json!(RecoveryPlan {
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

fn recovered_cluster() -> Shape {
    let (name, dir) = (|| "x".to_owned(), PathBuf::new);
    let survivors = [(name(), dir())].into();
    let (cluster, node, lost, former) = (name(), name(), vec![name()], dir());
    Shape::like(&json!(RecoveryReport { cluster, node, survivors, lost, gives_up_data: true, former }))
}

fn taken_cluster() -> Shape {
    let name = || "x".to_owned();
    Shape::like(&json!(TakeReport {
        cluster: name(),
        node: name(),
        founder: name(),
        former: PathBuf::new(),
        running: true
    }))
}

fn founded_cluster() -> Shape {
    let (listen, text) = (SocketAddr::from(([192, 0, 2, 11], 7700)), String::new);
    Shape::like(&json!(InitReport { cluster: text(), node: text(), listen, ca: text(), dir: PathBuf::new() }))
}

fn joined_node() -> Shape {
    let (listen, text) = (SocketAddr::from(([192, 0, 2, 12], 7700)), String::new);
    Shape::like(&json!(JoinReport { cluster: text(), node: text(), id: 2, listen, dir: PathBuf::new(), witness: true }))
}

fn lab() -> Shape {
    let node = NodeStatus {
        name: "n1".into(),
        address: "10.77.0.1:7700".parse().expect("an address"),
        namespace: "plx-lab-n1".into(),
        dir: PathBuf::new(),
        daemon: DaemonState::Running { pid: 1 },
    };
    let name = "lab".parse().expect("a name");
    Shape::like(&json!(LabStatus { name, dir: PathBuf::new(), nodes: vec![node], cuts: vec!["n1>n2".into()] }))
}

pub(super) fn now() -> Promises {
    let mut promises = Promises::default();
    for (name, shape) in all_given() {
        shape.facts(name, &mut |part, fact| promises.say(part, fact));
    }
    for Taken { name, shape, needed } in all_taken() {
        // That it may be left out is what `needed` is for.
        shape.facts(name, &mut |part, fact| {
            if fact != NULLABLE {
                promises.say(part, fact)
            }
        });
        needed.iter().for_each(|part| promises.say(format_args!("{name}{part}"), NEEDED));
    }
    promises
}
