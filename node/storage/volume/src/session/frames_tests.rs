use pollux_mirror::{ChangeId, DIRTY_CHUNK_BYTES};
use proptest::prelude::*;

use super::*;

fn piece() -> impl Strategy<Value = ReadSegment> {
    let sectors = 1_usize..20;
    (any::<bool>(), sectors, any::<u8>()).prop_map(|(zeroes, sectors, fill)| {
        let bytes = sectors * SECTOR_BYTES as usize;
        if zeroes {
            ReadSegment::Zeroes(u32::try_from(bytes).unwrap())
        } else {
            ReadSegment::Data(vec![fill; bytes].into())
        }
    })
}

fn any_op() -> impl Strategy<Value = ReplicaOp> {
    let extents = prop::collection::vec(0..50_u32, 0..5).prop_map(ExtentSet::from_iter);
    let zero = any::<bool>().prop_map(|punch| WriteKind::Zero { punch });
    let change = prop_oneof![Just(WriteKind::Write), zero, Just(WriteKind::Trim)];
    let chunks = (0..1_u64 << 30).prop_map(|from| VolumeChunkSet::covering(&(from..2 * from)));
    prop_oneof![
        Just(ReplicaOp::Read),
        (change, any::<bool>()).prop_map(|(change, durable)| ReplicaOp::Modify { change, durable }),
        Just(ReplicaOp::Copy { read: ReplicaOpTag(0) }),
        Just(ReplicaOp::Flush),
        any::<u64>().prop_map(|id| ReplicaOp::RecordLeave(ReplicaId(id))),
        any::<u64>().prop_map(|id| ReplicaOp::Resynced(ReplicaId(id))),
        any::<u64>().prop_map(|id| ReplicaOp::RemoveBitmap(ReplicaId(id))),
        extents.clone().prop_map(ReplicaOp::Joined),
        extents.prop_map(ReplicaOp::Settled),
        (any::<(u64, u64)>(), chunks.clone()).prop_map(|((target, nonce), chunks)| {
            ReplicaOp::TrackChanges(ChangedBlocksUpdate::Set(ChangeId { target, nonce }, chunks))
        }),
        (any::<u64>(), chunks).prop_map(|(id, chunks)| ReplicaOp::RecordMissing(ReplicaId(id), chunks)),
        prop::option::of(any::<(u64, u64, u64)>()).prop_map(|epoch| ReplicaOp::Epoch(epoch.map(
            |(pair_number, ended_epoch, acknowledged_epoch)| EpochBoundary {
                pair_number,
                ended_epoch,
                acknowledged_epoch
            }
        ))),
    ]
}

fn any_request() -> impl Strategy<Value = ReplicaRequest> {
    (any::<u64>(), any_op(), 0..1_u64 << 40, prop::collection::vec(piece(), 1..6)).prop_map(|(tag, op, start, data)| {
        let range = start..start + ReadSegment::total_bytes(&data);
        let written = matches!(op, ReplicaOp::Modify { change: WriteKind::Write, .. } | ReplicaOp::Copy { .. });
        ReplicaRequest { tag: ReplicaOpTag(tag), op, range, data: if written { data } else { Vec::new() } }
    })
}

fn any_reply() -> impl Strategy<Value = ReplicaReply> {
    let outcome = prop_oneof![
        prop::collection::vec(piece(), 0..6).prop_map(Ok),
        Just(Err(ReplicaOpError::NoSpace)),
        Just(Err(ReplicaOpError::Fenced)),
        ".{0,80}".prop_map(|reason| Err(ReplicaOpError::Io(reason))),
    ];
    (any::<u64>(), outcome).prop_map(|(tag, outcome)| ReplicaReply { tag: ReplicaOpTag(tag), outcome })
}

fn bytes(out: &ReplicaSendQueue) -> Vec<u8> {
    let bytes = out.chunks.iter().flatten().copied().collect::<Vec<u8>>();
    assert_eq!(bytes.len(), out.bytes());
    bytes
}

/// Decodes bytes that arrive in chunks of this size.
fn decode<H: ReplicaFrameHeader>(bytes: &[u8], chunk: usize) -> Result<Vec<H::Frame>, MalformedReplicaFrame> {
    let mut decoder = ReplicaFrameDecoder::<H>::new(BufferPool::default());
    let mut frames = Vec::new();
    for chunk in bytes.chunks(chunk.max(1)) {
        decoder.feed(Bytes::copy_from_slice(chunk));
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn requests_survive_a_round_trip(requests in prop::collection::vec(any_request(), 1..8), chunk in 1_usize..3000) {
        let mut encoder = ReplicaFrameEncoder::default();
        let mut out = ReplicaSendQueue::default();
        for request in &requests {
            encoder.request(request.clone(), &mut out).unwrap();
        }
        let decoded = decode::<ReplicaRequestHeader>(&bytes(&out), chunk).unwrap();
        prop_assert_eq!(format!("{decoded:?}"), format!("{requests:?}"));
    }

    #[test]
    fn replies_survive_a_round_trip(
        replies in prop::collection::vec(any_reply(), 1..8),
        why in ".{0,40}",
        chunk in 1_usize..3000,
    ) {
        let mut encoder = ReplicaFrameEncoder::default();
        let mut out = ReplicaSendQueue::default();
        replies.iter().for_each(|done| encoder.reply(done.clone(), ServiceTime::default(), &mut out));
        encoder.close(&why, &mut out);
        let decoded = decode::<ReplicaReplyHeader>(&bytes(&out), chunk).unwrap();
        let sent = replies.into_iter().map(|reply| ReplicaReplyFrame::Reply(reply, ServiceTime::default())).chain([ReplicaReplyFrame::Closed(why)]);
        prop_assert!(decoded.into_iter().eq(sent));
    }

    #[test]
    fn garbage_input_does_not_panic(bytes in prop::collection::vec(0..12_u8, 0..200), chunk in 1_usize..50) {
        let _ = decode::<ReplicaRequestHeader>(&bytes, chunk);
        let _ = decode::<ReplicaReplyHeader>(&bytes, chunk);
    }

    #[test]
    fn partial_sends_preserve_the_stream(takes in prop::collection::vec(1_usize..5000, 1..50)) {
        let mut out = ReplicaSendQueue::default();
        let sent: Vec<u8> = (0..20_000_u32).map(|at| at.to_le_bytes()[0]).collect();
        sent.chunks(777).for_each(|chunk| out.push(Bytes::copy_from_slice(chunk)));
        let mut taken = Vec::new();
        for take in takes {
            out.send(|chunks| {
                let mut left = take;
                let mut whole = 0;
                for chunk in chunks.iter_mut() {
                    let part = chunk.split_to(left.min(chunk.len()));
                    left -= part.len();
                    taken.extend_from_slice(&part);
                    if !chunk.is_empty() {
                        break;
                    }
                    whole += 1;
                }
                Ok::<_, ()>(whole)
            })
            .unwrap();
            prop_assert_eq!(out.bytes(), sent.len() - taken.len());
        }
        taken.extend(out.chunks.iter().flatten());
        prop_assert!(taken == sent);
    }
}

#[test]
fn frames_match_golden_bytes() {
    let mut encoder = ReplicaFrameEncoder::default();
    let mut out = ReplicaSendQueue::default();
    let data = vec![ReadSegment::Data(vec![7; 512].into()), ReadSegment::Zeroes(1024)];
    let op = ReplicaOp::Modify { change: WriteKind::Write, durable: true };
    encoder.request(ReplicaRequest { tag: ReplicaOpTag(0x0102), op, range: 4096..5632, data }, &mut out).unwrap();
    let golden = [
        &[2, 1, 2, 0][..],
        &512_u32.to_le_bytes(),
        &0x0102_u64.to_le_bytes(),
        &4096_u64.to_le_bytes(),
        &1536_u64.to_le_bytes(),
        &[0, 2, 0, 0, 0, 4, 0, 0x80],
        &[7; 512],
    ]
    .concat();
    assert_eq!(bytes(&out), golden);

    let mut out = ReplicaSendQueue::default();
    let op = ReplicaOp::Resynced(ReplicaId(9));
    let request = ReplicaRequest { tag: ReplicaOpTag(1), op, range: 0..DIRTY_CHUNK_BYTES, data: Vec::new() };
    encoder.request(request, &mut out).unwrap();
    let golden = [
        &[8, 0, 0, 0, 11, 0, 0, 0][..],
        &1_u64.to_le_bytes(),
        &[0; 8],
        &DIRTY_CHUNK_BYTES.to_le_bytes(),
        b"\xa1\x68Regained\x09",
    ]
    .concat();
    assert_eq!(bytes(&out), golden);

    let mut out = ReplicaSendQueue::default();
    encoder.reply(
        ReplicaReply { tag: ReplicaOpTag(3), outcome: Err(ReplicaOpError::Io("no".into())) },
        ServiceTime::default(),
        &mut out,
    );
    assert_eq!(bytes(&out), [&[3, 0, 0, 0, 2, 0, 0, 0][..], &3_u64.to_le_bytes(), b"no"].concat());
}

#[test]
fn malformed_frames_are_rejected() {
    let header = |kind, durable, pieces, rest, bytes| ReplicaRequestHeader {
        kind,
        durable,
        pieces: U16::new(pieces),
        payload_len: U32::new(rest),
        tag: U64::new(1),
        offset: U64::new(512),
        bytes: U64::new(bytes),
    };
    let refused = |header: ReplicaRequestHeader, rest: &[u8]| {
        let bytes = [header.as_bytes(), rest].concat();
        assert!(decode::<ReplicaRequestHeader>(&bytes, 4096).is_err(), "{header:?}");
    };
    let whole = 512_u32.to_le_bytes();
    let data = [&whole[..], &[1; 512]].concat();
    let valid = [header(WRITE, 0, 1, 512, 512).as_bytes(), &data].concat();
    assert_eq!(decode::<ReplicaRequestHeader>(&valid, 4096).unwrap().len(), 1);
    refused(header(0, 0, 0, 0, 0), &[]);
    refused(header(BLAKE3 + 1, 0, 0, 0, 0), &[]);
    refused(header(READ, 1, 0, 0, 512), &[]);
    refused(header(WRITE, 2, 1, 512, 512), &data);
    refused(header(READ, 0, 1, 512, 512), &data);
    refused(header(WRITE, 0, 1, 512, 1024), &data);
    refused(header(WRITE, 0, 0, 0, 512), &[]);
    refused(header(WRITE, 0, 1, 511, 511), &data);
    refused(header(WRITE, 0, 1, 100, 512), &data);
    refused(header(WRITE, 0, u16::MAX, 512, 512), &[]);
    refused(header(FLUSH, 0, 0, 1, 0), &[]);
    refused(header(METADATA, 0, 0, 2 << 20, 0), &[]);
    refused(header(METADATA, 0, 0, 4, 0), &[9, 0, 0, 0]);
    refused(header(READ, 0, 0, 0, u64::from(TRANSFER_BYTES_MAX) + 512), &[]);
    refused(header(TRIM, 0, 0, 0, u64::MAX), &[]);
    refused(header(WRITE, 0, 2, 512, 40 << 20), &[&whole[..], &(40_u32 << 20 | ZEROES).to_le_bytes()].concat());
}

#[test]
fn oversized_request_is_not_encoded() {
    let mut encoder = ReplicaFrameEncoder::default();
    let mut out = ReplicaSendQueue::default();
    let data: Vec<ReadSegment> = (0..=PIECES_MAX).map(|_| ReadSegment::Zeroes(512)).collect();
    let range = 0..ReadSegment::total_bytes(&data);
    let request = ReplicaRequest { tag: ReplicaOpTag(1), op: ReplicaOp::Copy { read: ReplicaOpTag(0) }, range, data };
    encoder.request(request, &mut out).unwrap_err();
    assert_eq!(out.bytes(), 0);
}

#[test]
fn a_reply_has_its_service_time_in_the_second_byte() {
    let reply = ReplicaReply { tag: ReplicaOpTag(3), outcome: Ok(Vec::new()) };
    let mut out = ReplicaSendQueue::default();
    ReplicaFrameEncoder::default().reply(reply.clone(), ServiceTime(64), &mut out);

    assert_eq!(bytes(&out)[..], [1, 64, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
    let decoded = decode::<ReplicaReplyHeader>(&bytes(&out), 16).unwrap();
    assert_eq!(decoded, [ReplicaReplyFrame::Reply(reply, ServiceTime(64))]);
}
