//! Remote access: users, their sessions and limits, and the HTTPS listener with its certificates.

pub(crate) mod https;
pub(crate) mod https_ca;
mod quotas;
mod sign_in;
mod single_sign_on;
pub(crate) mod users;
