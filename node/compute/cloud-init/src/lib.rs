//! The cloud-init seed disk, which gives a guest its identity and configuration.
//!
//! **In:** user data, or the seed disk of a VM being cloned, which its guest may have modified. **Out:** the disk image
//! for a new VM.
//!
//! It only transforms bytes, and must never depend on a daemon, a volume or a file: the CLI builds a seed disk from
//! user input, and the daemon builds a clone's from the original's.

pub mod cidata;
pub mod network_config;
pub mod seed;
pub mod static_addresses;
pub mod user_data;
mod yaml_value;
