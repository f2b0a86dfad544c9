//! Remote access: users, and the HTTPS listener with its certificates.

pub(crate) mod https;
pub(crate) mod https_ca;
pub(crate) mod users;
