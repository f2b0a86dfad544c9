//! Fixtures of a healthy cluster, for any package's unit tests. A test overrides the fields that it is about.
//!
//! It must depend only on the state and API types, because every test that uses it inherits its dependencies.

pub mod state;
pub mod views;
