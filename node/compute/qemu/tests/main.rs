//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod cgroup;
mod device_init;
mod guest;
mod hotplug;
mod kvm;
mod migration;
mod process;
mod smi_lock;
mod unexpected_stops;
mod video;
