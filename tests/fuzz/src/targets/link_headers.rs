//! Headers on a peer connection: hello, its reply, stream opening and outcome.

use pollux_wire::{
    VERSION,
    handshake::{HelloReply, PeerHandshakeHello},
    rpc_headers::{RpcRequestHeader, RpcResponseHeader},
};

pub(crate) fn run(bytes: &[u8]) {
    let _ = bytes.first_chunk().map(|hello| PeerHandshakeHello::parse(*hello, VERSION));
    let _ = bytes.first_chunk().map(|reply| HelloReply::parse(*reply, VERSION));
    let _ = bytes.first_chunk().map(|request| RpcRequestHeader::parse(*request));
    let _ = bytes.first_chunk().map(|response| RpcResponseHeader::parse(*response));
}
