use super::*;

const SIZE: u64 = 64 << 20;
const ALL: NbdNegotiatedOptions = NbdNegotiatedOptions { structured: true, allocation: true };

fn export() -> NbdExport {
    NbdExport { name: String::new(), size: SIZE, read_only: false, fast_zeroes: true }
}

fn header(command: u16, flags: u16, offset: u64, bytes: u32) -> NbdRequestHeader {
    NbdRequestHeader { flags, command, cookie: 7, offset, bytes }
}

fn refusal(action: &NbdRequestAction) -> Option<NbdErrorCode> {
    if let NbdRequestAction::Refuse(error, _) = action { Some(*error) } else { None }
}

#[test]
fn a_header_is_read_field_by_field() {
    let bytes = [0x25, 0x60, 0x95, 0x13, 0, 1, 0, 6, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 2, 0];
    let expected = NbdRequestHeader { flags: 1, command: 6, cookie: 0x0102_0304_0506_0708, offset: 4096, bytes: 512 };
    assert_eq!(NbdRequestHeader::parse(&bytes), Ok(expected));

    let mut bad = bytes;
    bad[3] = 0x14;
    assert_eq!(NbdRequestHeader::parse(&bad), Err(NbdProtocolError::RequestMagic));
}

#[test]
fn valid_requests_are_accepted() {
    let assert_accepted = |action: NbdRequestAction| assert_eq!(refusal(&action), None, "{action:?}");
    assert_accepted(validate(&header(command::READ, flag::DF, 0, TRANSFER_BYTES_MAX), &export(), ALL));
    assert_accepted(validate(&header(command::WRITE, flag::FUA, SIZE - 512, 512), &export(), ALL));
    assert_accepted(validate(&header(command::FLUSH, 0, 0, 0), &export(), ALL));
    assert_accepted(validate(&header(command::TRIM, flag::FUA, 512, 512), &export(), ALL));
    assert_accepted(validate(&header(command::BLOCK_STATUS, flag::REQ_ONE, 0, 64 << 20), &export(), ALL));
    let zeroes = flag::NO_HOLE | flag::FAST_ZERO | flag::FUA;
    let action = validate(&header(command::WRITE_ZEROES, zeroes, 0, 64 << 20), &export(), ALL);
    let NbdRequestAction::Execute { operation, .. } = action else { panic!("{action:?}") };
    let DiskOp::WriteZeroes { bytes, may_punch, fast_only, durable, .. } = operation else { panic!("{operation:?}") };
    assert_eq!((bytes, may_punch, fast_only, durable), (64 << 20, false, true, true));
    let action = validate(&header(command::DISCONNECT, 0xffff, 9, 9), &export(), ALL);
    assert!(matches!(action, NbdRequestAction::Disconnect));
}

#[test]
fn invalid_requests_get_the_right_error() {
    use NbdErrorCode::{Invalid, NoSpace};
    let end = SIZE - 512;
    let cases = [
        // Past the end: writes get `ENOSPC`, the others `EINVAL`.
        (header(command::READ, 0, end, 1024), Invalid),
        (header(command::WRITE, 0, end, 1024), NoSpace),
        (header(command::WRITE_ZEROES, 0, end, 1024), NoSpace),
        (header(command::TRIM, 0, end, 1024), Invalid),
        (header(command::BLOCK_STATUS, 0, end, 1024), Invalid),
        (header(command::READ, 0, u64::MAX - 511, 512), Invalid),
        (header(command::WRITE, 0, u64::MAX - 511, 512), NoSpace),
        // Unaligned or empty.
        (header(command::READ, 0, 1, 512), Invalid),
        (header(command::WRITE, 0, 0, 511), Invalid),
        (header(command::READ, 0, 0, 0), Invalid),
        (header(command::WRITE, 0, 0, 0), Invalid),
        (header(command::TRIM, 0, 0, 0), Invalid),
        // Too long.
        (header(command::READ, 0, 0, TRANSFER_BYTES_MAX + 512), Invalid),
        (header(command::WRITE, 0, 0, TRANSFER_BYTES_MAX + 512), Invalid),
        // Flags of other commands.
        (header(command::READ, flag::NO_HOLE, 0, 512), Invalid),
        (header(command::WRITE, flag::DF, 0, 512), Invalid),
        (header(command::WRITE, 1 << 5, 0, 512), Invalid),
        (header(command::FLUSH, flag::REQ_ONE, 0, 0), Invalid),
        (header(command::FLUSH, 0, 0, 512), Invalid),
        // Unsupported: CACHE, RESIZE, and an undefined command.
        (header(5, 0, 0, 512), Invalid),
        (header(8, 0, 0, 512), Invalid),
        (header(0xffff, 0, 0, 512), Invalid),
    ];
    for (header, expected) in cases {
        assert_eq!(refusal(&validate(&header, &export(), ALL)), Some(expected), "{header:?}");
    }
}

#[test]
fn unnegotiated_features_are_rejected() {
    let invalid = Some(NbdErrorCode::Invalid);
    let plain = NbdNegotiatedOptions::default();
    assert_eq!(refusal(&validate(&header(command::READ, flag::DF, 0, 512), &export(), plain)), invalid);
    assert_eq!(refusal(&validate(&header(command::BLOCK_STATUS, 0, 0, 512), &export(), plain)), invalid);
    let slow = NbdExport { fast_zeroes: false, ..export() };
    assert_eq!(refusal(&validate(&header(command::WRITE_ZEROES, flag::FAST_ZERO, 0, 512), &slow, ALL)), invalid);
}

#[test]
fn read_only_export_rejects_writes() {
    let export = NbdExport { read_only: true, ..export() };
    for command in [command::WRITE, command::TRIM, command::WRITE_ZEROES] {
        assert_eq!(refusal(&validate(&header(command, 0, 0, 512), &export, ALL)), Some(NbdErrorCode::NotPermitted));
    }
    assert_eq!(refusal(&validate(&header(command::READ, 0, 0, 512), &export, ALL)), None);
    assert_eq!(refusal(&validate(&header(command::FLUSH, 0, 0, 0), &export, ALL)), None);
}
