//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod fence;
mod kept_guests;
mod leases;
mod lifecycle;
mod lockstep_pairs;
mod migration_source;
mod migration_target;
mod migration_wire_compat;
mod rig;
mod start_order;
mod successors;
mod takeovers;
mod warm_migration;
