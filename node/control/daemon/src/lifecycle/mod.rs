//! Starting and stopping the daemon.

pub(crate) mod run;
pub(crate) mod shutdown;
pub(crate) mod startup;
pub(crate) mod systemd;
