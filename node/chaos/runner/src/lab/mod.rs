//! A temporary lab with its pools and guests.

pub mod guest_definitions;
pub mod guest_hardware_variants;
pub mod lab_setup;
pub mod node_cli;
pub(crate) mod pool_defects;
pub mod pool_directories;
pub mod site;
pub mod teardown_watchdog;
pub mod temp_lab;
