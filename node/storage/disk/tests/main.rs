//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod faults;
mod file_systems;
mod fixture;
mod interop;
mod nbd_server;
mod replica;
mod sidecar;
