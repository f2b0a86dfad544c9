//! The figures of pools, and of VMs and volumes in use. Which there are changes: they are written out as they are found, for the recorder
//! would go on showing what is not there any more.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
};

use pollux_agent::host::Used;
use pollux_pools::Space;

use super::{
    ALL, Kind, POOL_FREE, POOL_READY, POOL_SIZE, POOL_USED, VM_CPU, VM_MEMORY, VM_READ, VM_RECEIVED, VM_REQUESTS,
    VM_SENT, VM_WAITED, VM_WRITTEN, VOLUME_COMPARED, VOLUME_DIFFERS, VOLUME_IN_SYNC, VOLUME_LACKS, VOLUME_OPEN,
    VOLUME_REPLICAS, VOLUME_SIZE, VOLUME_TROUBLED, VOLUMES, sample::float,
};

/// The possible states of a volume's health, in the API's words.
pub(crate) const HEALTHS: [&str; 4] = ["making", "ready", "degraded", "failed"];

/// A volume that this node uses.
#[derive(Debug, Clone, Default)]
pub(crate) struct VolumeSample {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) replicas: u64,
    pub(crate) in_sync: u64,
    pub(crate) lacks: u64,
    pub(crate) open: u64,
    pub(crate) troubled: bool,
    /// Bytes that differed in the last comparison.
    pub(crate) differs: u64,
    /// Time of that comparison, in milliseconds since 1970.
    pub(crate) compared: u64,
}

/// A pool of this node.
#[derive(Debug, Clone, Default)]
pub(crate) struct PoolSample {
    pub(crate) name: String,
    /// Its space; `None`: it cannot be used.
    pub(crate) space: Option<Space>,
}

/// A figure's name, and its value for an object; `None`: it is not known.
type Figure<T> = (&'static str, fn(&T) -> Option<u64>);

/// A value for a VM.
type OfVm = fn(&Used) -> f64;

/// Volumes of the cluster, by health.
pub(super) fn set_healths(found: &BTreeMap<&'static str, u64>) {
    for health in HEALTHS {
        let count = found.get(health).copied().unwrap_or_default();
        ::metrics::gauge!(VOLUMES, "health" => health).set(float(count));
    }
}

/// In the text form of Prometheus. Their names have no letter that would have to be escaped.
pub(super) fn text(vms: &[(String, Used)], volumes: &[VolumeSample], pools: &[PoolSample]) -> String {
    let mut text = String::new();
    let of_vm: [(_, OfVm); 8] = [
        (VM_CPU, |used| used.processors.as_secs_f64()),
        (VM_MEMORY, |used| float(used.memory_bytes)),
        (VM_READ, |used| float(used.disks.read_bytes)),
        (VM_WRITTEN, |used| float(used.disks.written_bytes)),
        (VM_REQUESTS, |used| float(used.disks.requests)),
        (VM_WAITED, |used| used.disks.waited.as_secs_f64()),
        (VM_RECEIVED, |used| float(used.received_bytes)),
        (VM_SENT, |used| float(used.sent_bytes)),
    ];
    for (name, value) in of_vm {
        family(&mut text, name, "vm", vms.iter().map(|(vm, used)| (vm, value(used))));
    }
    let of_volume: [Figure<VolumeSample>; 8] = [
        (VOLUME_SIZE, |volume| Some(volume.size)),
        (VOLUME_IN_SYNC, |volume| Some(volume.in_sync)),
        (VOLUME_REPLICAS, |volume| Some(volume.replicas)),
        (VOLUME_LACKS, |volume| Some(volume.lacks)),
        (VOLUME_OPEN, |volume| Some(volume.open)),
        (VOLUME_TROUBLED, |volume| Some(u64::from(volume.troubled))),
        (VOLUME_DIFFERS, |volume| Some(volume.differs)),
        (VOLUME_COMPARED, |volume| Some(volume.compared / 1_000)),
    ];
    for (name, value) in of_volume {
        family(&mut text, name, "volume", volumes.iter().filter_map(|volume| Some((&volume.name, value(volume)?))));
    }
    let of_pool: [Figure<PoolSample>; 4] = [
        (POOL_SIZE, |pool| Some(pool.space.as_ref()?.size)),
        (POOL_FREE, |pool| Some(pool.space.as_ref()?.free)),
        (POOL_USED, |pool| Some(pool.space.as_ref()?.used)),
        (POOL_READY, |pool| Some(u64::from(pool.space.is_some()))),
    ];
    for (name, value) in of_pool {
        family(&mut text, name, "pool", pools.iter().filter_map(|pool| Some((&pool.name, value(pool)?))));
    }
    text
}

fn family<'a>(text: &mut String, name: &str, label: &str, values: impl Iterator<Item = (&'a String, impl Display)>) {
    let Some(metric) = ALL.iter().find(|metric| metric.name == name) else { return };
    let (help, kind) = (metric.help, if metric.kind == Kind::Counter { "counter" } else { "gauge" });
    // Writing to a string cannot fail.
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    for (of, value) in values {
        let _ = writeln!(text, "{name}{{{label}=\"{of}\"}} {value}");
    }
    text.push('\n');
}
