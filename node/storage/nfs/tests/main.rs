//! The client against real servers: NFS-Ganesha, or Linux's nfsd inside `deploy/kvm-host`. They need root.

mod data;
mod fencing;
mod linux_server;
mod refusals;
mod server;
mod server_restarts;
