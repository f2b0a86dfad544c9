//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod cgroup;
mod guest;
mod kvm;
mod moves;
mod plugs;
mod process;
mod setups;
mod smi_lock;
mod stops;
mod video;
