//! Analyses the dependencies between this repository's packages and between their modules. The tests enforce the
//! layering.

mod modules;
mod packages;

pub use modules::{ModuleViolations, inspect};
pub use packages::{Package, packages};
