//! Wire compatibility of migration messages: source and target may run different versions.

use pollux_state::{
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    operation::{MigrationPauseBreakdown, MigrationReport},
};
use pollux_vm::migration_messages::{
    BandwidthProbeHeader, ControlStreamHeader, MessageToSource, MessageToTarget, PageStreamHeader,
};
use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const OP: OpId = OpId([9; 16]);

/// Checks that this version understands a message of another: `then` is the message as it was first sent, as JSON,
/// which has the same shape.
fn assert_decodes_as<T: DeserializeOwned + PartialEq + std::fmt::Debug>(then: &Value, now: &T) {
    let bytes = cbor_record::encode(then, EncodedSizeLimit::Control).expect("it is small");
    assert_eq!(cbor_record::decode(&bytes, EncodedSizeLimit::Control).as_ref(), Ok(now), "{then}");
}

#[test]
fn stream_header_format_is_stable() {
    let from = Owner { node: NodeId(2), incarnation: Incarnation(5) };
    let header = ControlStreamHeader {
        vm: VmId(7),
        op: OP,
        generation: Generation(4),
        from,
        index: 300,
        pages: 131_072,
        streams: 4,
        traced_pairs: None,
    };
    let owner = json!({ "node": 2, "incarnation": 5 });
    let op = [9; 16];
    assert_decodes_as(
        &json!({ "vm": 7, "op": op, "generation": 4, "from": owner, "index": 300, "pages": 131_072, "streams": 4 }),
        &header,
    );
    let stream = PageStreamHeader { vm: VmId(7), op: OP, index: 300, stream: 3 };
    assert_decodes_as(&json!({ "vm": 7, "op": op, "index": 300, "stream": 3 }), &stream);
    assert_decodes_as(&json!({ "pages": 131_072 }), &BandwidthProbeHeader { pages: 131_072 });
}

#[test]
fn source_message_format_is_stable() {
    let pause_breakdown =
        MigrationPauseBreakdown { stop_us: 1, pages_us: 2, save_us: 3, commit_us: 4, load_us: 5, resume_us: 6 };
    let report = MigrationReport {
        rounds: 2,
        wire_bytes: 1 << 20,
        pages: 300,
        zero_pages: 20,
        pause_ms: 31,
        total_ms: 1_000,
        pause_breakdown,
        throttle_percent: 20,
        network_downtime_ms: None,
    };
    let report_json = json!({
        "rounds": 2, "wire_bytes": 1 << 20, "pages": 300, "zero_pages": 20, "pause_ms": 31, "total_ms": 1000,
        "parts": { "stop_us": 1, "pages_us": 2, "save_us": 3, "commit_us": 4, "load_us": 5, "resume_us": 6 },
        "throttle_percent": 20,
    });
    assert_decodes_as(
        &json!({ "Complete": { "frames": 6, "state_bytes": 300_000, "packed_bytes": 9000, "report": report_json } }),
        &MessageToTarget::Complete { frames: 6, state_bytes: 300_000, packed_bytes: 9_000, report },
    );
    assert_decodes_as(&json!({ "Abandon": { "reason": "no" } }), &MessageToTarget::Abandon { reason: "no".into() });
    assert_decodes_as(&json!({ "RoundEnd": { "frames": 5 } }), &MessageToTarget::RoundEnd { frames: 5 });
    let text = MessageToTarget::Console { start: 65_536, bytes: b"ok\n".to_vec() };
    assert_decodes_as(&json!({ "Console": { "start": 65_536, "bytes": b"ok\n" } }), &text);
}

#[test]
fn target_message_format_is_stable() {
    assert_decodes_as(&json!("Ready"), &MessageToSource::Ready);
    assert_decodes_as(&json!({ "Refused": { "reason": "no" } }), &MessageToSource::Refused { reason: "no".into() });
    assert_decodes_as(&json!({ "Landed": { "frames": 5 } }), &MessageToSource::FramesApplied { frames: 5 });
}
