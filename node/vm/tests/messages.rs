//! The messages of a move: both ends may be of different versions, and each has to understand the other.

use pollux_state::{
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    operation::{MoveReport, PauseParts},
};
use pollux_vm::message::{Greeting, ProbeGreeting, StreamGreeting, ToSource, ToTarget};
use pollux_wire::{limits::Limit, record};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const OP: OpId = OpId([9; 16]);

/// Checks that this version understands a message of another: `then` is the message as it was first sent, as JSON,
/// which has the same shape.
fn means<T: DeserializeOwned + PartialEq + std::fmt::Debug>(then: &Value, now: &T) {
    let bytes = record::encode(then, Limit::Control).expect("it is small");
    assert_eq!(record::decode(&bytes, Limit::Control).as_ref(), Ok(now), "{then}");
}

#[test]
fn the_greetings_mean_what_they_did() {
    let from = Owner { node: NodeId(2), incarnation: Incarnation(5) };
    let greeting = Greeting {
        vm: VmId(7),
        op: OP,
        generation: Generation(4),
        from,
        index: 300,
        pages: 131_072,
        streams: 4,
        traces: None,
    };
    let owner = json!({ "node": 2, "incarnation": 5 });
    let op = [9; 16];
    means(
        &json!({ "vm": 7, "op": op, "generation": 4, "from": owner, "index": 300, "pages": 131_072, "streams": 4 }),
        &greeting,
    );
    let stream = StreamGreeting { vm: VmId(7), op: OP, index: 300, stream: 3 };
    means(&json!({ "vm": 7, "op": op, "index": 300, "stream": 3 }), &stream);
    means(&json!({ "pages": 131_072 }), &ProbeGreeting { pages: 131_072 });
}

#[test]
fn what_a_source_says_means_what_it_did() {
    let parts = PauseParts { stop_us: 1, pages_us: 2, save_us: 3, commit_us: 4, load_us: 5, resume_us: 6 };
    let report = MoveReport {
        rounds: 2,
        wire_bytes: 1 << 20,
        pages: 300,
        zero_pages: 20,
        pause_ms: 31,
        total_ms: 1_000,
        parts,
        throttle_percent: 20,
        silence_ms: None,
    };
    let told = json!({
        "rounds": 2, "wire_bytes": 1 << 20, "pages": 300, "zero_pages": 20, "pause_ms": 31, "total_ms": 1000,
        "parts": { "stop_us": 1, "pages_us": 2, "save_us": 3, "commit_us": 4, "load_us": 5, "resume_us": 6 },
        "throttle_percent": 20,
    });
    means(
        &json!({ "Complete": { "frames": 6, "state_bytes": 300_000, "packed_bytes": 9000, "report": told } }),
        &ToTarget::Complete { frames: 6, state_bytes: 300_000, packed_bytes: 9_000, report },
    );
    means(&json!({ "Abandon": { "reason": "no" } }), &ToTarget::Abandon { reason: "no".into() });
    means(&json!({ "RoundEnd": { "frames": 5 } }), &ToTarget::RoundEnd { frames: 5 });
    let text = ToTarget::Console { start: 65_536, bytes: b"ok\n".to_vec() };
    means(&json!({ "Console": { "start": 65_536, "bytes": b"ok\n" } }), &text);
}

#[test]
fn what_a_target_says_means_what_it_did() {
    means(&json!("Ready"), &ToSource::Ready);
    means(&json!({ "Refused": { "reason": "no" } }), &ToSource::Refused { reason: "no".into() });
    means(&json!({ "Landed": { "frames": 5 } }), &ToSource::Landed { frames: 5 });
}
