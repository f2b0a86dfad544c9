//! Headers on a peer connection: hello, its reply, stream opening and outcome.

use pollux_wire::{
    VERSION,
    handshake::{HELLO_BYTES, HELLO_REPLY_BYTES, HelloReply, PeerHandshakeHello},
    rpc_headers::{REQUEST_HEADER_BYTES, RESPONSE_HEADER_BYTES, RpcRequestHeader, RpcResponseHeader},
};

pub(crate) fn run(bytes: &[u8]) {
    if let Some((hello, _)) = bytes.split_first_chunk::<HELLO_BYTES>() {
        let _ = PeerHandshakeHello::parse(*hello, VERSION);
    }
    if let Some((reply, _)) = bytes.split_first_chunk::<HELLO_REPLY_BYTES>() {
        let _ = HelloReply::parse(*reply, VERSION);
    }
    if let Some((opening, _)) = bytes.split_first_chunk::<REQUEST_HEADER_BYTES>() {
        let _ = RpcRequestHeader::parse(*opening);
    }
    if let Some((outcome, _)) = bytes.split_first_chunk::<RESPONSE_HEADER_BYTES>() {
        let _ = RpcResponseHeader::parse(*outcome);
    }
}
