//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod detection;
mod fixture;
mod formats;
mod hostile;
mod incremental;
mod ova;
mod writeback;
