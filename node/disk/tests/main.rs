//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod beside;
mod faults;
mod file_systems;
mod replica;
mod server;
mod strangers;
mod world;
