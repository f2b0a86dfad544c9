//! Probes this host's QEMU for machine types, CPU models and options, and reports what a VM needs but would not get.
//!
//! Each probe starts a short-lived QEMU without a guest, so the result is right even if the package was upgraded under
//! a running daemon.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    path::Path,
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::{
    Accelerator, VirtioOptions,
    pci_devices::{MIGRATE_EXTRA, TUNNEL_OFFLOADS},
};

/// Time within which QEMU must answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The parts of AMD's nested virtualisation that the EPYC models name.
const SVM_FEATURES: [&str; 4] = ["npt", "nrip-save", "svme-addr-chk", "vnmi"];

/// QEMU could not be asked.
#[derive(Debug, thiserror::Error)]
pub enum QemuProbeError {
    /// It could not be started, or its socket failed.
    #[error("cannot ask QEMU for its capabilities")]
    Run(#[source] io::Error),
    /// It did not answer.
    #[error("QEMU did not list its capabilities within {PROBE_TIMEOUT:?}")]
    Timeout,
}

/// A capability that the VM needs and this QEMU lacks: one sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MissingQemuCapability {
    /// Its machine type.
    Machine(String),
    /// Its CPU model, or features of it.
    Cpu(String),
}

/// Lists the reasons why this QEMU cannot run a machine type with a CPU model; empty if it can.
///
/// # Errors
/// [`QemuProbeError`]: QEMU could not be asked.
pub async fn missing_capabilities(
    binary: &Path,
    accelerator: Accelerator,
    machine: &str,
    cpu: &str,
) -> Result<Vec<MissingQemuCapability>, QemuProbeError> {
    let (model, wanted) = parse_cpu(cpu);
    let commands = [
        json!({ "execute": "qmp_capabilities", "id": "greet" }),
        json!({ "execute": "query-machines", "id": "machines" }),
        json!({ "execute": "query-cpu-definitions", "id": "cpus" }),
        query_max_cpu(),
    ];
    let replies = run_probe(binary, accelerator, &commands).await?;

    let mut missing = Vec::new();
    if let Some(machines) = returned_list(&replies, "machines")
        && !machines.iter().any(|known| known["name"] == machine || known["alias"] == machine)
    {
        missing.push(MissingQemuCapability::Machine(format!("its QEMU has no machine type {machine}")));
    }
    if let Some(cpus) = returned_list(&replies, "cpus") {
        let known = cpus.iter().find(|known| known["name"] == model);
        let reason = match known {
            None if !cpus.is_empty() => Some(format!("its QEMU has no CPU model {model}")),
            _ => missing_features(known, reply_to(&replies, "max"), &model, &wanted),
        };
        missing.extend(reason.map(MissingQemuCapability::Cpu));
    }
    Ok(missing)
}

/// The reply to the command with this `id`.
fn reply_to<'a>(replies: &'a [Value], id: &str) -> Option<&'a Value> {
    replies.iter().find(|reply| reply["id"] == id)
}

/// The list that the command with this `id` returned. `None`: it failed, or has no reply.
fn returned_list<'a>(replies: &'a [Value], id: &str) -> Option<&'a Vec<Value>> {
    reply_to(replies, id)?["return"].as_array()
}

/// `max`, because the expansion of any other model lists only the features that were asked for.
fn query_max_cpu() -> Value {
    let expansion = json!({ "type": "full", "model": { "name": "max" } });
    json!({ "execute": "query-cpu-model-expansion", "arguments": expansion, "id": "max" })
}

/// The hardware that a QEMU can give to guests on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QemuHardware {
    /// CPU flags, by QEMU's names. Under KVM they can be fewer than the host kernel lists.
    pub cpu_flags: BTreeSet<String>,
    /// The CPU models that it knows, each with the features that this host lacks for it.
    pub cpu_models: BTreeMap<String, Vec<String>>,
    /// The machine type behind the alias `q35`.
    pub q35: Option<String>,
}

/// Asks QEMU for the hardware that it can give.
///
/// # Errors
/// [`QemuProbeError`]: QEMU could not be asked.
pub async fn available_hardware(binary: &Path, accelerator: Accelerator) -> Result<QemuHardware, QemuProbeError> {
    let commands = [
        json!({ "execute": "qmp_capabilities", "id": "greet" }),
        json!({ "execute": "query-machines", "id": "machines" }),
        json!({ "execute": "query-cpu-definitions", "id": "cpus" }),
        query_max_cpu(),
    ];
    let replies = run_probe(binary, accelerator, &commands).await?;

    let mut hardware = QemuHardware::default();
    if let Some(reply) = reply_to(&replies, "max")
        && let Some(flags) = reply["return"]["model"]["props"].as_object()
    {
        hardware.cpu_flags = flags.iter().filter(|(_, value)| **value == true).map(|(name, _)| name.clone()).collect();
    }
    for model in returned_list(&replies, "cpus").into_iter().flatten() {
        if let Some(name) = model["name"].as_str() {
            hardware.cpu_models.insert(name.to_owned(), unavailable_features(model).collect());
        }
    }
    if let Some(machines) = returned_list(&replies, "machines")
        && let Some(q35) = machines.iter().find(|machine| machine["alias"] == "q35")
    {
        hardware.q35 = q35["name"].as_str().map(str::to_owned);
    }
    Ok(hardware)
}

/// The options for virtio devices that this QEMU knows. With any other it would not start.
///
/// # Errors
/// [`QemuProbeError`]: QEMU could not be asked.
pub async fn known_virtio_options(binary: &Path) -> Result<VirtioOptions, QemuProbeError> {
    let device = json!({ "typename": "virtio-net-pci" });
    let commands = [
        json!({ "execute": "qmp_capabilities", "id": "greet" }),
        json!({ "execute": "device-list-properties", "arguments": device, "id": "properties" }),
    ];
    let replies = run_probe(binary, Accelerator::Tcg, &commands).await?;
    Ok(virtio_options(&replies))
}

fn virtio_options(replies: &[Value]) -> VirtioOptions {
    let properties = returned_list(replies, "properties");
    let knows = |name: &str| properties.is_some_and(|all| all.iter().any(|property| property["name"] == name));
    VirtioOptions {
        short_states: knows(MIGRATE_EXTRA),
        without_tunnel_offloads: TUNNEL_OFFLOADS.into_iter().all(knows),
        ..VirtioOptions::default()
    }
}

/// The features of a CPU model that the host lacks, from QEMU's definition of that model.
fn unavailable_features(model: &Value) -> impl Iterator<Item = String> {
    let features = model["unavailable-features"].as_array().into_iter().flatten().filter_map(Value::as_str);
    // QEMU lists `type` for a model of another kind of processor; the features say the same. It drops the parts of
    // nested virtualisation that a host lacks, and guests use none of them unless they ask for it.
    let is_nested = |feature: &str| feature.starts_with("vmx-") || SVM_FEATURES.contains(&feature);
    features.filter(move |feature| *feature != "type" && !is_nested(feature)).map(str::to_owned)
}

/// Names the features of a model that the host lacks; the properties of `max` list all that it has.
fn missing_features(
    known: Option<&Value>,
    max: Option<&Value>,
    model: &str,
    wanted: &[(String, bool)],
) -> Option<String> {
    let mut missing: Vec<String> = known.into_iter().flat_map(unavailable_features).collect();

    for (name, is_on) in wanted {
        if *is_on && max.is_some_and(|max| lacks_feature(max, name)) && !missing.contains(name) {
            missing.push(name.clone());
        }
    }

    // The host need not have a feature that the VM switches off.
    missing.retain(|feature| !wanted.iter().any(|(name, on)| name == feature && !on));
    if missing.is_empty() {
        return None;
    }
    missing.sort();
    Some(format!("it lacks these features of CPU model {model}: {}", missing.join(", ")))
}

/// True if the reply about the CPU model `max` lists the feature as off, by this name or with underscores.
fn lacks_feature(max: &Value, name: &str) -> bool {
    let properties = &max["return"]["model"]["props"];
    let mut value = &properties[name];
    if value.is_null() {
        value = &properties[name.replace('-', "_")];
    }
    value.as_bool() == Some(false)
}

/// Splits `qemu64,+ssse3,-svm` into the model and its switches.
fn parse_cpu(cpu: &str) -> (String, Vec<(String, bool)>) {
    let mut parts = cpu.split(',').map(str::trim);
    let model = parts.next().unwrap_or_default().to_owned();
    let flags = parts.filter_map(|part| match part.split_at_checked(1) {
        Some(("+", name)) => Some((name.to_owned(), true)),
        Some(("-", name)) => Some((name.to_owned(), false)),
        _ => match part.split_once('=') {
            Some((name, "on")) => Some((name.to_owned(), true)),
            Some((name, "off")) => Some((name.to_owned(), false)),
            _ => None,
        },
    });
    (model, flags.collect())
}

/// Starts a QEMU that executes `commands` and quits.
///
/// Its input is written before it starts. QEMU ignores the end of its input, so it would run forever if the daemon died
/// before sending `quit`.
fn spawn_probe(binary: &Path, accelerator: Accelerator, commands: &[Value]) -> io::Result<Child> {
    let accelerator = match accelerator {
        Accelerator::Kvm => "kvm",
        Accelerator::Tcg => "tcg",
    };
    // A few hundred bytes: they fit into the pipe.
    let (input, mut script) = io::pipe()?;
    for command in commands.iter().chain([&json!({ "execute": "quit" })]) {
        script.write_all(format!("{command}\n").as_bytes())?;
    }
    Command::new(binary)
        .args(["-machine", "none", "-accel", accelerator, "-nodefaults", "-display", "none", "-S", "-qmp", "stdio"])
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
}

async fn run_probe(binary: &Path, accelerator: Accelerator, commands: &[Value]) -> Result<Vec<Value>, QemuProbeError> {
    let probe = spawn_probe(binary, accelerator, commands).map_err(QemuProbeError::Run)?.wait_with_output();
    let finished = tokio::time::timeout(PROBE_TIMEOUT, probe).await.map_err(|_| QemuProbeError::Timeout)?;
    let output = finished.map_err(QemuProbeError::Run)?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_abandoned_probe_exits() {
        let commands = [json!({ "execute": "qmp_capabilities" }), json!({ "execute": "query-machines" })];
        let mut probe = spawn_probe(Path::new("qemu-system-x86_64"), Accelerator::Tcg, &commands).unwrap();
        // The daemon's death closes its pipes.
        drop((probe.stdin.take(), probe.stdout.take()));
        let status = tokio::time::timeout(PROBE_TIMEOUT, probe.wait()).await.expect("the probe still runs").unwrap();
        assert!(status.success(), "{status}");
    }

    #[tokio::test]
    async fn qemu_names_its_cpu_flags_and_its_newest_q35() {
        let hardware = available_hardware(Path::new("qemu-system-x86_64"), Accelerator::Tcg).await.unwrap();
        assert!(hardware.q35.as_ref().is_some_and(|q35| q35.starts_with("pc-q35-")), "{hardware:?}");
        assert!(hardware.cpu_flags.contains("smep") && !hardware.cpu_flags.contains("avx512f"), "{hardware:?}");
        assert!(hardware.cpu_models["Skylake-Server-v3"].contains(&"avx512f".to_owned()), "{hardware:?}");
    }

    #[test]
    fn cpu_splits_into_model_and_flags() {
        let switch = |name: &str, on| (name.to_owned(), on);
        let (model, flags) = parse_cpu("Skylake-Server,+ssse3, -svm,avx=on,hle=off");
        assert_eq!(model, "Skylake-Server");
        let expected = [switch("ssse3", true), switch("svm", false), switch("avx", true), switch("hle", false)];
        assert_eq!(flags, expected);
    }

    #[test]
    fn an_option_that_qemu_does_not_know_is_left_out() {
        let replies = |names: &[&str]| {
            let properties: Vec<Value> = names.iter().map(|name| json!({ "name": name, "type": "bool" })).collect();
            [json!({ "return": {}, "id": "greet" }), json!({ "return": properties, "id": "properties" })]
        };
        assert!(virtio_options(&replies(&["ioeventfd", "migrate-extra"])).short_states, "QEMU 7.2 to 10.0");
        assert!(!virtio_options(&replies(&["ioeventfd"])).short_states, "10.1");
        assert!(virtio_options(&replies(&TUNNEL_OFFLOADS)).without_tunnel_offloads, "10.2");
        assert_eq!(virtio_options(&[]), VirtioOptions::default(), "no answer");
    }

    #[test]
    fn disabled_features_are_not_required() {
        let known = json!({ "unavailable-features": ["hle", "rtm"] });
        let off = [("hle".to_owned(), false)];
        let text = missing_features(Some(&known), None, "Skylake", &off).expect("rtm is missing");
        assert!(text.contains("rtm") && !text.contains("hle"), "{text}");
    }

    #[test]
    fn enabled_features_are_required() {
        let known = json!({ "unavailable-features": [] });
        let max = json!({ "return": { "model": { "props": { "ssse3": true, "avx512f": false } } } });
        let missing = |name: &str| missing_features(Some(&known), Some(&max), "qemu64", &[(name.to_owned(), true)]);
        assert_eq!(missing("ssse3"), None);
        assert!(missing("avx512f").is_some_and(|text| text.contains("avx512f")));
    }
}
