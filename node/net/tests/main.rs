//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod fence;
mod outlook;
mod port;
mod tap;
mod vlans;
mod world;
