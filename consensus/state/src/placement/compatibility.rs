//! Host compatibility for live migration and lockstep, according to the cluster state. None of these checks applies to
//! a cold start.

use alloc::{format, vec::Vec};

use super::{PlacementBlocker, PlacementBlockerKind};
use crate::{
    ClusterState,
    feature_level::HEALING_SINCE,
    node::Node,
    vm::{Vm, VmSpec},
};

/// All differences between the two hosts that block a live migration of the VM, or lockstep with `to` as the
/// secondary.
#[must_use]
pub fn live_blockers(state: &ClusterState, vm: &Vm, from: &Node, to: &Node) -> Vec<PlacementBlocker> {
    let spec = &vm.spec;
    let checks = [
        check_tracking(from),
        spec.nesting_blocker().map(|message| PlacementBlocker { kind: PlacementBlockerKind::Cpu, message }),
        check_qemu(state, from, to),
        check_accelerator(from, to),
        check_tsc(vm, from, to),
        check_cpus(spec, from, to),
        check_firmware(spec, from, to),
    ];
    checks.into_iter().flatten().collect()
}

/// Blocks a source that cannot track dirty pages: without that, the memory of a running guest cannot be copied.
fn check_tracking(from: &Node) -> Option<PlacementBlocker> {
    let reason = &from.capabilities.dirty_tracking_error;
    if reason.is_empty() {
        return None;
    }
    let message = format!("writes to its memory cannot be tracked on {}: {reason}", from.name);
    Some(PlacementBlocker { kind: PlacementBlockerKind::Tracking, message })
}

/// Blocks a target whose QEMU might not load the guest. QEMU loads the state of its own version and of older ones. A
/// newer one may save a section that an older one rejects, and may do so only in a later epoch.
fn check_qemu(state: &ClusterState, from: &Node, to: &Node) -> Option<PlacementBlocker> {
    let here = &from.capabilities.qemu;
    let there = &to.capabilities.qemu;
    // Below this level both hosts need the very same build.
    let builds_may_differ = state.level >= HEALING_SINCE;
    let message = if there.is_empty() {
        format!("{} has no QEMU", to.name)
    } else if here == there || (builds_may_differ && to.capabilities.loads_state_of(&from.capabilities)) {
        return None;
    } else if builds_may_differ {
        format!("the QEMU on {} is older: {there}, and {here} on {}", to.name, from.name)
    } else {
        format!("the QEMU builds differ: {here} on {}, {there} on {}", from.name, to.name)
    };
    Some(PlacementBlocker { kind: PlacementBlockerKind::Qemu, message })
}

/// Blocks a migration between KVM and emulation (TCG): a running guest cannot change from one to the other.
fn check_accelerator(from: &Node, to: &Node) -> Option<PlacementBlocker> {
    let here = &from.capabilities.accelerator;
    let there = &to.capabilities.accelerator;
    if here == there {
        return None;
    }
    let message = format!("{} runs guests with {here}, {} with {there}", from.name, to.name);
    Some(PlacementBlocker { kind: PlacementBlockerKind::Cpu, message })
}

/// Blocks a target on which the guest's time stamp counter (TSC) would run at another speed. The guest keeps time by
/// it, and keeps the frequency of the host on which it has booted.
fn check_tsc(vm: &Vm, from: &Node, to: &Node) -> Option<PlacementBlocker> {
    // A host reports no TSC if QEMU emulates it, or if nothing is known.
    let here = from.capabilities.tsc()?;
    let there = to.capabilities.tsc()?;
    let guest_khz = vm.tsc_khz.unwrap_or(here.khz);
    if there.supports(guest_khz) {
        return None;
    }
    let message = format!(
        "the guest's TSC runs at {guest_khz} kHz, but that of {} runs at {} kHz, and its CPUs lack TSC scaling",
        to.name, there.khz
    );
    Some(PlacementBlocker { kind: PlacementBlockerKind::Tsc, message })
}

/// Different CPUs. KVM exposes the host's vendor to a running guest, and vendors differ in system calls and
/// vulnerabilities; some CPU models expose everything.
fn check_cpus(spec: &VmSpec, from: &Node, to: &Node) -> Option<PlacementBlocker> {
    // A host reports no CPU if QEMU emulates it, or if it is unknown.
    let (vendor, model) = from.capabilities.cpu()?;
    let (other_vendor, other_model) = to.capabilities.cpu()?;
    let cpu = spec.cpu_model();
    let message = if vendor != other_vendor {
        format!(
            "the CPUs of {} are {vendor}, those of {} are {other_vendor}; the VM can only migrate while it is stopped",
            from.name, to.name
        )
    } else if spec.passes_cpu_through() && model != other_model {
        format!(
            "CPU model {cpu} passes through the CPUs of {}, and those of {} differ ({model} and {other_model}); give \
             the VM another model (`pollux vm set {} --cpu x86-64-v3`)",
            from.name, to.name, spec.name
        )
    } else {
        return None;
    };
    Some(PlacementBlocker { kind: PlacementBlockerKind::Cpu, message })
}

/// Different UEFI firmware. A guest that boots by UEFI has the firmware in its memory, and gets it again from its host
/// at each reset, so both hosts need the same build. The target itself reports a missing firmware.
fn check_firmware(spec: &VmSpec, from: &Node, to: &Node) -> Option<PlacementBlocker> {
    // Only a guest that boots by UEFI has this volume.
    spec.firmware()?;
    let here = from.capabilities.firmware(spec.secure_boot)?;
    let there = to.capabilities.firmware(spec.secure_boot)?;
    if here == there {
        return None;
    }
    let message = format!(
        "the UEFI firmware differs: build {here} on {}, {there} on {}; install the same version of the package ovmf",
        from.name, to.name
    );
    Some(PlacementBlocker { kind: PlacementBlockerKind::Firmware, message })
}
