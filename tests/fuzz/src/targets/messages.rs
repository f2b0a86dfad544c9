//! Migration control messages and join messages. Whatever decodes must round-trip.

use std::fmt::Debug;

use pollux_vm::migration_messages::{ControlStreamHeader, MessageToSource, MessageToTarget, PageStreamHeader};
use pollux_wire::{
    cbor_record::{decode, encode},
    join::{JoinReply, JoinRequest},
    limits::EncodedSizeLimit,
};
use serde::{Serialize, de::DeserializeOwned};

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) {
    if let Ok(value) = decode::<T>(bytes, EncodedSizeLimit::Control) {
        let again = encode(&value, EncodedSizeLimit::State).expect("it is not much longer than before");
        assert_eq!(decode::<T>(&again, EncodedSizeLimit::State).as_ref(), Ok(&value));
    }
}

pub(crate) fn run(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind % 6 {
        0 => round_trip::<ControlStreamHeader>(bytes),
        1 => round_trip::<PageStreamHeader>(bytes),
        2 => round_trip::<MessageToTarget>(bytes),
        3 => round_trip::<MessageToSource>(bytes),
        4 => round_trip::<JoinRequest>(bytes),
        _ => round_trip::<JoinReply>(bytes),
    }
}
