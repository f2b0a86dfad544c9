//! The integration tests of this package, against a real Ceph. They are one program, so that they are compiled and
//! linked once.

mod ceph;
mod data;
mod fencing;
mod refusals;
