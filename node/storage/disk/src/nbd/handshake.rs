//! NBD handshake: selects the export and negotiates options. Pure: bytes in, bytes out.
//!
//! ```text
//!   greeting --> flags --> option, reply, option, reply ... --+--> GO, or an export by name: requests begin
//!                                                             +--> ABORT
//!                                                             '--> invalid input: protocol error
//! ```

use bytes::Buf as _;

use super::{
    NbdExport, NbdProtocolError,
    proto::{
        BASE_ALLOCATION, BASE_ALLOCATION_ID, FLAG_FIXED_NEWSTYLE, FLAG_NO_ZEROES, GREETING_MAGIC, OPTION_MAGIC,
        OPTION_REPLY_MAGIC, STRING_BYTES_MAX, answer, info, option, transmission,
    },
};
use crate::block_backend::{BLOCK_BYTES, SECTOR_BYTES, TRANSFER_BYTES_MAX};

/// Maximum size of an option's data, in bytes: more than any client needs.
const OPTION_BYTES_MAX: usize = 16 << 10;
/// Maximum number of options from one client.
const OPTIONS_MAX: usize = 256;
/// Maximum number of queries in one option.
const QUERIES_MAX: usize = 64;
const OPTION_HEADER_BYTES: usize = 16;
const _: () =
    assert!(OPTION_HEADER_BYTES + OPTION_BYTES_MAX <= super::decoder::INBOX_BYTES, "an option fits the inbox");
const _: () = assert!(OPTION_BYTES_MAX > 2 * STRING_BYTES_MAX, "a name and a query fit an option");

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct NbdNegotiatedOptions {
    /// Replies are structured.
    pub(crate) structured: bool,
    /// The client may ask for allocated ranges.
    pub(crate) allocation: bool,
}

/// The state of the handshake.
#[derive(Debug, Default)]
pub(crate) struct NbdHandshake {
    stage: NbdHandshakeState,
    negotiated: NbdNegotiatedOptions,
    no_zeroes: bool,
    options: usize,
}

#[derive(Debug, Default)]
enum NbdHandshakeState {
    /// Waiting for the client's flags.
    #[default]
    Flags,
    /// Waiting for the next option.
    Options,
    /// Skipping the rest of an option that is too long.
    Skipping { option: u32, bytes: u32 },
}

/// The result of processing some bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NbdHandshakeStep {
    /// More bytes are needed.
    More,
    /// Requests begin with the next byte.
    Ready(NbdNegotiatedOptions),
    /// The client has given up.
    Aborted,
}

impl NbdHandshake {
    /// Writes the greeting.
    pub(crate) fn begin(out: &mut Vec<u8>) -> Self {
        out.extend(GREETING_MAGIC.to_be_bytes());
        out.extend(OPTION_MAGIC.to_be_bytes());
        out.extend((FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES).to_be_bytes());
        Self::default()
    }

    /// Processes one element at the front of `bytes`. Returns its length, 0 if it is incomplete, and the result.
    pub(crate) fn on(
        &mut self,
        bytes: &[u8],
        export: &NbdExport,
        out: &mut Vec<u8>,
    ) -> Result<(usize, NbdHandshakeStep), NbdProtocolError> {
        match self.stage {
            NbdHandshakeState::Flags => Ok((self.on_client_flags(bytes)?, NbdHandshakeStep::More)),
            NbdHandshakeState::Skipping { option, bytes: left } => {
                let skipped = u32::try_from(bytes.len()).unwrap_or(u32::MAX).min(left);
                let left = left - skipped;
                if left == 0 {
                    self.stage = NbdHandshakeState::Options;
                    reply(out, option, answer::ERR_TOO_BIG, b"option too long");
                } else {
                    self.stage = NbdHandshakeState::Skipping { option, bytes: left };
                }
                Ok((skipped as usize, NbdHandshakeStep::More))
            }
            NbdHandshakeState::Options => self.on_option(bytes, export, out),
        }
    }

    /// Returns the number of bytes used; 0 if the flags are incomplete.
    fn on_client_flags(&mut self, bytes: &[u8]) -> Result<usize, NbdProtocolError> {
        let Some((flags, _)) = bytes.split_first_chunk::<4>() else { return Ok(0) };
        let flags = u32::from_be_bytes(*flags);
        if flags & !u32::from(FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES) != 0 {
            return Err(NbdProtocolError::ClientFlags { flags });
        }
        self.no_zeroes = flags & u32::from(FLAG_NO_ZEROES) != 0;
        self.stage = NbdHandshakeState::Options;
        Ok(4)
    }

    /// Like [`Self::on`], for an option.
    fn on_option(
        &mut self,
        bytes: &[u8],
        export: &NbdExport,
        out: &mut Vec<u8>,
    ) -> Result<(usize, NbdHandshakeStep), NbdProtocolError> {
        let Some((mut header, rest)) = bytes.split_at_checked(OPTION_HEADER_BYTES) else {
            return Ok((0, NbdHandshakeStep::More));
        };
        if header.get_u64() != OPTION_MAGIC {
            return Err(NbdProtocolError::OptionMagic);
        }
        let option = header.get_u32();
        let length = header.get_u32();

        // An option that is too long may not fit the inbox, so its data is skipped as it arrives.
        if length as usize > OPTION_BYTES_MAX {
            self.count_option()?;
            // The protocol has no reply that refuses this option.
            if option == option::EXPORT_NAME {
                return Err(NbdProtocolError::LongName { bytes: length });
            }
            self.unselect(option);
            self.stage = NbdHandshakeState::Skipping { option, bytes: length };
            return Ok((OPTION_HEADER_BYTES, NbdHandshakeStep::More));
        }

        // An incomplete option is parsed again when more bytes arrive, so it counts only once it is complete.
        let Some(data) = rest.get(..length as usize) else { return Ok((0, NbdHandshakeStep::More)) };
        self.count_option()?;
        let step = self.answer_option(option, data, export, out)?;
        Ok((OPTION_HEADER_BYTES + data.len(), step))
    }

    fn count_option(&mut self) -> Result<(), NbdProtocolError> {
        self.options += 1;
        if self.options > OPTIONS_MAX { Err(NbdProtocolError::TooManyOptions { max: OPTIONS_MAX }) } else { Ok(()) }
    }

    fn answer_option(
        &mut self,
        option: u32,
        data: &[u8],
        export: &NbdExport,
        out: &mut Vec<u8>,
    ) -> Result<NbdHandshakeStep, NbdProtocolError> {
        match option {
            option::EXPORT_NAME => {
                // This option is the only one whose refusal has no message.
                if !export.matches_name(data) {
                    return Err(NbdProtocolError::UnknownExport { name: String::from_utf8_lossy(data).into_owned() });
                }
                out.extend(export.size.to_be_bytes());
                out.extend(self.flags(export).to_be_bytes());
                if !self.no_zeroes {
                    out.extend([0; 124]);
                }
                return Ok(NbdHandshakeStep::Ready(self.negotiated));
            }
            option::ABORT => {
                reply(out, option, answer::ACK, &[]);
                return Ok(NbdHandshakeStep::Aborted);
            }
            option::INFO | option::GO => return Ok(self.info(option, data, export, out)),
            option::LIST if data.is_empty() => {
                let payload = [&be32(export.name.len())[..], export.name.as_bytes()].concat();
                reply(out, option, answer::SERVER, &payload);
                reply(out, option, answer::ACK, &[]);
            }
            option::STRUCTURED_REPLY if data.is_empty() => {
                self.negotiated.structured = true;
                reply(out, option, answer::ACK, &[]);
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.contexts(option, data, export, out),
            option::STARTTLS if data.is_empty() => {
                reply(out, option, answer::ERR_POLICY, b"this socket does not leave the host; there is no TLS on it");
            }
            option::LIST | option::STRUCTURED_REPLY | option::STARTTLS => {
                reply(out, option, answer::ERR_INVALID, b"this option takes no data");
            }
            _ => reply(out, option, answer::ERR_UNSUPPORTED, b"unknown option"),
        }
        Ok(NbdHandshakeStep::More)
    }

    fn info(&self, option: u32, data: &[u8], export: &NbdExport, out: &mut Vec<u8>) -> NbdHandshakeStep {
        let Some((name, requests)) = parse_info_request(data) else {
            reply(out, option, answer::ERR_INVALID, b"expected an export name and a list of info requests");
            return NbdHandshakeStep::More;
        };
        if !export.matches_name(name) {
            reply(out, option, answer::ERR_UNKNOWN, b"there is no such export");
            return NbdHandshakeStep::More;
        }

        let mut payload = Vec::from(info::EXPORT.to_be_bytes());
        payload.extend(export.size.to_be_bytes());
        payload.extend(self.flags(export).to_be_bytes());
        reply(out, option, answer::INFO, &payload);
        if requests.contains(&info::NAME) {
            reply(out, option, answer::INFO, &[&info::NAME.to_be_bytes()[..], export.name.as_bytes()].concat());
        }

        // The minimum, preferred and maximum size of a request.
        let mut payload = Vec::from(info::BLOCK_SIZE.to_be_bytes());
        for bytes in [SECTOR_BYTES, BLOCK_BYTES, TRANSFER_BYTES_MAX] {
            payload.extend(bytes.to_be_bytes());
        }
        reply(out, option, answer::INFO, &payload);
        reply(out, option, answer::ACK, &[]);
        if option == option::GO { NbdHandshakeStep::Ready(self.negotiated) } else { NbdHandshakeStep::More }
    }

    /// Every new selection of contexts replaces the previous one, even if it is refused.
    fn unselect(&mut self, option: u32) {
        if option == option::SET_META_CONTEXT {
            self.negotiated.allocation = false;
        }
    }

    fn contexts(&mut self, option: u32, data: &[u8], export: &NbdExport, out: &mut Vec<u8>) {
        self.unselect(option);
        if !self.negotiated.structured {
            return reply(out, option, answer::ERR_INVALID, b"structured replies come first");
        }
        let Some((name, queries)) = parse_context_queries(data) else {
            return reply(out, option, answer::ERR_INVALID, b"an export's name and a list of queries were expected");
        };
        if !export.matches_name(name) {
            return reply(out, option, answer::ERR_UNKNOWN, b"there is no such export");
        }

        let listing = option == option::LIST_META_CONTEXT;
        let named = queries.contains(&BASE_ALLOCATION.as_bytes());
        // A namespace without a name lists its content, and selects nothing.
        let lists_all = listing && (queries.is_empty() || queries.contains(&b"base:".as_slice()));
        let chosen = named || lists_all;
        if chosen {
            let id = if listing { 0 } else { BASE_ALLOCATION_ID };
            reply(out, option, answer::META_CONTEXT, &[&id.to_be_bytes()[..], BASE_ALLOCATION.as_bytes()].concat());
        }
        if !listing {
            self.negotiated.allocation = chosen;
        }
        reply(out, option, answer::ACK, &[]);
    }

    fn flags(&self, export: &NbdExport) -> u16 {
        let mut flags = transmission::HAS_FLAGS
            | transmission::SEND_FLUSH
            | transmission::SEND_FUA
            | transmission::SEND_TRIM
            | transmission::SEND_WRITE_ZEROES;
        if export.read_only {
            flags |= transmission::READ_ONLY;
        }
        if export.fast_zeroes {
            flags |= transmission::SEND_FAST_ZERO;
        }
        if self.negotiated.structured {
            flags |= transmission::SEND_DF;
        }
        flags
    }
}

fn be32(length: usize) -> [u8; 4] {
    u32::try_from(length).expect("handshake messages are short").to_be_bytes()
}

fn reply(out: &mut Vec<u8>, option: u32, kind: u32, data: &[u8]) {
    out.extend(OPTION_REPLY_MAGIC.to_be_bytes());
    out.extend(option.to_be_bytes());
    out.extend(kind.to_be_bytes());
    out.extend(be32(data.len()));
    out.extend(data);
}

/// The export's name and the requested kinds of information.
fn parse_info_request(mut data: &[u8]) -> Option<(&[u8], Vec<u16>)> {
    let name = take_string(&mut data)?;
    let count = data.try_get_u16().ok()?;
    let requests = (0..count).map(|_| data.try_get_u16().ok()).collect::<Option<_>>()?;
    if data.is_empty() { Some((name, requests)) } else { None }
}

/// The export's name and the queries.
fn parse_context_queries(mut data: &[u8]) -> Option<(&[u8], Vec<&[u8]>)> {
    let name = take_string(&mut data)?;
    let count = data.try_get_u32().ok()?;
    if count as usize > QUERIES_MAX {
        return None;
    }
    let queries = (0..count).map(|_| take_string(&mut data)).collect::<Option<_>>()?;
    if data.is_empty() { Some((name, queries)) } else { None }
}

/// Takes a length-prefixed string from the front of `data`.
fn take_string<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let bytes = data.try_get_u32().ok()? as usize;
    let string = data.split_off(..bytes)?;
    if bytes <= STRING_BYTES_MAX { Some(string) } else { None }
}

#[cfg(test)]
#[path = "handshake_tests.rs"]
mod tests;
