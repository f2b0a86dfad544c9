//! Long work that this daemon does for users, and how far each has come. Some ended ones are remembered.

mod faults;
mod transfers;
mod uploads;
mod verifications;

pub(crate) use faults::{Faults, Suffered};
pub(crate) use transfers::{Teller, Transfers};
pub(crate) use uploads::Uploads;
pub(crate) use verifications::Verifications;
