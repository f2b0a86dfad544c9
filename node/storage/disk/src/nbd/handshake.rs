//! NBD handshake: selects the export and negotiates options. Pure: bytes in, bytes out.
//!
//! ```text
//!   greeting --> flags --> option, reply, option, reply ... --+--> GO, or an export by name: requests begin
//!                                                             +--> ABORT
//!                                                             '--> invalid input: protocol error
//! ```

use super::{
    NbdExport, NbdProtocolError,
    proto::{
        BASE_ALLOCATION, BASE_ALLOCATION_ID, FLAG_FIXED_NEWSTYLE, FLAG_NO_ZEROES, GREETING_MAGIC, OPTION_MAGIC,
        OPTION_REPLY_MAGIC, STRING_BYTES_MAX, answer, info, option, transmission,
    },
};
use crate::disk::{BLOCK_BYTES, SECTOR_BYTES, TRANSFER_BYTES_MAX};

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

/// The negotiated options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct NbdNegotiatedOptions {
    /// Replies are structured.
    pub(crate) structured: bool,
    /// The client may ask for allocated ranges.
    pub(crate) allocation: bool,
}

/// The state of the handshake.
#[derive(Debug)]
pub(crate) struct NbdHandshake {
    stage: NbdHandshakeState,
    negotiated: NbdNegotiatedOptions,
    no_zeroes: bool,
    options: usize,
}

#[derive(Debug)]
enum NbdHandshakeState {
    Flags,
    Options,
    /// Skipping the rest of an option that is too long.
    Skipping {
        option: u32,
        bytes: u32,
    },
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
        Self {
            stage: NbdHandshakeState::Flags,
            negotiated: NbdNegotiatedOptions::default(),
            no_zeroes: false,
            options: 0,
        }
    }

    /// Processes one element at the front of `bytes`. Returns its length, 0 if it is incomplete, and the result.
    pub(crate) fn on(
        &mut self,
        bytes: &[u8],
        export: &NbdExport,
        out: &mut Vec<u8>,
    ) -> Result<(usize, NbdHandshakeStep), NbdProtocolError> {
        match self.stage {
            NbdHandshakeState::Flags => {
                let Some((flags, _)) = bytes.split_first_chunk::<4>() else { return Ok((0, NbdHandshakeStep::More)) };
                let flags = u32::from_be_bytes(*flags);
                if flags & !u32::from(FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES) != 0 {
                    return Err(NbdProtocolError::ClientFlags { flags });
                }
                self.no_zeroes = flags & u32::from(FLAG_NO_ZEROES) != 0;
                self.stage = NbdHandshakeState::Options;
                Ok((4, NbdHandshakeStep::More))
            }
            NbdHandshakeState::Skipping { option, bytes: left } => {
                let skipped = u32::try_from(bytes.len()).unwrap_or(u32::MAX).min(left);
                let left = left - skipped;
                self.stage = if left > 0 {
                    NbdHandshakeState::Skipping { option, bytes: left }
                } else {
                    NbdHandshakeState::Options
                };
                if left == 0 {
                    reply(out, option, answer::ERR_TOO_BIG, b"option too long");
                }
                Ok((skipped as usize, NbdHandshakeStep::More))
            }
            NbdHandshakeState::Options => {
                let Some((header, rest)) = bytes.split_first_chunk::<OPTION_HEADER_BYTES>() else {
                    return Ok((0, NbdHandshakeStep::More));
                };
                let mut fields = NbdOptionFieldReader(header);
                let (magic, option, length) = (fields.u64(), fields.u32(), fields.u32());
                if magic != Some(OPTION_MAGIC) {
                    return Err(NbdProtocolError::OptionMagic);
                }
                let (Some(option), Some(length)) = (option, length) else { return Ok((0, NbdHandshakeStep::More)) };
                if length as usize > OPTION_BYTES_MAX {
                    self.count()?;
                    if option == option::EXPORT_NAME {
                        return Err(NbdProtocolError::LongName { bytes: length });
                    }
                    self.unselect(option);
                    self.stage = NbdHandshakeState::Skipping { option, bytes: length };
                    return Ok((OPTION_HEADER_BYTES, NbdHandshakeStep::More));
                }
                let Some(data) = rest.get(..length as usize) else { return Ok((0, NbdHandshakeStep::More)) };
                self.count()?;
                Ok((OPTION_HEADER_BYTES + data.len(), self.option(option, data, export, out)?))
            }
        }
    }

    fn count(&mut self) -> Result<(), NbdProtocolError> {
        self.options += 1;
        if self.options > OPTIONS_MAX { Err(NbdProtocolError::TooManyOptions { max: OPTIONS_MAX }) } else { Ok(()) }
    }

    fn option(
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
                let mut name = Vec::from(be32(export.name.len()));
                name.extend(export.name.as_bytes());
                reply(out, option, answer::SERVER, &name);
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
        let mut fields = NbdOptionFieldReader(data);
        let requests = fields.string().zip(fields.u16()).and_then(|(name, count)| {
            let requests: Option<Vec<u16>> = (0..count).map(|_| fields.u16()).collect();
            requests.filter(|_| fields.0.is_empty()).map(|requests| (name, requests))
        });
        let Some((name, requests)) = requests else {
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
            let mut payload = Vec::from(info::NAME.to_be_bytes());
            payload.extend(export.name.as_bytes());
            reply(out, option, answer::INFO, &payload);
        }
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
        let mut fields = NbdOptionFieldReader(data);
        let parsed = fields.string().zip(fields.u32()).and_then(|(name, count)| {
            if count as usize > QUERIES_MAX {
                return None;
            }
            let queries: Option<Vec<&[u8]>> = (0..count).map(|_| fields.string()).collect();
            queries.filter(|_| fields.0.is_empty()).map(|queries| (name, queries))
        });
        let Some((name, queries)) = parsed else {
            return reply(out, option, answer::ERR_INVALID, b"an export's name and a list of queries were expected");
        };
        if !export.matches_name(name) {
            return reply(out, option, answer::ERR_UNKNOWN, b"there is no such export");
        }
        let listing = option == option::LIST_META_CONTEXT;
        let named = queries.contains(&BASE_ALLOCATION.as_bytes());
        // A namespace without a name lists its content, and selects nothing.
        let chosen = named || (listing && (queries.is_empty() || queries.contains(&b"base:".as_slice())));
        if chosen {
            let id = if listing { 0 } else { BASE_ALLOCATION_ID };
            let mut context = Vec::from(id.to_be_bytes());
            context.extend(BASE_ALLOCATION.as_bytes());
            reply(out, option, answer::META_CONTEXT, &context);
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
        let optional = [
            (export.read_only, transmission::READ_ONLY),
            (export.fast_zeroes, transmission::SEND_FAST_ZERO),
            (self.negotiated.structured, transmission::SEND_DF),
        ];
        for (enabled, flag) in optional {
            if enabled {
                flags |= flag;
            }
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

/// Reads fields from the front of an option's data.
struct NbdOptionFieldReader<'a>(&'a [u8]);

impl<'a> NbdOptionFieldReader<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a length and a string of that length.
    fn string(&mut self) -> Option<&'a [u8]> {
        let bytes = self.u32()? as usize;
        if bytes > STRING_BYTES_MAX {
            return None;
        }
        let (string, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(string)
    }
}

#[cfg(test)]
#[path = "handshake_tests.rs"]
mod tests;
