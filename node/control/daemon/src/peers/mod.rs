//! RPCs between daemons.

pub(crate) mod peer_service;
pub(crate) mod rpc;
pub(crate) mod rpc_client;
pub(crate) mod rpc_handlers;
pub(crate) mod status_queries;
