use pollux_mirror::{ExtentSet, VolumeChunkSet};
use pollux_wire::id::ReplicaId;

use super::*;

fn bodies() -> Vec<ActivityLogRecordBody> {
    let lacks = VolumeChunkSet::covering(&(0..70_000));
    vec![
        ActivityLogRecordBody::Marks(DirtyMapRecord::Active(ExtentSet::from_iter([1]))),
        ActivityLogRecordBody::Marks(DirtyMapRecord::Missing(ReplicaId(2), lacks.clone())),
        ActivityLogRecordBody::Fence(Generation(9)),
        ActivityLogRecordBody::Marks(DirtyMapRecord::Resynced(ReplicaId(2), 0..65_536)),
        ActivityLogRecordBody::Marks(DirtyMapRecord::Settled(ExtentSet::from_iter([1]), vec![(ReplicaId(2), lacks)])),
        ActivityLogRecordBody::Marks(DirtyMapRecord::BitmapRemoved(ReplicaId(2))),
        ActivityLogRecordBody::Marks(DirtyMapRecord::Joined(ExtentSet::from_iter([3]))),
    ]
}

/// A log with `bodies`, and the end of each record. Each record says that those up to `stable` were on stable storage
/// before it was written.
fn log(bodies: &[ActivityLogRecordBody], stable: usize) -> (Vec<u8>, Vec<usize>) {
    let NewActivityLogFile { mut bytes, end, mut records } =
        new_file(Generation(4), &ReplicaDirtyBitmaps::default()).unwrap();
    let mut ends = vec![end];
    for (number, body) in bodies.iter().enumerate() {
        records += 1;
        let mut record = Vec::new();
        let at = *ends.last().unwrap();
        let synced = ends[number.min(stable)];
        append(body, records, synced as u64, EncodedSizeLimit::Control, &mut record).unwrap();
        bytes[at..at + record.len()].copy_from_slice(&record);
        ends.push(at + record.len());
    }
    (bytes, ends)
}

/// The state after these records.
fn expected(bodies: &[ActivityLogRecordBody]) -> (Generation, ReplicaDirtyBitmaps) {
    let mut fence = Generation(4);
    let mut changes = vec![DirtyMapRecord::Snapshot(ReplicaDirtyBitmaps::default())];
    for body in bodies {
        match body {
            ActivityLogRecordBody::Fence(generation) => fence = *generation,
            ActivityLogRecordBody::Marks(record) => changes.push(record.clone()),
        }
    }
    (fence, ReplicaDirtyBitmaps::replay(&changes))
}

#[test]
fn log_encoding_matches_golden_bytes() {
    let (bytes, ends) = log(&bodies()[..1], 0);
    let end = *ends.last().unwrap();
    let golden = [
        &b"PLXMARKS"[..],
        &[1, 0, 0, 0],
        &bytes[12..16],
        &(256_u64 << 10).to_le_bytes(),
        // The fence.
        &0x4b52_4d50_u32.to_le_bytes(),
        &[12, 0, 0, 0],
        &1_u64.to_le_bytes(),
        &[0; 8],
        &bytes[48..52],
        &[0; 4],
        &[0, 0, 0, 0],
        &4_u64.to_le_bytes(),
        &[0; 4],
        // An empty dirty map.
        &0x4b52_4d50_u32.to_le_bytes(),
        &[24, 0, 0, 0],
        &2_u64.to_le_bytes(),
        &[0; 8],
        &bytes[96..100],
        &[0; 4],
        &[1, 0, 0, 0, 0, 0, 0, 0],
        &[0; 16],
        // An extent that became active.
        &0x4b52_4d50_u32.to_le_bytes(),
        &[24, 0, 0, 0],
        &3_u64.to_le_bytes(),
        &128_u64.to_le_bytes(),
        &bytes[152..156],
        &[0; 4],
        &[1, 0, 0, 0, 1, 0, 0, 0],
        &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0],
    ]
    .concat();
    assert_eq!(&bytes[..end], &golden[..]);
    assert!(bytes[end..].iter().all(|byte| *byte == 0) && bytes.len() == FILE_BYTES_MIN);
    assert_eq!(crc32fast::hash(&[&b"PLXMARKS"[..], &[1, 0, 0, 0, 0, 0, 0, 0], &bytes[16..24]].concat()), {
        u32::from_le_bytes(bytes[12..16].try_into().unwrap())
    });
}

#[test]
fn truncated_log_replays_complete_records() {
    let bodies = bodies();
    let (bytes, ends) = log(&bodies, 0);
    for kept in 0..=*ends.last().unwrap() {
        let mut file = bytes.clone();
        file[kept..].fill(0);
        // A record that ends in zeros is complete before its last byte was written.
        let complete = ends.iter().filter(|end| file[..**end] == bytes[..**end]).count();
        match replay(&file) {
            Ok(state) => assert_eq!((state.fence, state.dirty_map), expected(&bodies[..complete - 1]), "{kept} bytes"),
            Err(damage) => assert!(complete == 0 && kept < ends[0], "{kept} bytes: {damage}"),
        }
    }
}

#[test]
fn replay_stops_at_a_missing_unsynced_record() {
    let bodies = bodies();
    let (bytes, ends) = log(&bodies, 0);
    for lost in 1..bodies.len() {
        let mut file = bytes.clone();
        file[ends[lost - 1]..ends[lost]].fill(0);
        let replayed = replay(&file).unwrap();
        assert_eq!((replayed.fence, replayed.dirty_map), expected(&bodies[..lost - 1]));
        assert_eq!(replayed.end, ends[lost - 1]);
        assert!(replayed.torn);
    }
}

/// Changes each byte of the log in turn.
#[test]
fn corruption_of_synced_records_is_detected() {
    let bodies = bodies();
    let (bytes, ends) = log(&bodies, usize::MAX);
    let end = *ends.last().unwrap();
    let last = ends[ends.len() - 2];
    for at in 0..end {
        let mut file = bytes.clone();
        file[at] ^= 0x10;
        match replay(&file) {
            // No later record proves that the last one was stable.
            Ok(replayed) if at >= last => assert!(replayed.end == last || replayed.end == end, "{at}"),
            // The padding between two records carries no information.
            Ok(replayed) => assert!(replayed.end == end && bytes[at] == 0 && is_padding(&ends, at), "{at}"),
            Err(ActivityLogCorruption::LostRecord { at: found }) => {
                assert!(found <= at && ends.contains(&found), "{at}: {found}")
            }
            Err(ActivityLogCorruption::BadSnapshot) => assert!(at < ends[0], "{at}"),
            Err(ActivityLogCorruption::BadHeader) => assert!(at < FILE_HEADER_BYTES, "{at}"),
            Err(damage) => panic!("{at}: {damage}"),
        }
    }
}

fn is_padding(ends: &[usize], at: usize) -> bool {
    // The fence, at the beginning, ends at 72.
    ends.iter().chain(&[72]).any(|end| *end > at && *end - at < ALIGN)
}

#[test]
fn invalid_logs_yield_specific_errors() {
    let (bytes, _) = log(&bodies(), 0);
    assert_eq!(replay(&[]), Err(ActivityLogCorruption::TooShort { found: 0 }));
    assert_eq!(replay(&[7; 4096]), Err(ActivityLogCorruption::BadHeader));
    let expected = bytes.len() as u64;
    assert_eq!(replay(&bytes[..4096]), Err(ActivityLogCorruption::Length { found: 4096, expected }));
    let mut later = bytes.clone();
    let mut head = ActivityLogFileHeader::read_from_prefix(&later).unwrap().0;
    head.version = U32::new(2);
    head.crc = U32::ZERO;
    head.crc = U32::new(crc32fast::hash(head.as_bytes()));
    later[..FILE_HEADER_BYTES].copy_from_slice(head.as_bytes());
    assert_eq!(replay(&later), Err(ActivityLogCorruption::Version { found: 2 }));

    let NewActivityLogFile { mut bytes, end, .. } = new_file(Generation(1), &ReplicaDirtyBitmaps::default()).unwrap();
    let mut record = Vec::new();
    append(&ActivityLogRecordBody::Fence(Generation(2)), 3, 0, EncodedSizeLimit::Small, &mut record).unwrap();
    // An unknown third kind of body.
    record[HEADER_BYTES] = 2;
    let mut header = ActivityLogRecordHeader::read_from_prefix(&record).unwrap().0;
    header.crc = U32::new(checksum(&header, &record[HEADER_BYTES..HEADER_BYTES + 12]));
    record[..HEADER_BYTES].copy_from_slice(header.as_bytes());
    bytes[end..end + record.len()].copy_from_slice(&record);
    assert_eq!(replay(&bytes), Err(ActivityLogCorruption::UnknownRecord { at: end }));
}
