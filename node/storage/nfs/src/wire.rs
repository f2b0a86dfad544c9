//! The bytes on a connection to an NFS server: ONC RPC (RFC 5531) and the few operations of NFS 4.1 (RFC 8881) and 4.2
//! (RFC 7862) that a replica needs. Pure.

pub(crate) mod operation;
pub(crate) mod reply;
pub(crate) mod rpc;
pub(crate) mod status;
mod xdr;
