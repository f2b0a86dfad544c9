//! A temporary lab with its pools and guests.

pub mod disks;
pub mod guests;
pub mod hardware;
pub mod nodes;
pub(crate) mod sweeper;
pub mod temp_lab;
pub mod testbed;
