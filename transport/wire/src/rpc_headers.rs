//! The headers of calls, sessions and responses. Every stream after the handshake carries one exchange:
//!
//! ```text
//! Request, 12 bytes, then the body          Response, 8 bytes, then the body
//!  0  kind: 1 call, 2 session, 3 join        0  status: 1 done, 2 fault, 3 refused
//!  1  zero                                   1  zero
//!  2  method or kind of session              2  fault code, 0 when done
//!  4  length of the body, bytes              4  length of the body, bytes
//!  8  the caller's timeout, milliseconds
//! ```
//! Integers are little-endian. *Fault*: the service was called and failed. *Refused*: the service was never called, so
//! the call was definitely not executed. In both cases the body is the error text. After a session's response the
//! stream belongs to the session.

use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U16, U32},
};

/// Size of a [`RpcRequestHeader`], in bytes.
pub const REQUEST_HEADER_BYTES: usize = 12;
/// Size of a [`RpcResponseHeader`], in bytes.
pub const RESPONSE_HEADER_BYTES: usize = 8;

/// The kind of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RpcStreamKind {
    /// One request, one response.
    Call = 1,
    /// A long-lived stream in both directions.
    Session = 2,
    /// A node asks to be admitted.
    Join = 3,
}

/// The header sent by the side that opened the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RpcRequestHeader {
    /// The kind of the stream.
    pub kind: RpcStreamKind,
    /// The method, or the kind of session.
    pub method: u16,
    /// Length of the following body, in bytes.
    pub body_bytes: u32,
    /// The caller's timeout, in milliseconds; a later response is of no use.
    pub timeout_ms: u32,
}

/// The result of an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RpcResponseStatus {
    /// The body is the response.
    Done,
    /// The service failed, with this code; the body has the text.
    Fault(u16),
    /// The service was not called, with this code; the body has the reason.
    Refused(u16),
}

/// The header of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RpcResponseHeader {
    pub status: RpcResponseStatus,
    /// Length of the following body, in bytes.
    pub body_bytes: u32,
}

/// The bytes are not a request or response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the header of the stream is malformed")]
pub struct RpcHeaderError;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRpcRequestHeader {
    kind: u8,
    zero: u8,
    method: U16,
    body_bytes: U32,
    timeout_ms: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRpcResponseHeader {
    status: u8,
    zero: u8,
    code: U16,
    body_bytes: U32,
}

const _: () = assert!(size_of::<RawRpcRequestHeader>() == REQUEST_HEADER_BYTES);
const _: () = assert!(size_of::<RawRpcResponseHeader>() == RESPONSE_HEADER_BYTES);

impl RpcRequestHeader {
    /// The encoding for the wire.
    #[must_use]
    pub fn to_bytes(self) -> [u8; REQUEST_HEADER_BYTES] {
        zerocopy::transmute!(RawRpcRequestHeader {
            kind: self.kind as u8,
            zero: 0,
            method: U16::new(self.method),
            body_bytes: U32::new(self.body_bytes),
            timeout_ms: U32::new(self.timeout_ms),
        })
    }

    /// Parses a request header.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn parse(bytes: [u8; REQUEST_HEADER_BYTES]) -> Result<Self, RpcHeaderError> {
        let raw: RawRpcRequestHeader = zerocopy::transmute!(bytes);
        let kind = match (raw.kind, raw.zero) {
            (1, 0) => RpcStreamKind::Call,
            (2, 0) => RpcStreamKind::Session,
            (3, 0) => RpcStreamKind::Join,
            _ => return Err(RpcHeaderError),
        };
        Ok(Self { kind, method: raw.method.get(), body_bytes: raw.body_bytes.get(), timeout_ms: raw.timeout_ms.get() })
    }
}

impl RpcResponseHeader {
    /// The encoding for the wire.
    #[must_use]
    pub fn to_bytes(self) -> [u8; RESPONSE_HEADER_BYTES] {
        let (status, code) = match self.status {
            RpcResponseStatus::Done => (1, 0),
            RpcResponseStatus::Fault(code) => (2, code),
            RpcResponseStatus::Refused(code) => (3, code),
        };
        zerocopy::transmute!(RawRpcResponseHeader {
            status,
            zero: 0,
            code: U16::new(code),
            body_bytes: U32::new(self.body_bytes)
        })
    }

    /// Parses a response header.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn parse(bytes: [u8; RESPONSE_HEADER_BYTES]) -> Result<Self, RpcHeaderError> {
        let raw: RawRpcResponseHeader = zerocopy::transmute!(bytes);
        let status = match (raw.status, raw.zero, raw.code.get()) {
            (1, 0, 0) => RpcResponseStatus::Done,
            (2, 0, code) => RpcResponseStatus::Fault(code),
            (3, 0, code) => RpcResponseStatus::Refused(code),
            _ => return Err(RpcHeaderError),
        };
        Ok(Self { status, body_bytes: raw.body_bytes.get() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn request_header_matches_golden_bytes() {
        let request = RpcRequestHeader {
            kind: RpcStreamKind::Session,
            method: 0x0102,
            body_bytes: 0x0304_0506,
            timeout_ms: 0x0708,
        };
        assert_eq!(request.to_bytes(), [2, 0, 2, 1, 6, 5, 4, 3, 8, 7, 0, 0]);
        assert_eq!(RpcRequestHeader::parse(request.to_bytes()), Ok(request));
    }

    #[test]
    fn response_header_matches_golden_bytes() {
        let response = RpcResponseHeader { status: RpcResponseStatus::Refused(0x0102), body_bytes: 7 };
        assert_eq!(response.to_bytes(), [3, 0, 2, 1, 7, 0, 0, 0]);
        assert_eq!(RpcResponseHeader::parse(response.to_bytes()), Ok(response));
    }

    proptest! {
        #[test]
        fn accepted_headers_round_trip(request in any::<[u8; 12]>(), response in any::<[u8; 8]>()) {
            if let Ok(parsed) = RpcRequestHeader::parse(request) {
                prop_assert_eq!(parsed.to_bytes(), request);
            }
            if let Ok(parsed) = RpcResponseHeader::parse(response) {
                prop_assert_eq!(parsed.to_bytes(), response);
            }
        }
    }
}
