//! The cluster state as the CLI reports it, and its health.

pub mod cleanup;
pub mod health;
pub mod inventory;
pub mod views;
