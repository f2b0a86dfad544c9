//! Obstacles to a guest that runs on one host and is to go on, or have its copy, on another, as far as the log knows the
//! two. A VM that is started anew meets none of them.

use alloc::{format, vec::Vec};

use super::{About, Misfit};
use crate::{node::Node, vm::VmSpec};

/// CPU models that pass on what the host's own processors are like. QEMU calls them not migration-safe.
const AS_THE_HOST: [&str; 2] = ["host", "max"];

/// All differences between the two hosts that keep the running guest of such a VM from changing over.
#[must_use]
pub fn live_misfits(spec: &VmSpec, from: &Node, to: &Node) -> Vec<Misfit> {
    let found = [of_tracking(from), of_qemu(from, to), of_accelerator(from, to), of_tsc(from, to)];
    let found = found.into_iter().chain([of_processors(spec, from, to), of_firmware(spec, from, to)]);
    found.flatten().collect()
}

fn of_tracking(from: &Node) -> Option<Misfit> {
    let why = &from.facts.tracking_refused;
    (!why.is_empty()).then(|| {
        let what = format!("writes to its memory cannot be tracked on {}: {why}", from.name);
        Misfit { about: About::Tracking, what }
    })
}

fn of_qemu(from: &Node, to: &Node) -> Option<Misfit> {
    let (here, there) = (&from.facts.qemu, &to.facts.qemu);
    let what = if there.is_empty() {
        format!("{} has no QEMU", to.name)
    } else if here != there {
        format!("the QEMU builds differ: {here} on {}, {there} on {}", from.name, to.name)
    } else {
        return None;
    };
    Some(Misfit { about: About::Qemu, what })
}

fn of_accelerator(from: &Node, to: &Node) -> Option<Misfit> {
    let (here, there) = (&from.facts.accelerator, &to.facts.accelerator);
    (here != there).then(|| {
        let what = format!("{} runs guests with {here}, {} with {there}", from.name, to.name);
        Misfit { about: About::Cpu, what }
    })
}

fn of_tsc(from: &Node, to: &Node) -> Option<Misfit> {
    let (here, there) = (from.facts.tsc()?, to.facts.tsc()?);
    (!there.takes(here.khz)).then(|| {
        let what = format!(
            "the TSC of the guest runs at {} kHz, that of {} at {} kHz, and its processors cannot scale it",
            here.khz, to.name, there.khz
        );
        Misfit { about: About::Tsc, what }
    })
}

/// Different processors. KVM shows a running guest the maker of those it is on, whose system calls and flaws differ, and
/// some CPU models show everything.
fn of_processors(spec: &VmSpec, from: &Node, to: &Node) -> Option<Misfit> {
    let ((maker, model), (other, other_model)) = (from.facts.processor()?, to.facts.processor()?);
    let cpu = spec.cpu.split(',').next().unwrap_or_default();
    let what = if maker != other {
        format!(
            "the processors of {} are {maker}, those of {} {other}; a guest can only change over while it is off",
            from.name, to.name
        )
    } else if AS_THE_HOST.contains(&cpu) && model != other_model {
        format!(
            "CPU model {cpu} is as the processors of {}, and those of {} are others ({model} and {other_model}); give the \
             VM another model (`pollux vm set {} --cpu x86-64-v3`)",
            from.name, to.name, spec.name
        )
    } else {
        return None;
    };
    Some(Misfit { about: About::Cpu, what })
}

/// Different UEFI firmware. A guest that boots by UEFI has the firmware in its memory, and gets it again from its host
/// at each reset, so both hosts need the same build. The target itself reports a missing firmware.
fn of_firmware(spec: &VmSpec, from: &Node, to: &Node) -> Option<Misfit> {
    spec.firmware()?;
    let (here, there) = (from.facts.firmware(spec.secure_boot)?, to.facts.firmware(spec.secure_boot)?);
    (here != there).then(|| {
        let what = format!(
            "the UEFI firmware differs: build {here} on {}, {there} on {}; install the same version of the package ovmf",
            from.name, to.name
        );
        Misfit { about: About::Firmware, what }
    })
}
