//! Migration control messages and join messages. Whatever decodes must round-trip.

use std::fmt::Debug;

use pollux_vm::message::{ControlStreamHeader, PageStreamHeader, ToSource, ToTarget};
use pollux_wire::{
    join::{JoinReply, JoinRequest},
    limits::SizeLimit,
    record::{decode, encode},
};
use serde::{Serialize, de::DeserializeOwned};

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) {
    if let Ok(value) = decode::<T>(bytes, SizeLimit::Control) {
        let again = encode(&value, SizeLimit::State).expect("it is not much longer than before");
        assert_eq!(decode::<T>(&again, SizeLimit::State).as_ref(), Ok(&value));
    }
}

pub(crate) fn run(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind % 6 {
        0 => round_trip::<ControlStreamHeader>(bytes),
        1 => round_trip::<PageStreamHeader>(bytes),
        2 => round_trip::<ToTarget>(bytes),
        3 => round_trip::<ToSource>(bytes),
        4 => round_trip::<JoinRequest>(bytes),
        _ => round_trip::<JoinReply>(bytes),
    }
}
