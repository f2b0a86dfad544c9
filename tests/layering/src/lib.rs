//! Analyses the dependencies between this repository's packages and between their modules. The tests enforce the
//! layering.

mod module_graph;
mod packages;

pub use module_graph::{ModuleViolations, inspect};
pub use packages::{WorkspacePackage, packages};
