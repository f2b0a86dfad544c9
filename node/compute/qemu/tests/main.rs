//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod cgroup;
mod guest;
mod hotplug;
mod huge_pages;
mod kvm;
mod migration;
mod process;
mod restore_after_reboot;
mod save_during_driver_init;
mod sleeping_sata;
mod unexpected_stops;
mod video_memory_transfer;
