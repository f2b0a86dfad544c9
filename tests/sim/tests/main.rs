//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod chaos;
mod cluster;
mod logging;
mod protocol;
mod volume;
