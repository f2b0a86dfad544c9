//! API handlers and checks for VMs.

pub(crate) mod cdrom;
pub(crate) mod clone_identity;
pub(crate) mod console;
pub(crate) mod cpu_baseline;
pub(crate) mod create_vm;
pub(crate) mod definition;
pub(crate) mod delete_vm;
pub(crate) mod explain;
pub(crate) mod failovers;
pub(crate) mod hotplug;
pub(crate) mod preflight;
pub(crate) mod reconfigure;
pub(crate) mod retained_memory;
pub(crate) mod scheduling;
pub(crate) mod screen;
pub(crate) mod secondaries;
pub(crate) mod vm_policy;
