//! Reads how the packages of this repository, and the modules of a package, use each other. The tests hold them to one direction.

mod modules;
mod packages;

pub use modules::{Findings, inspect};
pub use packages::{Package, packages};
