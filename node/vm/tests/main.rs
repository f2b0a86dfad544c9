//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod arriving;
mod desk;
mod fence;
mod keeping;
mod leases;
mod leaving;
mod living;
mod messages;
mod order;
mod pairs;
mod successors;
mod takeovers;
mod warm;
