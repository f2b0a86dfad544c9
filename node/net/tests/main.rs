//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod fence;
mod fixture;
mod guard;
mod port;
mod tap;
mod uplink_check;
mod vlans;
