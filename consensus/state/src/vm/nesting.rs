//! Nested virtualisation: whether a guest can run VMs of its own (ADR 0076).
//!
//! The CPU writes some pages of a nested guest by their physical address, which dirty page tracking cannot see. A copy
//! of such a guest's memory may therefore be wrong.

use alloc::{format, string::String};

use super::VmSpec;

/// The CPU flags for nested virtualisation: Intel's and AMD's.
const FLAGS: [&str; 2] = ["vmx", "svm"];
/// CPU models that pass the host CPU through, with these flags. QEMU calls them not migration-safe.
const PASSTHROUGH_CPUS: [&str; 2] = ["host", "max"];

impl VmSpec {
    /// Its CPU model without flags.
    #[must_use]
    pub fn cpu_model(&self) -> &str {
        self.cpu.split(',').next().unwrap_or_default()
    }

    /// True if its CPU model is whatever the host has.
    #[must_use]
    pub fn passes_cpu_through(&self) -> bool {
        PASSTHROUGH_CPUS.contains(&self.cpu_model())
    }

    /// Its CPU model and flags for QEMU. From hardware version 1 on, nested virtualisation is off unless requested.
    #[must_use]
    pub fn qemu_cpu(&self) -> String {
        let mut cpu = self.cpu.clone();
        for flag in FLAGS {
            if self.hardware_version >= 1 && self.cpu_flag(flag).is_none() {
                cpu += &format!(",{flag}=off");
            }
        }
        cpu
    }

    /// The reason why it can neither migrate live nor be in lockstep, if its guest may have nested virtualisation.
    #[must_use]
    pub fn nesting_blocker(&self) -> Option<String> {
        if self.hardware_version == 0 {
            return self.inherited_nesting();
        }
        let flag = FLAGS.into_iter().find(|flag| self.cpu_flag(flag) == Some(true))?;
        Some(format!(
            "VM {} has nested virtualisation, so its memory cannot be copied while it runs; migrate it while it is \
             stopped and use restart protection, or remove the flag {flag} with `pollux vm set {0} --cpu MODEL`",
            self.name
        ))
    }

    /// The same for hardware version 0, which also gets nested virtualisation from the host's CPU, without asking.
    #[must_use]
    pub fn inherited_nesting(&self) -> Option<String> {
        let may_have = |flag| self.cpu_flag(flag).unwrap_or(self.passes_cpu_through());
        if self.hardware_version >= 1 || !FLAGS.into_iter().any(may_have) {
            return None;
        }
        Some(format!(
            "the CPU of VM {} allows nested virtualisation, so it can neither migrate live nor be in lockstep; if it \
             needs none, run `pollux vm set {0} --cpu {},-vmx,-svm` and restart it",
            self.name, self.cpu
        ))
    }

    /// The state to which its CPU setting switches a flag; `None`: it leaves that to the model.
    fn cpu_flag(&self, flag: &str) -> Option<bool> {
        let switches = || self.cpu.split(',').skip(1);
        // In QEMU, `-flag` wins over `+flag`, and both win over the last `flag=value`.
        for (sign, state) in [('-', false), ('+', true)] {
            if switches().any(|switch| switch.strip_prefix(sign) == Some(flag)) {
                return Some(state);
            }
        }
        let assignments = switches().map(|switch| switch.split_once('=').unwrap_or((switch, "on")));
        let (_, value) = assignments.filter(|(name, _)| *name == flag).last()?;
        Some(matches!(value, "on" | "yes" | "true" | "y"))
    }
}
